//! The last error of each thread.
//!
//! Engines call the library from the destructors of their own thread-local variables. A variable of the library with a
//! destructor may be gone by then, so the text is kept in an array.

use core::cell::RefCell;

use super::Status;
use super::call_error::{CallError, status_text};
use super::takeover_error::TakeoverCause;

const TEXT_BYTES_MAX: usize = 4096;

/// Replaces the middle of a longer text. The beginning says what failed, and the end says what to do.
const OMISSION: &str = " [..] ";

struct LastError {
    status: Status,
    cause: TakeoverCause,
    len: usize,
    bytes: [u8; TEXT_BYTES_MAX],
}

const _: () = assert!(!core::mem::needs_drop::<RefCell<LastError>>(), "the variable must outlive all destructors");

thread_local! {
    static LAST: RefCell<LastError> =
        const { RefCell::new(LastError { status: Status::Ok, cause: TakeoverCause::None, len: 0, bytes: [0; TEXT_BYTES_MAX] }) };
}

impl LastError {
    fn push(&mut self, text: &str) {
        self.bytes[self.len..][..text.len()].copy_from_slice(text.as_bytes());
        self.len += text.len();
    }
}

/// Makes `failure` the last error of this thread.
pub(super) fn set(failure: &CallError) {
    let text: &str = &failure.text;
    LAST.with_borrow_mut(|last| {
        last.status = failure.status;
        last.cause = failure.cause;
        last.len = 0;
        if text.len() <= TEXT_BYTES_MAX {
            return last.push(text);
        }
        let half = (TEXT_BYTES_MAX - OMISSION.len()) / 2;
        last.push(&text[..text.floor_char_boundary(half)]);
        last.push(OMISSION);
        last.push(&text[text.ceil_char_boundary(text.len() - half)..]);
    });
}

/// Returns the cause of this thread's last error.
pub(super) fn cause() -> TakeoverCause {
    LAST.with_borrow(|last| last.cause)
}

/// Returns the text of this thread's last error.
pub(super) fn text() -> String {
    LAST.with_borrow(|last| match last.len {
        0 => status_text(last.status as i32).unwrap_or_default().to_string_lossy().into_owned(),
        len => String::from_utf8_lossy(&last.bytes[..len]).into_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_text_keeps_its_beginning_and_its_end() {
        let long = format!("cannot read {}; check the path", "ä".repeat(TEXT_BYTES_MAX));
        set(&CallError::with_message(Status::Config, &long));
        let kept = text();
        assert!(kept.len() <= TEXT_BYTES_MAX && kept.contains("ä [..] ä"), "{kept}");
        assert!(kept.starts_with("cannot read ä") && kept.ends_with("ä; check the path"), "{kept}");

        set(&CallError::new(Status::NullArgument));
        assert_eq!(text(), "a pointer is null that must not be");
    }
}
