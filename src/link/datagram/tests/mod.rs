#![allow(clippy::unwrap_used)]

mod flow;
mod hostile;
mod loans;
pub(in crate::link) mod net;
mod repeats;
mod sessions;
mod versions;
