//! Parsing and evaluation of gofail terms, which specify what a failpoint does when it is hit.
//!
//! ```text
//! terms    = term { "->" term }                       "->" may end the text
//! term     = { modifier } verb [ value ]
//! modifier = float "%" | integer "*"                  all of them must allow the term
//! verb     = "off" | "return" | "sleep" | "panic" | "print" | "break"
//! value    = "()" | "(" ( "text" | `text` | integer | true | false ) ")"
//! ```
//!
//! Each evaluation runs the first term that its modifiers allow. A percentage allows it at random,
//! and a count allows it until the count is exhausted. A count is decremented only if the preceding
//! modifiers allowed the term. If no term is allowed, nothing happens. Whitespace is not permitted
//! between tokens.
//!
//! gofail rejects `50%` and requires `50.0%`. This parser accepts both.

/// The argument of a failpoint action such as `return`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// No value, as in `return` or `return()`.
    Unit,
    /// A string, as in `return("text")`.
    Text(String),
    /// An integer, as in `return(7)`.
    Int(i64),
    /// A boolean, as in `return(true)`.
    Bool(bool),
}

impl std::fmt::Display for Value {
    /// Formats the value like Go's `%v` verb.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Value::Unit => f.write_str("{}"),
            Value::Text(text) => f.write_str(text),
            Value::Int(n) => n.fmt(f),
            Value::Bool(b) => b.fmt(f),
        }
    }
}

/// The kind of action that a failpoint term performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    Off,
    Return,
    Sleep,
    Panic,
    Print,
    Break,
}

const VERBS: [(&str, Verb); 6] = [
    ("off", Verb::Off),
    ("return", Verb::Return),
    ("sleep", Verb::Sleep),
    ("panic", Verb::Panic),
    ("print", Verb::Print),
    ("break", Verb::Break),
];

/// The action selected by evaluating a failpoint's terms.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Action {
    pub verb: Verb,
    pub value: Value,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Modifier {
    /// The probability that the term runs, from 0 to 1.
    Chance(f64),
    /// The number of times that the term may still run.
    Count(u64),
}

#[derive(Clone, Debug, PartialEq)]
struct Term {
    modifiers: Vec<Modifier>,
    action: Action,
}

/// A parsed failpoint setting such as `2*sleep(100)->panic`: a chain of actions (gofail's "terms"),
/// each with an optional probability or remaining count.
#[derive(Clone, Debug, PartialEq)]
pub struct Terms(Vec<Term>);

impl Terms {
    /// Parses a chain of terms. Returns `None` on a syntax error.
    pub fn parse(text: &str) -> Option<Terms> {
        let mut chain = Vec::new();
        let mut rest = text;
        while !rest.is_empty() {
            let (term, after) = term(rest)?;
            chain.push(term);
            rest = if after.is_empty() { after } else { after.strip_prefix("->")? };
        }

        (!chain.is_empty()).then_some(Terms(chain))
    }

    /// Returns the action of the first term that passes its probability check and has not used up
    /// its count, and decrements that count. `random` must return a number in `[0, 1)`.
    pub fn evaluate(&mut self, random: &mut dyn FnMut() -> f64) -> Option<Action> {
        for term in &mut self.0 {
            let is_allowed = term.modifiers.iter_mut().all(|modifier| modifier.allows(random));
            if is_allowed {
                return Some(term.action.clone());
            }
        }
        None
    }
}

impl Modifier {
    fn allows(&mut self, random: &mut dyn FnMut() -> f64) -> bool {
        match self {
            Modifier::Chance(chance) => random() <= *chance,
            Modifier::Count(0) => false,
            Modifier::Count(remaining) => {
                *remaining -= 1;
                true
            }
        }
    }
}

fn term(text: &str) -> Option<(Term, &str)> {
    let (modifiers, rest) = modifiers(text)?;
    let (verb, rest) =
        VERBS.iter().find_map(|(word, verb)| Some((*verb, rest.strip_prefix(word)?)))?;
    let (value, rest) = if rest.starts_with('(') { value(rest)? } else { (Value::Unit, rest) };

    Some((Term { modifiers, action: Action { verb, value } }, rest))
}

fn modifiers(text: &str) -> Option<(Vec<Modifier>, &str)> {
    let mut found = Vec::new();
    let mut rest = text;
    while rest.starts_with(|c: char| c.is_ascii_digit()) {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, after) = rest.split_at(end);

        match after.strip_prefix('%') {
            Some(after) => {
                found.push(Modifier::Chance(number.parse::<f64>().ok()? / 100.0));
                rest = after;
            }
            None => {
                found.push(Modifier::Count(number.parse().ok()?));
                rest = after.strip_prefix('*')?;
            }
        }
    }

    Some((found, rest))
}

/// Parses a parenthesized value and returns it with the remaining input.
fn value(text: &str) -> Option<(Value, &str)> {
    let inside = text.strip_prefix('(')?;
    let (value, rest) = match inside.as_bytes().first()? {
        b')' => (Value::Unit, inside),
        b'"' => quoted(&inside[1..])?,
        b'`' => {
            let (raw, rest) = inside[1..].split_once('`')?;
            (Value::Text(raw.into()), rest)
        }
        _ => {
            let (word, _) = inside.split_once(')')?;
            (bare(word)?, &inside[word.len()..])
        }
    };

    Some((value, rest.strip_prefix(')')?))
}

