//! The changes that editors, templates and shells make, and their application to a valid input.

use super::bases::Place::{Argument, TxnLine, Variable, YamlLine};
use super::bases::{self, Kind, Part, Place};
use oxetcd_e2e::rng::Rng;

/// How a change is made. In a template, `{}` stands for the old text, and one template is chosen.
enum Action {
    /// Replaces the value of one setting, or one positional argument.
    Value(&'static [&'static str]),
    /// Replaces one line, variable or argument. A NUL separates several new ones.
    Item(&'static [&'static str]),
    /// Replaces one occurrence of a text in a line, variable or argument.
    Within(&'static str, &'static [&'static str]),
    /// Changes the items of one part, given the index of one of them.
    Items(fn(&mut Vec<String>, usize)),
    /// Changes the complete input.
    Whole(fn(&mut Input, &mut Rng)),
}
use Action::{Item, Items, Value, Whole, Within};

const LINES: &[Place] = &[YamlLine, TxnLine];
const WORDS: &[Place] = &[Variable, Argument];
const SETTINGS: &[Place] = &[YamlLine, Variable, Argument];
const ALL: &[Place] = &[YamlLine, TxnLine, Variable, Argument];

/// Variables that other jobs, older releases and Kubernetes services leave in the environment.
const LEFTOVERS: &[&str] = &[
    "ETCD_VERSION=3.5.21",
    "ETCD_SERVICE_HOST=127.0.0.9 ETCD_PORT=tcp://127.0.0.9:2379",
    "ETCDCTL_API=3 ETCD_OPTS=",
    "ETCD_ENABLE_V2=false ETCD_PROXY=off ETCD_DEBUG=false",
    "ETCD_BACKUP_DIR=backups ETCD_BACKUP_RETENTION=7",
    "ETCD_BACKUP_ENCRYPT=false ETCD_BACKUP_URL=file:///proc/self/cwd/backup",
    "ETCDCTL_CACERT= ETCDCTL_CERT= ETCDCTL_KEY= ETCDCTL_USER=",
];

/// The changes, in the order in which they are applied: templates first, and editors last.
const CHANGES: &[(&str, &[Place], Action)] = &[
    ("empty variable", SETTINGS, Value(&[""])),
    ("empty quoted variable", &[YamlLine], Value(&["\"\"", "''", "null"])),
    ("surplus comma", SETTINGS, Value(&["{},", ",{}"])),
    ("list separator", SETTINGS, Within(",", &[",,", ", ", " ,", ",\n  "])),
    ("empty list item", &[YamlLine], Within("  - ", &["  -\n{}", "  - \"\"\n{}"])),
    ("empty list item", &[YamlLine], Within("]", &[", ]", ", \"\"]"])),
    ("boolean", SETTINGS, Within("true", &["True", "TRUE", "yes", "on", "1"])),
    ("boolean", SETTINGS, Within("false", &["False", "no", "off", "0"])),
    ("number", SETTINGS, Within("000", &["e+03", "000.0", "_000"])),
    ("quotes", SETTINGS, Value(&["\"{}\"", "'{}'"])),
    ("block scalar", &[YamlLine], Value(&["|\n    {}", ">-\n    {}", "\n    {}"])),
    ("final newline", WORDS, Value(&["{}\n", "{}\r\n", "{}\r"])),
    ("padding", ALL, Value(&["{} ", "{}\t", " {}"])),
    ("wide space", ALL, Item(&["{}\u{a0}", "{}\u{3000}"])),
    ("wide space", LINES, Within(" ", &["\u{a0}", "\u{3000}", "\t", "  "])),
    ("comment", &[YamlLine, TxnLine, Variable], Item(&["{} # note", "{}  # don't change"])),
    ("extra line", LINES, Item(&["{}\0# note", "{}\0", "{}\0  "])),
    ("indentation", LINES, Item(&[" {}", "  {}", "\t{}"])),
    ("repeated item", ALL, Item(&["{}\0{}"])),
    ("repeated part", SETTINGS, Items(|items, _| items.extend_from_within(..))),
    ("split section", &[YamlLine], Items(|items, at| items.insert(at, items[0].clone()))),
    ("separate value", &[Argument], Within("=", &["\0"])),
    ("single dash", &[Argument], Within("--", &["-"])),
    ("stray word", &[Argument], Item(&["{}\0", "{}\0 ", "{}\0\r", "{}\0true", "{}\0--"])),
    ("stray word", &[Argument], Item(&["{}\x004711", "{}\x00127.0.0.1:5001"])),
    ("leftovers", WORDS, Whole(|input, rng| input.variables.extend(words(rng.pick(LEFTOVERS))))),
    ("reindentation", LINES, Whole(|input, _| input.text = indented(&input.text))),
    ("header", &[YamlLine], Whole(|input, rng| input.text.insert_str(0, rng.pick(HEADERS)))),
    ("no final newline", LINES, Whole(|input, _| input.text = input.text.trim_end().to_owned())),
    ("CRLF", LINES, Whole(|input, _| input.text = input.text.replace('\n', "\r\n"))),
    ("BOM", LINES, Whole(|input, _| input.text.insert(0, '\u{feff}'))),
];

const HEADERS: &[&str] = &["---\n", "%YAML 1.1\n---\n", "# Managed by Ansible\n\n"];

/// What a program is given.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Input {
    pub kind: Kind,
    pub variables: Vec<String>,
    pub arguments: Vec<String>,
    /// The configuration file, or standard input.
    pub text: String,
}

