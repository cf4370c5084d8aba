#![allow(clippy::unwrap_used)]

mod flow;
mod hostile;
mod legacy;
pub(in crate::link) mod net;
mod sessions;
