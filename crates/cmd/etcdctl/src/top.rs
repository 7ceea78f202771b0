//! The `top` command: a live overview of each member's role, database size, request rates and
//! latencies.
//!
//! Each frame is a pure function of the current sample and the previous one, which is the baseline
//! for rates and latencies. On a terminal, frames are drawn on the alternate screen until `q` or a
//! signal, and the terminal is then restored. Otherwise, or with `--once`, a single frame is
//! printed.

use crate::concurrency::Signals;
use crate::doctor::{Member, State, is_oxetcd, members};
use crate::globals::Ctl;
use crate::metrics::Interval;
use crate::output::Format;
use crate::usage::{self, Rates, Usage};
use crate::{hints, limits};
use api::pb::oxetcdpb::{PrefixSize, SizeRequest};
use cli::terminal::Modes;
use cli::{Call, Exit, Flag, Kind, print};
use std::io::{IsTerminal as _, Read as _};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Flags of `top`.
pub static FLAGS: &[Flag] = &[
    Flag::new("interval", Kind::Duration, "2s", "refresh interval"),
    Flag::switch(
        "once",
        "print the overview once and exit (default if standard output is not a terminal)",
    ),
];

/// Minimum refresh interval.
const INTERVAL_MIN: Duration = Duration::from_millis(200);
/// Minimum time between scans for the largest prefixes, which visit every key.
const SIZES_INTERVAL: Duration = Duration::from_secs(60);
/// Number of rows in each usage table.
const USAGE_ROWS: usize = 5;
/// Maximum width of a name or request in a usage table.
const NAME_WIDTH: usize = 60;
/// Escape sequence that switches to the terminal's alternate screen, hides the cursor and turns off
/// line wrapping.
const ENTER_ALT_SCREEN: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
/// Escape sequence that undoes [`ENTER_ALT_SCREEN`].
const LEAVE_ALT_SCREEN: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";
/// Escape sequence that moves the cursor to the top left and clears the screen.
const CLEAR: &str = "\x1b[H\x1b[2J";

/// Escape sequence that moves to the next line and clears it. Unlike a newline it never scrolls, so
/// a small terminal shows the top of a frame. The space replaces the end of a line that is too
/// wide, which would otherwise remain in the last column.
const NEXT_LINE: &str = " \x1b[E\x1b[K";

/// The state of the cluster at one point in time.
#[derive(Debug)]
struct Sample {
    at: Instant,
    members: Vec<Member>,
    leases: Option<usize>,
}

/// Runs `top`.
pub fn run(call: &mut Call) -> Result<(), Exit> {
    if !call.args().is_empty() {
        return Err(Exit::arguments("top command accepts no arguments"));
    }
    let interval = gocompat::clamp(call.parsed.nanoseconds("interval")).max(INTERVAL_MIN);
    let is_once = call.parsed.is_true("once") || !std::io::stdout().is_terminal();

    let ctl = Ctl::open_quiet(call)?;
    if ctl.display.format != Format::Simple {
        return Err(Exit::feature("top supports only the simple output format"));
    }

    // Do not print troubleshooting hints for failed endpoints on exit, because the `top` table
    // already shows unreachable members.
    hints::suppress();

    if is_once {
        return run_once(&ctl, interval);
    }
    ctl.block_on_quietly(run_interactive(&ctl, interval))
}

/// Prints a single frame. Fails if no member is reachable.
fn run_once(ctl: &Ctl, interval: Duration) -> Result<(), Exit> {
    let is_reachable = |sample: &Sample| sample.members.iter().any(|member| member.state.is_ok());

    // Rates need two samples.
    let mut sample = ctl.block_on_quietly(take_sample(ctl));
    let mut before = None;
    if is_reachable(&sample) {
        std::thread::sleep(interval.min(Duration::from_secs(2)));
        before = Some(sample);
        sample = ctl.block_on_quietly(take_sample(ctl));
    }

    let sizes = ctl.block_on_quietly(largest_prefixes(ctl, &sample));
    print(frame(&sample, before.as_ref()) + &usage_tables(&sample, &sizes))?;

    if !is_reachable(&sample) {
        return Err(Exit::error("no endpoint is reachable"));
    }
    Ok(())
}

async fn take_sample(ctl: &Ctl) -> Sample {
    let at = Instant::now();
    let client = ctl.client.with_timeout(ctl.timeout() / 2);
    let (members, leases) = tokio::join!(members(ctl), client.lease_list());
    Sample { at, members, leases: leases.ok().map(|response| response.leases.len()) }
}

