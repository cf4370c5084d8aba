//! Certificates and passwords of a node, and the connections that it secures with them.

pub mod authority;
pub(crate) mod certificate;
pub(super) mod credentials;
pub(super) mod dial;
pub(super) mod handshakes;
mod holders;
mod lists;
mod passwords;
pub(crate) mod probe;
