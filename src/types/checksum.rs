//! CRC32C. The crate of that name is fast for long inputs. Most of those in frames and log entries are short.

#![allow(unsafe_code, reason = "functions for some processors are unsafe to call")]

#[cfg(all(target_arch = "x86_64", not(miri)))]
use core::arch::x86_64::{__cpuid, _mm_crc32_u8, _mm_crc32_u32, _mm_crc32_u64};
#[cfg(all(target_arch = "x86_64", not(miri)))]
use core::sync::atomic::{AtomicU8, Ordering};

/// Length from which on the crate is faster, because it sums three parts at a time.
#[cfg(all(target_arch = "x86_64", not(miri)))]
const LONG_BYTES: usize = 768;

/// Returns the CRC32C of these bytes. An array is faster than a slice, because it needs no loop.
#[inline]
pub fn crc32c(bytes: &(impl AsRef<[u8]> + ?Sized)) -> u32 {
    crc32c_append(0, bytes)
}

/// Returns the CRC32C of earlier bytes, whose own is `crc`, and these.
#[inline]
pub fn crc32c_append(crc: u32, bytes: &(impl AsRef<[u8]> + ?Sized)) -> u32 {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    if bytes.as_ref().len() < LONG_BYTES && has_sse42() {
        // SAFETY: the processor supports the only feature that the function needs.
        return unsafe { append_words(crc, bytes) };
    }
    crc32c::crc32c_append(crc, bytes.as_ref())
}

/// Returns the CRC32C of a header and the bytes that follow it.
#[inline]
pub(crate) fn crc32c_of_parts<const N: usize>(header: &[u8; N], rest: &[u8]) -> u32 {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    if rest.len() < LONG_BYTES && has_sse42() {
        // SAFETY: the processor supports the only feature that the function needs.
        return unsafe { sum_parts(header, rest) };
    }
    crc32c_append(crc32c(header), rest)
}

#[cfg(all(target_arch = "x86_64", not(miri)))]
#[target_feature(enable = "sse4.2")]
fn sum_parts<const N: usize>(header: &[u8; N], rest: &[u8]) -> u32 {
    let (lines, rest) = rest.as_chunks::<64>();
    let crc = lines.iter().fold(append_words(0, header), |crc, line| append_words(crc, line));
    if rest.is_empty() { crc } else { append_words(crc, rest) }
}

/// Whether the processor has the instruction for CRC32C. Asks it once, because that takes long.
#[cfg(all(target_arch = "x86_64", not(miri)))]
#[inline]
fn has_sse42() -> bool {
    static ANSWER: AtomicU8 = AtomicU8::new(0);
    const NO: u8 = 1;
    const YES: u8 = 2;
    match ANSWER.load(Ordering::Relaxed) {
        YES => true,
        NO => false,
        _ => {
            let has = __cpuid(1).ecx & (1 << 20) != 0;
            ANSWER.store(if has { YES } else { NO }, Ordering::Relaxed);
            has
        }
    }
}

#[cfg(all(target_arch = "x86_64", not(miri)))]
#[inline]
#[target_feature(enable = "sse4.2")]
fn append_words(crc: u32, bytes: &(impl AsRef<[u8]> + ?Sized)) -> u32 {
    let (words, rest) = bytes.as_ref().as_chunks();
    let (halves, rest) = rest.as_chunks();
    let sum = words.iter().fold(u64::from(!crc), |sum, word| _mm_crc32_u64(sum, u64::from_le_bytes(*word)));
    let sum = halves.iter().fold(sum as u32, |sum, half| _mm_crc32_u32(sum, u32::from_le_bytes(*half)));
    !rest.iter().fold(sum, |sum, byte| _mm_crc32_u8(sum, *byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_length_gives_the_checksum_of_the_standard() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
        let bytes: [u8; 1000] = core::array::from_fn(|at| (at * 31 + at / 7) as u8);
        for len in 0..bytes.len() {
            let (head, tail) = bytes[..len].split_at(len / 3);
            assert_eq!(crc32c_append(crc32c(head), tail), crc32c::crc32c(&bytes[..len]), "{len} bytes");
            if let Some((header, rest)) = bytes[..len].split_first_chunk::<28>() {
                assert_eq!(crc32c_of_parts(header, rest), crc32c::crc32c(&bytes[..len]), "{len} bytes");
            }
        }
    }
}
