#![allow(clippy::unwrap_used)]

use super::super::client::SILENCE_MAX;
use super::super::client_limits::STUCK_MAX;
use super::clients::{MEMORY_BYTES, SecuredServer, TestServer, hello};
use super::*;

fn long_frame() -> Vec<u8> {
    request_frame(1, &[1_000_000, 1_000_000, 1_000_000])
}

/// Writes as much of the remaining bytes as the socket accepts.
fn write_some(client: &mut TcpStream, sent: &mut usize, bytes: &[u8]) {
    client.set_nonblocking(true).unwrap();
    let end = (*sent + 200_000).min(bytes.len());
    *sent += client.write(&bytes[*sent..end]).unwrap_or(0);
}

#[test]
fn long_frames_share_bounded_memory() {
    on_every_reactor(|reactor| {
        const CLIENTS: usize = 40;
        let mut lane = TestServer::new(reactor(), CLIENTS);
        let mut clients: Vec<_> = (0..CLIENTS).map(|_| lane.client()).collect();
        let frame = long_frame();
        let mut sent = vec![0; CLIENTS];
        let mut most = 0;
        // More is in flight at once than the memory holds. All of it arrives in the end.
        lane.pump(|lane| {
            for (client, sent) in clients.iter_mut().zip(&mut sent) {
                write_some(client, sent, &frame);
            }
            most = most.max(lane.port.buffer_bytes());
            lane.frames() == CLIENTS
        });
        assert!(most <= MEMORY_BYTES + CLIENTS * (64 << 10), "{most} bytes");
        assert!(most > MEMORY_BYTES / 2, "memory was never short: {most} bytes");
        assert!(lane.frames.values().all(|frames| frames[0] == frame));
    });
}

#[test]
fn announced_frames_take_no_memory_from_others() {
    on_every_reactor(|reactor| {
        const SILENT: usize = 2 * MEMORY_BYTES / FRAME_BYTES_MAX;
        let mut lane = TestServer::new(reactor(), SILENT + 1);
        let frame = long_frame();
        let mut silent: Vec<_> = (0..SILENT).map(|_| lane.client()).collect();
        silent.iter_mut().for_each(|client| client.write_all(&frame[..1000]).unwrap());
        let (mut honest, mut sent) = (lane.client(), 0);
        lane.pump(|lane| {
            write_some(&mut honest, &mut sent, &frame);
            assert!(lane.port.stalled.is_empty(), "memory is short");
            lane.frames() == 1
        });
        assert!(lane.closed.is_empty());
    });
}

#[test]
fn clients_that_stop_within_a_frame_give_way_to_those_that_wait() {
    on_every_reactor(|reactor| {
        const STOPPING: usize = 2 * MEMORY_BYTES / FRAME_BYTES_MAX;
        let mut lane = TestServer::new(reactor(), STOPPING + 1);
        let frame = long_frame();
        let half = &frame[..frame.len() - 1000];
        let mut stopping: Vec<_> = (0..STOPPING).map(|_| (lane.client(), 0)).collect();
        lane.pump(|lane| {
            stopping.iter_mut().for_each(|(client, sent)| write_some(client, sent, half));
            !lane.port.stalled.is_empty()
        });
        let (mut honest, mut sent) = (lane.client(), 0);
        lane.pump(|lane| {
            stopping.iter_mut().for_each(|(client, sent)| write_some(client, sent, half));
            let before = sent;
            write_some(&mut honest, &mut sent, &frame);
            // Skip time while the honest client cannot send more.
            if sent == before && !lane.port.stalled.is_empty() {
                lane.watch.skipped += SILENCE_MAX;
            }
            lane.frames() == 1
        });
        assert!(lane.frames.contains_key(lane.opened.last().unwrap()));
        assert!(!lane.closed.is_empty(), "memory was never short");
    });
}

#[test]
fn silent_client_gives_its_place_to_a_new_one() {
    on_every_reactor(|reactor| {
        let mut lane = TestServer::new(reactor(), 3);
        let mut clients: Vec<_> = (0..3).map(|_| lane.client()).collect();
        // The first client waits for a reply. The second has been silent for longer than the third.
        lane.idle = lane.opened[1..].to_vec();
        lane.watch.skipped += SILENCE_MAX;
        clients[2].write_all(&request_frame(1, &[1])).unwrap();
        lane.pump(|lane| lane.frames() == 1);
        let mut fourth = lane.client();
        assert_eq!((&lane.yielded, lane.port.clients()), (&vec![lane.opened[1]], 3));
        assert!(lane.port.reporter.lines.last().unwrap().contains("a new one replaces"));
        // The farewell arrives before the connection closes.
        lane.port.send(lane.opened[1], &[b"farewell"]);
        lane.watch.skipped += Duration::from_secs(1);
        lane.pump(|lane| lane.closed == lane.opened[1..2]);
        let mut said = Vec::new();
        clients[1].read_to_end(&mut said).unwrap();
        assert_eq!(said, b"farewell");
        fourth.write_all(&request_frame(1, &[1])).unwrap();
        lane.pump(|lane| lane.frames() == 2);
        // No other client is idle, so there is no place for a fifth.
        lane.idle.clear();
        let mut fifth = lane.stranger();
        fifth.write_all(&hello().encode()).unwrap();
        lane.pump(|lane| lane.port.counters().rejected == 1);
        assert_eq!(greeting(&mut fifth), Greeting::Reject(HelloError::TooManyClients));
    });
}

