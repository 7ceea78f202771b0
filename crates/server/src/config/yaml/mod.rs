//! Parses YAML into JSON values, for the configuration file and the limits file.
//!
//! The grammar is libyaml's, of which Go's reader is a port. The types of scalars are those of YAML
//! 1.1 as Go resolves them, so `yes` is a boolean and `010` is 8. The serde libraries on libyaml
//! cannot provide that, because they follow YAML 1.2 and hide which scalars had quotes.

mod events;

use base64::Engine as _;
use events::{Event, Events, Scalar};
use serde_json::{Map, Number, Value};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum depth of nested lists and mappings.
const DEPTH_MAX: usize = 64;
/// Maximum size of a document with its aliases expanded: the bytes of scalars, plus one per node.
const SIZE_MAX: usize = 1 << 20;
const STANDARD_TAG: &str = "tag:yaml.org,2002:";
const MERGE_KEY: &str = "<<";

/// The rules for a kind of file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rules {
    /// The last of repeated keys wins, whether it is written or merged.
    Go,
    /// A repeated key is an error, a written key wins over a merged one, and `010` is not octal.
    Strict,
}

/// The first document of a YAML file.
#[derive(Debug)]
pub struct Document {
    pub value: Value,
    /// Whether anything follows after a line with `---` or `...`. It need not be valid.
    pub has_more: bool,
    /// The later documents, and each value that a repeated key has replaced, with its enclosing
    /// keys.
    pub replaced: Vec<Map<String, Value>>,
}

/// Parses the first document of a file in UTF-8, or in UTF-16 with a byte order mark.
///
/// # Errors
/// Returns the problem in the form of Go's messages, such as `line 2: did not find expected key`.
pub fn parse(contents: &[u8], rules: Rules) -> Result<Document, String> {
    let events = Events::new(contents);
    let mut reader = Reader {
        events,
        rules,
        anchors: BTreeMap::new(),
        replaced: Vec::new(),
        size: 0,
        deepest: 0,
    };

    let value = reader.node(0)?.unwrap_or_default();
    let mut replaced = std::mem::take(&mut reader.replaced);
    let mut has_more = false;
    let has_more = loop {
        match reader.node(0) {
            Ok(None) => break has_more,
            Ok(Some(Value::Null)) => {}
            Ok(Some(Value::Object(later))) => {
                replaced.push(later);
                has_more = true;
            }
            // Go drops the rest of a file whose first line is indented more than the next.
            Err(problem) if !reader.events.has_passed_marker() => {
                return Err(format!("{problem}; is the first key indented more than this one?"));
            }
            Ok(Some(_)) | Err(_) => break true,
        }
    };

    Ok(Document { value, has_more, replaced })
}

/// A node that aliases may repeat.
struct Anchored {
    value: Value,
    size: usize,
    height: usize,
}

struct Reader<'a> {
    events: Events<'a>,
    rules: Rules,
    anchors: BTreeMap<String, Anchored>,
    /// See [`Document::replaced`]. The enclosing keys are added when their values are complete.
    replaced: Vec<Map<String, Value>>,
    /// The size so far, as [`SIZE_MAX`] counts it.
    size: usize,
    /// The greatest depth so far within the current node.
    deepest: usize,
}

impl Reader<'_> {
    /// Reads the next node. Returns `None` at the end of the enclosing list, mapping or file.
    fn node(&mut self, depth: usize) -> Result<Option<Value>, String> {
        let size_before = self.size;
        let deepest_before = std::mem::take(&mut self.deepest);
        self.count(1, depth)?;

        let (anchor, value) = match self.events.next()? {
            Event::End => (None, None),
            Event::Scalar { anchor, scalar } => {
                self.count(scalar.text.len(), depth)?;
                (anchor, Some(resolve(scalar, self.rules)?))
            }
            Event::SequenceStart { anchor } => {
                let items = std::iter::from_fn(|| self.node(depth + 1).transpose());
                (anchor, Some(Value::Array(items.collect::<Result<_, _>>()?)))
            }
            Event::MappingStart { anchor } => (anchor, Some(self.mapping(depth + 1)?.into())),
            Event::Alias(name) => {
                let Some(Anchored { value, size, height }) = self.anchors.get(&name) else {
                    return Err(format!("unknown anchor '{name}' referenced"));
                };
                let value = value.clone();
                self.count(*size, depth + height)?;
                (None, Some(value))
            }
        };

        if let (Some(name), Some(value)) = (anchor, &value) {
            let size = self.size - size_before;
            let height = self.deepest - depth;
            self.anchors.insert(name, Anchored { value: value.clone(), size, height });
            // The copy takes memory too.
            self.count(size, depth)?;
        }
        self.deepest = self.deepest.max(deepest_before);
        Ok(value)
    }

    fn count(&mut self, size: usize, depth: usize) -> Result<(), String> {
        self.size += size;
        self.deepest = self.deepest.max(depth);

        if self.size > SIZE_MAX || depth > DEPTH_MAX {
            return Err(format!(
                "the document exceeds 1 MiB or {DEPTH_MAX} levels, with its aliases"
            ));
        }
        Ok(())
    }

    fn mapping(&mut self, depth: usize) -> Result<Map<String, Value>, String> {
        let mut pairs = Map::new();
        let mut protected_keys = BTreeSet::new();

        while let Some(key) = self.node(depth)? {
            let key = match key {
                Value::String(text) => text,
                Value::Array(_) | Value::Object(_) => {
                    return Err(format!("invalid map key: {key}"));
                }
                other => other.to_string(),
            };
            if self.rules == Rules::Strict && !protected_keys.insert(key.clone()) {
                return Err(format!("duplicate key {key:?}"));
            }

            let replaced_before = self.replaced.len();
            let value = self.node(depth)?.unwrap_or_default();
            if key != MERGE_KEY {
                self.count(key.len() * (self.replaced.len() - replaced_before), depth)?;
                for inner in &mut self.replaced[replaced_before..] {
                    *inner = Map::from_iter([(key.clone(), std::mem::take(inner).into())]);
                }
                self.insert(&mut pairs, key, value);
                continue;
            }

            // Of several merged mappings, the first one wins.
            let merged = if let Value::Array(items) = value { items } else { vec![value] };
            for mapping in merged.into_iter().rev() {
                let Value::Object(mapping) = mapping else {
                    return Err("map merge requires map or sequence of maps as the value".into());
                };
                for (key, value) in mapping {
                    if !protected_keys.contains(&key) {
                        self.insert(&mut pairs, key, value);
                    }
                }
            }
        }

        Ok(pairs)
    }

    fn insert(&mut self, pairs: &mut Map<String, Value>, key: String, value: Value) {
        if let Some(earlier) = pairs.insert(key.clone(), value) {
            self.replaced.push(Map::from_iter([(key, earlier)]));
        }
    }
}

