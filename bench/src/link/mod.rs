//! `plimsoll-bench link`: round trip of a frame through a whole link, beside that of a raw socket with the same bytes.
//!
//! Two threads spin, each on a core of its own if there are two. One sends a frame and waits until it comes back. Link
//! and raw socket take turns, round by round, so that other load on the machine affects both alike. At the end, frames
//! go one way at full speed.

#[cfg(feature = "dpdk")]
mod dpdk;
mod endpoint;
mod phase;
mod raw;

use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use hdrhistogram::Histogram;
use plimsoll::io::PeerTransport;
use plimsoll::link::datagram::{self, DatagramLink};
use plimsoll::link::tcp::{ConnectionSource, Identity, TcpLink, TcpLinkOptions};
use plimsoll::link::udp::{self, UdpCarrier};
use plimsoll::os::reactor::{self, Reactor};
use plimsoll::types::{ClusterId, LaneId, NodeId, StoreId};
use serde_json::{Value, json};

use self::endpoint::LinkEndpoint;
use self::phase::SharedPhase;
use self::raw::RawSocket;
use super::pin;
use plimsoll::local::program::{CommandError, CommandResult, Interrupt, histogram, print_line, quantiles_header};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

const ROUND: Duration = Duration::from_millis(100);

const LOOPBACK_MTU_BYTES: usize = 65_536;

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// Link to measure
    #[arg(long, value_enum, default_value_t = LinkArg::Udp)]
    link: LinkArg,
    /// Payload of each frame in bytes, besides its header and one message's row, up to 1048576
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(0..=1_048_576))]
    bytes: u32,
    /// Duration of the measurement in seconds, up to 3600
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Interface to the kernel [default: io_uring if available]
    #[arg(long, value_enum)]
    reactor: Option<ReactorArg>,
    /// MTU of a datagram link in bytes
    #[arg(long, default_value_t = LOOPBACK_MTU_BYTES)]
    mtu: usize,
    /// Every datagram in a packet of its own, although the kernel could join them
    #[arg(long)]
    apart: bool,
    /// Output as JSON
    #[arg(long)]
    json: bool,
    /// Address of the measuring process, for its child
    #[cfg(feature = "dpdk")]
    #[arg(long, hide = true)]
    echo: Option<SocketAddr>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum LinkArg {
    Udp,
    Tcp,
    /// Over shared memory, between two processes
    #[cfg(feature = "dpdk")]
    Dpdk,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ReactorArg {
    Uring,
    Epoll,
}

/// Phases of the measurement, the same for both threads.
pub(crate) const CONNECT: u32 = 0;
pub(crate) const LINK: u32 = 1;
pub(crate) const RAW: u32 = 2;
pub(crate) const STREAM: u32 = 3;
pub(crate) const DONE: u32 = 4;

struct EndpointConfig<S> {
    identity: Identity,
    /// Already bound, so that the other end knows its address.
    socket: S,
    peer: NodeId,
    peer_at: SocketAddr,
}

/// A kind of link, and the raw sockets for comparison.
trait LinkUnderTest {
    type Link: PeerTransport;
    type Socket: Send;

    /// Binds a socket on loopback. Returns it with its address.
    fn bind() -> std::io::Result<(Self::Socket, SocketAddr)>;

    fn open(
        arguments: &Arguments,
        config: EndpointConfig<Self::Socket>,
        reactor: &Reactor,
    ) -> std::io::Result<Self::Link>;

    /// Returns notes on how the link works on this machine.
    fn notes(link: &Self::Link) -> Vec<String>;

    fn raw_pair() -> std::io::Result<(RawSocket, RawSocket)>;
}

struct Udp;
struct Tcp;

impl LinkUnderTest for Udp {
    type Link = DatagramLink<UdpCarrier>;
    type Socket = UdpSocket;

    fn bind() -> std::io::Result<(UdpSocket, SocketAddr)> {
        let socket = UdpSocket::bind("127.0.0.1:0")?;
        let address = socket.local_addr()?;
        Ok((socket, address))
    }

    fn open(
        arguments: &Arguments,
        config: EndpointConfig<UdpSocket>,
        reactor: &Reactor,
    ) -> std::io::Result<Self::Link> {
        let mut options = udp::UdpOptions::new(config.socket, 1, arguments.mtu);
        options.connected_peers = vec![config.peer_at];
        options.busy_poll = true;
        options.joins = !arguments.apart;
        let carrier = UdpCarrier::new(options, reactor)?;
        let seed = std::process::id().into();
        let peers = vec![(config.peer, config.peer_at)];
        Ok(DatagramLink::new(datagram::DatagramOptions::new(config.identity, peers, seed), carrier))
    }

    fn notes(link: &Self::Link) -> Vec<String> {
        let mut words = vec![format!("{}", link.carrier())];
        words.extend(link.carrier().notes().iter().cloned());
        words
    }

    fn raw_pair() -> std::io::Result<(RawSocket, RawSocket)> {
        RawSocket::datagram_pair()
    }
}

impl LinkUnderTest for Tcp {
    type Link = TcpLink;
    type Socket = TcpListener;

    fn bind() -> std::io::Result<(TcpListener, SocketAddr)> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?;
        Ok((listener, address))
    }

    fn open(_: &Arguments, config: EndpointConfig<TcpListener>, reactor: &Reactor) -> std::io::Result<TcpLink> {
        let EndpointConfig { identity, socket: listener, peer, peer_at } = config;
        let options = TcpLinkOptions {
            identity,
            source: ConnectionSource::Listener(listener),
            peers: vec![(peer, peer_at.into())],
            registry: plimsoll::identity::PeerRecords::unshared(),
        };
        TcpLink::new(options, reactor.clone())
    }

    fn notes(_: &TcpLink) -> Vec<String> {
        Vec::new()
    }

    fn raw_pair() -> std::io::Result<(RawSocket, RawSocket)> {
        RawSocket::stream_pair()
    }
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    match arguments.link {
        LinkArg::Udp => measure::<Udp>(arguments),
        LinkArg::Tcp => measure::<Tcp>(arguments),
        #[cfg(feature = "dpdk")]
        LinkArg::Dpdk => dpdk::run(arguments),
    }
}

