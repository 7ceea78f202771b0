//! The `top` command: a live view of the cluster's problems, members, events and load.
//!
//! ```text
//! Sample ─► Page (summary, findings, tables) ─► lines of a given width ─► screen or stdout
//! ```
//! A page is a pure function of the current sample and the previous one, which is the baseline for
//! rates and latencies.

mod json;
mod page;
mod screen;
mod table;

use crate::model::usage;
use crate::model::{Diagnostics, LastKnown, Sampler};
use crate::session::globals::Ctl;
use crate::session::hints;
use crate::session::signals::Signals;
use api::pb::oxetcdpb::{PrefixSize, SizeRequest};
use cli::{Call, Exit, Flag, Kind, print, print_line};
use page::Page;
use screen::Screen;
use std::io::IsTerminal as _;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// Flags of `top`.
pub static FLAGS: &[Flag] = &[
    Flag::new("interval", Kind::Duration, "2s", "refresh interval"),
    Flag::switch(
        "once",
        "print the overview once and exit (default with -w json, or if standard output is not a terminal)",
    ),
];

/// Minimum refresh interval.
const INTERVAL_MIN: Duration = Duration::from_millis(200);
/// Minimum time between scans for the largest prefixes, which visit every key.
const SIZES_INTERVAL: Duration = Duration::from_secs(60);

/// The state of the cluster at one point in time.
#[derive(Debug)]
struct Sample {
    at: Instant,
    diagnostics: Diagnostics,
    /// Set during a total outage.
    last_known: Option<LastKnown>,
    leases: Option<usize>,
}

/// Runs `top`.
pub fn run(call: &mut Call) -> Result<(), Exit> {
    if !call.args().is_empty() {
        return Err(Exit::arguments("top command accepts no arguments"));
    }
    let interval = gocompat::clamp(call.parsed.nanoseconds("interval")).max(INTERVAL_MIN);
    let is_once = call.parsed.is_true("once") || !std::io::stdout().is_terminal();

    let ctl = Ctl::open_diagnosing(call)?;
    let is_json = ctl.display.is_json("top")?;

    // Do not print troubleshooting hints for failed endpoints on exit, because the `top` table
    // already shows unreachable members.
    hints::suppress();

    if is_once || is_json {
        return ctl.block_on_quietly(run_once(&ctl, interval, is_json));
    }
    ctl.block_on_quietly(run_interactive(&ctl, interval))
}

/// Prints a single page. Fails if no member is reachable.
async fn run_once(ctl: &Ctl, interval: Duration, is_json: bool) -> Result<(), Exit> {
    // Rates need two samples.
    let mut sampler = Sampler::default();
    let mut sample = take_sample(ctl, &mut sampler).await;
    let mut before = None;
    if sample.diagnostics.has_status() {
        tokio::time::sleep(interval.min(Duration::from_secs(2))).await;
        before = Some(sample);
        sample = take_sample(ctl, &mut sampler).await;
    }

    let sizes = largest_prefixes(ctl, &sample).await;
    if is_json {
        print_line(json::render(&sample, before.as_ref(), sizes.as_deref()))?;
    } else {
        let sizes = sizes.unwrap_or_default();
        print(Page::new(&sample, before.as_ref(), &sizes).to_text(screen::text_width()))?;
    }

    if !sample.diagnostics.has_status() {
        return Err(Exit::error("no member has returned its status"));
    }
    Ok(())
}

/// Shows a new page every `interval`, until the user quits or a signal arrives.
async fn run_interactive(ctl: &Ctl, interval: Duration) -> Result<(), Exit> {
    let failed = |e| Exit::error(format!("cannot use the terminal: {e}; pass --once"));
    let mut signals = Signals::listen()?;
    let screen = Screen::open().map_err(failed)?;

    // Sampling runs beside the screen, so that keys work while a member does not respond.
    let (sender, pages) = mpsc::channel(1);
    tokio::select! {
        outcome = screen.run(pages, interval) => outcome.map_err(failed),
        () = send_pages(ctl, interval, sender) => Ok(()),
        () = signals.recv() => Ok(()),
    }
}

async fn send_pages(ctl: &Ctl, interval: Duration, pages: mpsc::Sender<Page>) {
    let mut sampler = Sampler::default();
    let mut before = None;
    let mut sizes = Vec::new();
    let mut next_scan = Instant::now();

    loop {
        let sample = take_sample(ctl, &mut sampler).await;
        let _ = pages.send(Page::new(&sample, before.as_ref(), &sizes)).await;

        // A scan can take seconds, so the problems are shown first.
        if sample.at >= next_scan {
            sizes = largest_prefixes(ctl, &sample).await.unwrap_or_default();
            next_scan = sample.at + SIZES_INTERVAL;
            let _ = pages.send(Page::new(&sample, before.as_ref(), &sizes)).await;
        }

        before = Some(sample);
        tokio::time::sleep(interval).await;
    }
}

async fn take_sample(ctl: &Ctl, sampler: &mut Sampler) -> Sample {
    let at = Instant::now();
    let diagnostics = sampler.sample(ctl).await;
    let leases = count_leases(ctl, &diagnostics).await;
    let last_known = sampler.last_known(&diagnostics);
    Sample { at, diagnostics, last_known, leases }
}

async fn count_leases(ctl: &Ctl, diagnostics: &Diagnostics) -> Option<usize> {
    let mut reachable = diagnostics.members.iter().filter(|member| member.is_direct());
    let member = reachable.find(|m| matches!(m.role(), "leader" | "follower" | "replica"))?;

    let client = ctl.client.with_endpoint(&member.endpoint).with_timeout(ctl.timeout() / 5);
    Some(client.lease_list().await.ok()?.leases.len())
}

/// Returns the largest top-level prefixes. One that holds most of the data, such as Kubernetes'
/// `/registry/`, is replaced with its children. Returns `None` if no member has reported them.
async fn largest_prefixes(ctl: &Ctl, sample: &Sample) -> Option<Vec<PrefixSize>> {
    let member = usage::scanner(&sample.diagnostics.members)?;
    let client = ctl.timed().with_endpoint(&member.endpoint);
    let stored = |size: &PrefixSize| size.bytes.saturating_add(size.history_bytes);

    let top = client.send(SizeRequest::default()).await.ok()?;
    let total = stored(&top.total.unwrap_or_default());
    let mut sizes = top.children;

    let is_directory = |size: &PrefixSize| size.name.ends_with(b"/");
    if let Some(first) = sizes.first()
        && is_directory(first)
        && stored(first) > total / 2
        && let Ok(inner) = client.send(SizeRequest { prefix: first.name.clone(), depth: 1 }).await
        && inner.children.iter().any(is_directory)
    {
        sizes.splice(..1, inner.children);
        sizes.sort_by_key(|size| std::cmp::Reverse(stored(size)));
    }

    Some(sizes)
}
