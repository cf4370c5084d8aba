//! Reads and changes the charter of a shard.

use core::fmt;
use core::time::Duration;
use std::time::Instant;

use crate::client::requests::{Response, unexpected_response};
use crate::client::submitter::request::Repeat;
use crate::client::{Client, ClientError};
use crate::types::{Charter, KeepRule, Purpose, ShardId};
pub use crate::wire::client::CharterChange;
use crate::wire::client::{HealthReport, Outcome, Request, Symptom};

/// The purpose of a shard, and its rule for keeping records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ShardCharter {
    /// The shard's use.
    pub purpose: Purpose,
    /// The records that the logs may drop.
    pub rule: KeepRule,
    /// Whether the charter takes no change, because a member holds the way back to a release without charters.
    pub awaits_upgrade: bool,
    /// Whether the nodes have lost the rule with their journals. The shard keeps every record until
    /// [`Client::change_charter`] states a rule.
    pub is_lost: bool,
}

impl ShardCharter {
    /// Returns the charter in a node's report, if the shard has one or awaits an upgrade.
    pub(super) fn of(report: &HealthReport) -> Option<ShardCharter> {
        let awaits_upgrade = report.has(Symptom::CharterWaits);
        let charter = Charter::decode(report.charter).filter(|it| it.is_declared() || awaits_upgrade)?;
        let is_kept_free = charter.purpose == Purpose::Open && report.has(Symptom::ServesKafka);
        let rule = match [Symptom::DropsOldest, Symptom::DropsCheckpointed].map(|symptom| report.has(symptom)) {
            [true, _] => KeepRule::Oldest,
            [_, true] => KeepRule::Checkpointed,
            _ => KeepRule::Released,
        };
        Some(ShardCharter {
            purpose: if is_kept_free { Purpose::Partition } else { charter.purpose },
            rule,
            awaits_upgrade,
            is_lost: charter.is_lost(),
        })
    }
}

impl fmt::Display for ShardCharter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let caveat = if self.awaits_upgrade { "; it takes no change until all nodes are upgraded" } else { "" };
        let loss = if self.is_lost { "; its own rule is lost" } else { "" };
        write!(f, "{}, {}{caveat}{loss}", self.purpose.name(), self.rule)
    }
}

impl Client {
    /// Returns the shard's charter, or `None` if its leader has not declared one yet. Fails if no leader answers
    /// within `timeout`.
    pub fn charter(&mut self, shard: ShardId, timeout: Duration) -> Result<Option<ShardCharter>, ClientError> {
        self.request_leader(shard, timeout, Repeat::UntilDecided, |client, node, until| {
            client.leader_status(node, shard, until)?;
            let report = client.health(node, shard, until.saturating_duration_since(Instant::now()))?;
            Ok(ShardCharter::of(&report))
        })
    }

    /// Changes the shard's charter, and waits until a majority has stored it.
    ///
    /// # Errors
    /// [`SubmitOutcome::Invalid`](crate::SubmitOutcome::Invalid) if the shard's purpose does not allow the change, the
    /// charter [awaits an upgrade](ShardCharter::awaits_upgrade), or the leader has no journal. Without an answer
    /// within `timeout`, the change may still take effect.
    pub fn change_charter(
        &mut self,
        shard: ShardId,
        change: CharterChange,
        timeout: Duration,
    ) -> Result<(), ClientError> {
        self.request_leader(shard, timeout, Repeat::UntilDecided, |client, node, until| {
            match client.request(node, shard, until, |request| Request::Charter { request, shard, change })? {
                Response::Outcome(Outcome::Committed { .. } | Outcome::Accepted) => Ok(()),
                answer => Err(unexpected_response(node, answer)),
            }
        })
    }
}
