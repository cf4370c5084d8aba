//! `plimsoll-bench flood`: latency between two nodes while a third party floods one of them with bad datagrams.
//!
//! One thread, on a core of its own, polls both ends of a link. Round trips start at a fixed rate, and their latency
//! counts from when each was due. Another thread sends bad datagrams in short bursts at a fixed rate: in one round to
//! the node, in the next to a socket that no thread reads. Both rounds include the flood's cost to the machine, so the
//! ratio of their p99 is its cost to the node. The result is the median of the ratios.
//!
//! A round consists of slices. If the measuring thread had to wait for its core in a slice, the slice is repeated.
//! Otherwise each p99 would be the scheduler's on a machine with other load.

mod attacker;

use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use hdrhistogram::Histogram;
use plimsoll::io::{Clock, Parker, PeerEvent, PeerTransport};
use plimsoll::limits::FRAME_HEADER_BYTES;
use plimsoll::link::datagram::{self, DatagramCounters, DatagramLink};
use plimsoll::link::udp::{self, UdpCarrier};
use plimsoll::os::clock::LaneClock;
use plimsoll::os::reactor::{self, Reactor};
use plimsoll::types::NodeId;
use plimsoll::wire::datagram::MAGIC;
use plimsoll::wire::frame::{FrameBuilder, FrameKind, ROW_BYTES};
use serde_json::{Value, json};

use self::attacker::Attacker;
use crate::link::identity;
use plimsoll::local::program::{CommandError, CommandResult, Interrupt, histogram, print_line, record};

/// MTU of Ethernet, and the longest UDP payload in it.
const MTU_BYTES: usize = 1500;
const DATAGRAM_BYTES_MAX: usize = MTU_BYTES - 28;

const BODY_BYTES: usize = 64;

/// Duration of a slice, the maximum time that its thread may wait for its core, and the attempts per slice.
const SLICE: Duration = Duration::from_millis(10);
const WAITED_NS_MAX: u64 = 10_000;
const TRIES: u32 = 5;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The neighbour connects to the target, and the target to the attacker, who is a member too.
const NEIGHBOUR: NodeId = NodeId(1);
const TARGET: NodeId = NodeId(2);
const ATTACKER: NodeId = NodeId(3);

#[derive(Args, Debug)]
pub(crate) struct Arguments {
    /// Bad datagrams per second, 100 to 1000000
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u64).range(100..=1_000_000))]
    flood: u64,
    /// Datagrams in each burst, up to 64
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=64))]
    burst: u64,
    /// Round trips per second, 100 to 100000
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(100..=100_000))]
    rate: u64,
    /// Pairs of rounds for each kind, with the flood at the node and elsewhere, up to 1000
    #[arg(long, default_value_t = 11, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Duration of each round in milliseconds, 50 to 60000
    #[arg(long, value_name = "MILLISECONDS", default_value_t = 300, value_parser = clap::value_parser!(u64).range(50..=60_000))]
    round: u64,
    /// Kinds of bad datagrams [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    kind: Vec<FloodKind>,
    /// Output as JSON
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum FloodKind {
    /// Random bytes
    Garbage,
    /// Truncated headers
    Truncated,
    /// Datagrams longer than the path's MTU
    Oversized,
    /// Datagrams of an unknown session
    Alien,
    /// Hellos of another cluster
    OtherCluster,
    /// Hellos in the name of the neighbour
    ForgedHello,
    /// Repeated datagrams of a member's session
    Replayed,
    /// Invalid frames in a member's session
    BadFrame,
    /// Fragments of frames that never become complete
    Endless,
    /// Fragments that contradict each other
    Overlapping,
    /// First fragments of many long frames
    FirstFragments,
}

impl FloodKind {
    /// Whether the attacker needs a session to send this kind.
    fn needs_session(self) -> bool {
        use FloodKind::{BadFrame, Endless, FirstFragments, Overlapping, Replayed};
        matches!(self, Replayed | BadFrame | Endless | Overlapping | FirstFragments)
    }

    fn name(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
    }
}

/// Controls the flooding thread from the measuring one.
struct FloodControl {
    /// The kind's position and whether it goes to the target, as [`FloodControl::set`] encodes them.
    command: AtomicU64,
    sent: AtomicU64,
    is_member: AtomicBool,
}

const IDLE: u64 = 0;
const STOP: u64 = 1;

impl FloodControl {
    fn set(&self, kind: FloodKind, at_target: bool) {
        self.command.store((2 + kind as u64) << 1 | u64::from(at_target), Ordering::Release);
    }

    fn get(&self) -> Option<(FloodKind, bool)> {
        let now = self.command.load(Ordering::Acquire);
        let place = (now >> 1).checked_sub(2)?;
        Some((*FloodKind::value_variants().get(place as usize)?, now & 1 == 1))
    }
}

