#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use super::*;

/// Memory for long frames, and as much again for waiting replies.
pub(super) const MEMORY_BYTES: usize = 32 << 20;

/// A client transport with its own reactor, and the events it has reported.
pub(super) struct TestServer {
    pub(super) port: TcpClientTransport,
    reactor: Reactor,
    pub(super) watch: TestClock,
    pub(super) opened: Vec<ClientId>,
    pub(super) closed: Vec<ClientId>,
    pub(super) frames: BTreeMap<ClientId, Vec<Vec<u8>>>,
    /// Clients without outstanding requests.
    pub(super) idle: Vec<ClientId>,
    /// Idle clients that were disconnected for new ones.
    pub(super) yielded: Vec<ClientId>,
    /// Number of [`ClientEvent::Writable`] events.
    pub(super) rooms: usize,
    pub(super) lifelines: Vec<crate::io::LifelineEvent>,
    /// Events that the sink accepts in one poll.
    appetite: usize,
}

impl TestServer {
    pub(super) fn new(reactor: Reactor, clients_max: usize) -> TestServer {
        TestServer::with_source(reactor, clients_max, ConnectionSource::Listener(listener()))
    }

    fn with_source(reactor: Reactor, clients_max: usize, source: ConnectionSource) -> TestServer {
        let (identity, memory_bytes_max) = (identity(1), MEMORY_BYTES);
        let options =
            TcpClientOptions { identity, source, clients_max, fd_limit: i32::MAX, memory_bytes_max, peers: None };
        let port = TcpClientTransport::new(options, reactor.clone()).unwrap();
        let (opened, closed, frames, idle, yielded, lifelines) = Default::default();
        let (watch, rooms, appetite) = (TestClock::new(), 0, usize::MAX);
        TestServer { port, reactor, watch, opened, closed, frames, idle, yielded, rooms, lifelines, appetite }
    }

    pub(super) fn turn(&mut self) -> usize {
        self.reactor.poll();
        let TestServer { port, opened, closed, frames, watch, appetite, idle, yielded, rooms, lifelines, .. } = self;
        let mut taken = 0;
        port.poll(watch.now(), &mut |event| {
            match event {
                ClientEvent::Opened(id) => opened.push(id),
                ClientEvent::Restricted(..) | ClientEvent::Marked(..) => {}
                ClientEvent::Lifeline(_, event) => lifelines.push(event),
                ClientEvent::Closed(id) => closed.push(id),
                ClientEvent::Frame { from, bytes } => frames.entry(from).or_default().push(bytes.to_vec()),
                ClientEvent::Request { .. } => panic!("TCP clients send only frames"),
                ClientEvent::Writable => *rooms += 1,
                ClientEvent::EvictIdle(id) if idle.contains(&id) => yielded.push(id),
                ClientEvent::EvictIdle(_) => return Flow::Retry,
            }
            taken += 1;
            if taken >= *appetite { Flow::Stop } else { Flow::Continue }
        })
    }

    pub(super) fn pump(&mut self, mut done: impl FnMut(&mut TestServer) -> bool) {
        let start = Instant::now();
        while !done(self) {
            assert!(start.elapsed() < PATIENCE, "timed out: {:?}", self.port.reporter.lines);
            // The contract of `poll`: after a return of 0 the caller may sleep without missing waiting work.
            if self.turn() == 0 {
                self.reactor.park(Duration::from_millis(20));
            }
        }
    }

    /// Connects a client and completes the handshake.
    pub(super) fn client(&mut self) -> TcpStream {
        let mut client = self.stranger();
        let opened = self.opened.len();
        client.write_all(&hello().encode()).unwrap();
        self.pump(|lane| lane.opened.len() > opened);
        assert_eq!(greeting(&mut client), Greeting::Welcome(identity(1).welcome()));
        client
    }

    pub(super) fn stranger(&self) -> TcpStream {
        TcpStream::connect(self.port.acceptor.address().unwrap()).unwrap()
    }

    pub(super) fn frames(&self) -> usize {
        self.frames.values().map(Vec::len).sum()
    }
}

pub(super) fn hello() -> Greeting {
    Greeting::Hello(Hello { node: None, store: StoreId(0), to: None, lanes: 0, ..identity(1).hello(NodeId(2)) })
}

/// A transport whose connections come from another thread.
pub(super) struct SecuredServer {
    pub(super) server: TestServer,
    listener: TcpListener,
    accepted: std::sync::mpsc::Sender<HandshakeResult>,
}

