//! Gives all shards the members of shard 0.
//!
//! `plimsoll members` changes one shard after the other, beginning with shard 0. Each shard then completes its own
//! change. If the command was interrupted, other shards still have their former members, or name the former data
//! directory of one. The node that leads shard 0 therefore compares them, some seconds after shard 0 has changed its
//! members or its leader.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use super::roster::Roster;
use crate::client::{Client, ClientError};
use crate::logging::{Level, log, log_info};
use crate::os::affinity::use_all_cores;
use crate::raft::Role;
use crate::types::{ChangeStatus, MemberChange, NodeId, Refusal, ShardId};

/// Time without a change of shard 0 before the shards are compared. The command itself is faster.
const QUIET_TIME: Duration = Duration::from_secs(5);

/// Pause before shards that have not completed their change are compared again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Limit for one answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// Tells the thread when this node begins to lead shard 0, and when the members change meanwhile.
#[derive(Debug)]
pub(super) struct AlignerHandle {
    changes: Sender<()>,
    is_leader: bool,
}

impl AlignerHandle {
    /// Starts the thread, which ends by itself after this handle. Clusters of one shard need none.
    pub(super) fn start(roster: &Arc<Roster>) -> Option<AlignerHandle> {
        let config = roster.config();
        if config.shards == 1 {
            return None;
        }
        let (sender, changes) = channel();
        let mut aligner = Aligner { node: config.node_id(), roster: Arc::clone(roster), changes, has_reported: false };
        let thread = crate::os::thread::spawn("members", move || {
            use_all_cores();
            aligner.run();
        });
        if let Err(error) = thread {
            log(Level::Warning, format_args!("cannot complete interrupted changes of the members: {error}"));
        }
        Some(AlignerHandle { changes: sender, is_leader: false })
    }

    pub(super) fn role_changed(&mut self, role: Role) {
        self.is_leader = role == Role::Leader;
        self.members_changed();
    }

    pub(super) fn members_changed(&self) {
        if self.is_leader {
            // Fails only if the thread has panicked.
            let _ = self.changes.send(());
        }
    }
}

struct Aligner {
    node: NodeId,
    roster: Arc<Roster>,
    changes: Receiver<()>,
    /// Whether a line about the latest change has been logged.
    has_reported: bool,
}

impl Aligner {
    fn run(&mut self) {
        let mut wait = Duration::MAX;
        loop {
            wait = match self.changes.recv_timeout(wait) {
                Ok(()) => {
                    self.has_reported = false;
                    QUIET_TIME
                }
                Err(RecvTimeoutError::Timeout) => self.align_shards().unwrap_or(RETRY_INTERVAL),
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    /// As the leader of shard 0, starts to give its members to the shards that lack them. Returns when to look again.
    fn align_shards(&mut self) -> Result<Duration, ClientError> {
        let mut client = Client::connect(self.roster.client_options(REQUEST_TIMEOUT))?;
        let (leader, wanted) = client.members(ShardId(0), REQUEST_TIMEOUT)?;
        if leader != self.node {
            return Ok(Duration::MAX);
        }
        if !wanted.is_settled {
            return Ok(RETRY_INTERVAL);
        }
        let first = client.change_status(ShardId(0), REQUEST_TIMEOUT)?;
        let change = MemberChange::Set { voters: wanted.target, learners: wanted.learners };
        let (mut are_aligned, mut error) = (true, None);
        for shard in (1..client.shards()).map(ShardId) {
            // A command changes shard 0 first, so these members may be outdated now.
            if client.members(ShardId(0), REQUEST_TIMEOUT)? != (leader, wanted) {
                return Ok(QUIET_TIME);
            }
            match align_shard(&mut client, shard, change, &first) {
                Ok(is_aligned) => are_aligned &= is_aligned,
                Err(found) => {
                    are_aligned = false;
                    error.get_or_insert(format!(": shard {shard}: {found}"));
                }
            }
        }
        if are_aligned {
            return Ok(Duration::MAX);
        }
        if !std::mem::replace(&mut self.has_reported, true) {
            let error = error.unwrap_or_default();
            log_info(format_args!(
                "some shards do not have the members of shard 0 yet; this node completes the change{error}"
            ));
        }
        Ok(RETRY_INTERVAL)
    }
}

/// Starts to give a shard the members of shard 0, and their data directories. `first` is the state of shard 0. Returns
/// whether the shard has both.
fn align_shard(
    client: &mut Client,
    shard: ShardId,
    change: MemberChange,
    first: &ChangeStatus,
) -> Result<bool, String> {
    let status = client.change_members(shard, change, REQUEST_TIMEOUT).map_err(|error| error.to_string())?;
    // These nodes count on shard 0 with their new directories, so an operator has replaced them.
    for node in status.strangers.difference(first.absent()).iter() {
        client
            .change_members(shard, MemberChange::Replace(node), REQUEST_TIMEOUT)
            .map_err(|error| error.to_string())?;
    }
    if let (Some(Refusal::NoMajority(_)), Some(why)) = (status.refusal, status.describe_refusal()) {
        return Err(why.to_string());
    }
    Ok(status.is_settled && status.directories == first.directories)
}