struct FloodStats {
    kind: FloodKind,
    /// For each pair of rounds: the p99 with the flood at the node divided by the p99 with the flood elsewhere.
    ratios: Vec<f64>,
    with: Histogram<u64>,
    without: Histogram<u64>,
    sent_per_s: f64,
    dropped: u64,
    /// Datagrams that the node sent in addition to the round trips. Each reply costs more than a drop.
    answered: u64,
    /// Slices in which the measuring thread kept its core.
    slices: u64,
}

impl FloodStats {
    fn is_counted(&self) -> bool {
        self.dropped > 0
    }
}

pub(crate) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let interrupt = Interrupt::listen()?;
    let bind = || UdpSocket::bind("127.0.0.1:0").map_err(CommandError::context("a socket on 127.0.0.1"));
    let (target, neighbour, attacker, elsewhere) = (bind()?, bind()?, bind()?, bind()?);
    let at = |socket: &UdpSocket| socket.local_addr().map_err(CommandError::context("a socket's address"));
    let (target_at, neighbour_at, attacker_at, elsewhere_at) =
        (at(&target)?, at(&neighbour)?, at(&attacker)?, at(&elsewhere)?);
    let control =
        FloodControl { command: AtomicU64::new(IDLE), sent: AtomicU64::new(0), is_member: AtomicBool::new(false) };
    let results = std::thread::scope(|scope| {
        let flood = scope.spawn(|| {
            super::pin(1);
            let outcome = Attacker::new(attacker, target_at, (identity(ATTACKER), identity(NEIGHBOUR), TARGET))
                .map(|attacker| flood(attacker, (target_at, elsewhere_at), arguments, &control));
            outcome.map_err(CommandError::context("the flooding socket"))
        });
        super::pin(0);
        let results = (|| {
            let target = LinkEndpoint::open(TARGET, target, vec![(NEIGHBOUR, neighbour_at), (ATTACKER, attacker_at)])?;
            let neighbour = LinkEndpoint::open(NEIGHBOUR, neighbour, vec![(TARGET, target_at)])?;
            EndpointPair { target, neighbour }.measure_all(arguments, &control, &interrupt)
        })();
        control.command.store(STOP, Ordering::Release);
        flood.join().map_err(|_| CommandError("the flooding thread panicked".into()))??;
        results
    })?;
    report(arguments, &results);
    Ok(if results.iter().all(FloodStats::is_counted) { CommandResult::Passed } else { CommandResult::Failed })
}

/// Sends the requested bursts until the end. A late burst does not make the next one earlier.
fn flood(
    mut attacker: Attacker,
    (target_at, elsewhere_at): (SocketAddr, SocketAddr),
    arguments: &Arguments,
    control: &FloodControl,
) {
    let pause = Duration::from_nanos(1_000_000_000 * arguments.burst / arguments.flood);
    let mut due = Instant::now();
    while control.command.load(Ordering::Acquire) != STOP {
        attacker.poll();
        control.is_member.store(attacker.is_member(), Ordering::Relaxed);
        if let Some((kind, at_target)) = control.get() {
            let to = if at_target { target_at } else { elsewhere_at };
            let sent = (0..arguments.burst).filter(|_| attacker.send_bad(kind, to)).count();
            control.sent.fetch_add(sent as u64, Ordering::Relaxed);
        }
        due = (due + pause).max(Instant::now());
        while Instant::now() < due {
            std::hint::spin_loop();
        }
    }
}

/// One end of the link, polled as in a lane's turn.
struct LinkEndpoint {
    link: DatagramLink<UdpCarrier>,
    reactor: Reactor,
    clock: LaneClock,
    builder: FrameBuilder,
    /// Numbers of the frames that the last poll received.
    received: Vec<u64>,
}

impl LinkEndpoint {
    fn open(node: NodeId, socket: UdpSocket, peers: Vec<(NodeId, SocketAddr)>) -> Result<LinkEndpoint, CommandError> {
        let reactor = Reactor::new(reactor::ReactorKind::Uring)
            .or_else(|_| Reactor::new(reactor::ReactorKind::Epoll))
            .map_err(CommandError::context("a reactor"))?;
        let mut options = udp::UdpOptions::new(socket, peers.len(), MTU_BYTES);
        options.connected_peers = peers.iter().map(|(_, address)| *address).collect();
        options.begins_with = Some(MAGIC.to_le_bytes());
        let carrier = UdpCarrier::new(options, &reactor).map_err(CommandError::context("opening a link"))?;
        let seed = std::process::id().into();
        let link = DatagramLink::new(datagram::DatagramOptions::new(identity(node), peers, seed), carrier);
        let (clock, _) = LaneClock::choose();
        Ok(LinkEndpoint {
            link,
            reactor,
            clock,
            builder: FrameBuilder::new(FrameKind::Peer),
            received: Vec::with_capacity(64),
        })
    }

