//! The options of a takeover in C.

use core::time::Duration;

use crate::engine;
use crate::types::NodeId;

/// Options of a takeover. Set `size_bytes`; any other field that is 0 or false has its default.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
pub struct TakeoverOptions {
    /// The structure's size in the caller's program. Later versions may add fields at its end.
    pub size_bytes: usize,
    /// Room in each stream for records that are not committed yet. Default: 4 MiB.
    pub buffer_bytes: usize,
    /// The number of streams. With engine.bundles there may be up to 65,536. Without bundles, the engine uses the
    /// shards 0 to `streams` - 1. Default: the number of shards that Kafka does not use.
    pub streams: u32,
    /// Id of the node whose engine leads first in a new cluster. Default: any node.
    pub first_leader: u32,
    /// Time that the other engines wait for `first_leader`. Default: 30 s.
    pub first_leader_wait_ms: u32,
    /// An engine has caught up if it applies all safe records within this time. It then has this time to begin leading.
    /// plimsoll_takeover_leading fails while the node has not answered for this time. Default: 1 s.
    pub patience_ms: u32,
    /// Time that the thread of the callbacks polls before it sleeps. Default: 0, or 20 us on a core of its own.
    pub spin_us: u32,
    /// The engine saves no checkpoints. Its node needs log.reclaim = "oldest". The takeover fails if the log drops a
    /// record that the engine lacks.
    pub no_checkpoints: bool,
    /// The engine only follows. An engine beside a learner leads only after its promotion.
    pub never_leads: bool,
    /// Always 0.
    pub reserved: u16,
}

/// Further options of a takeover. Set `size_bytes`; any other field that is 0 has its default.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
pub struct TakeoverTimeouts {
    /// The structure's size in the caller's program. Later versions may add fields at its end.
    pub size_bytes: usize,
    /// Time after which another engine leads, if this process is frozen or a callback does not return. At least 200.
    /// Default: 5 s.
    pub timeout_ms: u32,
    /// Time for which plimsoll_takeover_connect waits for the node to start. Default: 10 s.
    pub node_wait_ms: u32,
    /// The most records in one call of `apply_batch`, at most 1,048,576. Default: 1,024.
    pub batch_records: usize,
    /// The leading engine delays its submits, so that a spare engine could catch up within this time. At least 200.
    /// UINT32_MAX turns it off. Default: 5 s.
    pub spare_within_ms: u32,
    /// The leading engine yields to a spare that keeps up, once it has lagged by `patience_ms` for this time. At least
    /// 200. UINT32_MAX turns it off. Default: 10 s.
    pub yield_after_ms: u32,
    /// The pause between two comparisons of the engines' digests. At least 200. UINT32_MAX leaves this engine out.
    /// Default: 60 s.
    pub digest_every_ms: u32,
    /// With 1, the time until safe is also measured for threads that only poll, or only submit. A few of their submits
    /// then read the clock, which is a system call on some machines.
    pub times_all_threads: u32,
    /// With 1, the thread of the callbacks is pinned to `apply_core`. Threads that a callback starts inherit that core.
    pub pins_applier: u32,
    /// A core that runs no lane. It may be isolated. Only core 0 needs `pins_applier`.
    pub apply_core: u32,
}

impl TakeoverOptions {
    /// Changes the options whose fields are set here.
    pub(super) fn apply_to(&self, options: &mut engine::TakeoverOptions) {
        if self.buffer_bytes != 0 {
            options.buffer_bytes = self.buffer_bytes;
        }
        if self.streams != 0 {
            options.streams = self.streams;
        }
        if self.first_leader != 0 {
            options.first_leader = Some(NodeId(self.first_leader));
        }
        if self.first_leader_wait_ms != 0 {
            options.first_leader_wait = Duration::from_millis(self.first_leader_wait_ms.into());
        }
        if self.patience_ms != 0 {
            options.patience = Duration::from_millis(self.patience_ms.into());
        }
        if self.spin_us != 0 {
            options.spin = Duration::from_micros(self.spin_us.into());
        }
        options.checkpoints &= !self.no_checkpoints;
        options.may_lead &= !self.never_leads;
    }
}

impl TakeoverTimeouts {
    /// Changes the options whose fields are set here.
    pub(super) fn apply_to(&self, options: &mut engine::TakeoverOptions) {
        if self.timeout_ms != 0 {
            options.timeout = Duration::from_millis(self.timeout_ms.into());
        }
        if self.node_wait_ms != 0 {
            options.node_wait = Duration::from_millis(self.node_wait_ms.into());
        }
        if self.batch_records != 0 {
            options.batch_records = self.batch_records;
        }
        options.spare_within = optional_time(self.spare_within_ms, options.spare_within);
        options.yield_after = optional_time(self.yield_after_ms, options.yield_after);
        options.digest_every = optional_time(self.digest_every_ms, options.digest_every);
        options.times_all_threads |= self.times_all_threads != 0;
        if self.pins_applier != 0 || self.apply_core != 0 {
            options.apply_core = Some(self.apply_core as usize);
        }
    }
}

fn optional_time(milliseconds: u32, default: Option<Duration>) -> Option<Duration> {
    match milliseconds {
        0 => default,
        u32::MAX => None,
        _ => Some(Duration::from_millis(milliseconds.into())),
    }
}
