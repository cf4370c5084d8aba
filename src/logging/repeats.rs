//! Limits the lines that say the same thing again and again.

use std::collections::HashMap;
use std::time::Duration;

use crate::timing::RateLimiter;
use crate::types::Time;

/// Number of equal lines that are written in a burst.
const BURST: u32 = 10;

/// Time after which one more equal line is written.
const PAUSE: Duration = Duration::from_secs(30);

/// Number of different lines that are remembered.
const LINES_MAX: usize = 4096;

/// The recent lines, each with its limit and the number of its suppressed repeats.
#[derive(Debug, Default)]
pub(super) struct RepeatFilter(HashMap<String, (RateLimiter, u64)>);

impl RepeatFilter {
    /// Returns whether to write a line. Adds to the text how often it was suppressed before.
    pub(super) fn pass(&mut self, now: Time, text: &mut String) -> bool {
        if self.0.len() == LINES_MAX {
            self.0.clear();
        }
        let (limit, suppressed) = self.0.entry(without_ports(text)).or_insert((RateLimiter::new(BURST, PAUSE), 0));
        if !limit.try_acquire(now) {
            *suppressed += 1;
            return false;
        }
        if *suppressed > 0 {
            *text += &format!(" (left out {} times before)", std::mem::take(suppressed));
        }
        true
    }
}

/// Removes the digits after each colon. Every connection of a client comes from another port.
fn without_ports(text: &str) -> String {
    let mut parts = text.split(':');
    let first = parts.next().into_iter();
    first.chain(parts.map(|part| part.trim_start_matches(|letter: char| letter.is_ascii_digit()))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_lines_are_counted_whatever_their_ports() {
        let mut filter = RepeatFilter::default();
        let mut pass = |now, text: &str| {
            let mut text = text.to_owned();
            filter.pass(now, &mut text).then_some(text)
        };
        let written = (0..100).filter_map(|port| pass(Time(0), &format!("rejected 10.0.0.1:{port}: no role")));
        assert_eq!(written.count(), BURST as usize);
        assert!(pass(Time(0), "rejected 10.0.0.2:1: no role").is_some());
        let later = pass(Time(0).plus(PAUSE), "rejected 10.0.0.1:7: no role");
        assert_eq!(later.as_deref(), Some("rejected 10.0.0.1:7: no role (left out 90 times before)"));
    }
}
