//! The log: lines for the operator, on standard error.
//!
//! Standard error may be closed, full, or a pipe that nobody reads. [`log()`] therefore only queues a line, and one
//! thread of the process writes. The queue is bounded. Lines that do not fit or cannot be written are counted
//! ([`dropped_lines`]), and the next line written reports how many are missing. Lines that other processes can trigger
//! also go through a [`Reporter`].

mod repeats;

use std::fmt;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::time::{Duration, Instant, SystemTime};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{Errno, retry_on_intr};

use self::repeats::RepeatFilter;
use crate::os::fork::{ProcessLocal, ProcessMutex};
use crate::timing::RateLimiter;
use crate::types::{Time, printable};

/// Lines per second that one [`Reporter`] logs. The next line reports how many were suppressed.
const LINES_PER_SECOND: u32 = 10;

/// Lines that may wait for the writing thread.
const QUEUED_MAX: usize = 1024;

/// Lines that the process may write in a burst, then one per [`BUDGET_PERIOD`]. Errors are always written.
const BUDGET_MAX: u32 = 1024;

/// Time after which one more line may be written.
const BUDGET_PERIOD: Duration = Duration::from_millis(20);

/// Maximum time that a stopping node waits for queued lines to be written.
pub const FLUSH_BOUND: Duration = Duration::from_secs(1);

/// Severity of a line. The values are those of syslog and the journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// The node stops, or data is in danger.
    Error = 3,
    /// Something failed or was rejected, and the node continues.
    Warning = 4,
    /// Normal operation.
    Info = 6,
}

/// Queues one line about normal operation. It formats and allocates: keep it off the commit path.
pub fn log_info(what: fmt::Arguments<'_>) {
    log(Level::Info, what);
}

/// Logs an error as the last line of a process. Returns when it is written, or after [`FLUSH_BOUND`].
pub fn log_fatal(message: fmt::Arguments<'_>) {
    log(Level::Error, message);
    flush_log();
}

/// Queues one line. Never blocks and never panics.
pub fn log(level: Level, what: fmt::Arguments<'_>) {
    log_line(level, false, what);
}

/// Queues a line that an operator waits for. The log writes it however often it has said the same.
pub fn log_answer(level: Level, what: fmt::Arguments<'_>) {
    log_line(level, true, what);
}

fn log_line(level: Level, is_answer: bool, what: fmt::Arguments<'_>) {
    if cfg!(test) {
        // The test harness captures only the output of this macro.
        return eprintln!("plimsoll: {what}");
    }
    output(|| ()).queue(level, is_answer, what);
}

/// Receives the lines instead of standard error, on the writing thread.
pub type LogSink = Box<dyn FnMut(Level, &str) + Send>;

static SINK: ProcessMutex<Option<LogSink>> = ProcessMutex::new();

/// Sets where the lines go. `None`: to standard error.
pub fn set_log_sink(sink: Option<LogSink>) {
    *SINK.lock() = sink;
}

/// Passes all further lines of Plimsoll to the `log` crate, with the target `plimsoll`, instead of standard error.
///
/// A thread of the library calls the logger, so a slow logger delays no commit. Call [`flush_log`] before the process
/// ends.
#[cfg(feature = "log")]
pub fn forward_log() {
    set_log_sink(Some(Box::new(|level, line| {
        let level = match level {
            Level::Error => ::log::Level::Error,
            Level::Warning => ::log::Level::Warn,
            Level::Info => ::log::Level::Info,
        };
        ::log::log!(target: "plimsoll", level, "{line}");
    })));
}

/// Rewrites each line before it is written, on the writing thread.
pub(crate) type Translation = Box<dyn Fn(&str) -> String + Send>;

static TRANSLATION: ProcessMutex<Option<Translation>> = ProcessMutex::new();

/// Rewrites all further lines, for a program that has other words for a node's concepts.
pub(crate) fn translate_log(translation: Translation) {
    *TRANSLATION.lock() = Some(translation);
}