/// Returns the value of a scalar, like `resolve` in Go's `yaml.v2`. An unknown tag makes a string.
fn resolve(scalar: Scalar, rules: Rules) -> Result<Value, String> {
    let Scalar { text, tag, is_plain } = scalar;

    match tag.as_deref().map(|tag| tag.strip_prefix(STANDARD_TAG)) {
        None if is_plain => {}
        Some(Some("null" | "bool" | "int" | "float")) => {}
        Some(Some("binary")) => {
            let bytes = base64::prelude::BASE64_STANDARD.decode(text.replace('\n', "")).ok();
            let text = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
            return Ok(text.ok_or("!!binary value is not UTF-8 text in base64")?.into());
        }
        _ => return Ok(text.into()),
    }

    Ok(match text.as_str() {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => true.into(),
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => false.into(),
        "true" | "True" | "TRUE" => true.into(),
        "false" | "False" | "FALSE" => false.into(),
        _ => number(&text, rules).map_or(text.into(), Value::Number),
    })
}

fn number(text: &str, rules: Rules) -> Option<Number> {
    if !text.starts_with(|first: char| first.is_ascii_digit() || "+-.".contains(first)) {
        return None;
    }

    let digits = text.replace('_', "");
    let is_decimal = rules == Rules::Strict && digits.bytes().all(|byte| byte.is_ascii_digit());
    let base = if is_decimal { 10 } else { 0 };

    if let Ok(signed) = gocompat::parse_int(&digits, base) {
        return Some(signed.into());
    }
    if let Ok(unsigned) = gocompat::parse_uint(&digits, base, 64) {
        return Some(unsigned.into());
    }
    Number::from_f64(digits.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn read(text: &str) -> Result<Value, String> {
        parse(text.as_bytes(), Rules::Go).map(|document| document.value)
    }

    #[test]
    fn scalars_have_the_types_of_yaml_1_1() {
        let text = "[no, 'no', 010, 09, 1_000, 0x1F, 1e3, -inf, 1.2.3, ~, !!str 7, !!binary bjE=]";
        let values = json!([false, "no", 8, 9.0, 1000, 31, 1e3, "-inf", "1.2.3", null, "7", "n1"]);
        assert_eq!(read(text), Ok(values));
        assert_eq!(parse(b"010", Rules::Strict).unwrap().value, 10);
    }

    #[test]
    fn only_a_marker_ends_the_document_early() {
        for text in [" name: a\ndata-dir: b\n", "{name: a},\ndata-dir: b}", "---\n a: 1\nb: 2"] {
            assert!(read(text).unwrap_err().contains("did not find expected"), "{text}");
        }
        for text in ["a: 1\n---\nb: [", "a: 1\n...\nb: 2"] {
            assert!(parse(text.as_bytes(), Rules::Go).unwrap().has_more, "{text}");
        }
    }

    #[test]
    fn alias_repeats_the_latest_node_with_its_name() {
        assert_eq!(read("[&a 1, &a 2, &b 3, *a]"), Ok(json!([1, 2, 3, 2])));
        assert!(read("&a [*a]").unwrap_err().contains("unknown anchor"));
    }

    #[test]
    fn written_key_wins_over_a_later_merge_only_in_strict_files() {
        let text = b"{a: 1, <<: [{a: 2, b: 3}, {b: 4}]}";
        assert_eq!(parse(text, Rules::Go).unwrap().value, json!({"a": 2, "b": 3}));
        assert_eq!(parse(text, Rules::Strict).unwrap().value, json!({"a": 1, "b": 3}));
    }

    #[test]
    fn huge_or_deep_document_is_refused() {
        let chain = |count, item: &str| -> String {
            let line = |n: usize| format!("- &{} {}\n", n + 1, item.replace('N', &n.to_string()));
            "- &0 x\n".to_owned() + &(0..count).map(line).collect::<String>()
        };

        for text in [chain(40, "[*N, *N]"), chain(100, "[*N]"), "[".repeat(1 << 20)] {
            assert!(read(&text).unwrap_err().contains("exceeds"));
        }
    }
}