/// Returns the largest top-level prefixes. One that holds most of the data, such as Kubernetes'
/// `/registry/`, is replaced with its children.
async fn largest_prefixes(ctl: &Ctl, sample: &Sample) -> Vec<PrefixSize> {
    let Some((member, _)) = usage::reports(&sample.members).next() else { return Vec::new() };
    let client = ctl.timed().with_endpoint(&member.endpoint);
    let stored = |size: &PrefixSize| size.bytes.saturating_add(size.history_bytes);

    let top = client.send(SizeRequest::default()).await.unwrap_or_default();
    let total = stored(&top.total.unwrap_or_default());
    let mut sizes = top.children;

    let is_directory = |size: &PrefixSize| size.name.ends_with(b"/");
    if let Some(first) = sizes.first()
        && is_directory(first)
        && stored(first) > total / 2
        && let Ok(inner) = client.send(SizeRequest { prefix: first.name.clone() }).await
        && inner.children.iter().any(is_directory)
    {
        sizes.splice(..1, inner.children);
        sizes.sort_by_key(|size| std::cmp::Reverse(stored(size)));
    }

    sizes
}

/// Renders the tables of the Usage service. Empty ones are left out.
fn usage_tables(sample: &Sample, sizes: &[PrefixSize]) -> String {
    let Usage { clients, prefixes, watchers, slow, missing } = match usage::merge(&sample.members) {
        Some(Ok(usage)) => usage,
        Some(Err(denied)) => return format!("\n{denied}\n"),
        None => return String::new(),
    };

    let size = |bytes: u64| gocompat::format_bytes(bytes).replace(' ', "");
    let traffic = |(name, rates): &(&bytes::Bytes, Rates)| {
        vec![
            printable(name),
            format!("{:.1}", rates.requests),
            size(rates.received_bytes as u64),
            size(rates.sent_bytes as u64),
        ]
    };

    let mut text = String::new();
    if !missing.is_empty() {
        text += &format!("\nTraffic is not available from {}.\n", missing.join(", "));
    }
    text += &usage_table(limits::HEADER, &limits::merge(&sample.members), limits::cells);
    text += &usage_table("BUSIEST CLIENT|REQ/S|RECEIVED/S|SENT/S", &clients, traffic);
    text += &usage_table("BUSIEST PREFIX|REQ/S|RECEIVED/S|SENT/S", &prefixes, traffic);

    text += &usage_table("LARGEST PREFIX|KEYS|CURRENT|HISTORY", sizes, |row| {
        vec![printable(&row.name), row.keys.to_string(), size(row.bytes), size(row.history_bytes)]
    });

    text +=
        &usage_table("LAGGING WATCHER|MEMBER|KEY|REVISIONS BEHIND", &watchers, |(member, row)| {
            vec![
                printable(row.client.as_bytes()),
                member.clone(),
                printable(&row.key),
                row.revisions_behind.to_string(),
            ]
        });

    text += &usage_table("SLOW REQUEST|MEMBER|CLIENT|DURATION|AGE", &slow, |(member, row)| {
        vec![
            printable(format!("{} {}", row.method, row.request).as_bytes()),
            member.clone(),
            printable(row.client.as_bytes()),
            format!("{}ms", row.duration_ms),
            format!("{}s", row.age_ms / 1000),
        ]
    });
    text
}

/// Renders the first [`USAGE_ROWS`] of `rows` under `header`, whose titles are separated by `|`.
/// Returns an empty string if there are no rows.
fn usage_table<T>(header: &str, rows: &[T], cells: impl Fn(&T) -> Vec<String>) -> String {
    let mut lines = vec![header.split('|').map(str::to_owned).collect()];
    lines.extend(rows.iter().take(USAGE_ROWS).map(cells));
    if rows.is_empty() { String::new() } else { format!("\n{}", aligned(&lines)) }
}

/// Shortens a name and masks its control characters. Clients choose these names, so they must not
/// reach the terminal as control sequences.
pub fn printable(name: &[u8]) -> String {
    String::from_utf8_lossy(name)
        .chars()
        .map(|c| if c.is_control() { '?' } else { c })
        .take(NAME_WIDTH)
        .collect()
}