impl SecuredServer {
    pub(super) fn new(reactor: Reactor, clients_max: usize) -> SecuredServer {
        let event = || rustix::event::eventfd(0, rustix::event::EventfdFlags::NONBLOCK).unwrap();
        let listener = listener();
        let ((accepted, results), (dialler, _)) = (std::sync::mpsc::channel(), std::sync::mpsc::channel());
        let port = SecurePort {
            number: 0,
            address: listener.local_addr().unwrap(),
            results,
            waiting: Arc::default(),
            event: event(),
            dialler,
            wake: Arc::new(event()),
        };
        let server = TestServer::with_source(reactor, clients_max, ConnectionSource::Secured(port));
        SecuredServer { server, listener, accepted }
    }

    /// Connects a client with this session and certificate.
    pub(super) fn connect(&mut self, session: u64, access: Access, name: &str) -> TcpStream {
        let mut client = TcpStream::connect(self.listener.local_addr().unwrap()).unwrap();
        let Greeting::Hello(hello) = hello() else { unreachable!() };
        client.write_all(&Greeting::Hello(Hello { store: StoreId(session), ..hello }).encode()).unwrap();
        let (socket, address) = self.listener.accept().unwrap();
        let principal = Principal::Certificate(Arc::from(name));
        let connection = SecuredConnection { access, principal, ..SecuredConnection::plain(socket, address) };
        self.accepted.send(HandshakeResult::Accepted(connection)).unwrap();
        // The next poll looks for results without an event.
        self.server.port.acceptor.ready = true;
        let opened = self.server.opened.len();
        self.server.pump(|lane| lane.opened.len() > opened);
        self.server.turn();
        client
    }
}

/// Regression: a reader could disconnect a writer, whose session is in the log.
#[test]
fn reader_does_not_replace_the_connection_of_a_writer() {
    on_every_reactor(|reactor| {
        let mut lane = SecuredServer::new(reactor(), 4);
        let _writer = lane.connect(7, Access::Write(None), "writer");
        let _reader = lane.connect(7, Access::Read, "reader");
        assert_eq!(lane.server.closed.len(), 0);
        let _again = lane.connect(7, Access::Write(None), "writer");
        assert_eq!(lane.server.closed.len(), 1);
    });
}

#[test]
fn certificate_with_most_connections_leaves_room_and_turns_for_others() {
    const GREEDY: usize = 8;
    on_every_reactor(|reactor| {
        let mut lane = SecuredServer::new(reactor(), GREEDY);
        let mut greedy: Vec<_> = (0..GREEDY).map(|_| lane.connect(0, Access::All, "greedy")).collect();
        // No client is idle, so the greedy principal loses a place.
        let mut modest = lane.connect(0, Access::All, "modest");
        assert_eq!(lane.server.closed.len(), 1);
        let frames = request_frame(1, &[1]).repeat(40);
        greedy[1..].iter_mut().for_each(|client| client.write_all(&frames).unwrap());
        modest.write_all(&frames).unwrap();
        lane.server.appetite = 1;
        let modest = *lane.server.opened.last().unwrap();
        lane.server.pump(|lane| lane.frames.get(&modest).is_some_and(|frames| frames.len() == 40));
        let others = lane.server.frames() - 40;
        assert!(others <= 60, "{others} frames of the greedy principal before 40 of the other");
    });
}

#[test]
fn many_frames_in_one_segment_and_one_frame_in_many() {
    on_every_reactor(|reactor| {
        let mut lane = TestServer::new(reactor(), 4);
        let mut client = lane.client();
        let expected: Vec<_> = (0..500).map(|n| request_frame(n, &[1 + n as usize % 50])).collect();
        client.write_all(&expected.concat()).unwrap();
        lane.pump(|lane| lane.frames() == 500);
        assert_eq!(lane.frames[&lane.opened[0]], expected);
        // Pieces that do not match frame boundaries. Some frames are longer than the first buffer.
        let lens = [9, 70_000, 1, 65_440, 65_441, 200_000, 3, 131_072];
        let more: Vec<_> = lens.iter().map(|len| request_frame(7, &[*len])).collect();
        for piece in more.concat().chunks(7919) {
            client.write_all(piece).unwrap();
            lane.turn();
        }
        lane.pump(|lane| lane.frames() == 500 + lens.len());
        assert!(lane.frames[&lane.opened[0]][500..] == more);
        client.set_nodelay(true).unwrap();
        let frame = request_frame(500, &[100]);
        for byte in &frame {
            client.write_all(&[*byte]).unwrap();
            lane.turn();
        }
        lane.pump(|lane| lane.frames() == 501 + lens.len());
        assert_eq!(lane.frames[&lane.opened[0]].last(), Some(&frame));
    });
}

