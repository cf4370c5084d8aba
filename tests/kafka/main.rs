//! The gateway for Kafka clients, request by request. `tests/kafka/run` tests it with real clients.

#![allow(clippy::unwrap_used)]

mod engine;
mod groups;
mod harness;
mod hostile;
mod records;
mod space;
mod streams;
