//! Finds out by trying which io_uring features this system allows.

use std::io;

use super::uring::{CompletionMode, Uring};
use super::waker::Waker;

/// Features that a lane's ring would have.
#[derive(Clone, Debug)]
pub struct Features {
    /// The way of posting completions, or the reason why there is no ring.
    pub completion_mode: Result<&'static str, String>,
    /// Whether this is the best mode.
    pub is_best: bool,
    /// Whether memory can be registered, or the reason why not.
    pub buffers: Result<(), String>,
    /// Whether files can be registered, or the reason why not.
    pub files: Result<(), String>,
    /// Whether waits can busy-poll network devices, or the reason why not.
    pub napi: Result<(), String>,
}

/// Creates a temporary ring and tries its features.
pub fn probe() -> Features {
    let mut mode = Err("no mode was tried".to_owned());
    for candidate in CompletionMode::ALL {
        match ring(candidate) {
            Ok(mut ring) => {
                let (buffers, files) = ring.try_registrations();
                let words = |outcome: io::Result<()>| outcome.map_err(|error| error.to_string());
                return Features {
                    completion_mode: Ok(candidate.words()),
                    is_best: candidate == CompletionMode::ALL[0],
                    buffers: words(buffers),
                    files: words(files),
                    napi: words(ring.try_poll_devices()),
                };
            }
            Err(error) => mode = Err(error.to_string()),
        }
    }
    let none = || Err("there is no ring".to_owned());
    Features { completion_mode: mode, is_best: false, buffers: none(), files: none(), napi: none() }
}

fn ring(mode: CompletionMode) -> io::Result<Uring> {
    Uring::new(Waker::new()?, &[mode])
}
