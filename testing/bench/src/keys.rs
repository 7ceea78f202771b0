//! Generates keys, values and random numbers for the workloads.

use bytes::Bytes;

/// Maximum length of a 64-bit varint, in bytes.
const VARINT_MAX: usize = 10;

/// Encodes a key like etcd's `benchmark` tool: a zigzag varint of the key number, padded with zeros
/// to the key size.
#[derive(Clone, Debug)]
pub struct KeyEncoder {
    buffer: Vec<u8>,
}

impl KeyEncoder {
    /// Creates an encoder for keys of `size` bytes.
    pub fn new(size: usize) -> KeyEncoder {
        KeyEncoder { buffer: vec![0; size.max(1)] }
    }

    /// Returns the key for `number`, or `None` if its varint exceeds the key size.
    pub fn key(&mut self, number: i64) -> Option<&[u8]> {
        let (varint, len) = varint(number);
        self.buffer.fill(0);
        self.buffer.get_mut(..len)?.copy_from_slice(&varint[..len]);
        Some(&self.buffer)
    }
}

fn varint(number: i64) -> ([u8; VARINT_MAX], usize) {
    let mut rest = ((number << 1) ^ (number >> 63)) as u64;
    let mut bytes = [0; VARINT_MAX];
    let mut len = 0;
    while rest >= 0x80 {
        bytes[len] = rest as u8 | 0x80;
        rest >>= 7;
        len += 1;
    }
    bytes[len] = rest as u8;
    (bytes, len + 1)
}

/// A SplitMix64 pseudorandom number generator.
#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    /// Creates a randomly seeded generator, so that workers, runs and processes all use different
    /// sequences.
    pub fn from_entropy() -> Random {
        use std::hash::{BuildHasher as _, Hasher as _, RandomState};
        Random::new(RandomState::new().build_hasher().finish())
    }

    /// Creates a generator whose sequence is determined by `seed`.
    pub fn new(seed: u64) -> Random {
        Random(seed.wrapping_mul(0xA076_1D64_78BD_642F) ^ 0x9E37_79B9_7F4A_7C15)
    }

    /// Returns the next random 64-bit number.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }

    /// Returns a random number in `0..bound`, or 0 if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.next_u64()) * u128::from(bound)) >> 64) as u64
    }

    /// Returns `len` random bytes.
    pub fn bytes(&mut self, len: usize) -> Bytes {
        let mut bytes = Vec::with_capacity(len + 8);
        while bytes.len() < len {
            bytes.extend_from_slice(&self.next_u64().to_le_bytes());
        }
        bytes.truncate(len);
        bytes.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_zigzag_varints_in_a_zeroed_buffer() {
        let table: [(i64, &[u8]); 6] = [
            (0, &[0, 0, 0, 0]),
            (1, &[2, 0, 0, 0]),
            (-1, &[1, 0, 0, 0]),
            (63, &[126, 0, 0, 0]),
            (64, &[0x80, 1, 0, 0]),
            (99_999, &[0xbe, 0x9a, 0x0c, 0]),
        ];
        for (number, key) in table {
            assert_eq!(KeyEncoder::new(4).key(number), Some(key), "{number}");
        }
    }

    #[test]
    fn rejects_number_too_large_for_key_size() {
        assert_eq!(KeyEncoder::new(1).key(64), None);
    }

    #[test]
    fn random_numbers_are_bounded_and_reproducible() {
        let (mut one, mut two) = (Random::new(7), Random::new(7));
        for bound in 1..1000 {
            let drawn = one.below(bound);
            assert!(drawn < bound);
            assert_eq!(drawn, two.below(bound));
        }
        assert_eq!(one.bytes(13).len(), 13);
    }
}
