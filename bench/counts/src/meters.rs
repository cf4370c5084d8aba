//! The counters of this process, its clock, and its requests to Callgrind.
//!
//! The program replaces the allocator, `memcpy`, `memmove` and `clock_gettime`. So the library runs unchanged, in a
//! time that passes only with [`advance`].
#![allow(unsafe_code, reason = "an allocator, functions of the C library and Valgrind's requests need it")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::arch::{asm, global_asm};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// A count that only rises.
#[repr(transparent)]
pub(crate) struct Meter(AtomicU64);

static ALLOCATIONS: Meter = Meter(AtomicU64::new(0));
static COPIED_BYTES: Meter = Meter(AtomicU64::new(0));
pub(crate) static FRAMES: Meter = Meter(AtomicU64::new(0));
pub(crate) static WRITTEN_BYTES: Meter = Meter(AtomicU64::new(0));
/// The written bytes without the zeros that fill the last block of each write.
pub(crate) static LOG_BYTES: Meter = Meter(AtomicU64::new(0));
/// System calls that the program has replaced: the sleeps of the library's threads, and the writes of the logs.
pub(crate) static REPLACED_CALLS: Meter = Meter(AtomicU64::new(0));

/// The meters whose changes stand in the label of a step, after its name.
const METERS: [&Meter; 6] = [&REPLACED_CALLS, &ALLOCATIONS, &COPIED_BYTES, &FRAMES, &WRITTEN_BYTES, &LOG_BYTES];

/// The system calls that mark the beginning and the end of a counted step in Valgrind's trace: `getppid` and `getpgrp`.
pub(crate) const BEGIN_CALL: u32 = 110;
pub(crate) const KEEP_CALL: u32 = 111;

static NOW_NS: Meter = Meter(AtomicU64::new(1_000_000_000));

impl Meter {
    pub(crate) fn add(&self, amount: u64) {
        self.0.fetch_add(amount, Ordering::Relaxed);
    }

    pub(crate) fn read(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

pub(crate) fn now_ns() -> u64 {
    NOW_NS.read()
}

pub(crate) fn advance(by: Duration) {
    NOW_NS.add(by.as_nanos() as u64);
}

/// Replaces the C library's function, which the standard library calls for `Instant::now`.
#[cfg(not(test))]
#[unsafe(no_mangle)]
extern "C" fn clock_gettime(_clock: i32, time: &mut std::mem::MaybeUninit<[i64; 2]>) -> i32 {
    let now = Duration::from_nanos(now_ns());
    time.write([now.as_secs() as i64, now.subsec_nanos().into()]);
    0
}

// Counts the length, and goes on to the C library's `memmove` under its other name.
global_asm!(
    ".globl memcpy, memmove",
    ".hidden memcpy, memmove",
    ".type memmove, @function",
    "memcpy:",
    "memmove:",
    "lock add qword ptr [rip + {copied}], rdx",
    "mov rcx, rdx",
    "jmp qword ptr [rip + __memmove_chk@GOTPCREL]",
    ".size memmove, . - memmove",
    copied = sym COPIED_BYTES,
);

struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

// SAFETY: all calls go to the system's allocator; counting touches only an atomic.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.add(1);
        // SAFETY: by this function's own contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: by this function's own contract.
        unsafe { System.dealloc(memory, layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        ALLOCATIONS.add(1);
        // SAFETY: by this function's own contract.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, len_bytes: usize) -> *mut u8 {
        ALLOCATIONS.add(1);
        // SAFETY: by this function's own contract.
        unsafe { System.realloc(memory, layout, len_bytes) }
    }
}

/// The numbers of Callgrind's requests. Each concerns only the calling thread, whose instructions are not counted at
/// first.
#[derive(Clone, Copy)]
enum CallgrindRequest {
    Discard = 0x4354_0001,
    Toggle = 0x4354_0002,
    Keep = 0x4354_0003,
}

/// Counts the work of this thread. No other thread may run meanwhile.
pub(crate) struct StepMeter {
    /// `None`: the step is not counted.
    name: Option<String>,
    before: [u64; METERS.len()],
}

impl StepMeter {
    #[inline]
    pub(crate) fn begin(name: Option<String>) -> StepMeter {
        if name.is_some() {
            request(CallgrindRequest::Discard, 0);
            mark(BEGIN_CALL);
        }
        let meter = StepMeter { name, before: METERS.map(Meter::read) };
        request(CallgrindRequest::Toggle, 0);
        meter
    }

    /// Ends the step. Lets Callgrind write its counts if it has had work.
    #[inline]
    pub(crate) fn end(self, has_worked: bool) {
        request(CallgrindRequest::Toggle, 0);
        let after = METERS.map(Meter::read);
        let Some(mut label) = self.name.filter(|_| has_worked) else { return };
        mark(KEEP_CALL);
        for (after, before) in after.into_iter().zip(self.before) {
            label += &format!(" {}", after - before);
        }
        label.push('\0');
        request(CallgrindRequest::Keep, label.as_ptr().expose_provenance());
    }
}

/// Does work of this program within a step, without counting its instructions.
pub(crate) fn uncounted(work: impl FnOnce()) {
    request(CallgrindRequest::Toggle, 0);
    work();
    request(CallgrindRequest::Toggle, 0);
}

fn mark(call: u32) {
    // SAFETY: both calls take no argument, and only return a number. The kernel changes rcx and r11.
    unsafe { asm!("syscall", inout("rax") u64::from(call) => _, out("rcx") _, out("r11") _, options(nostack)) };
}

#[inline]
fn request(request: CallgrindRequest, argument: usize) {
    let block = [request as usize, argument, 0, 0, 0, 0];
    // SAFETY: the rotations add up to 128 bits, so the sequence changes only the flags. Valgrind recognises it, reads
    // the block, and writes its answer to rdx.
    unsafe {
        asm!(
            "rol rdi, 3",
            "rol rdi, 13",
            "rol rdi, 61",
            "rol rdi, 51",
            "xchg rbx, rbx",
            in("rax") block.as_ptr(),
            inout("rdx") 0_usize => _,
            options(nostack),
        );
    }
}
