//! Gives the allocator of a lane's thread memory in advance.
//!
//! A lane allocates the buffers of a connection when it connects, or when it carries long frames. If the allocator asks
//! the kernel for that memory, the lane waits for the lock on the process's mappings and for page faults.

use std::hint::black_box;

/// Memory that the allocator keeps for a lane: enough for the buffers of its peers with the longest frames.
const RESERVE_BYTES: usize = 16 << 20;

/// Glibc maps long blocks separately, and returns the free end of its heap. Freeing one mapped block of up to 32 MiB
/// raises the first threshold to that block's length, and the second to twice as much.
const THRESHOLD_BYTES: usize = 30 << 20;

/// Grows the heap of this thread, and touches its pages. With another allocator than glibc's it may have no effect.
pub(crate) fn reserve() {
    drop(black_box(Vec::<u8>::with_capacity(THRESHOLD_BYTES)));
    drop(black_box(vec![1_u8; RESERVE_BYTES]));
}
