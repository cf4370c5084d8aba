//! The link benchmark over DPDK: shared memory (memif) between this process and a child, beside a raw UDP socket
//! between the same two.

use std::io::{BufRead, BufReader, Read};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use plimsoll::link::datagram::{self, DatagramLink};
use plimsoll::link::dpdk::{DpdkCarrier, DpdkDevice, DpdkOptions, DpdkPortOptions};
use plimsoll::os::reactor::{self, Reactor};
use plimsoll::types::NodeId;

use super::endpoint::LinkEndpoint;
use super::phase::SharedPhase;
use super::raw::RawSocket;
use super::{Arguments, CONNECT, DONE, identity, measure_rounds, pin, report};
use plimsoll::local::program::{CommandError, CommandResult, Interrupt, print_line};

const UDP_PORT: u16 = 7100;

const MTU: u16 = 1500;

struct ChildProcess(Child);

impl Drop for ChildProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(super) fn run(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    match arguments.echo {
        None => measure(arguments),
        Some(asker) => echo(arguments, asker),
    }
}

fn measure(arguments: &Arguments) -> Result<CommandResult, CommandError> {
    let interrupt = Interrupt::listen()?;
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).map_err(CommandError::context("a socket on 127.0.0.1"))?;
    let here = socket.local_addr().map_err(CommandError::context("a socket's address"))?;
    let this = std::env::current_exe().map_err(CommandError::context("this program"))?;
    let other = Command::new(this)
        .args(["link", "--link", "dpdk", "--bytes", &arguments.bytes.to_string()])
        .args(["--echo", &here.to_string()])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn();
    let mut other = ChildProcess(other.map_err(CommandError::context("the other process"))?);
    let stdin = other.0.stdin.take().ok_or(CommandError("the other process has no input".into()))?;
    let stdout = other.0.stdout.take().ok_or(CommandError("the other process has no output".into()))?;
    let mut line = String::new();
    BufReader::new(stdout).read_line(&mut line).map_err(CommandError::context("the other process"))?;
    let there: SocketAddr = line
        .trim()
        .parse()
        .map_err(|_| CommandError("the other process ended before it was ready; see its messages above".into()))?;
    let raw = RawSocket::to_other_process(socket, there).map_err(CommandError::context("a raw socket"))?;
    let phase = SharedPhase::with_remote(CONNECT, stdin);
    // DPDK's own threads inherit the cores of the first thread, so only this one is pinned.
    let measured = std::thread::scope(|scope| {
        let asker = scope.spawn(|| {
            pin(0);
            let end = open("client", here.port(), NodeId(1), NodeId(2))?;
            measure_rounds(end, |link| link.carrier().notes(), arguments, &phase, raw, &interrupt)
        });
        asker.join().map_err(|_| CommandError("the measuring thread panicked".into()))?
    });
    phase.set(DONE);
    let measured = measured?;
    report(arguments, &measured);
    Ok(if measured.link.is_empty() { CommandResult::Failed } else { CommandResult::Passed })
}

/// Runs the other process.
fn echo(arguments: &Arguments, asker: SocketAddr) -> Result<CommandResult, CommandError> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).map_err(CommandError::context("a socket on 127.0.0.1"))?;
    let here = socket.local_addr().map_err(CommandError::context("a socket's address"))?;
    let raw = RawSocket::to_other_process(socket, asker).map_err(CommandError::context("a raw socket"))?;
    let phase = Arc::new(SharedPhase::new(CONNECT));
    std::thread::scope(|scope| {
        let heard = phase.clone();
        let worker = scope.spawn(move || {
            pin(1);
            let end = open("server", asker.port(), NodeId(2), NodeId(1))?;
            print_line(&here.to_string());
            end.echo(&phase, raw, arguments.bytes as usize)
        });
        std::thread::spawn(move || {
            // The end of the input ends the benchmark.
            for byte in std::io::stdin().lock().bytes().map_while(Result::ok) {
                heard.set(byte.into());
            }
            heard.set(DONE);
        });
        worker.join().map_err(|_| CommandError("the echo thread panicked".into()))?
    })?;
    Ok(CommandResult::Passed)
}

/// Opens one end of the shared memory. `run` separates benchmarks that run at the same time.
fn open(
    role: &str,
    run: u16,
    node: NodeId,
    peer: NodeId,
) -> Result<LinkEndpoint<DatagramLink<DpdkCarrier>>, CommandError> {
    let address = |node: NodeId| Ipv4Addr::new(10, 9, 0, node.0 as u8);
    let vdev = format!("--vdev=net_memif0,role={role},id=0,socket=/plimsoll-bench-{run}");
    let port = DpdkPortOptions {
        device: DpdkDevice::Name("net_memif0".to_owned()),
        address: address(node),
        prefix_bits: 24,
        mtu: MTU,
        queue_frames: 512,
    };
    let eal = ["--no-huge".to_owned(), "--no-pci".to_owned(), vdev].to_vec();
    let options = DpdkOptions { eal, ports: vec![port], udp_port: UDP_PORT, lanes: 1, peers: 1 };
    let carrier = DpdkCarrier::open(&options, 0).map_err(|error| CommandError(error.to_string()))?;
    let peers = vec![(peer, SocketAddrV4::new(address(peer), UDP_PORT))];
    let mut options = datagram::DatagramOptions::new(identity(node), peers, std::process::id().into());
    options.idle_timeout = Duration::from_secs(5);
    let reactor = Reactor::new(reactor::ReactorKind::Uring).or_else(|_| Reactor::new(reactor::ReactorKind::Epoll));
    let reactor = reactor.map_err(CommandError::context("a reactor"))?;
    Ok(LinkEndpoint::new(DatagramLink::new(options, carrier), reactor, peer))
}