fn bare(word: &str) -> Option<Value> {
    match word {
        "true" => Some(Value::Bool(true)),
        "false" => Some(Value::Bool(false)),
        _ => word.parse().ok().map(Value::Int),
    }
}

/// Parses a string after its opening quote. Supports only Go's most common escapes.
fn quoted(text: &str) -> Option<(Value, &str)> {
    let mut out = String::new();
    let mut chars = text.char_indices();
    while let Some((index, c)) = chars.next() {
        match c {
            '"' => return Some((Value::Text(out), &text[index + 1..])),
            '\\' => {
                let (_, escape) = chars.next()?;
                let unescaped = match escape {
                    'n' => '\n',
                    'r' => '\r',
                    't' => '\t',
                    same @ ('"' | '\\') => same,
                    _ => return None,
                };
                out.push(unescaped);
            }
            '\n' => return None,
            _ => out.push(c),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn action(verb: Verb, value: Value) -> Action {
        Action { verb, value }
    }

    fn text(text: &str) -> Value {
        Value::Text(text.into())
    }

    fn never() -> f64 {
        1.0
    }

    #[test]
    fn valid_terms_parse() {
        for (term, expected) in [
            ("off", action(Verb::Off, Value::Unit)),
            ("return", action(Verb::Return, Value::Unit)),
            ("return()", action(Verb::Return, Value::Unit)),
            ("return(\"a b)->\")", action(Verb::Return, text("a b)->"))),
            (r#"return("a\"b\\\n")"#, action(Verb::Return, text("a\"b\\\n"))),
            ("return(`a\"b`)", action(Verb::Return, text("a\"b"))),
            ("return(\"\")", action(Verb::Return, text(""))),
            ("return(7)", action(Verb::Return, Value::Int(7))),
            ("return(-7)", action(Verb::Return, Value::Int(-7))),
            ("return(true)", action(Verb::Return, Value::Bool(true))),
            ("return(false)", action(Verb::Return, Value::Bool(false))),
            ("sleep(100)", action(Verb::Sleep, Value::Int(100))),
            ("sleep(\"1s\")", action(Verb::Sleep, text("1s"))),
            ("panic", action(Verb::Panic, Value::Unit)),
            ("panic(\"why\")", action(Verb::Panic, text("why"))),
            ("print", action(Verb::Print, Value::Unit)),
            ("break", action(Verb::Break, Value::Unit)),
            ("off->", action(Verb::Off, Value::Unit)),
            ("100%off", action(Verb::Off, Value::Unit)),
            ("100.0%2*off", action(Verb::Off, Value::Unit)),
        ] {
            let mut terms = Terms::parse(term).unwrap_or_else(|| panic!("failed to parse {term}"));
            assert_eq!(terms.evaluate(&mut never), Some(expected), "{term}");
        }
    }

    #[test]
    fn invalid_terms_are_rejected() {
        for bad in [
            "",
            "x",
            "->",
            "->off",
            "off ",
            " off",
            "off\n",
            "offx",
            "off-",
            "off->->off",
            "off -> off",
            "OFF",
            "3",
            "3*",
            "50%",
            "*off",
            "%off",
            "-1*off",
            "1.5*off",
            "1.2.3%off",
            "99999999999999999999*off",
            "sleep(",
            "sleep)",
            "sleep(2s)",
            "sleep( 2)",
            "return(\"a)",
            "return(\"a\"",
            "return(\"a\"b)",
            "return(\"\\q\")",
            "return(`a)",
            "return(99999999999999999999)",
            "return(True)",
        ] {
            assert_eq!(Terms::parse(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn counted_terms_are_exhausted_in_order() {
        let mut terms = Terms::parse("2*return(1)->1*return(2)").expect("valid terms");
        let mut seen = || terms.evaluate(&mut never).map(|a| a.value);
        assert_eq!([seen(), seen()], [Some(Value::Int(1)), Some(Value::Int(1))]);
        assert_eq!([seen(), seen(), seen()], [Some(Value::Int(2)), None, None]);
    }

    #[test]
    fn term_without_modifier_repeats_forever() {
        let mut terms = Terms::parse("1*panic->0*print->off").expect("valid terms");
        let mut seen = || terms.evaluate(&mut never).map(|a| a.verb);
        assert_eq!([seen(), seen(), seen()], [Some(Verb::Panic), Some(Verb::Off), Some(Verb::Off)]);
    }

    #[test]
    fn a_percentage_falls_through_to_the_next_term() {
        let mut samples = [0.2, 0.3, 0.25].into_iter();
        let mut random = || samples.next().expect("one random number per evaluation");
        let mut terms = Terms::parse("25%return->off").expect("valid terms");
        let verbs: Vec<_> =
            (0..3).filter_map(|_| terms.evaluate(&mut random)).map(|a| a.verb).collect();
        assert_eq!(verbs, [Verb::Return, Verb::Off, Verb::Return]);
    }

    #[test]
    fn count_is_consumed_only_when_percentage_passes() {
        let mut samples = [0.9, 0.1, 0.1].into_iter();
        let mut random = || samples.next().expect("one random number per evaluation");
        let mut terms = Terms::parse("50%1*print").expect("valid terms");
        let hits: Vec<_> = (0..3).map(|_| terms.evaluate(&mut random).is_some()).collect();
        assert_eq!(hits, [false, true, false]);
    }
}
