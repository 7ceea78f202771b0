//! The output of `du`.

use crate::model::usage::size_to_json;
use crate::output::text::{aligned, escaped};
use api::pb::oxetcdpb::{PrefixSize, SizeResponse};
use gocompat::format_bytes;
use serde_json::{Value, json};

/// Where the sizes come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Index,
    Snapshot,
    /// Range reads, which do not show the history. `reason` says why the index was not used.
    Ranges {
        reason: &'static str,
    },
}

#[derive(Debug)]
pub struct Report {
    pub sizes: SizeResponse,
    pub source: Source,
}

impl Report {
    fn has_history(&self) -> bool {
        !matches!(self.source, Source::Ranges { .. })
    }

    fn total(&self) -> PrefixSize {
        self.sizes.total.clone().unwrap_or_default()
    }

    fn revision(&self) -> i64 {
        self.sizes.header.unwrap_or_default().revision
    }

    /// Returns the number and the sum of the children that are not listed, if there are any.
    fn others(&self) -> Option<(u64, PrefixSize)> {
        let count = self.sizes.child_count.saturating_sub(self.sizes.children.len() as u64);

        let mut rest = self.total();
        for child in &self.sizes.children {
            rest.keys = rest.keys.saturating_sub(child.keys);
            rest.bytes = rest.bytes.saturating_sub(child.bytes);
            rest.history_bytes = rest.history_bytes.saturating_sub(child.history_bytes);
        }
        (count > 0).then_some((count, rest))
    }

    pub fn to_text(&self, is_hex: bool) -> String {
        let mut rows = vec![self.titles("NAME")];
        rows.extend(self.sizes.children.iter().map(|child| self.cells(child, name(child, is_hex))));
        if let Some((count, rest)) = self.others() {
            rows.push(self.cells(&rest, format!("({count} more)")));
        }
        rows.push(self.cells(&self.total(), format!("(total at revision {})", self.revision())));
        let mut text = aligned(&rows);

        if !self.sizes.largest_keys.is_empty() {
            let mut rows = vec![self.titles("LARGEST KEYS")];
            rows.extend(
                self.sizes.largest_keys.iter().map(|key| self.cells(key, name(key, is_hex))),
            );

            // The number of keys is 1 in each row, or 0 for a key that is marked as deleted.
            for row in &mut rows {
                row.remove(0);
            }
            text += &format!("\n{}", aligned(&rows));
        }

        if let Source::Ranges { reason } = self.source {
            text += &format!("\nThe history is not counted, because {reason}.\n");
        }
        text
    }

    fn titles(&self, name: &str) -> Vec<String> {
        let history = self.has_history().then_some("HISTORY");
        ["KEYS", "CURRENT"].into_iter().chain(history).chain([name]).map(str::to_owned).collect()
    }

    fn cells(&self, size: &PrefixSize, name: String) -> Vec<String> {
        let mut cells = vec![size.keys.to_string(), format_bytes(size.bytes)];
        cells.extend(self.has_history().then(|| format_bytes(size.history_bytes)));
        cells.push(name);
        cells
    }

    /// Returns the object that `docs/reference/json.md` describes.
    pub fn to_json(&self) -> Value {
        let source = match self.source {
            Source::Index => "index",
            Source::Snapshot => "snapshot",
            Source::Ranges { .. } => "ranges",
        };
        let others = self.others().map(|(count, rest)| {
            let mut others = self.amounts(&rest);
            others["rows"] = count.into();
            others
        });

        json!({
            "source": source,
            "revision": self.revision(),
            "depth": self.sizes.depth,
            "rows": Value::from_iter(self.sizes.children.iter().map(|row| self.row(row))),
            "others": others,
            "total": self.amounts(&self.total()),
            "largestKeys": Value::from_iter(self.sizes.largest_keys.iter().map(|key| self.row(key))),
        })
    }

    fn amounts(&self, size: &PrefixSize) -> Value {
        let history_bytes = self.has_history().then_some(size.history_bytes);
        json!({"keys": size.keys, "bytes": size.bytes, "historyBytes": history_bytes})
    }

    fn row(&self, size: &PrefixSize) -> Value {
        let mut row = size_to_json(size);
        if !self.has_history() {
            row["historyBytes"] = Value::Null;
        }
        row
    }
}

/// Returns the name of a row, with what the name alone would leave unclear.
fn name(row: &PrefixSize, is_hex: bool) -> String {
    let cut = if row.is_cut { "…" } else { "" };
    let remark = match row {
        PrefixSize { is_key: true, keys: 0, .. } => " (deleted)",
        PrefixSize { is_key: true, name, .. } if name.ends_with(b"/") => " (key)",
        _ => "",
    };
    format!("{}{cut}{remark}", escaped(&row.name, is_hex))
}
