//! Limits of the machine without Plimsoll: latency of durable writes and of a datagram's round trip; throughput of a
//! stream to two receivers, and of several logs on one disk.
#![allow(unsafe_code)] // The kernel reads a buffer while writes through io_uring are in flight.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use io_uring::types::Fd;
use io_uring::{IoUring, opcode};
use plimsoll::local::Cluster;
use rustix::fs::{Mode, OFlags};

use plimsoll::local::program::{CommandError, Interrupt, histogram, record};

use crate::arrivals::Arrivals;

const WRITE_BYTES: usize = 4096;
const FILE_BYTES: u64 = 16 << 20;
const ALIGN_BYTES: usize = 4096;
const LOG_WRITE_BYTES: usize = 1 << 20;
const LOG_WRITES: usize = 2;
const DATAGRAM_BYTES: usize = 64;

/// Writes 4 KiB to each of `count` files at once, again and again. Returns the latencies until most of the writes are
/// durable, or none without io_uring. With as many files as nodes, no commit on this disk can be faster.
pub(crate) fn majority(
    within: &Path,
    count: usize,
    duration: Duration,
    interrupt: &Interrupt,
) -> Result<Histogram<u64>, CommandError> {
    majority_at(within, count, None, duration, interrupt)
}

/// Like [`majority`]. With a `rate`, that many records arrive in a second, and the records that are due share a write.
/// Their latencies count from when they were due.
pub(crate) fn majority_at(
    within: &Path,
    count: usize,
    rate: Option<u64>,
    duration: Duration,
    interrupt: &Interrupt,
) -> Result<Histogram<u64>, CommandError> {
    let directory = Cluster::fresh_directory(within, "floor").map_err(CommandError::context(within.display()))?;
    let result = time_majorities(&directory, count, rate, duration, interrupt);
    let _ = fs::remove_dir_all(&directory);
    result.map_err(CommandError::context(directory.display()))
}

fn time_majorities(
    within: &Path,
    count: usize,
    rate: Option<u64>,
    duration: Duration,
    interrupt: &Interrupt,
) -> io::Result<Histogram<u64>> {
    let files: Vec<File> =
        (0..count).map(|log| durable_file(&within.join(log.to_string()))).collect::<Result<_, _>>()?;
    let block = AlignedBuffer::new(WRITE_BYTES)?;
    let (mut latencies, mut offset) = (histogram(), 0);
    let Ok(mut ring) = IoUring::new(count.next_power_of_two() as u32) else { return Ok(latencies) };
    let until = Instant::now() + duration;
    let mut arrivals = rate.map(|rate| Arrivals::new(Instant::now(), rate));
    while Instant::now() < until && !interrupt.is_set() {
        if let Some(arrivals) = &arrivals {
            std::thread::sleep(arrivals.next_due().saturating_duration_since(Instant::now()));
        }
        let begun = Instant::now();
        for file in &files {
            let write = opcode::Write::new(Fd(file.as_raw_fd()), block.bytes().as_ptr(), WRITE_BYTES as u32);
            // SAFETY: `files` and `block` outlive the loop below, which waits for every write. If `submit` fails, the
            // kernel has accepted none.
            unsafe { ring.submission().push(&write.offset(offset).build()) }.map_err(io::Error::other)?;
        }
        ring.submit()?;
        let (mut written, mut failed) = (0, None);
        while written < count {
            // A thread of the kernel finishes durable writes. It may need this core, and would wait for the next tick.
            std::thread::yield_now();
            for completion in ring.completion() {
                written += 1;
                if written == count / 2 + 1 {
                    record_write(&mut latencies, begun, arrivals.as_mut());
                }
                if completion.result() != WRITE_BYTES as i32 {
                    failed = Some(completion.result());
                }
            }
        }
        if let Some(result) = failed {
            return Err(io::Error::from_raw_os_error(-result));
        }
        offset = (offset + WRITE_BYTES as u64) % FILE_BYTES;
    }
    Ok(latencies)
}

/// Records the end of a write that began at `begun`: its latency, or the latency of each record that was due then.
fn record_write(latencies: &mut Histogram<u64>, begun: Instant, arrivals: Option<&mut Arrivals>) {
    let now = Instant::now();
    let Some(arrivals) = arrivals else { return record(latencies, now - begun) };
    while arrivals.next_due() <= begun {
        record(latencies, now - arrivals.next_due());
        arrivals.advance();
    }
}

