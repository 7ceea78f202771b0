//! Parses the test scenarios in `testdata/command_lines/*.txt` and selects each command's output format.

use crate::tools::words;
use oxetcd_tests::places::read_source;

/// All output formats, in round-robin order.
pub const FORMATS: [&str; 5] = ["simple", "json", "fields", "protobuf", "table"];

/// A named sequence of commands, each of which may depend on the earlier ones.
#[derive(Debug)]
pub struct Scene {
    pub name: String,
    /// Whether both tools share one server. The compared commands must then be read-only.
    pub one_server: bool,
    pub lines: Vec<Line>,
}

/// Prefix markers that control how a command is run and its output compared.
#[derive(Debug, Default)]
pub struct Marks {
    /// `+`: a setup command, which does not count toward coverage.
    pub makes_ready: bool,
    /// `~`: the output contains timestamps or durations, which are removed before comparison.
    pub has_clocks: bool,
    /// `?`: the command prints help, whose descriptions may differ from Go's.
    pub is_help: bool,
    /// `>`: the command runs until it is interrupted.
    pub is_endless: bool,
    /// `!`: the outputs are expected to differ. Names the row of docs/COMPAT.md that explains why.
    pub differs: Option<String>,
}

/// One command of a scenario, with its environment variables and stdin.
#[derive(Debug)]
pub struct Line {
    pub marks: Marks,
    /// The command as written in the scenario file, without prefix markers.
    pub text: String,
    pub variables: Vec<(String, String)>,
    pub words: Vec<String>,
    pub input: String,
    /// The command's position in the scenario file, used to select its output format.
    number: usize,
}

impl Line {
    /// Returns the command's arguments. Unless the command has a fixed format, adds this round's `--write-out` flag as the first or last argument.
    pub fn typed(&self, round: usize) -> Vec<String> {
        let mut typed = self.words.clone();
        let named = |word: &String| word.starts_with("-w") || word.starts_with("--write-out");
        let stands = self.marks.makes_ready || self.marks.differs.is_some();
        if stands || self.words.iter().any(named) || self.variable("ETCDCTL_WRITE_OUT").is_some() {
            return typed;
        }
        let format = FORMATS[(self.number + round) % FORMATS.len()];
        let may_stand_behind = !typed.is_empty() && !typed.iter().any(|word| word == "--" || word == "lock");
        let at = if may_stand_behind && self.number % 2 == 1 { typed.len() } else { 0 };
        typed.insert(at, format!("--write-out={format}"));
        typed
    }

    /// Returns the value that this command sets for the environment variable `name`.
    pub fn variable(&self, name: &str) -> Option<&str> {
        self.variables.iter().find(|(n, _)| n == name).map(|(_, value)| value.as_str())
    }
}

/// Loads the scenarios from `testdata/command_lines/<file>.txt`.
pub fn scenes(file: &str) -> Vec<Scene> {
    let text = read_source(&format!("tests/testdata/command_lines/{file}.txt"));
    let mut scenes: Vec<Scene> = Vec::new();
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    for (number, line) in lines.enumerate() {
        match line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
            Some(head) => {
                let (name, kind) = head.split_once(", ").unwrap_or((head, ""));
                let one_server = kind == "one server";
                assert!(one_server || kind.is_empty(), "{file}: [{head}]");
                scenes.push(Scene { name: name.to_owned(), one_server, lines: Vec::new() });
            }
            None => scenes.last_mut().expect("a scenario must start with a [name] header").lines.push(parse(number, line)),
        }
    }
    scenes
}

fn parse(number: usize, line: &str) -> Line {
    let (mut marks, mut rest) = (Marks::default(), line);
    while let Some((mark, behind)) = rest.split_once(' ') {
        match mark {
            "+" => marks.makes_ready = true,
            "~" => marks.has_clocks = true,
            "?" => marks.is_help = true,
            ">" => marks.is_endless = true,
            "!" => {
                let (row, behind) = behind.split_once(" | ").unwrap_or_else(|| panic!("no row: {line}"));
                marks.differs = Some(row.to_owned());
                rest = behind;
                break;
            }
            _ => break,
        }
        rest = behind;
    }
    let (typed, input) = rest.split_once(" <").unwrap_or((rest, ""));
    let mut words = words(typed);
    let is_variable = |word: &String| word.starts_with("ETCDCTL_") && word.contains('=');
    let count = words.iter().take_while(|word| is_variable(word)).count();
    let variables = words.drain(..count).filter_map(|word| {
        let (name, value) = word.split_once('=')?;
        Some((name.to_owned(), value.to_owned()))
    });
    let variables = variables.collect();
    let input = input.strip_prefix(' ').unwrap_or(input).replace("\\n", "\n");
    Line { marks, text: rest.to_owned(), variables, words, input, number }
}