/// Redraws the overview until the user presses `q` or a signal arrives.
async fn run_interactive(ctl: &Ctl, interval: Duration) -> Result<(), Exit> {
    let mut signals = Signals::listen()?;
    let mut keys = spawn_key_reader();
    let _screen = Screen::open()?;

    let drawing = async {
        let mut before: Option<Sample> = None;
        let mut sizes = Vec::new();
        let mut next_scan = Instant::now();
        loop {
            let sample = take_sample(ctl).await;
            if sample.at >= next_scan {
                sizes = largest_prefixes(ctl, &sample).await;
                next_scan = sample.at + SIZES_INTERVAL;
            }

            let frame = frame(&sample, before.as_ref()) + &usage_tables(&sample, &sizes);
            print(format!("{CLEAR}{frame}\nq: quit").replace('\n', NEXT_LINE))?;

            before = Some(sample);
            tokio::time::sleep(interval).await;
        }
    };

    let quitting = async {
        while let Some(key) = keys.recv().await {
            if matches!(key, b'q' | b'Q') {
                return;
            }
        }
        // Standard input is closed, so only a signal can stop the command.
        std::future::pending::<()>().await;
    };

    tokio::select! {
        outcome = drawing => outcome,
        () = quitting => Ok(()),
        () = signals.recv() => Ok(()),
    }
}

/// Reads key presses on a detached thread that runs until the process exits.
fn spawn_key_reader() -> mpsc::Receiver<u8> {
    let (sender, receiver) = mpsc::channel(8);
    std::thread::spawn(move || {
        let mut key = [0];
        while let Ok(1) = std::io::stdin().read(&mut key) {
            if sender.blocking_send(key[0]).is_err() {
                return;
            }
        }
    });
    receiver
}

/// Keeps the terminal on the alternate screen, with unbuffered input, until dropped.
struct Screen {
    /// Restores the terminal modes on drop. `None` if standard input is not a terminal.
    _modes: Option<Modes>,
}

impl Screen {
    fn open() -> Result<Screen, Exit> {
        let modes = Modes::set(&["-icanon", "-echo", "min", "1"])
            .map_err(|e| Exit::error(format!("stty: {}", gocompat::format_os_error(&e))))?;
        let screen = Screen { _modes: modes };

        print(ENTER_ALT_SCREEN)?;
        Ok(screen)
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // Ignore errors, because a closed terminal does not need to be restored.
        let _ = print(LEAVE_ALT_SCREEN);
    }
}

const COLUMNS: [&str; 14] = [
    "MEMBER", "ROLE", "VERSION", "REVISION", "INDEX", "SIZE", "IN USE", "QUOTA", "WATCHERS",
    "REQ/S", "PUT/S", "READ/S", "FSYNC", "PEERS",
];

/// Renders a cluster summary line and a table with one row per member.
fn frame(now: &Sample, before: Option<&Sample>) -> String {
    let (earlier, elapsed) =
        before.map(|before| (&before.members[..], now.at - before.at)).unwrap_or_default();
    let mut rows = vec![COLUMNS.map(str::to_owned).to_vec()];
    rows.extend(now.members.iter().map(|member| row(member, member.since(earlier, elapsed))));

    let reasons =
        now.members.iter().filter_map(|member| Some((member, member.state.as_ref().err()?)));
    let reasons: String = reasons
        .map(|(member, reason)| format!("\n{}: {reason}\n", member.display_name()))
        .collect();

    summary_line(now) + &aligned(&rows) + &reasons
}

fn summary_line(now: &Sample) -> String {
    let states: Vec<(&Member, &State)> = now
        .members
        .iter()
        .filter_map(|member| Some((member, member.state.as_ref().ok()?)))
        .collect();

    let leader = states.iter().find(|(member, state)| member.id != 0 && state.leader == member.id);
    let leader = leader.map_or("none reachable".to_owned(), |(member, _)| member.display_name());
    let term = states.iter().map(|(_, state)| state.term).max().unwrap_or(0);
    let leases = now.leases.map_or("?".to_owned(), |leases| leases.to_string());
    let count = now.members.len();

    format!(
        "{count} members, {} reachable; leader: {leader}, term {term}; leases: {leases}\n",
        states.len()
    )
}

