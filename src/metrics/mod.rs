//! Metrics and health checks over HTTP.
//!
//! - `GET /`: a page for people, with the state of the whole cluster. It reads `/overview.json` every second.
//! - `GET /metrics`: all metrics in the Prometheus text format (version 0.0.4).
//! - `GET /health/live`: 200 while every lane turns. For supervisors that restart processes.
//! - `GET /health/ready`: 200 while every lane turns, this node can serve and has caught up, and it knows of no shard
//!   that cannot commit. Other problems are warnings in the body. For load balancers and people. Restarting a node that
//!   is not ready seldom helps: without a quorum no node is ready.
//! - `GET /health`: an alias of `/health/ready`.
//!
//! A 503 response gives each reason in a line.
//!
//! # From a lane to the page
//! A lane publishes its metrics only on request. The [`Server`] increments a counter that the lane compares in every
//! turn, and wakes the lane. Before its next turn the lane stores all values in atomics of its own
//! ([`LaneMetricsWriter`]), on cache lines that nothing else writes. Three things follow:
//! - A page shows values from after its request, and the values of a lane belong together.
//! - Without requests, metrics cost a lane one comparison per turn.
//! - A lane that does not answer does not turn, which is what `/health/live` reports.
//!
//! A lane gets at most one request per [`REFRESH_INTERVAL`], however many clients ask the node.
//!
//! The function that walks a lane's metrics ([`MetricSink`]) belongs to `node`, which knows lanes and links. Its first
//! run provides names and labels, each later one the values.
//!
//! # The server
//! One thread outside the lanes' cores runs hyper, within the bounds of [`ServerLimits`].

mod backup;
mod engine;
mod families;
mod health;
mod lane_metrics;
#[cfg(test)]
mod manual_tests;
mod pages;
mod registry;
mod server;
mod text;

pub(crate) use self::backup::BackupFigures;
pub use self::families::{Family, MetricSink};
pub(crate) use self::health::LaneVerdict;
pub use self::lane_metrics::{LaneMetrics, LaneMetricsWriter};
pub use self::registry::{LANE_TIMEOUT, MetricRegistry, REFRESH_INTERVAL};
pub(crate) use self::server::HttpsGuard;
pub use self::server::{HttpsConfig, Server, ServerLimits};
