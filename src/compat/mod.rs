//! Everything that keeps programs, nodes and files of the first release (55a4f9f) working. Comments call that release
//! *legacy*. Other modules only call into this one, and nothing here changes how two later builds work together.
//! Only `charter` also serves the data of the releases up to 0.1.2.

#[cfg(feature = "node")]
pub(crate) mod charter;
#[cfg(feature = "node")]
pub(crate) mod config;
#[cfg(feature = "node")]
pub(crate) mod directory;
#[cfg(all(test, feature = "node"))]
mod tests;
