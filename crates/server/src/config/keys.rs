//! Finds the setting that an unknown key of the configuration file was meant for.
//!
//! Go etcd ignores unknown keys. With `client-cert-auth: true` at the top level, where the flag's
//! name suggests it, Go serves clients that have no certificate.

use super::removed::{REMOVED, Removed};
use super::table::{FLAGS, Flag, Section};
use std::sync::LazyLock;

/// Maximum length in bytes of an unknown configuration file key for which a similar setting is
/// searched. The longest valid key has 56 bytes.
const KEY_BYTES_MAX: usize = 128;

/// The interpretation of an unknown key in the configuration file.
#[derive(Clone, Copy, Debug)]
pub enum KeyMatch {
    /// The key names this setting, but is in the wrong YAML section or differs in punctuation or
    /// case.
    Setting(&'static Flag),
    /// The key names this setting with one or two typing errors.
    Typo(&'static Flag),
    /// A key that only older etcd releases support.
    Removed(&'static Removed),
    /// No confident match. Holds the most similar setting, if there is one.
    Unknown(Option<&'static Flag>),
}

/// Pairs each accepted spelling of a configuration file key, in lower case and without punctuation,
/// with its setting. A spelling that fits two settings belongs to the one listed first.
static SPELLINGS: LazyLock<Vec<(String, &'static Flag)>> = LazyLock::new(|| {
    let own = FLAGS
        .iter()
        .flat_map(|flag| [flag.key, flag.name].map(|spelling| (normalize(spelling), flag)));
    let other = FLAGS
        .iter()
        .flat_map(|flag| variants(flag).into_iter().map(move |path| (normalize(&path), flag)));

    // The empty spelling comes from settings that lack a flag or a key, and must match nothing.
    let mut seen = std::collections::BTreeSet::from([String::new()]);
    let mut spellings = Vec::new();
    for (spelling, flag) in own.chain(other) {
        let is_new = seen.insert(spelling.clone());
        if is_new {
            spellings.push((spelling, flag));
        }
    }
    spellings
});

/// Finds the setting that an unknown configuration file key was probably meant for. `path` is the
/// key with its enclosing mappings, joined by dots, as in `client-transport-security.ca-file`.
pub fn match_key(path: &str) -> KeyMatch {
    if path.len() > KEY_BYTES_MAX {
        return KeyMatch::Unknown(None);
    }

    // Look for a known spelling of the whole path.
    let normal = normalize(path);
    if let Some(flag) = find_exact(&normal) {
        return KeyMatch::Setting(flag);
    }
    if let Some(removed) = REMOVED.iter().find(|removed| normalize(removed.name) == normal) {
        return KeyMatch::Removed(removed);
    }

    let (section, leaf) = match path.rsplit_once('.') {
        Some((parents, leaf)) => (normalize(parents), leaf),
        None => (String::new(), path),
    };
    let by_leaf = find_exact(&normalize(leaf));

    // Accept a top-level setting that was indented into a `*-transport-security` section by
    // mistake. Client TLS settings are excluded, because in the peer section they may be meant for
    // either client or peer TLS.
    if let Some(flag) = by_leaf
        && section.ends_with("transportsecurity")
        && tls_side(flag) != Some("client")
    {
        return KeyMatch::Setting(flag);
    }

    // Otherwise, the most similar setting is either a typo or only a suggestion.
    let Nearest { flag: nearest, distance, is_unique } = find_nearest(&normal);

    // Allow one typo per six letters and at most two, so that `game` is not taken for `name`.
    let length = normalize(leaf).len();
    if is_unique && distance <= (length / 6).min(2) {
        return KeyMatch::Typo(nearest);
    }

    let is_similar = distance <= length.div_ceil(2);
    KeyMatch::Unknown(by_leaf.or(is_similar.then_some(nearest)))
}

/// Returns the name of the flag that an unknown flag was probably meant for.
pub fn similar_flag(unknown: &str) -> Option<&'static str> {
    if let KeyMatch::Setting(flag) | KeyMatch::Typo(flag) = match_key(unknown) {
        return Some(flag.name).filter(|name| !name.is_empty());
    }

    let names =
        FLAGS.iter().map(|flag| flag.name).chain(["check-config", "config-file", "version"]);
    cli::suggest::most_similar(unknown, names)
}

/// The setting whose spelling is most similar to a key.
struct Nearest {
    flag: &'static Flag,
    /// Edit distance between the key and that spelling.
    distance: usize,
    /// Whether no other setting is equally similar.
    is_unique: bool,
}

/// Returns the setting that is most similar to the normalized key `normal`.
fn find_nearest(normal: &str) -> Nearest {
    let mut ranked: Vec<_> =
        SPELLINGS.iter().map(|(spelling, flag)| (edit_distance(normal, spelling), *flag)).collect();
    ranked.sort_by_key(|(distance, _)| *distance);

    let (least_distance, nearest) = ranked[0];
    let is_unique = ranked
        .iter()
        .all(|(distance, flag)| *distance > least_distance || flag.id() == nearest.id());
    Nearest { flag: nearest, distance: least_distance, is_unique }
}

/// Returns `client` or `peer` if `flag` configures TLS for only that kind of connection, and `None`
/// for other settings.
pub fn tls_side(flag: &Flag) -> Option<&'static str> {
    if flag.section != Section::Security {
        return None;
    }

    let is_of = |side: &&str| flag.key.starts_with(side) || flag.name.starts_with(side);
    ["client", "peer"].into_iter().find(is_of)
}

fn find_exact(normal: &str) -> Option<&'static Flag> {
    SPELLINGS.iter().find(|(spelling, _)| spelling == normal).map(|(_, flag)| *flag)
}