    fn poll(&mut self) {
        let LinkEndpoint { link, reactor, clock, received, .. } = self;
        received.clear();
        let now = clock.now();
        reactor.poll_throttled(now);
        link.poll(now, &mut |event| {
            if let PeerEvent::Frame { bytes, .. } = event {
                let number = bytes[FRAME_HEADER_BYTES..].first_chunk();
                received.extend(number.map(|bytes| u64::from_le_bytes(*bytes)));
            }
        });
        while link.next_notice().is_some() {}
    }

    fn send(&mut self, to: NodeId, number: u64) {
        self.builder.clear();
        let mut row = [0; ROW_BYTES];
        row[..8].copy_from_slice(&number.to_le_bytes());
        self.builder.push(&row, BODY_BYTES);
        // A frame that the link rejects counts as lost.
        let _ = self.link.send(to, &[self.builder.finish(), &[0x5a; BODY_BYTES]]);
    }

    fn flush(&mut self) {
        self.link.flush();
        self.reactor.submit_io();
    }
}

struct EndpointPair {
    target: LinkEndpoint,
    neighbour: LinkEndpoint,
}

impl EndpointPair {
    fn measure_all(
        mut self,
        arguments: &Arguments,
        control: &FloodControl,
        interrupt: &Interrupt,
    ) -> Result<Vec<FloodStats>, CommandError> {
        let until = Instant::now() + CONNECT_TIMEOUT;
        let is_up = |pair: &EndpointPair| {
            pair.target.link.is_up(NEIGHBOUR) && pair.target.link.is_up(ATTACKER) && pair.neighbour.link.is_up(TARGET)
        };
        while !is_up(&self) || !control.is_member.load(Ordering::Relaxed) {
            self.exchange();
            interrupt.check()?;
            if Instant::now() > until {
                return Err(CommandError(format!("the links did not come up within {CONNECT_TIMEOUT:?}")));
            }
        }
        self.round(arguments, &mut histogram())?;
        let kinds = if arguments.kind.is_empty() { FloodKind::value_variants() } else { &arguments.kind };
        kinds.iter().map(|kind| self.measure(*kind, arguments, control, interrupt)).collect()
    }

    fn measure(
        &mut self,
        kind: FloodKind,
        arguments: &Arguments,
        control: &FloodControl,
        interrupt: &Interrupt,
    ) -> Result<FloodStats, CommandError> {
        let (mut with, mut without) = (histogram(), histogram());
        let (mut ratios, mut slices, mut sent, mut duration) = (Vec::new(), 0, 0, Duration::ZERO);
        let before = (self.dropped(), self.answered());
        for round in 0..arguments.rounds {
            let mut p99 = [0.0; 2];
            // The order changes from round to round.
            for at_target in [round % 2 == 0, round % 2 == 1] {
                let mut latencies = histogram();
                control.set(kind, at_target);
                let (already, begun) = (control.sent.load(Ordering::Relaxed), Instant::now());
                slices += self.round(arguments, &mut latencies)?;
                if at_target {
                    sent += control.sent.load(Ordering::Relaxed) - already;
                    duration += begun.elapsed();
                }
                control.command.store(IDLE, Ordering::Release);
                interrupt.check()?;
                p99[usize::from(at_target)] = latencies.value_at_quantile(0.99) as f64;
                let all = if at_target { &mut with } else { &mut without };
                all.add(&latencies).map_err(CommandError::new)?;
            }
            ratios.push(p99[1] / p99[0].max(1.0));
        }
        ratios.sort_by(f64::total_cmp);
        let sent_per_s = sent as f64 / duration.as_secs_f64().max(0.001);
        let (dropped, answered) = (self.dropped() - before.0, self.answered() - before.1);
        Ok(FloodStats { kind, ratios, with, without, sent_per_s, dropped, answered, slices })
    }

    /// Runs slices until enough of them are undisturbed, with a limit on the attempts. Returns their number.
    fn round(&mut self, arguments: &Arguments, latencies: &mut Histogram<u64>) -> Result<u64, CommandError> {
        let wanted = (Duration::from_millis(arguments.round).as_millis() / SLICE.as_millis()).max(1) as u32;
        let mut slices = 0;
        for _ in 0..TRIES * wanted {
            let (mut slice, before) = (histogram(), waited_ns());
            self.slice(arguments.rate, &mut slice);
            if waited_ns() - before <= WAITED_NS_MAX {
                latencies.add(&slice).map_err(CommandError::new)?;
                slices += 1;
            }
            if slices == u64::from(wanted) {
                break;
            }
        }
        Ok(slices)
    }