#[test]
fn new_clients_take_no_reserved_descriptor() {
    on_every_reactor(|reactor| {
        let mut lane = TestServer::new(reactor(), 100);
        let mut clients: Vec<_> = (0..3).map(|_| lane.client()).collect();
        lane.idle = lane.opened[..1].to_vec();
        lane.watch.skipped += SILENCE_MAX;
        // From now on every new descriptor is reserved.
        lane.port.clients_below = 0;
        for rejected in 1..=20 {
            let mut stranger = lane.stranger();
            stranger.write_all(&hello().encode()).unwrap();
            lane.pump(|lane| lane.port.counters().rejected == rejected);
            assert_eq!(greeting(&mut stranger), Greeting::Reject(HelloError::TooManyClients));
        }
        assert_eq!((&lane.yielded, lane.port.clients()), (&lane.idle, 2));
        clients[1].write_all(&request_frame(1, &[1])).unwrap();
        lane.pump(|lane| lane.frames() == 1);
    });
}

#[test]
fn unread_replies_share_bounded_memory() {
    on_every_reactor(|reactor| {
        const DEAF: usize = 60;
        let mut lane = TestServer::new(reactor(), DEAF + 1);
        let deaf: Vec<_> = (0..DEAF).map(|_| lane.client()).collect();
        let chunk = vec![7; 1 << 20];
        for client in lane.opened.clone() {
            while let room @ 1.. = lane.port.send_capacity(client) {
                lane.port.send(client, &[&chunk[..room.min(chunk.len())]]);
            }
        }
        let waiting = lane.port.outgoing_bytes;
        assert!((MEMORY_BYTES / 4..=MEMORY_BYTES).contains(&waiting), "{waiting} bytes");
        // Another client still gets replies, but only a little at a time.
        let mut honest = lane.client();
        let id = *lane.opened.last().unwrap();
        assert!(lane.port.send_capacity(id) >= 64 << 10);
        // Fill the rest of the memory with longer replies, so that reads have to wait.
        for client in &lane.opened[..DEAF] {
            if lane.port.outgoing_bytes + FRAME_BYTES_MAX <= MEMORY_BYTES {
                lane.port.send(*client, &[&chunk]);
            }
        }
        assert_eq!(lane.port.send_capacity(id), 0);
        assert!(lane.closed.is_empty());
        lane.watch.skipped += STUCK_MAX;
        lane.pump(|lane| lane.rooms > 0);
        assert!(!lane.closed.is_empty() && !lane.closed.contains(&id));
        assert!(lane.port.reporter.lines.last().unwrap().contains("it does not read"));
        assert!(lane.port.send_capacity(id) > 0);
        lane.port.send(id, &[b"answer"]);
        let mut answer = [0; 6];
        honest.read_exact(&mut answer).unwrap();
        assert_eq!(&answer, b"answer");
        drop(deaf);
    });
}

#[test]
fn requests_wait_while_a_client_does_not_read_its_replies() {
    on_every_reactor(|reactor| {
        let mut lane = TestServer::new(reactor(), 2);
        let mut client = lane.client();
        let id = lane.opened[0];
        let chunk = vec![7; 1 << 20];
        let mut sent = 0;
        while lane.port.outgoing_bytes == 0 {
            lane.port.send(id, &[&chunk]);
            sent += chunk.len();
        }
        client.write_all(&request_frame(1, &[1])).unwrap();
        let mut other = lane.client();
        other.write_all(&request_frame(1, &[1])).unwrap();
        lane.pump(|lane| lane.frames.contains_key(&lane.opened[1]));
        assert_eq!(lane.frames(), 1, "requests must wait while replies are unread");
        std::thread::scope(|scope| {
            scope.spawn(|| client.read_exact(&mut vec![0; sent]).unwrap());
            lane.pump(|lane| lane.frames() == 2);
        });
    });
}

/// Regression: a principal with many connections kept the memory for long frames from all others.
#[test]
fn principals_take_turns_for_the_memory_of_long_frames() {
    const GREEDY: usize = 60;
    on_every_reactor(|reactor| {
        let mut lane = SecuredServer::new(reactor(), GREEDY + 1);
        let mut greedy: Vec<_> = (0..GREEDY).map(|_| lane.connect(0, Access::All, "greedy")).collect();
        let mut modest = lane.connect(0, Access::All, "modest");
        let modest_id = *lane.server.opened.last().unwrap();
        let (frame, mut sent) = (long_frame(), vec![0; GREEDY]);
        let mut flood = || {
            for (client, sent) in greedy.iter_mut().zip(&mut sent) {
                *sent %= frame.len();
                write_some(client, sent, &frame);
            }
        };
        lane.server.pump(|lane| {
            flood();
            !lane.port.stalled.is_empty() && lane.frames() > 0
        });
        let (mut sent, before) = (0, lane.server.frames());
        lane.server.pump(|lane| {
            flood();
            write_some(&mut modest, &mut sent, &frame);
            lane.frames.contains_key(&modest_id)
        });
        let others = lane.server.frames() - before - 1;
        assert!(others < GREEDY / 2, "{others} frames of the greedy principal came first");
    });
}

/// Regression: a client lost its connection because another principal did not read its replies.
#[test]
fn principal_with_most_unread_replies_loses_clients() {
    const GREEDY: usize = 12;
    on_every_reactor(|reactor| {
        let mut lane = SecuredServer::new(reactor(), GREEDY + 1);
        let _modest = lane.connect(0, Access::All, "modest");
        let _greedy: Vec<_> = (0..GREEDY).map(|_| lane.connect(0, Access::All, "greedy")).collect();
        // Replies to accepted requests cannot wait. The modest client has left its own unread for longest.
        let (reply, opened) = (vec![7; 4 << 20], lane.server.opened.clone());
        opened.iter().for_each(|client| lane.server.port.send(*client, &[&reply]));
        lane.server.turn();
        let closed = &lane.server.closed;
        assert!(!closed.is_empty() && !closed.contains(&opened[0]), "{closed:?}");
    });
}
