//! The calls of an [`Attachment`] that the node's Kafka gateway needs. The gateway sleeps on an eventfd, not a futex.

use std::os::fd::OwnedFd;

use super::attach::{AttachTarget, LaneConnection};
use super::{AttachOptions, Attachment};
use crate::ring::attach::{AttachError, AttachPoint, AttachedRings};
use crate::ring::transport::RingUser;
use crate::ring::wake;

impl Attachment {
    /// Attaches with the rights of the gateway. The lane wakes it by a write to `event`.
    pub(crate) fn for_gateway(
        attach_point: &AttachPoint,
        options: AttachOptions,
        event: OwnedFd,
    ) -> Result<Attachment, AttachError> {
        let AttachedRings { end, waker, guard } =
            attach_point.attach_as(RingUser::Gateway(event), options.shard, options.session, options.sizes)?;
        let checkpoints = attach_point.checkpoints().to_owned();
        let connection = LaneConnection::Embedded { waker, _guard: guard, checkpoints };
        Ok(Attachment::with_rings(AttachTarget::Embedded(attach_point.clone()), options, end, connection))
    }

    /// Asks the lane for a wake-up with its next reply. Returns false if a poll has something to report already.
    pub(crate) fn enter_sleep(&self) -> bool {
        self.end.enter_sleep();
        wake::fence_before_sleep();
        !self.is_ready()
    }

    pub(crate) fn leave_sleep(&self) {
        self.end.leave_sleep();
    }
}
