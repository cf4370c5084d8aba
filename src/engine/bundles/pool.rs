//! The memory of bundles that are done, which later bundles use again.

use std::collections::VecDeque;

use super::gather::BundleMemory;

/// The most memory that the pool keeps, beside the memory that it has got last.
const SPARE_BYTES_MAX: usize = 32 << 20;

/// The number of packed bundles whose memory exists before the first submit.
const FIRST_BUNDLES: usize = 4;

/// Spare memory. Each piece has the length of a packed bundle, or a greater power of two.
#[derive(Debug)]
pub(super) struct MemoryPool {
    spare: VecDeque<BundleMemory>,
    spare_bytes: usize,
    packed_bytes: usize,
}

impl MemoryPool {
    pub(super) fn new(packed_bytes: usize) -> MemoryPool {
        let mut pool = MemoryPool { spare: VecDeque::new(), spare_bytes: 0, packed_bytes };
        for _ in 0..FIRST_BUNDLES {
            pool.give(BundleMemory::new(packed_bytes));
        }
        pool
    }

    /// Returns the length of the pieces that hold a transaction of this length.
    pub(super) fn capacity_for(packed_bytes: usize, len_bytes: usize) -> usize {
        if len_bytes <= packed_bytes { packed_bytes } else { len_bytes.next_power_of_two() }
    }

    /// Returns the piece of this capacity that was used last, because it may still be in a cache.
    pub(super) fn take(&mut self, capacity: usize) -> Option<BundleMemory> {
        let at = self.spare.iter().rposition(|memory| memory.capacity() == capacity)?;
        self.spare_bytes -= capacity;
        if at + 1 == self.spare.len() { self.spare.pop_back() } else { self.spare.remove(at) }
    }

    /// Returns memory for a packed bundle.
    pub(super) fn take_packed(&mut self) -> BundleMemory {
        self.take(self.packed_bytes).unwrap_or_else(|| BundleMemory::new(self.packed_bytes))
    }

    pub(super) fn give(&mut self, memory: BundleMemory) {
        while self.spare_bytes > SPARE_BYTES_MAX
            && let Some(oldest) = self.spare.pop_front()
        {
            self.spare_bytes -= oldest.capacity();
        }
        self.spare_bytes += memory.capacity();
        self.spare.push_back(memory);
    }
}
