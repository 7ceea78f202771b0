//! The deliberate differences from Go etcd that generated inputs can show.

use super::changes::Input;
use super::runner::{Comparison, Meaning};

pub struct Accepted {
    /// Text of the row in docs/reference/compatibility.md that gives the harm.
    pub row: &'static str,
    /// Returns whether Go does that harm with this input, and the difference is what prevents it.
    pub applies: fn(&Input, &Comparison) -> bool,
}

pub const ACCEPTED: &[Accepted] = &[
    Accepted {
        row: "`--cors` defaults to `*`",
        applies: |_, found| {
            let cors = |origins: &str| Meaning::from([("cors".to_owned(), origins.to_owned())]);
            *found == Comparison::Differs { go: cors(r#"["*"]"#), ours: cors("[]") }
        },
    },
    Accepted {
        row: "`put k hello world`",
        applies: |input, found| {
            let takes_keys = input
                .arguments
                .first()
                .is_some_and(|name| matches!(&**name, "put" | "get" | "del"));
            let is_refused = |word: &String| !word.trim().is_empty() && refuses_word(found, word);
            takes_keys && input.arguments.iter().any(is_refused)
        },
    },
    Accepted {
        row: "whose first key is indented more than a later one",
        applies: |input, found| {
            let text = input.text.trim_start_matches('\u{feff}');
            let is_key = |line: &&str| line.contains(':') && !line.starts_with('#');
            let mut indents = text.lines().filter(is_key).map(|line| line.find(|c| c != ' '));
            let first = indents.next().flatten();
            refuses(found, "yaml: line") && indents.any(|indent| indent < first)
        },
    },
    Accepted {
        row: "a repeated section",
        applies: |input, found| {
            let sections = input.text.rsplit_once("client-transport-security:");
            let is_lost =
                |key| sections.is_some_and(|(old, last)| old.contains(key) && !last.contains(key));
            refuses(found, "repeated")
                && (is_lost("client-cert-auth") || is_lost("trusted-ca-file"))
        },
    },
    Accepted {
        row: "`--endpoints=` without an endpoint, for `endpoint` subcommands and `defrag`",
        applies: |input, found| {
            input.arguments.first().is_some_and(|name| matches!(&**name, "endpoint" | "defrag"))
                && refuses(found, "no available endpoints")
        },
    },
    Accepted {
        row: "`--force false`",
        applies: |_, found| refuses(found, "write --FLAG=false") || refuses_word(found, "false"),
    },
    Accepted {
        row: "`put k Apt # 4`",
        applies: |input, found| {
            let is_unquoted = |line: &str| {
                let request = line.split_once(" #").map(|(request, _)| request.trim_end());
                request.is_some_and(|request| !request.ends_with(['"', '\'']))
            };
            refuses(found, "invalid txn line") && input.text.lines().any(is_unquoted)
        },
    },
    Accepted {
        row: "lines after the failure requests",
        applies: |input, found| {
            let lines: Vec<_> = input.text.lines().map(str::trim).collect();
            let mut dropped = lines.split(|line| line.is_empty()).skip(3).flatten();
            refuses(found, "follows the failure requests")
                && dropped.any(|line| !line.starts_with('#'))
        },
    },
];

fn refuses(found: &Comparison, text: &str) -> bool {
    matches!(found, Comparison::WeRefuse { error } if error.contains(text))
}

fn refuses_word(found: &Comparison, word: &str) -> bool {
    refuses(found, &format!("unexpected argument {word:?}"))
}
