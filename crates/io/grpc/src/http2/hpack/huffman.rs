//! Decoder for HPACK's Huffman code (RFC 7541, appendix B).
//!
//! The code is canonical: codes of equal length are consecutive and ordered by symbol. The code
//! lengths therefore determine it completely.

const SHORTEST: usize = 5;
const LONGEST: usize = 30;

/// Code length in bits of each byte value, followed by that of the end-of-string symbol.
const LENGTHS: [u8; 257] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30, 28,
    28, 28, 28, 28, 28, 28, 28, 28, 6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6, 5, 5,
    5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12, 10, 13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7,
    7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6, 15, 5, 6, 5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6,
    6, 5, 6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7, 15, 11, 14, 13, 28, 20, 22, 20, 20, 22, 22, 22, 23, 22,
    23, 23, 23, 23, 23, 24, 23, 24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24, 22,
    21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23, 21, 21, 22, 21, 23, 22, 23, 23, 20,
    22, 22, 22, 23, 22, 22, 23, 26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25, 19,
    21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27, 20, 24, 20, 21, 22, 21, 21, 23, 22,
    22, 25, 25, 24, 24, 26, 23, 26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26, 30,
];

struct Tables {
    /// All symbols, ordered by their codes.
    symbols: [u16; 257],
    /// For each code length, one more than the last code of that length.
    end_code: [u32; LONGEST + 1],
    /// For each code length, the index in `symbols` after the last symbol of that length.
    end_index: [usize; LONGEST + 1],
}

static TABLES: Tables = {
    let mut tables =
        Tables { symbols: [0; 257], end_code: [0; LONGEST + 1], end_index: [0; LONGEST + 1] };
    let mut length = SHORTEST;
    let mut code = 0;
    let mut index = 0;

    while length <= LONGEST {
        let mut symbol = 0;
        while symbol < LENGTHS.len() {
            if LENGTHS[symbol] as usize == length {
                tables.symbols[index] = symbol as u16;
                index += 1;
                code += 1;
            }
            symbol += 1;
        }

        tables.end_code[length] = code;
        tables.end_index[length] = index;
        code <<= 1;
        length += 1;
    }

    tables
};

/// Appends the decoded form of `encoded` to `out`.
///
/// Returns `None` if the input contains the end-of-string symbol or has invalid padding (RFC 7541,
/// section 5.2).
pub(super) fn decode(encoded: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let mut bytes = encoded.iter();
    // The `available` most significant bits of `window` are undecoded input.
    let mut window = 0_u64;
    let mut available = 0;

    loop {
        while available < LONGEST
            && let Some(byte) = bytes.next()
        {
            window |= u64::from(*byte) << (56 - available);
            available += 8;
        }

        // Find the length of the next code.
        let code = |length: usize| (window >> (64 - length)) as u32;
        let mut length = SHORTEST;
        while code(length) >= TABLES.end_code[length] {
            length += 1;
        }

        if length > available {
            let is_padding = available < 8 && window.leading_ones() as usize == available;
            return is_padding.then_some(());
        }

        let codes_from_end = (TABLES.end_code[length] - code(length)) as usize;
        let symbol = TABLES.symbols[TABLES.end_index[length] - codes_from_end];
        out.push(u8::try_from(symbol).ok()?);
        window <<= length;
        available -= length;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decoded(encoded: &[u8]) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        decode(encoded, &mut out)?;
        Some(out)
    }

    #[test]
    fn decodes_the_example_of_rfc_7541() {
        let encoded = [0xf1, 0xe3, 0xc2, 0xe5, 0xf2, 0x3a, 0x6b, 0xa0, 0xab, 0x90, 0xf4, 0xff];
        assert_eq!(decoded(&encoded).unwrap(), b"www.example.com");
        assert_eq!(decoded(&[]).unwrap(), b"");
    }

    #[test]
    fn rejects_invalid_padding_and_the_end_of_string_symbol() {
        assert_eq!(decoded(&[0b0000_0111]).unwrap(), b"0");
        for invalid in [&[0b0000_0110][..], &[0b0000_0111, 0xff], &[0xff; 4]] {
            assert_eq!(decoded(invalid), None, "{invalid:?}");
        }
    }
}