pub(crate) struct LinkStats {
    /// Latencies of all rounds. A round on a busy machine has few round trips, and so little weight.
    link: Histogram<u64>,
    raw: Histogram<u64>,
    rounds: u64,
    frames_per_s: f64,
    lost: u64,
    notes: Vec<String>,
    frame_bytes: usize,
    raw_bytes: usize,
}

fn measure<W: LinkUnderTest>(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let interrupt = Interrupt::listen()?;
    let on_loopback = || CommandError::context("sockets on 127.0.0.1");
    let ((here, here_at), (there, there_at)) = (W::bind().map_err(on_loopback())?, W::bind().map_err(on_loopback())?);
    let (ping, pong) = W::raw_pair().map_err(on_loopback())?;
    let phase = SharedPhase::new(CONNECT);
    let (one, two) = (NodeId(1), NodeId(2));
    let here = EndpointConfig { identity: identity(one), socket: here, peer: two, peer_at: there_at };
    let there = EndpointConfig { identity: identity(two), socket: there, peer: one, peer_at: here_at };
    let measured = std::thread::scope(|scope| {
        let echo = scope.spawn(|| {
            pin(1);
            let outcome = open::<W>(arguments, there).and_then(|end| end.echo(&phase, pong, arguments.bytes as usize));
            // Stops the other end, which would wait for an echo.
            phase.set(DONE);
            outcome
        });
        pin(0);
        let measured = open::<W>(arguments, here)
            .and_then(|end| measure_rounds(end, W::notes, arguments, &phase, ping, &interrupt));
        phase.set(DONE);
        echo.join().map_err(|_| CommandError("the echo thread panicked".into()))??;
        measured
    })?;
    report(arguments, &measured);
    Ok(if measured.link.is_empty() { CommandResult::Failed } else { CommandResult::Passed })
}

fn open<W: LinkUnderTest>(
    arguments: &Arguments,
    config: EndpointConfig<W::Socket>,
) -> Result<LinkEndpoint<W::Link>, CommandError> {
    let peer = config.peer;
    let reactor = match arguments.reactor {
        Some(ReactorArg::Uring) => Reactor::new(reactor::ReactorKind::Uring),
        Some(ReactorArg::Epoll) => Reactor::new(reactor::ReactorKind::Epoll),
        None => Reactor::new(reactor::ReactorKind::Uring).or_else(|_| Reactor::new(reactor::ReactorKind::Epoll)),
    };
    let reactor = reactor.map_err(CommandError::context("a reactor"))?;
    let link = W::open(arguments, config, &reactor).map_err(CommandError::context("opening a link"))?;
    Ok(LinkEndpoint::new(link, reactor, peer))
}

