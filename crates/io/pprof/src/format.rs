//! The subset of pprof's `profile.proto` that this crate writes. Strings, functions and locations
//! are stored in tables, which samples reference by index or ID. See
//! <https://github.com/google/pprof/blob/main/proto/profile.proto>.

use crate::symbols::{Call, Frame};
use flate2::Compression;
use flate2::write::GzEncoder;
use prost::Message;
use std::collections::HashMap;
use std::io::Write as _;
use std::time::{Duration, SystemTime};

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Root {
    #[prost(message, repeated, tag = "1")]
    pub sample_types: Vec<ValueType>,
    #[prost(message, repeated, tag = "2")]
    pub samples: Vec<Sample>,
    #[prost(message, repeated, tag = "4")]
    pub locations: Vec<Location>,
    #[prost(message, repeated, tag = "5")]
    pub functions: Vec<Function>,
    #[prost(string, repeated, tag = "6")]
    pub strings: Vec<String>,
    #[prost(int64, tag = "9")]
    pub time_nanos: i64,
    #[prost(int64, tag = "10")]
    pub duration_nanos: i64,
    #[prost(message, optional, tag = "11")]
    pub period_type: Option<ValueType>,
    #[prost(int64, tag = "12")]
    pub period: i64,
    #[prost(int64, repeated, tag = "13")]
    pub comments: Vec<i64>,
    #[prost(int64, tag = "14")]
    pub default_sample_type: i64,
}

/// The type and unit of a sample value, as indexes into the string table.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct ValueType {
    #[prost(int64, tag = "1")]
    pub kind: i64,
    #[prost(int64, tag = "2")]
    pub unit: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Sample {
    /// Location IDs of the stack, innermost first.
    #[prost(uint64, repeated, tag = "1")]
    pub locations: Vec<u64>,
    #[prost(int64, repeated, tag = "2")]
    pub values: Vec<i64>,
    #[prost(message, repeated, tag = "3")]
    pub labels: Vec<Label>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Label {
    #[prost(int64, tag = "1")]
    pub key: i64,
    #[prost(int64, tag = "2")]
    pub text: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Location {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The source lines of this location, innermost first. There are several if calls were inlined.
    #[prost(message, repeated, tag = "4")]
    pub lines: Vec<Line>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Message)]
pub(crate) struct Line {
    #[prost(uint64, tag = "1")]
    pub function: u64,
    #[prost(int64, tag = "2")]
    pub line: i64,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Function {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(int64, tag = "2")]
    pub name: i64,
    #[prost(int64, tag = "4")]
    pub file: i64,
}

/// A builder for a pprof profile.
#[derive(Debug)]
pub struct Profile {
    root: Root,
    strings: HashMap<String, i64>,
    functions: HashMap<(i64, i64), u64>,
    locations: HashMap<Vec<Line>, u64>,
}

impl Profile {
    /// Creates an empty profile. `types` lists the name and unit of each sample value, such as
    /// `("cpu", "nanoseconds")`.
    pub fn new(types: &[(&str, &str)]) -> Profile {
        let mut profile = Profile {
            root: Root::default(),
            strings: HashMap::new(),
            functions: HashMap::new(),
            locations: HashMap::new(),
        };
        // The pprof format requires the string table to start with the empty string.
        profile.string("");
        profile.root.sample_types =
            types.iter().map(|sample_type| profile.value_type(*sample_type)).collect();
        profile.root.time_nanos =
            nanos(SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default());
        profile
    }

    /// Sets the sampling period, with its type and unit.
    #[must_use]
    pub fn with_period(mut self, kind: (&str, &str), period: i64) -> Profile {
        self.root.period_type = Some(self.value_type(kind));
        self.root.period = period;
        self
    }

    /// Sets the sample type that tools display by default. Without this, they use the last type.
    #[must_use]
    pub fn with_default_type(mut self, kind: &str) -> Profile {
        self.root.default_sample_type = self.string(kind);
        self
    }

    /// Sets the duration that the profile covers.
    #[must_use]
    pub fn with_duration(mut self, duration: Duration) -> Profile {
        self.root.duration_nanos = nanos(duration);
        self
    }

    /// Adds a free-form comment for readers of the profile.
    #[must_use]
    pub fn with_comment(mut self, text: &str) -> Profile {
        let text = self.string(text);
        self.root.comments.push(text);
        self
    }

    /// Adds a sample with one value per sample type. `stack` starts with the innermost frame.
    pub fn add<'a>(
        &mut self,
        stack: impl IntoIterator<Item = &'a Frame>,
        values: &[i64],
        labels: &[(&str, &str)],
    ) {
        let locations = stack.into_iter().map(|frame| self.location(frame)).collect();
        let labels = labels
            .iter()
            .map(|(key, text)| Label { key: self.string(key), text: self.string(text) })
            .collect();
        self.root.samples.push(Sample { locations, values: values.to_vec(), labels });
    }

    /// Encodes the profile as gzipped protobuf, the form that pprof tools read.
    pub fn into_bytes(self) -> Vec<u8> {
        let mut zip = GzEncoder::new(Vec::new(), Compression::fast());
        zip.write_all(&self.root.encode_to_vec()).expect("writing to a Vec cannot fail");
        zip.finish().expect("writing to a Vec cannot fail")
    }

    fn value_type(&mut self, (kind, unit): (&str, &str)) -> ValueType {
        ValueType { kind: self.string(kind), unit: self.string(unit) }
    }

    fn string(&mut self, text: &str) -> i64 {
        if let Some(known) = self.strings.get(text) {
            return *known;
        }
        let index = self.root.strings.len() as i64;
        self.root.strings.push(text.to_owned());
        self.strings.insert(text.to_owned(), index);
        index
    }

    fn location(&mut self, frame: &Frame) -> u64 {
        let lines: Vec<Line> = frame.0.iter().map(|call| self.line(call)).collect();
        let next = self.root.locations.len() as u64 + 1;
        *self.locations.entry(lines).or_insert_with_key(|lines| {
            self.root.locations.push(Location { id: next, lines: lines.clone() });
            next
        })
    }

    fn line(&mut self, call: &Call) -> Line {
        let (name, file) = (self.string(&call.name), self.string(&call.file));
        let next = self.root.functions.len() as u64 + 1;
        let function = *self.functions.entry((name, file)).or_insert_with(|| {
            // Omit `system_name`. If it equals the name, pprof tools treat the symbol as C++ and
            // strip its generic arguments.
            self.root.functions.push(Function { id: next, name, file });
            next
        });
        Line { function, line: i64::from(call.line) }
    }
}

