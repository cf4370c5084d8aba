//! Child processes of the tests: DPDK can start only once per process, and a memif link needs two.
//!
//! A child is this binary again. An environment variable contains its arguments, one `key=value` per line. Its events
//! start with "> ". It ends when its standard input is closed.

use std::io::Read;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use plimsoll::io::Clock;
use plimsoll::link::datagram::{Carrier, CarrierEvent};
use plimsoll::link::dpdk::{DpdkCarrier, DpdkCounters, DpdkDevice, DpdkNetwork, DpdkOptions, DpdkPortOptions};
use plimsoll::os::clock::LaneClock;
use plimsoll::types::Time;
use plimsoll::wire::ethernet::DropReason;

pub(crate) const VARIABLE: &str = "PLIMSOLL_TEST_DPDK_CHILD";

const RETRY_DELAY: Duration = Duration::from_millis(5);

/// A longer wait for a reply than a busy machine explains.
const STALL: Duration = Duration::from_millis(90);

pub(crate) struct ChildArgs {
    pub(crate) text: String,
}

impl ChildArgs {
    pub(crate) fn read() -> Option<ChildArgs> {
        std::env::var(VARIABLE).ok().map(|text| ChildArgs { text })
    }

    pub(crate) fn all(&self, key: &str) -> impl Iterator<Item = &str> {
        let pairs = self.text.lines().filter_map(|line| line.split_once('='));
        let named = pairs.filter(|(name, _)| *name == key).map(|(_, value)| value);
        named.collect::<Vec<_>>().into_iter()
    }

    pub(crate) fn get(&self, key: &str) -> &str {
        self.all(key).next().unwrap_or_else(|| panic!("the arguments have no {key}: {}", self.text))
    }

    pub(crate) fn number(&self, key: &str) -> u64 {
        self.get(key).parse().unwrap()
    }

    /// Parses the ports, given as `port=name,address,prefix_bits`.
    pub(crate) fn options(&self) -> DpdkOptions {
        let port = |text: &str| {
            let mut parts = text.split(',');
            let mut next = || parts.next().unwrap();
            DpdkPortOptions {
                device: DpdkDevice::Name(next().to_owned()),
                address: next().parse().unwrap(),
                prefix_bits: next().parse().unwrap(),
                mtu: 1500,
                queue_frames: 512,
            }
        };
        DpdkOptions {
            eal: self.all("eal").map(str::to_owned).collect(),
            ports: self.all("port").map(port).collect(),
            udp_port: 7100,
            lanes: self.all("lanes").next().map_or(1, |lanes| lanes.parse().unwrap()),
            peers: 2,
        }
    }
}

pub(crate) fn print_event(line: std::fmt::Arguments<'_>) {
    println!("> {line}");
}

/// Returns a flag that becomes true when the parent closes standard input.
pub(crate) fn stop_flag() -> Arc<AtomicBool> {
    let stop = Arc::new(AtomicBool::new(false));
    let flag = stop.clone();
    thread::spawn(move || {
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        flag.store(true, Ordering::Release);
    });
    stop
}

pub(crate) fn run(args: &ChildArgs) {
    let stop = stop_flag();
    match args.get("be") {
        "echo" => lanes(args, &|lane| echo(args, lane, &stop)),
        "client" => lanes(args, &|lane| EchoClient::new(args, lane).run(&stop)),
        "listener" => drop(DpdkCarrier::open(&args.options(), 0)),
        "link" => crate::over_link::run(args, &stop),
        other => panic!("unknown child {other}"),
    }
    print_event(format_args!("ended"));
}

fn lanes(args: &ChildArgs, run: &(dyn Fn(u16) + Sync)) {
    thread::scope(|scope| {
        for lane in 0..args.options().lanes {
            scope.spawn(move || run(lane));
        }
    });
}

pub(crate) fn open(args: &ChildArgs, lane: u16) -> Option<DpdkCarrier> {
    let options = args.options();
    let mut network = DpdkNetwork::default();
    network.vlan = args.all("vlan").next().map(|vlan| vlan.parse().unwrap());
    network.dscp = args.all("dscp").next().map_or(0, |dscp| dscp.parse().unwrap());
    match DpdkCarrier::open_in(&options, &vec![network; options.ports.len()], lane) {
        Ok(carrier) => {
            carrier.notes().iter().for_each(|note| print_event(format_args!("note {lane}: {note}")));
            print_event(format_args!("open {lane}"));
            Some(carrier)
        }
        Err(error) => {
            print_event(format_args!("error {error}"));
            None
        }
    }
}

/// Returns every datagram to its sender until `stop`, then prints the counters.
fn echo(args: &ChildArgs, lane: u16, stop: &AtomicBool) {
    let Some(mut carrier) = open(args, lane) else { return };
    let clock = LaneClock::choose().0;
    let mut back: Vec<(SocketAddrV4, Vec<u8>)> = Vec::new();
    while !stop.load(Ordering::Acquire) {
        let events = carrier.poll(clock.now(), &mut |arrival| match arrival {
            CarrierEvent::Datagram { from, bytes } => back.push((from, bytes.to_vec())),
            CarrierEvent::Reachable(to) => print_event(format_args!("reachable {to}")),
            CarrierEvent::Unreachable(to) | CarrierEvent::PathBroken(to) => {
                print_event(format_args!("unreachable {to}"))
            }
            CarrierEvent::TooLong(to) => panic!("unexpected path MTU report for {to}"),
        });
        for (to, bytes) in back.drain(..) {
            // A full ring drops the reply; the client sends the request again.
            let _ = carrier.send(to, &[&bytes[..bytes.len() / 3], &bytes[bytes.len() / 3..]]);
        }
        carrier.flush();
        if events == 0 {
            thread::yield_now();
        }
    }
    print_counters(lane, &carrier.counters());
}

