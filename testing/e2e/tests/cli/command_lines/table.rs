//! Parses the test scenarios in `testdata/command_lines/*.txt` and selects each command's output
//! format.

use crate::tools::split_args;
use oxetcd_e2e::paths::read_source;

/// All values of `--write-out`. Successive commands of a scenario use them in turn.
pub const FORMATS: [&str; 5] = ["simple", "json", "fields", "protobuf", "table"];

/// A named sequence of commands, each of which may depend on the earlier ones.
#[derive(Debug)]
pub struct Scenario {
    pub name: String,
    /// Whether Go's etcdctl and oxetcd's use the same server instead of one each. The compared
    /// commands must then be read-only.
    pub shared_server: bool,
    pub lines: Vec<Line>,
}

/// The symbols before a command in a scenario file (`+`, `~`, `?`, `>` and `!`). They control how
/// the command is run and how its output is compared with Go's.
#[derive(Debug, Default)]
pub struct Marks {
    /// Whether the scenario line starts with `+`: it only sets up state, so its command and flags
    /// do not count as tested.
    pub is_setup: bool,
    /// Whether the scenario line starts with `~`: its output contains timestamps or durations,
    /// which are removed before the comparison with Go's output.
    pub has_times: bool,
    /// Whether the scenario line starts with `?`: it prints help, whose descriptions may differ
    /// from Go's and are not compared.
    pub is_help: bool,
    /// Whether the scenario line starts with `>`: the command never exits, so the test interrupts
    /// it once it prints `END`.
    pub is_endless: bool,
    /// Set if the scenario line starts with `!`: oxetcd's output intentionally differs from Go's.
    /// The text identifies the row of docs/reference/compatibility.md that explains why.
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
    /// Returns the command's arguments, with a `--write-out` flag added unless the command must
    /// keep its own format. `round` counts repetitions of the scenario, and each one selects the
    /// next output format.
    pub fn args(&self, round: usize) -> Vec<String> {
        let mut args = self.words.clone();
        let is_format_flag =
            |word: &String| word.starts_with("-w") || word.starts_with("--write-out");
        let keep_format = self.marks.is_setup || self.marks.differs.is_some();
        if keep_format
            || self.words.iter().any(is_format_flag)
            || self.variable("ETCDCTL_WRITE_OUT").is_some()
        {
            return args;
        }
        let format = FORMATS[(self.number + round) % FORMATS.len()];
        let may_append =
            !args.is_empty() && !args.iter().any(|word| word == "--" || word == "lock");
        let at = if may_append && self.number % 2 == 1 { args.len() } else { 0 };
        args.insert(at, format!("--write-out={format}"));
        args
    }

    /// Returns the value that this command sets for the environment variable `name`.
    pub fn variable(&self, name: &str) -> Option<&str> {
        self.variables.iter().find(|(n, _)| n == name).map(|(_, value)| value.as_str())
    }
}

/// Loads the scenarios from `testdata/command_lines/<file>.txt`.
pub fn load_scenarios(file: &str) -> Vec<Scenario> {
    let text = read_source(&format!("testing/e2e/testdata/command_lines/{file}.txt"));
    let mut scenarios: Vec<Scenario> = Vec::new();
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    for (number, line) in lines.enumerate() {
        match line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
            Some(head) => {
                let (name, kind) = head.split_once(", ").unwrap_or((head, ""));
                let one_server = kind == "one server";
                assert!(one_server || kind.is_empty(), "{file}: [{head}]");
                scenarios.push(Scenario {
                    name: name.to_owned(),
                    shared_server: one_server,
                    lines: Vec::new(),
                });
            }
            None => scenarios
                .last_mut()
                .expect("a scenario must start with a [name] header")
                .lines
                .push(parse(number, line)),
        }
    }
    scenarios
}

fn parse(number: usize, line: &str) -> Line {
    let (mut marks, mut rest) = (Marks::default(), line);
    while let Some((mark, after)) = rest.split_once(' ') {
        match mark {
            "+" => marks.is_setup = true,
            "~" => marks.has_times = true,
            "?" => marks.is_help = true,
            ">" => marks.is_endless = true,
            "!" => {
                let (row, after) =
                    after.split_once(" | ").unwrap_or_else(|| panic!("no row: {line}"));
                marks.differs = Some(row.to_owned());
                rest = after;
                break;
            }
            _ => break,
        }
        rest = after;
    }
    let (args, input) = rest.split_once(" <").unwrap_or((rest, ""));
    let mut words = split_args(args);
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