fn row(member: &Member, interval: Option<Interval<'_>>) -> Vec<String> {
    let Ok(state) = &member.state else {
        let mut row = vec![member.display_name(), "unreachable".into()];
        row.resize(COLUMNS.len(), "-".into());
        return row;
    };

    let size =
        |bytes: i64| gocompat::format_bytes(u64::try_from(bytes).unwrap_or(0)).replace(' ', "");
    let percent = if state.quota > 0 { state.size.saturating_mul(100) / state.quota } else { 0 };
    let watchers =
        member.metrics().and_then(|metrics| metrics.sum("etcd_debugging_mvcc_watcher_total"));

    let rate = |method| Some(format!("{:.0}", interval.as_ref()?.rate(method)?));
    let p99 = |name: &str| {
        let took = interval.as_ref()?.p99(name)?;
        Some(if took.is_finite() { format!("{:.0}ms", took * 1000.0) } else { ">8s".into() })
    };
    let or_dash = |cell: Option<String>| cell.unwrap_or_else(|| "-".into());

    vec![
        member.display_name(),
        member.role().into(),
        format!("{}{}", state.version, if is_oxetcd(member) { "-oxetcd" } else { "" }),
        state.revision.to_string(),
        state.index.to_string(),
        size(state.size),
        size(state.size_in_use),
        format!("{percent}%"),
        or_dash(watchers.map(|count| format!("{count:.0}"))),
        or_dash(rate(None)),
        or_dash(rate(Some("Put"))),
        or_dash(rate(Some("Range"))),
        or_dash(p99("etcd_disk_wal_fsync_duration_seconds")),
        or_dash(p99("etcd_network_peer_round_trip_time_seconds")),
    ]
}

/// Pads each column to its widest cell and separates columns with two spaces.
pub fn aligned(rows: &[Vec<String>]) -> String {
    let width =
        |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let widths: Vec<usize> = (0..rows[0].len()).map(width).collect();

    let line = |row: &Vec<String>| {
        let cells: Vec<String> =
            row.iter().zip(&widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
        cells.join("  ").trim_end().to_owned() + "\n"
    };
    rows.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::Scrape;
    use crate::metrics::Metrics;

    fn page(puts: u32, quick: u32, slow: u32) -> Scrape {
        let text = format!(
            "grpc_server_handled_total{{grpc_method=\"Put\",grpc_code=\"OK\"}} \
             {puts}\ngrpc_server_handled_total{{grpc_method=\"Range\",grpc_code=\"OK\"}} \
             5\netcd_debugging_mvcc_watcher_total \
             3\netcd_disk_wal_fsync_duration_seconds_bucket{{le=\"0.002\"}} \
             {quick}\netcd_disk_wal_fsync_duration_seconds_bucket{{le=\"+Inf\"}} {}\n",
            quick + slow
        );
        Scrape { metrics: Metrics::parse(&text), ..Scrape::default() }
    }

    fn sample(at: Instant, scrape: Scrape) -> Sample {
        let state = State {
            leader: 1,
            version: "3.7.5".into(),
            revision: 9,
            index: 12,
            size: 1 << 20,
            quota: 1 << 21,
            ..State::default()
        };

        let leader = Member {
            id: 1,
            name: "m1".into(),
            state: Ok(State { term: 2, ..state.clone() }),
            scrape: Ok(scrape),
            ..Member::default()
        };
        let follower = Member {
            id: 2,
            name: "m2".into(),
            endpoint: "b".into(),
            state: Ok(state),
            ..Member::default()
        };

        let down = Member { id: 3, name: "m3".into(), endpoint: "c".into(), ..Member::default() };
        Sample { at, members: vec![leader, follower, down], leases: Some(4) }
    }

    fn cells(frame: &str, line: usize) -> Vec<&str> {
        frame
            .lines()
            .nth(line)
            .unwrap_or_default()
            .split("  ")
            .map(str::trim)
            .filter(|cell| !cell.is_empty())
            .collect()
    }

    #[test]
    fn a_first_frame_has_no_rates() {
        let frame = frame(&sample(Instant::now(), page(100, 99, 1)), None);

        assert_eq!(
            frame.lines().next(),
            Some("3 members, 2 reachable; leader: m1, term 2; leases: 4")
        );
        assert_eq!(cells(&frame, 1), COLUMNS);
        let all = [
            "m1", "leader", "3.7.5", "9", "12", "1.0MB", "0B", "50%", "3", "-", "-", "-", "2ms",
            "-",
        ];
        assert_eq!(cells(&frame, 2), all);
        assert_eq!(cells(&frame, 3)[..3], ["m2", "follower", "3.7.5"]);
        assert_eq!(cells(&frame, 4)[..3], ["m3", "unreachable", "-"]);
    }

    #[test]
    fn rates_and_latencies_cover_the_sample_interval() {
        let start = Instant::now();
        let before = sample(start, page(100, 100, 0));
        let now = sample(start + Duration::from_secs(2), page(300, 100, 10));
        let frame = frame(&now, Some(&before));

        assert_eq!(cells(&frame, 2)[9..], ["100", "100", "0", ">8s", "-"]);

        let restarted = sample(start + Duration::from_secs(2), page(0, 0, 0));
        let frame = super::frame(&restarted, Some(&before));
        assert_eq!(cells(&frame, 2)[9..], ["0", "0", "0", "-", "-"]);
    }
}
