//! The `GOMAXPROCS` environment variable.

use std::sync::LazyLock;

/// Largest value that is used, so that a mistyped one does not start a million threads.
const PROCS_MAX: usize = 1024;

/// Returns the number of CPUs for which to size thread pools: `GOMAXPROCS` if it is set, and
/// otherwise the number that the affinity mask and the cgroup's quota allow. It is read once.
pub fn max_procs() -> usize {
    static PROCS: LazyLock<usize> = LazyLock::new(|| {
        let configured = std::env::var("GOMAXPROCS").ok().and_then(|text| parse(&text));
        let detected = || std::thread::available_parallelism().map_or(1, usize::from);
        configured.unwrap_or_else(detected)
    });
    *PROCS
}

/// Parses the variable. Like Go, this ignores anything but a positive 32-bit number.
fn parse(text: &str) -> Option<usize> {
    let procs = text.parse::<i32>().ok().filter(|procs| *procs > 0)?;
    Some((procs as usize).min(PROCS_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_positive_numbers_are_used() {
        assert_eq!(["1", "16", "1000000"].map(parse), [Some(1), Some(16), Some(PROCS_MAX)]);
        assert_eq!(["", "0", "-2", "1.5", "500m", "99999999999"].map(parse), [None; 6]);
    }
}
