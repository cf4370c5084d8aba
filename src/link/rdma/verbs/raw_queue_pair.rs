//! A queue pair of libibverbs without its queues, and the ids of requests posted to it.
#![allow(unsafe_code, reason = "calls of libibverbs, and structures that it fills")]

use std::mem::zeroed;
use std::ptr::NonNull;
use std::sync::Arc;

use super::{CompletionQueue, ProtectionDomain, RdmaPort, VerbError, WorkCompletion, sys};
use crate::wire::rdma_handshake::QueuePairInfo;

/// Retransmissions after [`RouteOptions::timeout`], before the queue pair fails.
const RETRIES: u8 = 7;

/// Pause that a receiver without a posted slot requests: 0.64 ms, at most [`RNR_RETRIES`] times. Credits keep slots
/// posted ahead of the sender; only handshake datagrams, which have no credits, can need this.
const RNR_TIMER: u8 = 12;
const RNR_RETRIES: u8 = 6;

/// The limits for inline data to try, in bytes. The first is enough for heartbeats, acknowledgements and small records.
/// Intel's E810 allows 101.
const INLINE_BYTES: [u32; 6] = [220, 128, 96, 64, 32, 0];

#[derive(Clone, Copy, Debug)]
pub(in super::super) struct QueueSizes {
    pub(in super::super) slots: usize,
    /// Longest datagram.
    pub(in super::super) slot_bytes: usize,
    /// Maximum sends in flight.
    pub(in super::super) sends: usize,
    /// Memory for copies of parts that are not in the pool.
    pub(in super::super) staging_bytes: usize,
    /// Maximum gather parts per send that the device supports.
    pub(in super::super) gather_parts: usize,
}

/// The options of [`crate::link::rdma::RdmaOptions`] that the fabric sees.
#[derive(Clone, Copy, Debug)]
pub(in super::super) struct RouteOptions {
    pub(in super::super) traffic_class: u8,
    pub(in super::super) service_level: u8,
    pub(in super::super) pkey_index: u16,
    pub(in super::super) timeout: u8,
}

/// Identifies the queue pair of a completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in super::super) struct Tag {
    pub(in super::super) path: u16,
    /// Number of the path's queue pair. Completions of an earlier one may still arrive.
    pub(in super::super) generation: u32,
}

/// A raw queue pair of type RC (reliable connection).
pub(super) struct RawQueuePair {
    raw: NonNull<sys::ibv_qp>,
    is_destroyed: bool,
    pub(super) domain: Arc<ProtectionDomain>,
    _completions: Arc<CompletionQueue>,
}

// SAFETY: the calls of libibverbs are thread-safe, and a queue pair belongs to no thread.
unsafe impl Send for RawQueuePair {}

impl RawQueuePair {
    /// Creates the queue pair. Also returns the bytes that it can send inline.
    pub(super) fn new(
        domain: &Arc<ProtectionDomain>,
        completions: &Arc<CompletionQueue>,
        sizes: QueueSizes,
        parts: usize,
    ) -> Result<(RawQueuePair, usize), VerbError> {
        // SAFETY: plain numbers and pointers, for which zero is valid.
        let mut wanted: sys::ibv_qp_init_attr = unsafe { zeroed() };
        let mut raw = None;
        // Some devices fail instead of lowering the requested inline size.
        for inline_bytes in INLINE_BYTES {
            wanted.send_cq = completions.raw();
            wanted.recv_cq = completions.raw();
            wanted.qp_type = sys::ibv_qp_type::IBV_QPT_RC;
            wanted.cap = sys::ibv_qp_cap {
                max_send_wr: sizes.sends as u32,
                max_recv_wr: sizes.slots as u32,
                max_send_sge: parts as u32,
                max_recv_sge: 1,
                max_inline_data: inline_bytes,
            };
            // SAFETY: the domain and the completion queue exist, and the pair holds them.
            raw = NonNull::new(unsafe { sys::ibv_create_qp(domain.raw(), &mut wanted) });
            if raw.is_some() {
                break;
            }
        }
        let raw = raw.ok_or_else(|| VerbError::last("ibv_create_qp"))?;
        let (domain, completions) = (Arc::clone(domain), Arc::clone(completions));
        let pair = RawQueuePair { raw, is_destroyed: false, domain, _completions: completions };
        Ok((pair, wanted.cap.max_inline_data as usize))
    }

    pub(super) fn raw(&self) -> *mut sys::ibv_qp {
        self.raw.as_ptr()
    }

    /// Destroys the queue pair, once. After a result of 0 the device no longer accesses posted memory.
    pub(super) fn destroy(&mut self) -> i32 {
        if std::mem::replace(&mut self.is_destroyed, true) {
            return 0;
        }
        // SAFETY: created once and destroyed once.
        unsafe { sys::ibv_destroy_qp(self.raw()) }
    }

    pub(super) fn number(&self) -> u32 {
        // SAFETY: the queue pair exists until this is dropped.
        unsafe { self.raw.as_ref().qp_num }
    }