/// Drops case, punctuation and the prefix of a variable, so that `ETCD_DATA_DIR`, `--data-dir` and
/// `dataDir` are equal.
pub fn normalize(key: &str) -> String {
    let key = key.trim_start_matches(is_punctuation).to_lowercase();
    key.strip_prefix("etcd_").unwrap_or(&key).replace(is_punctuation, "")
}

/// Includes the characters that an editor does not show.
pub fn is_punctuation(c: char) -> bool {
    !c.is_alphanumeric()
}

/// Returns the incorrect but plausible configuration file keys that users write for `flag`, such as
/// `peer-transport-security.ca-file` for `--peer-trusted-ca-file`.
fn variants(flag: &Flag) -> Vec<String> {
    let leaf = flag.key.rsplit('.').next().unwrap_or_default();

    // A discovery setting may be written in either of two sections, by its key or its flag name.
    if flag.key.starts_with("discovery-config.") {
        let sections = ["discovery-config", "discovery-config.client"];
        let leaves = [leaf, flag.name].into_iter().filter(|leaf| !leaf.is_empty());
        return leaves
            .flat_map(|leaf| sections.map(|section| format!("{section}.{leaf}")))
            .collect();
    }

    if flag.name == "backup-auth-key-file" {
        return ["backup-auth-key", "restore-auth-key-file"].map(String::from).into();
    }

    // Of the other settings, only the TLS ones have variants. Collect the names used for this one.
    let Some(side) = tls_side(flag) else { return Vec::new() };
    let leaves = match leaf {
        // Go etcd reads the revocation lists only under the names of their struct fields.
        "crlfile" => vec!["crl-file", "client-crl-file"],
        "trusted-ca-file" => vec![leaf, "ca-file"],
        "allowed-cn" => vec![leaf, "cert-allowed-cn"],
        _ => vec![leaf],
    };

    // Each name may be written at the top level.
    let mut paths: Vec<String> = leaves.iter().map(|leaf| format!("{side}-{leaf}")).collect();
    if side == "client" {
        // As on the command line, a TLS key without a `client-` or `peer-` prefix, such as
        // `cert-file`, applies to client connections.
        paths.extend(leaves.iter().map(|leaf| (*leaf).to_owned()));
    }

    // Each name, and the flag's, may also be written in one of the side's TLS sections.
    for leaf in leaves.into_iter().chain([flag.name]).filter(|leaf| !leaf.is_empty()) {
        paths.extend([
            format!("{side}-transport-security.{leaf}"),
            format!("{side}-tls-info.{leaf}"),
        ]);
    }

    paths
}

/// Returns the number of insertions, deletions, substitutions and swaps of neighbors that turn `a`
/// into `b`.
fn edit_distance(a: &str, b: &str) -> usize {
    let a = a.as_bytes();
    let b = b.as_bytes();

    // A swap looks two rows back, so only the last three rows of the matrix are kept.
    let mut rows: [Vec<usize>; 3] = std::array::from_fn(|_| (0..=b.len()).collect());
    for i in 1..=a.len() {
        rows.rotate_left(1);
        let [older, previous, row] = &mut rows;
        row[0] = i;

        for j in 1..=b.len() {
            let substitution = previous[j - 1] + usize::from(a[i - 1] != b[j - 1]);
            row[j] = substitution.min(previous[j] + 1).min(row[j - 1] + 1);

            let is_swap = i > 1 && j > 1 && a[i - 1] == b[j - 2] && a[i - 2] == b[j - 1];
            if is_swap {
                row[j] = row[j].min(older[j - 2] + 1);
            }
        }
    }

    rows[2][b.len()]
}
