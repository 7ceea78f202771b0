//! Builds the messages of pprof's `profile.proto` from stack traces. Strings, functions and
//! locations are stored in tables, which samples reference by index or ID. See
//! <https://github.com/google/pprof/blob/main/proto/profile.proto>.

use crate::proto::{self, Function, Label, Line, Location, Sample, ValueType};
use crate::symbols::{Call, Frame};
use flate2::Compression;
use flate2::write::GzEncoder;
use prost::Message as _;
use std::collections::HashMap;
use std::io::Write as _;
use std::time::{Duration, SystemTime};

/// A builder for a pprof profile.
#[derive(Debug)]
pub struct Profile {
    root: proto::Profile,
    strings: HashMap<String, i64>,
    functions: HashMap<(i64, i64), u64>,
    /// Location IDs by the function ID and line number of each inlined call.
    locations: HashMap<Vec<(u64, i64)>, u64>,
}

impl Profile {
    /// Creates an empty profile. `types` lists the name and unit of each sample value, such as
    /// `("cpu", "nanoseconds")`.
    pub fn new(types: &[(&str, &str)]) -> Profile {
        let mut profile = Profile {
            root: proto::Profile::default(),
            strings: HashMap::new(),
            functions: HashMap::new(),
            locations: HashMap::new(),
        };

        // The pprof format requires the string table to start with the empty string.
        profile.string("");
        profile.root.sample_type =
            types.iter().map(|sample_type| profile.value_type(*sample_type)).collect();

        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        profile.root.time_nanos = nanos(now);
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
        self.root.comment.push(text);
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
            .map(|(key, text)| Label { key: self.string(key), str: self.string(text) })
            .collect();

        self.root.sample.push(Sample {
            location_id: locations,
            value: values.to_vec(),
            label: labels,
        });
    }

    /// Encodes the profile as gzipped protobuf, the form that pprof tools read.
    pub fn into_bytes(self) -> Vec<u8> {
        let mut zip = GzEncoder::new(Vec::new(), Compression::fast());
        zip.write_all(&self.root.encode_to_vec()).expect("writing to a Vec cannot fail");
        zip.finish().expect("writing to a Vec cannot fail")
    }

    fn value_type(&mut self, (kind, unit): (&str, &str)) -> ValueType {
        ValueType { r#type: self.string(kind), unit: self.string(unit) }
    }

    fn string(&mut self, text: &str) -> i64 {
        if let Some(known) = self.strings.get(text) {
            return *known;
        }

        let index = self.root.string_table.len() as i64;
        self.root.string_table.push(text.to_owned());
        self.strings.insert(text.to_owned(), index);
        index
    }

    fn location(&mut self, frame: &Frame) -> u64 {
        let Frame(calls) = frame;
        let lines: Vec<_> = calls.iter().map(|call| self.line(call)).collect();

        let next_id = self.root.location.len() as u64 + 1;
        *self.locations.entry(lines).or_insert_with_key(|lines| {
            let line =
                lines.iter().map(|&(function_id, line)| Line { function_id, line }).collect();
            self.root.location.push(Location { id: next_id, line });
            next_id
        })
    }

    /// Returns the function ID and line number of `call`.
    fn line(&mut self, call: &Call) -> (u64, i64) {
        let name = self.string(&call.name);
        let file = self.string(&call.file);

        let next_id = self.root.function.len() as u64 + 1;
        let function_id = *self.functions.entry((name, file)).or_insert_with(|| {
            self.root.function.push(Function { id: next_id, name, filename: file });
            next_id
        });
        (function_id, i64::from(call.line))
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
        let outer = frame(&[("outer", 1)]);
        let inlined = frame(&[("inner", 3), ("middle", 2)]);
        profile.add([&inlined, &outer], &[2, 20], &[("thread", "core")]);
        profile.add([&outer], &[1, 10], &[("thread", "core")]);

        let mut plain = Vec::new();
        let compressed = profile.into_bytes();
        flate2::read::GzDecoder::new(&compressed[..]).read_to_end(&mut plain).unwrap();
        let root = proto::Profile::decode(&plain[..]).unwrap();

        let text = |index: i64| root.string_table[usize::try_from(index).unwrap()].as_str();
        assert_eq!(text(0), "");
        let types: Vec<_> = root
            .sample_type
            .iter()
            .map(|sample_type| (text(sample_type.r#type), text(sample_type.unit)))
            .collect();
        assert_eq!(types, [("samples", "count"), ("cpu", "nanoseconds")]);

        assert_eq!((root.sample.len(), root.location.len(), root.function.len()), (2, 2, 3));
        assert_eq!(root.sample[0].location_id, [1, 2]);
        assert_eq!(root.sample[1].location_id, [2]);

        let names: Vec<_> = root.location[0]
            .line
            .iter()
            .map(|line| text(root.function[line.function_id as usize - 1].name))
            .collect();
        assert_eq!(names, ["inner", "middle"], "inlined calls must share one location");

        assert_eq!(text(root.sample[1].label[0].str), "core");
        assert_eq!(
            (root.period, root.duration_nanos, text(root.comment[0])),
            (10, 1_000_000_000, "of a test")
        );
    }
}