/// Starts the writing thread, which first runs `prepare`. Does nothing if the thread is already running.
pub fn start_log_writer(prepare: impl FnOnce() + Send + 'static) {
    output(prepare);
}

/// Waits until the lines queued so far are written, for one second at most.
pub fn flush_log() {
    if let Some(output) = OUTPUT.get() {
        output.flush(FLUSH_BOUND);
    }
}

/// Returns the number of lines dropped since the process started.
pub fn dropped_lines() -> u64 {
    OUTPUT.get().map_or(0, |output| output.counts.dropped.load(Ordering::Relaxed))
}

/// A forked child lacks its parent's writing thread, and starts another.
static OUTPUT: ProcessLocal<LogOutput> = ProcessLocal::new();

fn output(prepare: impl FnOnce() + Send + 'static) -> &'static LogOutput {
    OUTPUT.get_or_init(|_| LogOutput::start(std::io::stderr(), is_journal(), prepare))
}

/// Whether standard error leads to the journal, which reads each line's severity from a prefix.
fn is_journal() -> bool {
    let Ok(stat) = rustix::fs::fstat(std::io::stderr()) else { return false };
    std::env::var("JOURNAL_STREAM").is_ok_and(|stream| stream == format!("{}:{}", stat.st_dev, stat.st_ino))
}

/// The sending end of the queue.
#[derive(Debug)]
struct LogOutput {
    queue: SyncSender<LogLine>,
    counts: Arc<LogCounts>,
    started: Instant,
}

#[derive(Debug)]
struct LogLine {
    /// Lines dropped before this one and not yet reported.
    missing: u64,
    level: Level,
    /// Whether the line is from [`log_answer`].
    is_answer: bool,
    /// Time since the first line.
    at: Duration,
    wall_time: SystemTime,
    text: String,
}

#[derive(Debug, Default)]
struct LogCounts {
    queued: AtomicU64,
    /// Lines written, or dropped by the writing thread.
    finished: AtomicU64,
    dropped: AtomicU64,
    /// Dropped lines that no line has reported yet.
    missing: AtomicU64,
}

impl LogCounts {
    /// Counts `line` as dropped, together with the missing lines that it would have reported.
    fn drop_line(&self, line: &LogLine) {
        self.dropped.fetch_add(1, Ordering::Relaxed);
        self.missing.fetch_add(line.missing + 1, Ordering::Relaxed);
    }
}

impl LogOutput {
    fn start(
        descriptor: impl AsFd + Send + 'static,
        with_level: bool,
        prepare: impl FnOnce() + Send + 'static,
    ) -> LogOutput {
        let (queue, lines) = sync_channel(QUEUED_MAX);
        let counts = Arc::new(LogCounts::default());
        let shared = Arc::clone(&counts);
        // If standard error was closed at start, the next file that the process opens gets its descriptor number.
        let descriptor = rustix::io::fcntl_getfd(&descriptor).is_ok().then_some(descriptor);
        // If the thread cannot start, every line counts as dropped.
        let _ = crate::os::thread::spawn("lines", move || {
            prepare();
            write_lines(&lines, &shared, descriptor.as_ref(), with_level);
        });
        LogOutput { queue, counts, started: Instant::now() }
    }

    fn queue(&self, level: Level, is_answer: bool, what: fmt::Arguments<'_>) {
        let missing = self.counts.missing.swap(0, Ordering::Relaxed);
        let line = LogLine {
            missing,
            level,
            is_answer,
            at: self.started.elapsed(),
            wall_time: SystemTime::now(),
            text: what.to_string(),
        };
        match self.queue.try_send(line) {
            Ok(()) => {
                self.counts.queued.fetch_add(1, Ordering::Release);
            }
            Err(TrySendError::Full(line) | TrySendError::Disconnected(line)) => self.counts.drop_line(&line),
        }
    }

    fn flush(&self, bound: Duration) {
        let queued = self.counts.queued.load(Ordering::Acquire);
        let until = Instant::now() + bound;
        while self.counts.finished.load(Ordering::Acquire) < queued && Instant::now() < until {
            std::thread::park_timeout(Duration::from_millis(1));
        }
    }
}

fn write_lines(lines: &Receiver<LogLine>, counts: &LogCounts, descriptor: Option<&impl AsFd>, with_level: bool) {
    // Limits the lines of the whole process, because they end up on a disk.
    let mut budget = RateLimiter::new(BUDGET_MAX, BUDGET_PERIOD);
    let start = Instant::now();
    let mut repeats = RepeatFilter::default();
    while let Ok(mut line) = lines.recv() {
        let now = Time(0).plus(start.elapsed());
        let is_error = line.level == Level::Error;
        if !is_error && !line.is_answer && !repeats.pass(now, &mut line.text) {
            counts.missing.fetch_add(line.missing, Ordering::Relaxed);
        } else if !(budget.try_acquire(now) || is_error) || !line.write(descriptor, with_level) {
            counts.drop_line(&line);
        }
        counts.finished.fetch_add(1, Ordering::Release);
    }
}

impl LogLine {
    /// Writes the line, and before it how many are missing. Returns whether that succeeded.
    fn write(&self, descriptor: Option<&impl AsFd>, with_level: bool) -> bool {
        let missing = (self.missing > 0).then(|| format!("{} lines are missing before this one", self.missing));
        let translated = TRANSLATION.lock().as_ref().map(|translate| translate(&self.text));
        // Names and paths may hold line feeds, which would forge a line.
        let lines = missing.into_iter().chain([printable(translated.as_ref().unwrap_or(&self.text)).to_string()]);
        if let Some(sink) = &mut *SINK.lock() {
            lines.for_each(|line| sink(self.level, &line));
            return true;
        }
        // The journal adds the time itself.
        let prefix = if with_level {
            format!("<{}>plimsoll:", self.level as u8)
        } else {
            format!("plimsoll: {}", humantime::format_rfc3339_millis(self.wall_time.max(SystemTime::UNIX_EPOCH)))
        };
        let at = self.at.as_secs_f64();
        let text = lines.map(|line| format!("{prefix} [{at:>10.6}] {line}\n")).collect::<String>();
        descriptor.is_some_and(|descriptor| write_all(descriptor, text.as_bytes()).is_ok())
    }
}

/// Writes all of `bytes`. Blocks while nobody reads the other end.
fn write_all(descriptor: &impl AsFd, mut bytes: &[u8]) -> rustix::io::Result<()> {
    while !bytes.is_empty() {
        let mut polled = [PollFd::new(descriptor, PollFlags::OUT)];
        retry_on_intr(|| poll(&mut polled, None))?;
        if polled[0].revents().intersects(PollFlags::ERR | PollFlags::HUP | PollFlags::NVAL) {
            return Err(Errno::PIPE);
        }
        match rustix::io::write(descriptor, bytes) {
            Ok(written) => bytes = &bytes[written..],
            Err(Errno::INTR | Errno::AGAIN) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Logs the warnings of one link or transport, a limited number per second.
#[derive(Debug, Default)]
pub struct Reporter {
    window: Time,
    written: u32,
    suppressed: u64,
    #[cfg(test)]
    pub(crate) lines: Vec<String>,
}

impl Reporter {
    /// Logs `line` as a warning, or only counts it once this second's limit is reached.
    pub fn log(&mut self, now: Time, line: fmt::Arguments<'_>) {
        if now.since(self.window) >= Duration::from_secs(1) {
            self.window = now;
            self.written = 0;
        }
        if self.written == LINES_PER_SECOND {
            self.suppressed += 1;
            return;
        }
        self.written += 1;
        if self.suppressed > 0 {
            let left_out = self.suppressed;
            log(Level::Warning, format_args!("{left_out} more lines like the last ones were left out"));
            self.suppressed = 0;
        }
        log(Level::Warning, line);
        #[cfg(test)]
        self.lines.push(line.to_string());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reporter_limits_lines_per_second() {
        let mut reporter = Reporter::default();
        let at = |millis| Time(0).plus(Duration::from_millis(millis));
        for n in 0..25 {
            reporter.log(at(2000 + n), format_args!("fault {n}"));
        }
        assert_eq!((reporter.lines.len(), reporter.suppressed), (10, 15));
        reporter.log(at(2999), format_args!("still the same second"));
        assert_eq!((reporter.lines.len(), reporter.suppressed), (10, 16));
        reporter.log(at(3000), format_args!("the next"));
        assert_eq!((reporter.lines.last().map(String::as_str), reporter.suppressed), (Some("the next"), 0));
    }

    /// Reads lines up to and including one that ends with `last`.
    fn read_until(reader: impl std::io::Read, last: &str) -> Vec<String> {
        let lines = std::io::BufRead::lines(std::io::BufReader::new(reader)).map(|line| line.expect("text"));
        let mut found = Vec::new();
        for line in lines {
            let is_last = line.ends_with(last);
            found.push(line);
            if is_last {
                break;
            }
        }
        found
    }

    #[test]
    fn unread_lines_block_nobody_and_are_counted() {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        let output = LogOutput::start(writer, false, || ());
        let sent = 4 * QUEUED_MAX;
        let long = "x".repeat(200);
        for number in 0..sent {
            output.queue(Level::Info, false, format_args!("{number} {long}"));
        }
        output.flush(Duration::from_millis(1));
        assert!(output.counts.dropped.load(Ordering::Relaxed) > 0);
        // A reader appears: each line is either there or counted as missing.
        let reading = std::thread::spawn(move || read_until(reader, "the last"));
        while output.counts.finished.load(Ordering::Acquire) < output.counts.queued.load(Ordering::Acquire) {
            std::thread::yield_now();
        }
        output.queue(Level::Error, false, format_args!("the last"));
        let found = reading.join().expect("the reader does not panic");
        let missing = |line: &String| {
            let words: Vec<&str> = line.split_whitespace().collect();
            line.contains("lines are missing").then(|| words[words.len() - 7].parse::<usize>().expect("a count"))
        };
        let reports = found.iter().filter_map(missing).count();
        let missing: usize = found.iter().filter_map(missing).sum();
        assert_eq!((found.len() - reports + missing, reports > 0), (sent + 1, true), "{missing} {reports}");
    }

    #[test]
    fn closed_or_full_output_only_counts_dropped_lines() {
        let (_, closed) = std::io::pipe().expect("a pipe");
        let full = std::fs::File::options().write(true).open("/dev/full").expect("every Linux has this device");
        for output in [LogOutput::start(closed, false, || ()), LogOutput::start(full, false, || ())] {
            for _ in 0..3 {
                output.queue(Level::Error, false, format_args!("lost"));
            }
            output.flush(Duration::from_secs(30));
            assert_eq!(output.counts.dropped.load(Ordering::Relaxed), 3);
            assert_eq!(output.counts.missing.load(Ordering::Relaxed), 3);
        }
    }

    #[test]
    fn line_has_the_wall_time_and_stays_one_line() {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        let output = LogOutput::start(writer, false, || ());
        output.queue(Level::Info, false, format_args!("a name\nplimsoll: \x1b[2Jforged"));
        let [line] = &read_until(reader, "forged")[..] else { panic!("the text has split the line") };
        assert!(line.ends_with(r"] a name\nplimsoll: \u{1b}[2Jforged"), "{line}");
        humantime::parse_rfc3339(line.split(' ').nth(1).expect("a second word")).expect("a time");
    }

    #[test]
    fn lines_for_the_journal_begin_with_their_severity() {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        let output = LogOutput::start(writer, true, || ());
        output.queue(Level::Error, false, format_args!("a"));
        output.queue(Level::Warning, false, format_args!("b"));
        output.queue(Level::Info, false, format_args!("c"));
        let begins: Vec<String> = read_until(reader, "c").iter().map(|line| line[..12].to_owned()).collect();
        assert_eq!(begins, ["<3>plimsoll:", "<4>plimsoll:", "<6>plimsoll:"]);
    }
}