/// Writes `count` files at once, each with two writes of 1 MiB in flight. Returns the bytes per second of the slowest
/// file.
pub(crate) fn logs(
    within: &Path,
    count: usize,
    duration: Duration,
    interrupt: &Interrupt,
) -> Result<f64, CommandError> {
    let directory = Cluster::fresh_directory(within, "floor").map_err(CommandError::context(within.display()))?;
    let result = time_logs(&directory, count, duration, interrupt);
    let _ = fs::remove_dir_all(&directory);
    result.map_err(CommandError::context(directory.display()))
}

fn time_logs(within: &Path, count: usize, duration: Duration, interrupt: &Interrupt) -> io::Result<f64> {
    let files: Vec<File> =
        (0..count).map(|log| durable_file(&within.join(log.to_string()))).collect::<Result<_, _>>()?;
    let block = AlignedBuffer::new(LOG_WRITE_BYTES)?;
    let written: Vec<AtomicU64> = files.iter().map(|_| AtomicU64::new(0)).collect();
    let begun = Instant::now();
    let until = begun + duration;
    std::thread::scope(|scope| {
        let writers: Vec<_> = files
            .iter()
            .zip(&written)
            .flat_map(|log| [log; LOG_WRITES])
            .map(|(file, written)| {
                let block = &block;
                scope.spawn(move || -> io::Result<()> {
                    while Instant::now() < until && !interrupt.is_set() {
                        let offset = written.fetch_add(LOG_WRITE_BYTES as u64, Ordering::Relaxed);
                        file.write_all_at(block.bytes(), offset % FILE_BYTES)?;
                    }
                    Ok(())
                })
            })
            .collect();
        writers
            .into_iter()
            .try_for_each(|writer| writer.join().unwrap_or_else(|_| Err(io::Error::other("a writer thread panicked"))))
    })?;
    let fewest = written.iter().map(|written| written.load(Ordering::Relaxed)).min().unwrap_or(0);
    Ok(fewest as f64 / begun.elapsed().as_secs_f64())
}

/// Creates a file of [`FILE_BYTES`] zeros. Its writes are durable when they return, and direct if the filesystem allows
/// that.
fn durable_file(path: &Path) -> io::Result<File> {
    let blank = vec![0; 1 << 20];
    let file = File::create(path)?;
    for offset in (0..FILE_BYTES).step_by(blank.len()) {
        file.write_all_at(&blank, offset)?;
    }
    file.sync_all()?;
    let open = |flags| rustix::fs::open(path, OFlags::WRONLY | OFlags::DSYNC | OFlags::CLOEXEC | flags, Mode::empty());
    // A filesystem in memory has no direct writes; its usual ones are its floor.
    Ok(File::from(open(OFlags::DIRECT).or_else(|_| open(OFlags::empty()))?))
}

struct AlignedBuffer {
    bytes: Vec<u8>,
    at: usize,
    len_bytes: usize,
}

impl AlignedBuffer {
    fn new(len_bytes: usize) -> io::Result<AlignedBuffer> {
        let bytes = vec![0x5a; len_bytes + ALIGN_BYTES];
        let at = bytes.as_ptr().align_offset(ALIGN_BYTES);
        if at > ALIGN_BYTES {
            Err(io::Error::other("memory cannot be aligned"))
        } else {
            Ok(AlignedBuffer { bytes, at, len_bytes })
        }
    }

    fn bytes(&self) -> &[u8] {
        &self.bytes[self.at..self.at + self.len_bytes]
    }
}

/// Sends 64 bytes to another thread and back over loopback, with both ends polling. Returns the latencies.
pub(crate) fn udp(duration: Duration, interrupt: &Interrupt) -> Result<Histogram<u64>, CommandError> {
    time_datagrams(duration, interrupt).map_err(CommandError::context("datagrams over 127.0.0.1"))
}