#[test]
fn two_hundred_clients_are_served_in_turn() {
    on_every_reactor(|reactor| {
        const CLIENTS: usize = 200;
        let mut lane = TestServer::new(reactor(), CLIENTS);
        let mut clients: Vec<_> = (0..CLIENTS).map(|_| lane.client()).collect();
        let mut crowded = lane.stranger();
        crowded.write_all(&hello().encode()).unwrap();
        lane.pump(|lane| lane.port.counters().rejected == 1);
        assert_eq!(greeting(&mut crowded), Greeting::Reject(HelloError::TooManyClients));
        // The first client sends far more than the others, and before them.
        let loud: Vec<u8> = (0..400).flat_map(|n| request_frame(n, &[10])).collect();
        clients[0].write_all(&loud).unwrap();
        for client in &mut clients[1..] {
            client.write_all(&request_frame(1, &[10]).repeat(2)).unwrap();
        }
        lane.appetite = 7;
        lane.pump(|lane| lane.frames.len() == CLIENTS && lane.frames.values().skip(1).all(|f| f.len() == 2));
        let of_loud = lane.frames[&lane.opened[0]].len();
        assert!(of_loud < 50, "{of_loud} frames of the busy client while the others waited");
        lane.pump(|lane| lane.frames() == 400 + 2 * (CLIENTS - 1));
        // Each client that leaves is reported once.
        drop(clients);
        lane.pump(|lane| lane.closed.len() == CLIENTS);
        lane.closed.sort();
        lane.opened.sort();
        assert_eq!((lane.port.clients(), &lane.closed), (0, &lane.opened));
        assert_eq!(lane.port.buffer_bytes(), 0);
    });
}

/// Frames that a client gave up when it reconnected were once served after frames of its new connection.
#[test]
fn reconnecting_client_discards_its_unserved_frames() {
    const FRAMES: u64 = 400;
    on_every_reactor(|reactor| {
        let mut lane = TestServer::new(reactor(), 2);
        let Greeting::Hello(hello) = hello() else { unreachable!() };
        let [hello, other] = [9, 10].map(|session| Greeting::Hello(Hello { store: StoreId(session), ..hello }));
        let [mut earlier, mut bystander] = [&hello, &other].map(|hello| {
            let mut client = lane.stranger();
            client.write_all(&hello.encode()).unwrap();
            let opened = lane.opened.len();
            lane.pump(|lane| lane.opened.len() > opened);
            client
        });
        let frames: Vec<u8> = (0..FRAMES).flat_map(|n| request_frame(n, &[10])).collect();
        earlier.write_all(&frames).unwrap();
        bystander.write_all(&request_frame(1, &[10])).unwrap();
        // The lane already has its maximum of two clients.
        let mut later = lane.stranger();
        later.write_all(&hello.encode()).unwrap();
        lane.appetite = 1;
        lane.pump(|lane| lane.opened.len() == 3);
        let served = lane.frames.get(&lane.opened[0]).map_or(0, Vec::len);
        assert!(served < FRAMES as usize, "every frame was served before the client reconnected");
        later.write_all(&request_frame(1, &[10])).unwrap();
        lane.pump(|lane| lane.frames.contains_key(&lane.opened[2]) && lane.frames.contains_key(&lane.opened[1]));
        assert_eq!(lane.frames.get(&lane.opened[0]).map_or(0, Vec::len), served);
        assert_eq!(lane.closed, lane.opened[..1]);
    });
}

#[test]
fn strangers_at_the_client_port_are_dropped_and_cost_nothing() {
    on_every_reactor(|reactor| {
        let mut lane = TestServer::new(reactor(), 4);
        let mut client = lane.client();
        let memory = lane.port.buffer_bytes();
        for (n, (words, said)) in malformed_greetings().into_iter().enumerate() {
            let mut stranger = lane.stranger();
            stranger.write_all(&words).unwrap();
            lane.pump(|lane| lane.port.counters().malformed == n as u64 + 1);
            let line = lane.port.reporter.lines.last().unwrap();
            assert!(line.contains(said) && line.contains(&stranger.local_addr().unwrap().to_string()), "{line}");
            assert_dropped(&mut stranger);
        }
        for (hello, expected) in [
            (Hello { cluster: ClusterId(9), ..identity(1).hello(NodeId(2)) }, "cluster"),
            (Hello { lanes: 3, ..identity(1).hello(NodeId(2)) }, "lanes"),
            (
                Hello {
                    lanes: 0,
                    lane: LaneId(5),
                    node: None,
                    store: StoreId(0),
                    to: None,
                    ..identity(1).hello(NodeId(2))
                },
                "lane 5",
            ),
            (identity(2).hello(NodeId(2)), "node 2 is not"),
        ] {
            let mut stranger = lane.stranger();
            let refused = lane.port.counters().rejected;
            stranger.write_all(&Greeting::Hello(hello).encode()).unwrap();
            lane.pump(|lane| lane.port.counters().rejected == refused + 1);
            let Greeting::Reject(refusal) = greeting(&mut stranger) else { panic!("not rejected") };
            assert!(refusal.to_string().contains(expected), "{refusal}");
            assert_dropped(&mut stranger);
        }
        assert_eq!((lane.opened.len(), lane.closed.len(), lane.port.buffer_bytes()), (1, 0, memory));
        client.write_all(&request_frame(1, &[1])).unwrap();
        lane.pump(|lane| lane.frames() == 1);
        // A client that breaks the protocol after its hello is disconnected too, and the lane is informed.
        client.write_all(&peer_frame(0).0).unwrap();
        lane.pump(|lane| lane.closed == lane.opened);
        assert_dropped(&mut client);
    });
}

