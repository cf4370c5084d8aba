//! Single keys from a terminal, without an echo.

use std::io::{IsTerminal as _, stdin, stdout};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::getpgrp;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcgetpgrp, tcsetattr};

/// A terminal that passes each key at once. Dropping it restores the terminal.
pub(crate) struct Keyboard(Termios);

impl Keyboard {
    /// Returns `None` unless the program runs in the foreground of a terminal.
    pub(crate) fn open() -> Option<Keyboard> {
        let is_foreground = stdout().is_terminal() && tcgetpgrp(stdin()).is_ok_and(|group| group == getpgrp());
        let before = tcgetattr(stdin()).ok().filter(|_| is_foreground)?;
        let mut modes = before.clone();
        modes.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO);
        tcsetattr(stdin(), OptionalActions::Now, &modes).ok().map(|()| Keyboard(before))
    }

    /// Returns the next key, unless the time passes or a signal comes first. A terminal that has gone gives `q`.
    pub(crate) fn next(&self, timeout: Duration) -> Option<u8> {
        let input = stdin();
        let ready = poll(&mut [PollFd::new(&input, PollFlags::IN)], Timespec::try_from(timeout).ok().as_ref());
        let mut key = *b"q";
        ready.is_ok_and(|ready| ready > 0).then(|| rustix::io::read(&input, &mut key).map_or(b'q', |_| key[0]))
    }
}

impl Drop for Keyboard {
    fn drop(&mut self) {
        // The terminal may have gone.
        let _ = tcsetattr(stdin(), OptionalActions::Now, &self.0);
    }
}
