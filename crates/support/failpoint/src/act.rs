//! Execution of failpoint actions.

use crate::names::{Kind, Point};
use crate::registry::Registry;
use crate::term::{Action, Value, Verb};
use std::io::Write as _;
use std::sync::OnceLock;
use std::time::Duration;

/// The exit code of a Go program that panicked.
const PANIC_CODE: i32 = 2;
/// Time allowed for gdb to attach to the process, as in gofail.
const DEBUGGER_PAUSE: Duration = Duration::from_secs(3);

static PANIC_PRINTER: OnceLock<fn(&str)> = OnceLock::new();

/// Makes the `panic` action pass its line to `print` instead of writing to stderr, for a program
/// that queues its log. The process exits when `print` returns.
pub fn set_panic_printer(print: fn(&str)) {
    let _ = PANIC_PRINTER.set(print);
}

/// Performs a failpoint action. Returns the value of a `return` action.
pub fn perform(registry: &Registry, point: &Point, action: Action) -> Option<Value> {
    match action.verb {
        Verb::Off => {}
        Verb::Return => return Some(action.value),
        Verb::Sleep => sleep(point, &action.value),
        Verb::Panic => panic(registry, point, &action.value),
        Verb::Print => print_line(format_args!("failpoint print: {}", point.name)),
        Verb::Break => debug(),
    }
    None
}

/// Prints a line to stdout, as gofail does, ignoring write errors.
pub fn print_line(line: std::fmt::Arguments<'_>) {
    let _closed = writeln!(std::io::stdout(), "{line}");
}

/// Reports that a `return` value has a different type than the failpoint expects.
pub fn report_bad_type(name: &str, value: &Value, expected: Kind) {
    let found = match value {
        Value::Unit => "struct {}",
        Value::Text(_) => "string",
        Value::Int(_) => "int",
        Value::Bool(_) => "bool",
    };
    let expected = match expected {
        Kind::Unit => "struct{}",
        Kind::Text => "string",
    };

    print_line(format_args!(
        "failpoint: {name:?} got value {value} of type {found:?} but expected type {expected:?}"
    ));
}

fn sleep(point: &Point, value: &Value) {
    let time = match value {
        Value::Int(millis) => Some(Duration::from_millis(u64::try_from(*millis).unwrap_or(0))),
        Value::Text(text) => {
            let time = gocompat::parse_duration(text).ok().map(gocompat::clamp);
            if time.is_none() {
                print_line(format_args!(
                    "failpoint: could not parse sleep({text}) on {}",
                    point.name
                ));
            }
            time
        }
        Value::Unit | Value::Bool(_) => {
            print_line(format_args!("failpoint: ignoring sleep({value}) on {}", point.name));
            None
        }
    };

    if let Some(time) = time {
        std::thread::sleep(time);
    }
}

/// Exits like a Go panic, with a message on stderr and exit code 2. A Rust panic would unwind only
/// one thread and leave the others serving. As in a crash, no files are flushed.
fn panic(registry: &Registry, point: &Point, value: &Value) -> ! {
    let _guard = registry.block_panics();
    let line = match value {
        Value::Unit => format!("{}/{}", point.package, point.name),
        value => value.to_string(),
    };

    let line = format!("panic: failpoint panic: {line}");
    if let Some(print) = PANIC_PRINTER.get() {
        print(&line);
    } else {
        let _closed = writeln!(std::io::stderr(), "{line}");
    }
    std::process::exit(PANIC_CODE)
}

/// Starts gdb on this process.
fn debug() {
    let gdb = std::env::current_exe().and_then(|program| {
        let pid = std::process::id().to_string();
        std::process::Command::new("gdb").arg(program).arg(pid).spawn()
    });

    match gdb {
        Ok(mut gdb) => {
            std::thread::sleep(DEBUGGER_PAUSE);
            // Reap gdb when it exits, so that it does not remain a zombie.
            let _ = std::thread::Builder::new().name("gdb".into()).spawn(move || gdb.wait());
        }
        Err(e) => print_line(format_args!("failpoint: cannot start gdb: {e}")),
    }
}