    /// Runs round trips from the neighbour to the target and back, at `rate` per second.
    fn slice(&mut self, rate: u64, latencies: &mut Histogram<u64>) {
        let begun = Instant::now();
        // Numbers start at the current time, so that late frames of an earlier slice are ignored.
        let first = self.neighbour.clock.now().0;
        let due = |number: u64| begun + Duration::from_nanos((number - first) * 1_000_000_000 / rate);
        let mut next = first;
        while begun.elapsed() < SLICE {
            while due(next) <= Instant::now() {
                self.neighbour.send(TARGET, next);
                next += 1;
            }
            self.exchange();
            for number in self.neighbour.received.drain(..).filter(|number| (first..next).contains(number)) {
                record(latencies, due(number).elapsed());
            }
        }
    }

    fn exchange(&mut self) {
        self.neighbour.flush();
        self.target.poll();
        for number in std::mem::take(&mut self.target.received) {
            self.target.send(NEIGHBOUR, number);
        }
        self.target.flush();
        self.neighbour.poll();
    }

    /// Number of datagrams from the target that carry no frame. Every frame here fits one datagram.
    fn answered(&self) -> u64 {
        let DatagramCounters { datagrams_out, frames_out, .. } = *self.target.link.counters();
        datagrams_out - frames_out
    }

    fn dropped(&self) -> u64 {
        let DatagramCounters {
            duplicated,
            beyond_window,
            malformed,
            unknown_session,
            unexpected,
            rejected,
            hellos_unanswered,
            fragments_duplicated,
            fragments_conflicting,
            fragments_crowded,
            frames_abandoned,
            ..
        } = *self.target.link.counters();
        let carrier = self.target.link.carrier().counters();
        duplicated
            + beyond_window
            + malformed
            + unknown_session
            + unexpected
            + rejected
            + hellos_unanswered
            + fragments_duplicated
            + fragments_conflicting
            + fragments_crowded
            + frames_abandoned
            + carrier.too_long
    }
}

/// Time in nanoseconds that this thread has waited for a core; 0 if the system does not report it.
fn waited_ns() -> u64 {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    text.split_whitespace().nth(1).and_then(|waited| waited.parse().ok()).unwrap_or(0)
}

fn report(arguments: &Arguments, results: &[FloodStats]) {
    let us =
        |latencies: &Histogram<u64>, quantile| (latencies.value_at_quantile(quantile) as f64 / 10.0).round() / 100.0;
    let ratio = |stats: &FloodStats| (stats.ratios[stats.ratios.len() / 2] * 1000.0).round() / 1000.0;
    if arguments.json {
        let kinds: Vec<Value> = results
            .iter()
            .map(|stats| {
                json!({
                    "kind": stats.kind.name(),
                    "ratio_p99": ratio(stats),
                    "with_us": { "p50": us(&stats.with, 0.5), "p99": us(&stats.with, 0.99) },
                    "elsewhere_us": { "p50": us(&stats.without, 0.5), "p99": us(&stats.without, 0.99) },
                    "sent_per_s": stats.sent_per_s.round(),
                    "dropped": stats.dropped,
                    "answered": stats.answered,
                    "slices": stats.slices,
                })
            })
            .collect();
        let Arguments { flood, burst, rate, rounds, .. } = arguments;
        print_line(
            &json!({ "flood_per_s": flood, "burst": burst, "rate": rate, "rounds": rounds, "kinds": kinds })
                .to_string(),
        );
        return;
    }
    print_line(&format!(
        "{} round trips per second beside a flood of {} bad datagrams per second in bursts of {}; microseconds",
        arguments.rate, arguments.flood, arguments.burst
    ));
    print_line(&format!(
        "{:<18}{:>12}{:>12}{:>12}{:>12}{:>10}{:>12}{:>10}{:>10}{:>10}",
        "",
        "p50, at us",
        "elsewhere",
        "p99, at us",
        "elsewhere",
        "ratio",
        "sent per s",
        "dropped",
        "answered",
        "slices"
    ));
    for stats in results {
        let columns = [(&stats.with, 0.5), (&stats.without, 0.5), (&stats.with, 0.99), (&stats.without, 0.99)]
            .map(|(latencies, quantile)| format!("{:>12.2}", us(latencies, quantile)))
            .concat();
        print_line(&format!(
            "{:<18}{columns}{:>10.3}{:>12.0}{:>10}{:>10}{:>10}",
            stats.kind.name(),
            ratio(stats),
            stats.sent_per_s,
            stats.dropped,
            stats.answered,
            stats.slices
        ));
    }
}