#[test]
fn log_lines_about_bad_connections_are_limited() {
    on_every_reactor(|reactor| {
        let mut lane = TestServer::new(reactor(), 4);
        for n in 0..50 {
            lane.stranger().write_all(b"nonsense nonsense nonsense nonsense").unwrap();
            lane.pump(|lane| lane.port.counters().malformed == n + 1);
        }
        let seconds = lane.watch.start.elapsed().as_secs() as usize + 1;
        assert!(lane.port.reporter.lines.len() <= 10 * (seconds + 1), "{seconds} s: {:?}", lane.port.reporter.lines);
    });
}

#[test]
fn a_client_that_does_not_read_is_dropped() {
    on_every_reactor(|reactor| {
        let mut lane = TestServer::new(reactor(), 4);
        let (_deaf, _other) = (lane.client(), lane.client());
        let chunk = vec![7; 1 << 20];
        let mut sent = 0;
        while lane.port.clients() == 2 {
            lane.port.send(lane.opened[0], &[&chunk, b"end"]);
            sent += 1;
            assert!(sent < 1000, "the client is never disconnected");
        }
        lane.pump(|lane| lane.closed.len() == 1);
        assert_eq!((lane.closed[0], lane.port.counters().full), (lane.opened[0], 1));
        assert!(lane.port.reporter.lines.last().unwrap().contains("it does not read"));
        // A late reply to a disconnected client is discarded, even after another client has taken its slot.
        let mut fresh = lane.client();
        lane.port.send(lane.opened[0], &[b"stale"]);
        lane.port.send(lane.opened[2], &[b"fresh"]);
        let mut answer = [0; 5];
        fresh.read_exact(&mut answer).unwrap();
        assert_eq!(&answer, b"fresh");
    });
}

/// Runs in its own process, started by the next test, because it takes the descriptors from everything else.
#[test]
#[ignore = "run by out_of_descriptors_it_pauses_and_goes_on"]
fn in_a_process_without_descriptors() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let Ok(kind) = std::env::var("PLIMSOLL_TEST_REACTOR") else { return };
    let kind = if kind == "Uring" { ReactorKind::Uring } else { ReactorKind::Epoll };
    let mut lane = TestServer::new(Reactor::new(kind).unwrap(), 8);
    let mut clients: Vec<_> = (0..8).map(|_| lane.stranger()).collect();
    let highest = std::fs::File::open("/dev/null").unwrap();
    let limit = std::os::fd::AsRawFd::as_raw_fd(&highest) as u64 + 3;
    drop(highest);
    let before = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: Some(limit), ..before }).unwrap();
    clients.iter_mut().for_each(|client| client.write_all(&hello().encode()).unwrap());
    lane.pump(|lane| lane.port.reporter.lines.iter().any(|line| line.contains("cannot accept connections")));
    lane.pump(|lane| lane.opened.len() == 3);
    // While accepting pauses, polls must report no work.
    let turns = (0..50).filter(|_| lane.turn() > 0).count();
    assert!(turns < 10, "{turns} of 50 turns reported work");
    setrlimit(Resource::Nofile, before).unwrap();
    lane.pump(|lane| lane.opened.len() == 8);
    println!("paused and went on");
}

#[test]
fn out_of_descriptors_it_pauses_and_goes_on() {
    on_every_reactor(|reactor| {
        let name = "link::tcp::tests::clients::in_a_process_without_descriptors";
        let child = std::process::Command::new(std::env::current_exe().unwrap())
            .args(["--exact", name, "--ignored", "--nocapture", "--test-threads=1"])
            .env("PLIMSOLL_TEST_REACTOR", format!("{:?}", reactor().kind()))
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&child.stdout);
        assert!(child.status.success() && said.contains("paused and went on"), "{child:?}");
    });
}
