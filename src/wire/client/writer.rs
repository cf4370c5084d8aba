//! The requests of a writer.
//!
//! ```text
//! 30 open writer  number: the generation
//! 31 numbered     as a submit, with the generation in `number` and the record's number in `position`;
//!                 `flag`, `session` and `serial` are 0
//! ```

use super::{NUMBERED, RequestRow, SubmitRequest};

pub(super) fn numbered_row(submit: &SubmitRequest<'_>) -> RequestRow {
    RequestRow { kind: NUMBERED, flag: 0, session: 0, serial: 0, ..submit.row() }
}
