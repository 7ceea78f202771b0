//! Resolves addresses to function names, using the symbol table and any debug information that was
//! not stripped.

use std::collections::HashMap;

/// A function call in a stack trace.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Call {
    pub name: String,
    /// The source file, or empty if unknown.
    pub file: String,
    /// The line number, or 0 if unknown.
    pub line: u32,
}

/// The calls at one stack address, innermost first. There are several if functions were inlined.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Frame(pub Vec<Call>);

impl Frame {
    /// Creates a synthetic frame that does not come from an address.
    pub fn named(name: &str, file: &str) -> Frame {
        Frame(vec![Call { name: name.to_owned(), file: file.to_owned(), line: 0 }])
    }
}

/// A cache of resolved addresses.
#[derive(Debug, Default)]
pub struct Symbols(HashMap<usize, Frame>);

impl Symbols {
    /// Resolves `address` to a frame. An unknown address is named by its hex value.
    pub fn frame(&mut self, address: usize) -> &Frame {
        self.0.entry(address).or_insert_with(|| look_up(address))
    }
}

fn look_up(address: usize) -> Frame {
    let mut calls = Vec::new();
    backtrace::resolve(std::ptr::without_provenance_mut(address), |symbol| {
        if let Some(name) = symbol.name() {
            let file = symbol.filename().map(|file| file.display().to_string()).unwrap_or_default();
            // The alternate format omits the hash that the compiler appends to symbol names.
            calls.push(Call {
                name: format!("{name:#}"),
                file,
                line: symbol.lineno().unwrap_or(0),
            });
        }
    });

    if calls.is_empty() {
        return Frame::named(&format!("{address:#x}"), "");
    }
    Frame(calls)
}

/// Returns the name of the function that contains `address`, if any.
pub fn function_at(address: usize) -> Option<String> {
    let mut found = None;
    backtrace::resolve(std::ptr::without_provenance_mut(address), |symbol| {
        // Keep the last symbol, which is the function that the others were inlined into.
        found = symbol.name().map(|name| format!("{name:#}"));
    });
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_resolve_to_function_names() {
        let here = addresses_resolve_to_function_names as fn() as usize;
        // Add 1, because the resolver expects a return address, which points after the call.
        let found = function_at(here + 1).unwrap();
        assert!(found.ends_with("addresses_resolve_to_function_names"), "{found}");

        assert_eq!(function_at(16), None);
        assert_eq!(Symbols::default().frame(16), &Frame::named("0x10", ""));
    }
}