fn print_counters(lane: u16, counters: &DpdkCounters) {
    let dropped = DropReason::ALL.map(|why| format!("{why:?}={}", counters.refused(why))).join(" ");
    let DpdkCounters { datagrams_in, datagrams_out, forwarded, forward_dropped, .. } = *counters;
    let DpdkCounters { other_address, other_port, other_station, conflicts, arp_in, arp_answered, .. } = *counters;
    print_event(format_args!(
        "counters {lane} in={datagrams_in} out={datagrams_out} forwarded={forwarded} \
         forward_dropped={forward_dropped} other_address={other_address} other_port={other_port} \
         other_station={other_station} conflicts={conflicts} arp_in={arp_in} arp_answered={arp_answered} {dropped}"
    ));
}

/// Sends datagrams to its peers in turn, a window at a time, and checks every byte of the replies.
struct EchoClient {
    carrier: DpdkCarrier,
    clock: LaneClock,
    lane: u16,
    peers: Vec<SocketAddrV4>,
    /// Number of replies to await from each peer; none: run until stopped.
    wanted: Option<u64>,
    bytes: usize,
    pending: Vec<(u64, SocketAddrV4)>,
    next: u64,
    answered: u64,
    retries: u64,
    /// Number of waits longer than [`STALL`].
    stalls: u64,
}

impl EchoClient {
    fn new(args: &ChildArgs, lane: u16) -> EchoClient {
        let carrier = open(args, lane).expect("the client's options are invalid");
        let peers = args.all("peer").map(|ip| SocketAddrV4::new(ip.parse::<Ipv4Addr>().unwrap(), 7100 + lane));
        EchoClient {
            carrier,
            clock: LaneClock::choose().0,
            lane,
            peers: peers.collect(),
            wanted: args.all("rounds").next().map(|rounds| rounds.parse().unwrap()),
            bytes: args.number("bytes") as usize,
            pending: Vec::new(),
            next: 0,
            answered: 0,
            retries: 0,
            stalls: 0,
        }
    }

    fn run(mut self, stop: &AtomicBool) {
        let wanted = self.wanted.map_or(u64::MAX, |rounds| rounds * self.peers.len() as u64);
        let mut reported = 0;
        let mut last = self.clock.now();
        let mut answered_at = last;
        while self.answered < wanted && !stop.load(Ordering::Acquire) {
            let window = self.carrier.window().min(256) as u64;
            while self.pending.len() < window as usize && self.next < wanted {
                let to = self.peers[(self.next % self.peers.len() as u64) as usize];
                self.pending.push((self.next, to));
                self.send_request(self.next, to);
                self.next += 1;
            }
            self.carrier.flush();
            let now = self.clock.now();
            if self.poll(now) > 0 {
                self.stalls += u64::from(now.since(answered_at) > STALL);
                (last, answered_at) = (now, now);
            } else if now.since(last) > RETRY_DELAY {
                last = now;
                self.retries += self.pending.len() as u64;
                for (number, to) in self.pending.clone() {
                    self.send_request(number, to);
                }
            } else {
                thread::yield_now();
            }
            if self.answered / 10_000 > reported {
                reported = self.answered / 10_000;
                print_event(format_args!("answered {}", self.answered));
            }
        }
        let EchoClient { lane, answered, retries, stalls, .. } = &self;
        print_event(format_args!("done {lane} answered={answered} retries={retries} stalls={stalls}"));
        // Another lane may still run, and needs this lane to forward datagrams that arrive on the wrong queue.
        while !stop.load(Ordering::Acquire) {
            self.poll(self.clock.now());
            thread::yield_now();
        }
        print_counters(self.lane, &self.carrier.counters());
    }

    fn send_request(&mut self, number: u64, to: SocketAddrV4) {
        let bytes = content(number, self.bytes);
        let _ = self.carrier.send(to, &[&bytes]);
    }

    fn poll(&mut self, now: Time) -> usize {
        let mut good = 0;
        let (pending, len) = (&mut self.pending, self.bytes);
        self.carrier.poll(now, &mut |arrival| match arrival {
            CarrierEvent::Datagram { from, bytes } => {
                let number = u64::from_le_bytes(*bytes.first_chunk().expect("a reply has no number"));
                assert_eq!(bytes, content(number, len), "a reply differs from its request");
                // A request that was sent twice may have two replies.
                if let Some(at) = pending.iter().position(|&request| request == (number, from)) {
                    pending.remove(at);
                    good += 1;
                }
            }
            CarrierEvent::Reachable(to) => print_event(format_args!("reachable {to}")),
            CarrierEvent::Unreachable(to) | CarrierEvent::PathBroken(to) => {
                print_event(format_args!("unreachable {to}"))
            }
            CarrierEvent::TooLong(to) => panic!("unexpected path MTU report for {to}"),
        });
        self.answered += good;
        good as usize
    }
}

/// Returns a unique datagram: its number, then bytes derived from it.
fn content(number: u64, len: usize) -> Vec<u8> {
    let len = (number as usize * 7919) % (len - 8 + 1) + 8;
    let mut bytes = number.to_le_bytes().to_vec();
    bytes.extend((8..len).map(|at| (number as usize * 31 + at) as u8));
    bytes
}
