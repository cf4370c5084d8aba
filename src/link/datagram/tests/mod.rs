#![allow(clippy::unwrap_used)]

mod flow;
mod hostile;
mod legacy;
mod loans;
pub(in crate::link) mod net;
mod repeats;
mod sessions;
