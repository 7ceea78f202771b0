//! A DER reader that is exactly as strict as Go's `cryptobyte`.
//!
//! General-purpose parsers enforce rules that Go does not (sorted sets, 20-byte serial numbers,
//! dates after 1970, no trailing fields), so they reject certificates that are in use with Go etcd.

use jiff::civil::DateTime;

pub const BOOLEAN: u8 = 0x01;
pub const INTEGER: u8 = 0x02;
pub const BIT_STRING: u8 = 0x03;
pub const OCTET_STRING: u8 = 0x04;
pub const OID: u8 = 0x06;
pub const UTC_TIME: u8 = 0x17;
pub const GENERALIZED_TIME: u8 = 0x18;
pub const SEQUENCE: u8 = 0x30;
pub const SET: u8 = 0x31;
/// The complete encoding of NULL.
pub const NULL: &[u8] = &[0x05, 0x00];

/// The Unix epoch. Certificate dates are civil times because `jiff::Timestamp` ends before
/// 9999-12-31.
pub const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// Returns the tag of the primitive context-specific field `[number]`.
pub const fn primitive(number: u8) -> u8 {
    0x80 | number
}

/// Returns the tag of the constructed context-specific field `[number]`.
pub const fn constructed(number: u8) -> u8 {
    0xa0 | number
}

/// The unread part of a DER value. Every method returns `None` for malformed input.
#[derive(Clone, Copy, Debug, Default)]
pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether the next element has this tag.
    pub fn peek(&self, tag: u8) -> bool {
        self.0.first() == Some(&tag)
    }

    /// Reads the next element and returns its tag and contents.
    pub fn any(&mut self) -> Option<(u8, &'a [u8])> {
        let (&[tag, first], mut rest) = self.0.split_first_chunk()?;
        // Like Go, reject tags that take more than one byte.
        if tag & 0x1f == 0x1f {
            return None;
        }

        // From 0x80, the first byte gives the number of length bytes that follow. DER requires the
        // shortest form, so a leading zero or a length that fits in the first byte is an error.
        let mut length = usize::from(first);
        if first >= 0x80 {
            let digits;
            (digits, rest) = rest.split_at_checked(length - 0x80)?;
            if digits.len() > 4 || *digits.first()? == 0 {
                return None;
            }
            length = digits.iter().fold(0, |sum, digit| sum << 8 | usize::from(*digit));
            if length < 0x80 {
                return None;
            }
        }

        let (contents, rest) = rest.split_at_checked(length)?;
        self.0 = rest;
        Some((tag, contents))
    }

    /// Reads the next element and returns its complete encoding, including the header.
    pub fn element(&mut self) -> Option<&'a [u8]> {
        let start = self.0;
        self.any()?;
        Some(&start[..start.len() - self.0.len()])
    }

    /// Reads an element that must have this tag.
    pub fn expect(&mut self, tag: u8) -> Option<Reader<'a>> {
        let (found, contents) = self.any()?;
        if found == tag { Some(Reader(contents)) } else { None }
    }

    /// Reads the next element if it has this tag.
    pub fn optional(&mut self, tag: u8) -> Option<Option<Reader<'a>>> {
        if self.peek(tag) { self.expect(tag).map(Some) } else { Some(None) }
    }

    pub fn sequence(&mut self) -> Option<Reader<'a>> {
        self.expect(SEQUENCE)
    }

    /// Calls `item` until the input is used up and collects the results.
    pub fn repeat<T>(
        mut self,
        mut item: impl FnMut(&mut Reader<'a>) -> Option<T>,
    ) -> Option<Vec<T>> {
        std::iter::from_fn(|| (!self.is_empty()).then(|| item(&mut self))).collect()
    }

    /// Reads a `BOOLEAN DEFAULT FALSE`.
    pub fn flag(&mut self) -> Option<bool> {
        match self.optional(BOOLEAN)?.map(|value| value.0) {
            None | Some([0]) => Some(false),
            Some([0xff]) => Some(true),
            Some(_) => None,
        }
    }

    /// Reads a minimally encoded integer and returns it in big-endian two's complement.
    pub fn integer(&mut self, tag: u8) -> Option<&'a [u8]> {
        match self.expect(tag)?.0 {
            [] | [0, 0..0x80, ..] | [0xff, 0x80..=0xff, ..] => None,
            bytes => Some(bytes),
        }
    }

    /// Reads an integer that fits in 64 bits.
    pub fn int64(&mut self, tag: u8) -> Option<i64> {
        let bytes = self.integer(tag).filter(|bytes| bytes.len() <= 8)?;
        let sign = if is_negative(bytes) { -1 } else { 0 };
        Some(bytes.iter().fold(sign, |sum, byte| sum << 8 | i64::from(*byte)))
    }

    /// Reads an integer greater than zero.
    pub fn positive(&mut self) -> Option<&'a [u8]> {
        self.integer(INTEGER).filter(|bytes| !is_negative(bytes) && *bytes != [0])
    }

    /// Reads an object identifier whose arcs fit in 31 bits and returns its contents.
    pub fn oid(&mut self) -> Option<&'a [u8]> {
        let bytes = self.expect(OID)?.0;
        let fits = |arc: &[u8]| arc.len() < 5 || (arc.len() == 5 && arc[0] < 0x88);
        (is_oid(bytes) && arcs(bytes).all(fits)).then_some(bytes)
    }

    /// Reads a bit string and returns its bytes and the number of unused bits in the last byte.
    pub fn bits(&mut self) -> Option<(&'a [u8], u8)> {
        let (&unused, bytes) = self.expect(BIT_STRING)?.0.split_first()?;
        if unused >= 8 {
            return None;
        }

        let is_padding_valid = match bytes.last() {
            Some(last) => last & ((1 << unused) - 1) == 0,
            None => unused == 0,
        };
        is_padding_valid.then_some((bytes, unused))
    }

    /// Reads a bit string and moves its unused bits to the front.
    pub fn aligned_bits(&mut self) -> Option<Vec<u8>> {
        let (bytes, unused) = self.bits()?;

        // Each byte takes its high bits from the byte before it.
        let pairs = std::iter::once(&0).chain(bytes).zip(bytes);
        let aligned = pairs.map(|(high, low)| (u16::from_be_bytes([*high, *low]) >> unused) as u8);
        Some(aligned.collect())
    }

    /// Reads a `UTCTime` or `GeneralizedTime` and returns seconds since the Unix epoch.
    pub fn time(&mut self) -> Option<i64> {
        let (tag, text) = self.any()?;
        let zone_start = text.iter().position(|byte| !byte.is_ascii_digit())?;
        let (digits, zone) = text.split_at(zone_start);

        // The year is followed by the month, day, hour, minute and second. A `UTCTime` may omit the
        // second.
        let (year, rest) = match (tag, &digit_pairs(digits)?[..]) {
            (UTC_TIME, [year, rest @ ..]) if matches!(rest.len(), 4 | 5) => {
                let century_start = if *year < 50 { 2000 } else { 1900 };
                (century_start + i16::from(*year), rest.to_vec())
            }
            (GENERALIZED_TIME, [century, year, rest @ ..]) if rest.len() == 5 => {
                (i16::from(*century) * 100 + i16::from(*year), rest.to_vec())
            }
            _ => return None,
        };

        let &[month, day, hour, minute] = rest.first_chunk()?;
        let second = rest.get(4).copied().unwrap_or(0);

        let offset = zone_offset(zone)?;
        let time = DateTime::new(year, month, day, hour, minute, second, 0).ok()?;
        Some(time.duration_since(EPOCH).as_secs() - offset)
    }
}

