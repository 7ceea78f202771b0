//! Lists the threads of this process from `/proc`.

use crate::format::Profile;
use crate::symbols::Frame;
use std::fmt::Write as _;
use std::io;

/// Clock ticks per second of the CPU times in `/proc`. The value is the same on all supported Linux
/// platforms.
const TICKS: u64 = 100;

/// The name, state and CPU time of a thread.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Thread {
    pub id: u32,
    pub name: String,
    /// The scheduler state, such as `running` or `sleeping`.
    pub state: &'static str,
    /// CPU time used, in milliseconds.
    pub cpu_ms: u64,
}

/// Returns all threads of this process, sorted by ID.
///
/// # Errors
/// Fails if `/proc/self/task` cannot be read.
pub fn all() -> io::Result<Vec<Thread>> {
    let mut threads = Vec::new();
    for entry in std::fs::read_dir("/proc/self/task")? {
        let name = entry?.file_name();
        let Some(id) = name.to_str().and_then(|name| name.parse().ok()) else { continue };

        // Skip threads that have exited since the directory was listed.
        let Ok(stat) = std::fs::read_to_string(format!("/proc/self/task/{id}/stat")) else {
            continue;
        };
        if let Some(thread) = parse_stat(id, &stat) {
            threads.push(thread);
        }
    }

    threads.sort_by_key(|thread| thread.id);
    Ok(threads)
}

/// Parses a `stat` line such as `12 (a name) S ...`. The name may itself contain parentheses.
fn parse_stat(id: u32, stat: &str) -> Option<Thread> {
    let (_, after_id) = stat.split_once('(')?;
    let (name, rest) = after_id.rsplit_once(')')?;
    let fields: Vec<&str> = rest.split_whitespace().collect();

    let state = match *fields.first()? {
        "R" => "running",
        "S" => "sleeping",
        "D" => "disk sleep",
        "T" | "t" => "stopped",
        "Z" | "X" => "exited",
        _ => "idle",
    };

    // `utime` and `stime` are fields 14 and 15 in proc(5), and `fields` starts at field 3.
    let ticks = |index: usize| fields.get(index).and_then(|field| field.parse::<u64>().ok());
    let cpu_ms = (ticks(11)? + ticks(12)?) * 1000 / TICKS;
    Some(Thread { id, name: name.to_owned(), state, cpu_ms })
}

/// Builds a profile with one sample per thread. `kind` is Go's name for the profile: `goroutine` or
/// `threadcreate`.
pub fn profile(kind: &str, threads: &[Thread]) -> Profile {
    delta(kind, &[], threads)
}

/// Like [`profile`], with a sample of 1 for each thread that has started and of -1 for each that
/// has exited.
pub fn delta(kind: &str, before: &[Thread], after: &[Thread]) -> Profile {
    let mut profile = Profile::new(&[(kind, "count")])
        .with_period((kind, "count"), 1)
        .with_comment("threads of this process; stack traces are not available");

    for (count, threads, others) in [(1, after, before), (-1, before, after)] {
        for thread in threads {
            if others.iter().any(|other| other.id == thread.id) {
                continue;
            }

            let frame = Frame::named(&thread.name, "");
            let id = thread.id.to_string();
            profile.add([&frame], &[count], &[("thread", &id), ("state", thread.state)]);
        }
    }
    profile
}

/// Formats the list of threads as text.
pub fn text(kind: &str, threads: &[Thread]) -> String {
    let mut out = format!("{kind} profile: total {}\n", threads.len());
    for Thread { id, name, state, cpu_ms } in threads {
        // Writing to a String can't fail.
        let _ = writeln!(
            out,
            "thread {id} [{state}]: {name}, {}.{:03} s of CPU time",
            cpu_ms / 1000,
            cpu_ms % 1000
        );
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::mpsc;

    #[test]
    fn threads_are_listed_by_name() {
        let (release, wait) = mpsc::channel::<()>();
        let (started_tx, started_rx) = mpsc::channel();
        let thread = std::thread::Builder::new().name("odd) name (R".into());
        let thread = thread.spawn(move || {
            started_tx.send(()).unwrap();
            wait.recv().unwrap_err();
        });
        started_rx.recv().unwrap();

        let found = all().unwrap();
        assert!(found.iter().any(|thread| thread.name == "odd) name (R"), "{found:?}");
        let output = text("goroutine", &found);
        assert!(
            output.starts_with(&format!("goroutine profile: total {}\n", found.len())),
            "{output}"
        );

        drop(release);
        thread.unwrap().join().unwrap();
    }

    #[test]
    fn stat_lines_are_parsed_or_rejected() {
        let stat = "7 (core) D 1 1 1 0 -1 0 0 0 0 0 150 50 0 0 20 0";
        let core = Thread { id: 7, name: "core".into(), state: "disk sleep", cpu_ms: 2000 };
        assert_eq!(parse_stat(7, stat), Some(core));

        for bad in ["", "7 core D", "7 (core)", "7 (core) S 1"] {
            assert_eq!(parse_stat(7, bad), None, "{bad}");
        }
    }
}
