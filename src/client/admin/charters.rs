//! Reads and changes the charter of a shard.

use core::fmt;
use core::time::Duration;
use std::time::Instant;

use crate::client::requests::{Response, unexpected_response};
use crate::client::submitter::request::Repeat;
use crate::client::{Client, ClientError};
use crate::types::{KeepRule, Purpose, ShardId};
pub use crate::wire::client::CharterChange;
use crate::wire::client::{HealthReport, Outcome, Request, Symptom};

/// The longest time by which the search for a free shard delays an error.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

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
        let charter = report.whole_charter().filter(|it| it.is_declared() || awaits_upgrade)?;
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

/// Returns whether a shard has neither an owner nor records. `None` if a node of release 0.1.3 leaves that open.
fn is_free(report: &HealthReport) -> Option<bool> {
    let is_open = ShardCharter::of(report).is_some_and(|it| it.purpose == Purpose::Open);
    (!is_open || report.level > 0).then(|| is_open && !report.has(Symptom::HasRecords))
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
        Ok(ShardCharter::of(&self.leader_health(shard, timeout)?))
    }

    /// Returns whether the shard may have unreleased records although it has no owner. Clients that do not state their
    /// kind leave a shard so, and their records may be commands. Fails if no leader answers within `timeout`.
    pub fn has_unowned_records(&mut self, shard: ShardId, timeout: Duration) -> Result<bool, ClientError> {
        let report = self.leader_health(shard, timeout)?;
        let is_open = ShardCharter::of(&report).is_none_or(|it| it.purpose == Purpose::Open);
        Ok(is_open && is_free(&report) != Some(true))
    }

    fn leader_health(&mut self, shard: ShardId, timeout: Duration) -> Result<HealthReport, ClientError> {
        self.request_leader(shard, timeout, Repeat::UntilDecided, |client, node, until| {
            client.leader_status(node, shard, until)?;
            client.health(node, shard, until.saturating_duration_since(Instant::now()))
        })
    }

    /// Explains why a shard with this owner refuses a request, and names a free shard. Searches for that shard for two
    /// seconds at most.
    pub fn describe_refusal(&mut self, shard: ShardId, owner: Purpose) -> String {
        let until = Instant::now() + SEARCH_TIMEOUT.min(self.options.deadline);
        // An engine needs shard 0.
        let mut others = (u32::from(self.has_streams())..self.shards()).map(ShardId).filter(|other| *other != shard);
        let free = others.try_for_each(|other| {
            let report = self.leader_health(other, until.saturating_duration_since(Instant::now()));
            match report.ok().as_ref().and_then(is_free) {
                Some(true) => Err(format!("Shard {other} is free")),
                Some(false) => Ok(()),
                None => {
                    Err("Choose a shard that `plimsoll charter` shows as open, and that no program uses".to_owned())
                }
            }
        });
        let advice = free.err().unwrap_or_else(|| "No shard is free, so use another cluster".to_owned());
        format!("{}. {advice}", owner.describe_owner(shard))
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