/// Parses a time zone, `Z`, `+hhmm` or `-hhmm`, and returns its offset from UTC in seconds.
fn zone_offset(zone: &[u8]) -> Option<i64> {
    let (sign, digits) = match zone {
        b"Z" => return Some(0),
        [b'+', digits @ ..] => (1, digits),
        [b'-', digits @ ..] => (-1, digits),
        _ => return None,
    };

    match digit_pairs(digits)?[..] {
        // A zero offset must be written as `Z`.
        [0, 0] => None,
        [hours @ 0..=24, minutes @ 0..60] => {
            Some(sign * (i64::from(hours) * 3600 + i64::from(minutes) * 60))
        }
        _ => None,
    }
}

fn digit_pairs(digits: &[u8]) -> Option<Vec<i8>> {
    let pair = |pair: &[u8]| match *pair {
        [tens @ b'0'..=b'9', ones @ b'0'..=b'9'] => {
            i8::try_from((tens - b'0') * 10 + (ones - b'0')).ok()
        }
        _ => None,
    };
    digits.chunks(2).map(pair).collect()
}

fn arcs(oid: &[u8]) -> impl Iterator<Item = &[u8]> {
    oid.split_inclusive(|byte| *byte < 0x80)
}

/// Returns whether `bytes` are the contents of an object identifier, with arcs of any size.
pub fn is_oid(bytes: &[u8]) -> bool {
    bytes.last().is_some_and(|last| *last < 0x80) && arcs(bytes).all(|arc| arc[0] != 0x80)
}

/// Returns whether a result of [`Reader::integer`] is below zero.
pub fn is_negative(integer: &[u8]) -> bool {
    integer.first().is_some_and(|first| *first >= 0x80)
}

/// Returns a non-negative integer without its leading zero bytes.
pub fn magnitude(integer: &[u8]) -> &[u8] {
    let leading_zeros = integer.iter().take_while(|byte| **byte == 0).count();
    &integer[leading_zeros..]
}

/// Encodes one element whose contents are the concatenation of `parts`.
pub fn encode(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let contents = parts.concat();
    let length = contents.len().to_be_bytes();

    let mut element = vec![tag];
    match magnitude(&length) {
        [] => element.push(0),
        [short @ 0..0x80] => element.push(*short),
        long => {
            element.push(0x80 | long.len() as u8);
            element.extend(long);
        }
    }
    element.extend(contents);
    element
}