    pub(super) fn initialise(&self, port: &RdmaPort, route: RouteOptions) -> Result<(), VerbError> {
        use sys::ibv_qp_attr_mask as mask;
        self.modify(
            "ibv_modify_qp to init",
            |attributes| {
                attributes.qp_state = sys::ibv_qp_state::IBV_QPS_INIT;
                attributes.port_num = port.number;
                attributes.pkey_index = route.pkey_index;
                // A peer may not access memory by RDMA, only fill posted receives.
                attributes.qp_access_flags = 0;
            },
            mask::IBV_QP_STATE | mask::IBV_QP_PKEY_INDEX | mask::IBV_QP_PORT | mask::IBV_QP_ACCESS_FLAGS,
        )
    }

    /// On RoCE this call sleeps until the kernel knows the Ethernet address of the next hop, or for a second.
    pub(super) fn enable_receive(
        &self,
        port: &RdmaPort,
        route: RouteOptions,
        from: &QueuePairInfo,
    ) -> Result<(), VerbError> {
        use sys::ibv_qp_attr_mask as mask;
        self.modify(
            "ibv_modify_qp to ready to receive",
            |attributes| {
                attributes.qp_state = sys::ibv_qp_state::IBV_QPS_RTR;
                attributes.path_mtu = from.mtu.min(port.mtu).into();
                attributes.dest_qp_num = from.qp;
                attributes.rq_psn = from.psn;
                attributes.min_rnr_timer = RNR_TIMER;
                attributes.ah_attr.dlid = from.lid;
                attributes.ah_attr.is_global = port.needs_global_route.into();
                attributes.ah_attr.grh.dgid = sys::ibv_gid { raw: from.gid };
                attributes.ah_attr.grh.sgid_index = port.gid_index;
                attributes.ah_attr.grh.hop_limit = 64;
                attributes.ah_attr.grh.traffic_class = route.traffic_class;
                attributes.ah_attr.sl = route.service_level;
                attributes.ah_attr.port_num = port.number;
            },
            mask::IBV_QP_STATE
                | mask::IBV_QP_AV
                | mask::IBV_QP_PATH_MTU
                | mask::IBV_QP_DEST_QPN
                | mask::IBV_QP_RQ_PSN
                | mask::IBV_QP_MAX_DEST_RD_ATOMIC
                | mask::IBV_QP_MIN_RNR_TIMER,
        )
    }

    pub(super) fn enable_send(&self, route: RouteOptions, psn: u32) -> Result<(), VerbError> {
        use sys::ibv_qp_attr_mask as mask;
        self.modify(
            "ibv_modify_qp to ready to send",
            |attributes| {
                attributes.qp_state = sys::ibv_qp_state::IBV_QPS_RTS;
                attributes.timeout = route.timeout;
                attributes.retry_cnt = RETRIES;
                attributes.rnr_retry = RNR_RETRIES;
                attributes.sq_psn = psn;
            },
            mask::IBV_QP_STATE
                | mask::IBV_QP_TIMEOUT
                | mask::IBV_QP_RETRY_CNT
                | mask::IBV_QP_RNR_RETRY
                | mask::IBV_QP_SQ_PSN
                | mask::IBV_QP_MAX_QP_RD_ATOMIC,
        )
    }

    fn modify(
        &self,
        call: &'static str,
        fill: impl FnOnce(&mut sys::ibv_qp_attr),
        mask: sys::ibv_qp_attr_mask,
    ) -> Result<(), VerbError> {
        // SAFETY: plain numbers, for which zero is valid.
        let mut attributes: sys::ibv_qp_attr = unsafe { zeroed() };
        fill(&mut attributes);
        // SAFETY: the queue pair exists, and the structure is a local.
        let returned = unsafe { sys::ibv_modify_qp(self.raw(), &mut attributes, mask.0 as i32) };
        VerbError::check(call, returned)
    }

    #[cfg(test)]
    pub(super) fn force_error(&self) {
        self.modify(
            "ibv_modify_qp to error",
            |attributes| attributes.qp_state = sys::ibv_qp_state::IBV_QPS_ERR,
            sys::ibv_qp_attr_mask::IBV_QP_STATE,
        )
        .expect("every state allows the error state");
    }
}

impl Drop for RawQueuePair {
    fn drop(&mut self) {
        self.destroy();
    }
}

/// Id of a work request, which its completion returns: path, generation, direction and slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WorkId(pub(super) u64);

impl WorkId {
    pub(super) fn new(tag: Tag, receive: bool, slot: u16) -> WorkId {
        assert!(slot < 1 << 15, "a slot number has 15 bits");
        let low = u64::from(slot) | u64::from(receive) << 15;
        WorkId(u64::from(tag.path) << 48 | u64::from(tag.generation) << 16 | low)
    }

    pub(super) fn slot(self) -> u16 {
        self.0 as u16 & 0x7fff
    }
}

impl WorkCompletion {
    pub(in super::super) fn tag(&self) -> Tag {
        Tag { path: (self.id >> 48) as u16, generation: (self.id >> 16) as u32 }
    }

    pub(in super::super) fn is_receive(&self) -> bool {
        self.id & 1 << 15 != 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_completion_tells_what_it_was_posted_under() {
        for (path, generation, receive, slot) in
            [(0, 0, false, 0), (65_535, u32::MAX, true, 32_767), (3, 9, false, 127)]
        {
            let id = WorkId::new(Tag { path, generation }, receive, slot);
            let completion = WorkCompletion { id: id.0, ..WorkCompletion::default() };
            assert_eq!(completion.tag(), Tag { path, generation });
            assert_eq!((completion.is_receive(), id.slot()), (receive, slot));
        }
    }
}