fn measure_rounds<L: PeerTransport>(
    mut end: LinkEndpoint<L>,
    notes: impl Fn(&L) -> Vec<String>,
    arguments: &Arguments,
    phase: &SharedPhase,
    mut raw: RawSocket,
    interrupt: &Interrupt,
) -> Result<LinkStats, CommandError> {
    let bytes = arguments.bytes as usize;
    end.await_up(phase, CONNECT_TIMEOUT, interrupt)?;
    let mut measured = LinkStats {
        link: histogram(),
        raw: histogram(),
        rounds: 0,
        frames_per_s: 0.0,
        lost: 0,
        notes: notes(&end.link),
        frame_bytes: end.frame_bytes(bytes),
        raw_bytes: raw.message_bytes(bytes),
    };
    let duration = Duration::from_secs(arguments.seconds);
    let until = Instant::now() + duration.mul_f64(0.8);
    while (Instant::now() < until || measured.rounds == 0) && !interrupt.is_set() {
        if measured.rounds == 1 {
            // The first round was the warm-up.
            measured.link.reset();
            measured.raw.reset();
        }
        phase.set(LINK);
        measured.lost += end.ping(bytes, ROUND, &mut measured.link)?;
        phase.set(RAW);
        raw.ping(bytes, ROUND, &mut measured.raw).map_err(CommandError::context("a raw socket"))?;
        measured.rounds += 1;
    }
    phase.set(STREAM);
    measured.frames_per_s = end.stream(bytes, duration.mul_f64(0.2))?;
    interrupt.check()?;
    Ok(measured)
}

pub(crate) fn identity(node: NodeId) -> Identity {
    Identity {
        cluster: ClusterId(0x62_65_6e_63_68),
        node,
        store: StoreId(node.0.into()),
        lane: LaneId(0),
        lanes: 1,
        incarnation: plimsoll::types::Incarnation::UNKNOWN,
        settings: plimsoll::wire::settings::ClusterSettings::new([], 1, false),
    }
}

/// Returns a quantile in microseconds, rounded to 0.01.
fn quantile_us(latencies: &Histogram<u64>, quantile: f64) -> f64 {
    (latencies.value_at_quantile(quantile) as f64 / 10.0).round() / 100.0
}

fn quantiles_json(latencies: &Histogram<u64>) -> Value {
    json!({
        "p50": quantile_us(latencies, 0.5),
        "p99": quantile_us(latencies, 0.99),
        "p999": quantile_us(latencies, 0.999),
    })
}

fn report(arguments: &Arguments, measured: &LinkStats) {
    let LinkStats { link, raw, rounds, frames_per_s, lost, notes, frame_bytes, raw_bytes } = measured;
    let mb_per_s = (frames_per_s * *frame_bytes as f64 / 1e4).round() / 100.0;
    let samples = link.len();
    let ratio = quantile_us(link, 0.5) / quantile_us(raw, 0.5).max(0.001);
    let ratio = (ratio * 1000.0).round() / 1000.0;
    if arguments.json {
        print_line(
            &json!({
                "link": format!("{:?}", arguments.link).to_lowercase(),
                "bytes": arguments.bytes,
                "frame_bytes": frame_bytes,
                "raw_bytes": raw_bytes,
                "rtt_us": quantiles_json(link),
                "raw_us": quantiles_json(raw),
                "ratio_p50": ratio,
                "round_trips": samples,
                "rounds": rounds,
                "lost": lost,
                "frames_per_s": frames_per_s.round(),
                "mb_per_s": mb_per_s,
                "notes": notes,
            })
            .to_string(),
        );
        return;
    }
    print_line(&format!(
        "{samples} round trips of {frame_bytes} bytes (raw: {raw_bytes}) in {rounds} rounds, {lost} lost"
    ));
    print_line(&quantiles_header("microseconds"));
    for (name, latencies) in [("link", link), ("raw socket", raw)] {
        let figures = [0.5, 0.9, 0.99, 0.999, 1.0].map(|quantile| quantile_us(latencies, quantile));
        let columns: String = figures.iter().map(|value| format!("{value:>12.2}")).collect();
        print_line(&format!("{name:<22}{columns}"));
    }
    print_line(&format!("the link's median is {ratio} of the raw socket's"));
    print_line(&format!("one way: {} frames per second, {mb_per_s} MB per second", frames_per_s.round()));
    for word in notes {
        print_line(word);
    }
}
