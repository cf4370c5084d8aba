//! The gateway for Kafka clients, request by request. `tests/kafka/run` tests it with real clients.

#![allow(clippy::unwrap_used)]

mod backups;
mod charters;
mod clocks;
mod compression;
mod engine;
mod groups;
mod harness;
mod health;
mod hostile;
mod metadata;
#[path = "../cluster/proxy.rs"]
#[allow(dead_code, reason = "the tests of clusters use the rest")]
mod proxy;
mod records;
mod roles;
mod share;
mod space;
mod streams;
#[path = "../support/mod.rs"]
mod support;
mod topics;
