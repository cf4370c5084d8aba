//! The calls of [`Log`](super::Log) that concern several of its owners. They pass each owner what it borrows, and carry
//! out its decisions.

mod appends;
mod repairs;
mod space;