fn time_datagrams(duration: Duration, interrupt: &Interrupt) -> io::Result<Histogram<u64>> {
    let (here, there) = (UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?, UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?);
    here.connect(there.local_addr()?)?;
    there.connect(here.local_addr()?)?;
    here.set_nonblocking(true)?;
    there.set_nonblocking(true)?;
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let echo = scope.spawn(|| {
            let mut bytes = [0; DATAGRAM_BYTES];
            while !done.load(Ordering::Relaxed) {
                if there.recv(&mut bytes).is_ok() {
                    // The other end replaces a lost datagram.
                    let _ = there.send(&bytes);
                }
                core::hint::spin_loop();
            }
        });
        let result = ping(&here, duration, interrupt);
        done.store(true, Ordering::Relaxed);
        echo.join().map_err(|_| io::Error::other("the echo thread panicked"))?;
        result
    })
}

fn ping(socket: &UdpSocket, duration: Duration, interrupt: &Interrupt) -> io::Result<Histogram<u64>> {
    let (mut latencies, mut number) = (histogram(), 0_u64);
    let until = Instant::now() + duration;
    let mut bytes = [0; DATAGRAM_BYTES];
    while Instant::now() < until && !interrupt.is_set() {
        number += 1;
        bytes[..8].copy_from_slice(&number.to_le_bytes());
        let begun = Instant::now();
        socket.send(&bytes)?;
        let mut answer = [0; DATAGRAM_BYTES];
        while begun.elapsed() < Duration::from_millis(50) {
            match socket.recv(&mut answer) {
                Ok(_) if answer[..8] == number.to_le_bytes() => {
                    record(&mut latencies, begun.elapsed());
                    break;
                }
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => core::hint::spin_loop(),
                Err(error) => return Err(error),
            }
        }
    }
    Ok(latencies)
}

/// Sends buffers of `buffer_bytes` to two receivers over TCP, one after another, with all three threads spinning.
/// Returns the bytes per second that both received.
pub(crate) fn stream_to_two(
    buffer_bytes: usize,
    duration: Duration,
    interrupt: &Interrupt,
) -> Result<f64, CommandError> {
    time_stream(buffer_bytes, duration, interrupt).map_err(CommandError::context("a stream over 127.0.0.1"))
}

fn time_stream(buffer_bytes: usize, duration: Duration, interrupt: &Interrupt) -> io::Result<f64> {
    let (first, second) = (tcp_pair()?, tcp_pair()?);
    let mut receivers = [first.1, second.1];
    std::thread::scope(|scope| {
        let counts = receivers.each_mut().map(|socket| scope.spawn(|| receive_all(socket)));
        let begun = Instant::now();
        send_to_both([first.0, second.0], &vec![0x5a; buffer_bytes], begun + duration, interrupt)?;
        let mut fewest = u64::MAX;
        for count in counts {
            fewest = fewest.min(count.join().map_err(|_| io::Error::other("a receiver thread panicked"))??);
        }
        Ok(fewest as f64 / begun.elapsed().as_secs_f64())
    })
}

fn tcp_pair() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let here = TcpStream::connect(listener.local_addr()?)?;
    let (there, _) = listener.accept()?;
    for socket in [&here, &there] {
        socket.set_nonblocking(true)?;
        socket.set_nodelay(true)?;
    }
    Ok((here, there))
}

/// Sends each buffer when both sockets have accepted the whole buffer before it. Closes the sockets at the end.
fn send_to_both(mut sockets: [TcpStream; 2], buffer: &[u8], until: Instant, interrupt: &Interrupt) -> io::Result<()> {
    while Instant::now() < until && !interrupt.is_set() {
        let mut sent = [0; 2];
        while sent.iter().any(|sent| *sent < buffer.len()) {
            for (socket, sent) in sockets.iter_mut().zip(&mut sent) {
                match socket.write(&buffer[*sent..]) {
                    Ok(count) => *sent += count,
                    // With fewer cores than threads, another thread may need this core.
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => std::thread::yield_now(),
                    Err(error) => return Err(error),
                }
            }
        }
    }
    Ok(())
}

fn receive_all(socket: &mut TcpStream) -> io::Result<u64> {
    let (mut bytes, mut count) = (vec![0; 256 << 10], 0);
    loop {
        match socket.read(&mut bytes) {
            Ok(0) => return Ok(count),
            Ok(more) => count += more as u64,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => std::thread::yield_now(),
            Err(error) => return Err(error),
        }
    }
}
