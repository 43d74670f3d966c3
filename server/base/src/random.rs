//! Random numbers: SplitMix64 where a seed must replay, and the kernel's generator for secrets and unique names.
//!
//! The outputs of SplitMix64 are part of the replication format. Replicas of different versions derive the same random
//! choices from the seed of a log entry, so the outputs must never change.

use crate::hex;
use std::io;

/// The increment of SplitMix64's state: 2^64 divided by the golden ratio.
pub const GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

/// The output function of SplitMix64, which spreads a counter over all bits.
#[inline]
pub fn finalize(mut state: u64) -> u64 {
    state = (state ^ state >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    state = (state ^ state >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    state ^ state >> 31
}

/// The first output of a [`SplitMix`] with this seed. Unlike [`finalize`], it does not map 0 to 0.
#[inline]
pub fn mix(seed: u64) -> u64 {
    finalize(seed.wrapping_add(GAMMA))
}

/// The pseudo-random number generator SplitMix64. Its output is predictable, so it is not for secrets.
#[derive(Debug, Clone)]
pub struct SplitMix(u64);

impl SplitMix {
    #[inline]
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    #[inline]
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(GAMMA);
        finalize(self.0)
    }

    /// The next output modulo `bound`, or 0 if `bound` is 0.
    #[inline]
    pub fn below(&mut self, bound: usize) -> usize {
        (self.next_u64() % bound.max(1) as u64) as usize
    }
}

/// `N` bytes from the kernel's cryptographically secure generator.
///
/// # Errors
/// If the system call fails.
pub fn secure_bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    fill_secure(&mut bytes)?;
    Ok(bytes)
}

/// `digits` hexadecimal digits from the kernel's cryptographically secure generator.
///
/// # Errors
/// If the system call fails.
pub fn secure_hex(digits: usize) -> io::Result<String> {
    let mut bytes = vec![0; digits.div_ceil(2)];
    fill_secure(&mut bytes)?;
    let mut text = hex::encode(&bytes);
    text.truncate(digits);
    Ok(text)
}

#[cfg(not(target_os = "linux"))]
fn fill_secure(bytes: &mut [u8]) -> io::Result<()> {
    io::Read::read_exact(&mut std::fs::File::open("/dev/urandom")?, bytes)
}

#[cfg(target_os = "linux")]
fn fill_secure(bytes: &mut [u8]) -> io::Result<()> {
    use rustix::rand::{GetRandomFlags, getrandom};
    let mut filled = 0;
    // A signal may cut a request for more than 256 bytes short.
    while filled < bytes.len() {
        filled += getrandom(&mut bytes[filled..], GetRandomFlags::empty())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outputs_are_those_of_the_reference_implementation() {
        let mut rng = SplitMix::new(0);
        let outputs = [rng.next_u64(), rng.next_u64(), rng.next_u64()];
        assert_eq!(outputs, [0xe220_a839_7b1d_cdaf, 0x6e78_9e6a_a1b9_65f4, 0x06c4_5d18_8009_454f]);
        assert_eq!([mix(0), finalize(GAMMA)], [outputs[0]; 2]);
    }

    #[test]
    fn secure_digits_have_the_requested_length_and_differ() {
        assert_eq!([0, 1, 40].map(|digits| secure_hex(digits).unwrap().len()), [0, 1, 40]);
        assert_ne!(secure_hex(40).unwrap(), secure_hex(40).unwrap());
    }
}