impl Input {
    /// Returns the arguments with which `env` runs `program` on this input.
    pub fn command(&self, program: &str) -> Vec<String> {
        [&self.variables[..], &[program.to_owned()], &self.arguments].concat()
    }
}

/// One of [`CHANGES`] at one of a case's parts. The seed selects the position and the template.
#[derive(Clone, Copy, Debug)]
struct Edit {
    change: usize,
    part: usize,
    seed: u64,
}

/// A valid input and the edits to it.
#[derive(Clone, Debug)]
pub struct Case {
    kind: Kind,
    command: String,
    parts: Vec<Part>,
    edits: Vec<Edit>,
}

impl Case {
    pub fn generate(seed: u64) -> Case {
        use Kind::{Environment, Etcdctl, File, Flags, Txn};
        let mut rng = Rng::new(seed);
        let kind = *rng.pick(&[File, File, Environment, Flags, Etcdctl, Etcdctl, Etcdctl, Txn]);
        let (command, parts) = bases::generate(kind, &mut rng);
        let mut case = Case { kind, command, parts, edits: Vec::new() };

        let count = 1 + rng.below(2) as usize;
        while case.edits.len() < count {
            let change = rng.below(CHANGES.len() as u64) as usize;
            let part = rng.below(case.parts.len() as u64) as usize;
            let mut edited = case.clone();
            edited.edits.push(Edit { change, part, seed: rng.bits() });
            edited.edits.sort_by_key(|edit| edit.change);

            let (_, places, _) = CHANGES[change];
            let is_new = case.edits.iter().all(|edit| edit.change != change);
            if is_new && places.contains(&case.parts[part].place) && edited.input() != case.input()
            {
                case = edited;
            }
        }
        case
    }

    /// Returns the number of parts and edits.
    pub fn size(&self) -> usize {
        self.parts.len() + self.edits.len()
    }

    /// Returns the case without the part or edit at `index`, unless it is required.
    pub fn without(&self, index: usize) -> Option<Case> {
        let mut smaller = self.clone();
        match smaller.parts.get_mut(index) {
            Some(part) if part.is_required => return None,
            Some(part) => part.items.clear(),
            None => _ = smaller.edits.remove(index - self.parts.len()),
        }
        Some(smaller)
    }

    pub fn change_names(&self) -> Vec<&'static str> {
        self.edits.iter().map(|edit| CHANGES[edit.change].0).collect()
    }

    /// Applies the edits.
    pub fn input(&self) -> Input {
        let mut parts = self.parts.clone();
        for edit in &self.edits {
            change_part(&mut parts[edit.part], &CHANGES[edit.change].2, &mut Rng::new(edit.seed));
        }

        let arguments = words(&self.command).collect();
        let mut input =
            Input { kind: self.kind, variables: vec![], arguments, text: String::new() };
        for Part { place, items, .. } in parts {
            match place {
                Variable => input.variables.extend(items),
                Argument => input.arguments.extend(items),
                YamlLine | TxnLine => input.text.extend(items.iter().map(|l| format!("{l}\n"))),
            }
        }

        for edit in &self.edits {
            if let Whole(change) = CHANGES[edit.change].2 {
                change(&mut input, &mut Rng::new(edit.seed));
            }
        }
        input
    }
}

fn change_part(part: &mut Part, action: &Action, rng: &mut Rng) {
    let index = rng.below(part.items.len() as u64) as usize;
    let Some(mut item) = part.items.get(index).cloned() else { return };

    let (range, templates) = match *action {
        Whole(_) => return,
        Items(change) => return change(&mut part.items, index),
        Item(templates) => (0..item.len(), templates),
        Value(templates) => {
            let Some(start) = value_start(part.place, &item) else { return };
            (start..item.len(), templates)
        }
        Within(text, templates) => {
            let Some(start) = item.find(text) else { return };
            (start..start + text.len(), templates)
        }
    };

    let new_text = rng.pick(templates).replace("{}", &item[range.clone()]);
    item.replace_range(range, &new_text);
    part.items.splice(index..=index, item.split('\0').map(str::to_owned));
}

/// Returns the offset of an item's value, if it has one.
fn value_start(place: Place, item: &str) -> Option<usize> {
    match place {
        YamlLine => item.find(": ").or_else(|| item.find("- ")).map(|at| at + 2),
        TxnLine => Some(0),
        Argument if !item.starts_with('-') => Some(0),
        Variable | Argument => item.find('=').map(|at| at + 1),
    }
}

fn words(text: &str) -> impl Iterator<Item = String> {
    text.split_whitespace().map(str::to_owned)
}

fn indented(text: &str) -> String {
    text.split_inclusive('\n').flat_map(|line| ["    ", line]).collect()
}
