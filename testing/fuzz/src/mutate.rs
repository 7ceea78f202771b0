//! Input mutations: for raw bytes (bit flips, boundary values, truncation, copying and splicing),
//! for text (inserting dictionary tokens), and for protobuf messages ([`crate::proto`]).

use crate::proto;

/// Generates mutated inputs deterministically from a seed.
#[derive(Debug)]
pub struct Mutator(u64);

/// The structure of a target's input, which lets mutations keep most of it valid.
#[derive(Clone, Copy, Debug)]
pub enum Shape {
    Bytes,
    /// A protobuf message, preceded by the given number of arbitrary bytes.
    Proto(usize),
    /// Text, with a dictionary of tokens that are meaningful to the decoder.
    Text(&'static [&'static str]),
}

/// Boundary values for lengths, signs and counters, which often expose decoder bugs.
const BOUNDARY_VALUES: [u64; 14] = [
    0,
    1,
    2,
    7,
    8,
    127,
    128,
    255,
    65_535,
    1 << 31,
    (1 << 32) - 1,
    (1 << 63) - 1,
    1 << 63,
    u64::MAX,
];

/// Maximum size of a mutated input in bytes. Larger inputs would only slow down fuzzing.
const INPUT_BYTES_MAX: usize = 256 << 10;

impl Mutator {
    pub fn new(seed: u64) -> Mutator {
        Mutator(seed)
    }

    /// Returns a random number in `0..end`, or 0 if `end` is 0.
    pub(crate) fn below(&mut self, end: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        let z = z ^ (z >> 31);
        if end == 0 { 0 } else { usize::try_from(z % end as u64).unwrap_or(0) }
    }

    pub(crate) fn coin_flip(&mut self) -> bool {
        self.below(2) == 0
    }

    /// Returns a random number within 2 of a boundary value.
    pub(crate) fn boundary_value(&mut self) -> u64 {
        let number = BOUNDARY_VALUES[self.below(BOUNDARY_VALUES.len())];
        number.wrapping_add(self.below(5) as u64).wrapping_sub(2)
    }

    pub(crate) fn bytes(&mut self, len: usize) -> Vec<u8> {
        (0..len).map(|_| self.byte()).collect()
    }

    fn byte(&mut self) -> u8 {
        u8::try_from(self.below(256)).unwrap_or(0)
    }

    /// Returns a mutated corpus entry, or random bytes in 1% of calls.
    pub fn next(&mut self, corpus: &[Vec<u8>], shape: Shape) -> Vec<u8> {
        if self.below(100) == 0 {
            let len = self.below(300);
            return self.bytes(len);
        }
        let mut input = corpus[self.below(corpus.len())].clone();
        match shape {
            Shape::Proto(header_len) if self.below(4) != 0 => {
                self.mutate_message(&mut input, header_len)
            }
            Shape::Text(dictionary) if self.below(4) != 0 => {
                self.mutate_text(&mut input, dictionary)
            }
            _ => {
                for _ in 0..=self.below(8) {
                    self.mutate(&mut input, corpus);
                }
            }
        }
        input.truncate(INPUT_BYTES_MAX);
        input
    }

    fn mutate_message(&mut self, input: &mut Vec<u8>, header_len: usize) {
        let at = header_len.min(input.len());
        if let Some(message) = proto::mutated(&input[at..], self) {
            input.truncate(at);
            input.extend_from_slice(&message);
        }
        if at > 0 && self.below(4) == 0 {
            let at = self.below(at);
            input[at] = self.byte();
        }
    }

    fn mutate_text(&mut self, input: &mut Vec<u8>, dictionary: &[&str]) {
        for _ in 0..=self.below(5) {
            let at = self.below(input.len() + 1);
            match self.below(6) {
                0 => {
                    let number = self.boundary_value();
                    let text = if self.coin_flip() {
                        number.to_string()
                    } else {
                        number.cast_signed().to_string()
                    };
                    input.splice(at..at, text.into_bytes());
                }
                1 => {
                    let end = (at + self.below(12)).min(input.len());
                    input.drain(at..end);
                }
                2 if !input.is_empty() => {
                    let from = self.below(input.len());
                    let len = self.below(40).min(input.len() - from);
                    let chunk = input[from..from + len].to_vec();
                    input.splice(at..at, chunk);
                }
                3 => input.truncate(at),
                _ => {
                    let token =
                        dictionary.get(self.below(dictionary.len())).copied().unwrap_or("\u{e9}");
                    input.splice(at..at, token.bytes());
                }
            }
        }
    }

    /// Applies one byte-level mutation to data of unknown structure.
    pub(crate) fn mutate_raw(&mut self, input: &mut Vec<u8>) {
        let corpus = [input.clone()];
        self.mutate(input, &corpus);
    }

    fn mutate(&mut self, input: &mut Vec<u8>, corpus: &[Vec<u8>]) {
        if input.is_empty() {
            input.push(self.byte());
        }
        let at = self.below(input.len());
        match self.below(8) {
            0 => input[at] ^= 1 << self.below(8),
            1 => input[at] = self.byte(),
            2 => self.overwrite(input, at),
            3 => input.truncate(at),
            4 => {
                let len = self.below(32).min(input.len() - at);
                input.drain(at..at + len);
            }
            5 => {
                let from = self.below(input.len());
                let len = self.below(64).min(input.len() - from);
                let chunk = input[from..from + len].to_vec();
                input.splice(at..at, chunk);
            }
            6 => {
                let other = &corpus[self.below(corpus.len())];
                let from = self.below(other.len());
                input.truncate(at);
                input.extend_from_slice(&other[from.min(other.len())..]);
            }
            _ => {
                let len = self.below(16).min(input.len() - at);
                let fill = if self.coin_flip() { 0 } else { 0xff };
                input[at..at + len].fill(fill);
            }
        }
    }

    /// Writes the low bytes of a boundary value at `at`, in either byte order.
    fn overwrite(&mut self, input: &mut [u8], at: usize) {
        let width = [1, 2, 4, 8][self.below(4)].min(input.len() - at);
        let number = self.boundary_value();
        let field = &mut input[at..at + width];
        field.copy_from_slice(&number.to_le_bytes()[..width]);
        if !self.coin_flip() {
            field.reverse();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overwrite_writes_narrow_values_in_both_byte_orders() {
        let mut mutator = Mutator::new(1);
        let mut fields = vec![[0xaa; 4]; 10_000];
        fields.iter_mut().for_each(|field| mutator.overwrite(field, 0));
        assert!(fields.contains(&7_u32.to_le_bytes()));
        assert!(fields.contains(&7_u32.to_be_bytes()));
    }
}