pub(crate) fn nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read as _;

    fn frame(calls: &[(&str, u32)]) -> Frame {
        Frame(
            calls
                .iter()
                .map(|(name, line)| Call { name: (*name).into(), file: "a.rs".into(), line: *line })
                .collect(),
        )
    }

    #[test]
    fn table_entries_are_deduplicated() {
        let mut profile = Profile::new(&[("samples", "count"), ("cpu", "nanoseconds")])
            .with_period(("cpu", "nanoseconds"), 10)
            .with_duration(Duration::from_secs(1))
            .with_comment("of a test");
        let (outer, inlined) = (frame(&[("outer", 1)]), frame(&[("inner", 3), ("middle", 2)]));
        profile.add([&inlined, &outer], &[2, 20], &[("thread", "core")]);
        profile.add([&outer], &[1, 10], &[("thread", "core")]);
        let mut plain = Vec::new();
        let compressed = profile.into_bytes();
        flate2::read::GzDecoder::new(&compressed[..]).read_to_end(&mut plain).unwrap();
        let root = Root::decode(&plain[..]).unwrap();
        let text = |index: i64| root.strings[usize::try_from(index).unwrap()].as_str();
        assert_eq!(text(0), "");
        let types: Vec<_> = root
            .sample_types
            .iter()
            .map(|sample_type| (text(sample_type.kind), text(sample_type.unit)))
            .collect();
        assert_eq!(types, [("samples", "count"), ("cpu", "nanoseconds")]);
        assert_eq!((root.samples.len(), root.locations.len(), root.functions.len()), (2, 2, 3));
        assert_eq!(root.samples[0].locations, [1, 2]);
        assert_eq!(root.samples[1].locations, [2]);
        let names: Vec<_> = root.locations[0]
            .lines
            .iter()
            .map(|line| text(root.functions[line.function as usize - 1].name))
            .collect();
        assert_eq!(names, ["inner", "middle"], "inlined calls must share one location");
        assert_eq!(text(root.samples[1].labels[0].text), "core");
        assert_eq!(
            (root.period, root.duration_nanos, text(root.comments[0])),
            (10, 1_000_000_000, "of a test")
        );
    }
}
