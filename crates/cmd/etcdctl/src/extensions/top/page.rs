//! What `top` shows: a summary, the problems with their fixes, and the tables.

use super::Sample;
use super::table::{Cell, Order, Table};
use crate::findings::{self, Finding, Severity};
use crate::model::limits;
use crate::model::usage::{self, Rates, Usage};
use crate::model::{BackupState, Diagnostics, Member, event_log};
use crate::output::text;
use crate::session::metrics::Interval;
use api::pb::oxetcdpb::{LimitUsage, PrefixSize};
use ratatui::style::Style;
use ratatui::text::{Line, Span};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Number of rows that a table shows unless it is selected or lists the members.
const PREVIEW_ROWS: usize = 5;
/// Time by which a page may outlive the refresh interval. It covers two samples that wait for a
/// hung member, with the default timeout.
const OVERDUE_MAX: Duration = Duration::from_secs(10);
/// Indentation of the second and later lines of a wrapped text.
const INDENT: &str = "  ";

const GOOD: Style = Style::new().green();
const WARNING: Style = Style::new().yellow();
const CRITICAL: Style = Style::new().red().bold();

/// The user's choices, which outlive a page. Tables are identified by [`Table::name`].
#[derive(Default)]
pub struct View {
    pub selected: Option<&'static str>,
    pub orders: BTreeMap<&'static str, Order>,
}

/// The contents of one refresh.
#[derive(Debug, Default)]
pub struct Page {
    sampled_at: Option<Instant>,
    /// Whether the next page should have replaced this one.
    is_overdue: bool,
    /// Time since the page was sampled.
    age: Duration,
    /// The age of the tables at that time, if they show the state before a total outage.
    tables_age: Option<Duration>,
    /// Says whether clients can read and write.
    availability: Span<'static>,
    summary: Vec<Span<'static>>,
    /// The critical findings, the warnings, and the note that metrics could not be checked.
    problems: Vec<Finding>,
    /// The tables that have rows. The first lists the members.
    pub tables: Vec<Table>,
    /// Says whose usage is missing from the tables.
    footnote: Option<String>,
}

impl Page {
    pub(super) fn new(now: &Sample, before: Option<&Sample>, sizes: &[PrefixSize]) -> Page {
        let last_known = now.last_known.as_ref();
        let members = &last_known.map_or(&now.diagnostics, |last| &last.diagnostics).members;

        let problems = problems(&now.diagnostics);
        let (sentence, severity) = findings::availability(&now.diagnostics, &problems);
        let availability = match severity {
            Some(Severity::Critical) => Span::styled(sentence, CRITICAL),
            Some(_) => Span::styled(sentence, WARNING),
            None => Span::styled(sentence, GOOD),
        };

        // Several problems may not fit on the screen, so the summary names them all.
        let mut summary = summary(now);
        if problems.len() > 1 {
            let checks = join_distinct(problems.iter().map(|finding| finding.check));
            let text = format!("{} problems: {checks};", problems.len());
            summary.insert(0, Span::styled(text, WARNING));
        }

        let mut tables = vec![
            member_table(members, now, before),
            event_log_table(members),
            Table::new(limits::HEADER, limits::merge(members).iter().map(limit_row)),
        ];
        let footnote = match usage::merge(members) {
            Some(Ok(usage)) => {
                tables.extend(usage_tables(&usage, sizes));
                let missing = usage.missing.join(", ");
                (!missing.is_empty()).then(|| format!("Traffic is not available from {missing}."))
            }
            Some(Err(denied)) => Some(denied),
            None => None,
        };
        tables.retain(|table| !table.rows.is_empty());

        Page {
            sampled_at: Some(now.at),
            is_overdue: false,
            age: Duration::ZERO,
            tables_age: last_known.map(|last| last.age),
            availability,
            summary,
            problems,
            tables,
            footnote,
        }
    }

    /// Marks the page as old, if a refresh every `interval` should have replaced it by `now`.
    pub fn expire(&mut self, now: Instant, interval: Duration) {
        let age = self.sampled_at.map_or(Duration::ZERO, |at| now - at);
        self.age = age;

        if age > interval + OVERDUE_MAX {
            let text = format!("Waiting for the cluster; this page is {} old.", text::age(age));
            self.availability = Span::styled(text, CRITICAL);
            self.is_overdue = true;
        }
    }

    /// Renders the page within `width` columns. Also returns the first line of the selected table.
    pub fn lines(&self, view: &View, width: usize) -> (Vec<Line<'static>>, usize) {
        let mut lines = wrap(std::slice::from_ref(&self.availability), width);
        let mut first_old_line = self.is_overdue.then_some(lines.len());
        lines.extend(wrap(&self.summary, width));

        for finding in &self.problems {
            let style = if finding.severity == Severity::Critical { CRITICAL } else { WARNING };
            let label = Span::styled(finding.severity.name().to_uppercase(), style);
            let fix = Span::styled("Fix:", Style::new().cyan());

            lines.push(Line::default());
            lines.extend(wrap(&[label, finding.headline().into()], width));
            lines.extend(wrap(&[fix, finding.remedy.clone().into()], width));
        }

        if let Some(age) = self.tables_age {
            let text = format!("Last known state, {} ago:", text::age(age + self.age));
            lines.push(Line::default());
            lines.extend(wrap(&[Span::styled(text, WARNING)], width));
            first_old_line = first_old_line.or(Some(lines.len()));
        }

        let mut selected_line = 0;
        for (position, table) in self.tables.iter().enumerate() {
            let is_selected = view.selected == Some(table.name());
            let rows_max = if is_selected || position == 0 { usize::MAX } else { PREVIEW_ROWS };
            let order = view.orders.get(table.name()).copied().unwrap_or_default();
            let mut rendered = table.lines(order, rows_max, width);

            lines.push(Line::default());
            if is_selected {
                selected_line = lines.len();
                rendered[0].style = Style::new().reversed();
            }
            lines.extend(rendered);
        }

        if let Some(footnote) = &self.footnote {
            lines.push(Line::default());
            lines.extend(wrap(&[footnote.clone().into()], width));
        }

        if let Some(first) = first_old_line {
            for span in lines[first..].iter_mut().flat_map(|line| &mut line.spans) {
                span.style = Style::new().dim();
            }
        }
        (lines, selected_line)
    }

    /// Renders the page as plain text.
    pub fn to_text(&self, width: usize) -> String {
        let (lines, _) = self.lines(&View::default(), width);
        lines.iter().map(|line| format!("{line}\n")).collect()
    }
}

/// Returns the findings that `top` shows.
pub fn problems(diagnostics: &Diagnostics) -> Vec<Finding> {
    let mut problems = findings::once_each(&findings::diagnose(diagnostics));
    // These notes say what could not be checked.
    let is_gap = |finding: &Finding| matches!(finding.check, "metrics" | "clients");
    problems.retain(|finding| finding.severity != Severity::Note || is_gap(finding));
    problems
}

/// Joins `spans` with spaces, and breaks them into lines of at most `width` columns.
fn wrap(spans: &[Span<'_>], width: usize) -> Vec<Line<'static>> {
    let mut lines = Vec::new();
    let mut line = Line::default();

    for span in spans {
        for word in words(&span.content, width.saturating_sub(INDENT.len())) {
            let word = Span::styled(word, span.style);
            if line.width() + 1 + word.width() > width {
                lines.push(std::mem::replace(&mut line, Line::from(INDENT)));
            } else if line.width() > 0 {
                line.push_span(" ");
            }
            line.push_span(word);
        }
    }

    lines.push(line);
    lines
}

/// Splits `text` at spaces, and also where a word would exceed `width` columns.
fn words(text: &str, width: usize) -> Vec<String> {
    let mut words = Vec::new();
    for word in text::masked(text).split_whitespace() {
        let mut part = String::new();
        for character in word.chars() {
            // The next character may be two columns wide.
            if Span::raw(&part).width() + 2 > width {
                words.push(std::mem::take(&mut part));
            }
            part.push(character);
        }
        words.push(part);
    }
    words
}

fn summary(sample: &Sample) -> Vec<Span<'static>> {
    let diagnostics = &sample.diagnostics;
    if !diagnostics.has_status() {
        return vec![Span::styled("No member has returned its status.", CRITICAL)];
    }

    let count = diagnostics.members.len();
    let up = diagnostics.members.iter().filter(|member| member.is_running()).count();
    let is_any_failing = diagnostics.members.iter().any(Member::is_failing);
    let style = if up == count && !is_any_failing { GOOD } else { CRITICAL };
    let mut spans = vec![Span::styled(format!("{up} of {count} up;"), style)];

    spans.push(match diagnostics.leader() {
        Some((id, term)) => format!("leader: {}, term {term};", diagnostics.name_of(id)).into(),
        None => Span::styled("no leader;", CRITICAL),
    });

    let alarms = Vec::from_iter(diagnostics.alarm_types());
    spans.push(match alarms.is_empty() {
        true => "no alarms;".into(),
        false => Span::styled(format!("alarms: {};", alarms.join(", ")), CRITICAL),
    });

    spans.extend(backup_summary(diagnostics));
    let leases = sample.leases.map_or("?".to_owned(), |leases| leases.to_string());
    spans.push(format!("leases: {leases}").into());
    spans
}

fn backup_summary(diagnostics: &Diagnostics) -> Option<Span<'static>> {
    Some(match diagnostics.backup()? {
        BackupState::Off => "backup: off;".into(),
        BackupState::Conflict => Span::styled("backup: conflict;", CRITICAL),
        BackupState::Missing => Span::styled("backup: none;", WARNING),
        BackupState::Restorable { age_s, .. } => {
            format!("backup: {} old;", age(age_s * 1e3)).into()
        }
    })
}

fn member_table(members: &[Member], now: &Sample, before: Option<&Sample>) -> Table {
    let earlier = before.map_or(&[][..], |before| &before.diagnostics.members);
    let elapsed = before.map_or(Duration::ZERO, |before| now.at - before.at);
    let rows = members.iter().map(|member| {
        let interval = if now.last_known.is_some() { None } else { member.since(earlier, elapsed) };
        member_row(member, interval)
    });

    let header = "MEMBER|ROLE|SERVER|REVISION|INDEX|FILE|IN USE|QUOTA|WATCHERS|REQ/S|PUT/S|READ/S|\
                  FAIL/S|FSYNC|PEERS";
    let optional = &["INDEX", "PEERS", "READ/S", "FILE", "WATCHERS", "PUT/S", "IN USE", "SERVER"];
    Table { optional, ..Table::new(header, rows) }
}

fn member_row(member: &Member, interval: Option<Interval<'_>>) -> Vec<Cell> {
    let state = member.state.as_ref().ok();
    let rate = |method| Cell::number(interval.as_ref().and_then(|i| i.rate(method)), count);
    let mean = |name| Cell::number(interval.as_ref().and_then(|i| i.mean(name)), latency);

    let role_style = match member.role() {
        _ if member.is_failing() => CRITICAL,
        "leader" => GOOD,
        "down" | "unreachable" | "no leader" => CRITICAL,
        _ => Style::new(),
    };
    let quota = member.quota();
    let quota_style = match quota.and_then(Severity::of_quota) {
        Some(Severity::Critical) => CRITICAL,
        Some(_) => WARNING,
        None => Style::new(),
    };
    let percent = quota.map(|quota| quota.percent() as f64);

    let failures = interval.as_ref().and_then(Interval::failure_rate);
    let failure_style = if failures > Some(0.0) { CRITICAL } else { Style::new() };

    vec![
        Cell::text(member.display_name()),
        Cell::text(member.condition()).styled(role_style),
        Cell::text(member.server().as_deref().unwrap_or("-")),
        Cell::number(state.map(|state| state.revision as f64), count),
        Cell::number(state.map(|state| state.index as f64), count),
        Cell::number(state.map(|state| state.size as f64), size),
        Cell::number(state.map(|state| state.size_in_use as f64), size),
        Cell::number(percent, |percent| format!("{percent}%")).styled(quota_style),
        Cell::number(member.metric("etcd_debugging_mvcc_watcher_total"), count),
        rate(None),
        rate(Some("Put")),
        rate(Some("Range")),
        Cell::number(failures.map(f64::ceil), count).styled(failure_style),
        Cell::number(interval.as_ref().and_then(Interval::sync_latency), latency),
        mean("etcd_network_peer_round_trip_time_seconds"),
    ]
}

fn event_log_table(members: &[Member]) -> Table {
    let row = |entry: event_log::Entry<'_>| {
        let style = if entry.event.is_fault { WARNING } else { Style::new() };
        let age_text = age(entry.event.age_ms as f64);
        let bound = if entry.is_lower_bound { ">" } else { "" };
        vec![
            Cell::text(&entry.event.text).styled(style),
            Cell::number(entry.event.age_ms as f64, |_| format!("{bound}{age_text}")),
            Cell::text(entry.observers().join(",")),
        ]
    };
    Table::new("EVENT|AGO|SEEN BY", event_log::merge(members).into_iter().map(row))
}

fn limit_row(row: &LimitUsage) -> Vec<Cell> {
    let style = if row.recent_excess > 0 { WARNING } else { Style::new() };
    let numbers = [None, None, None, Some(row.used), Some(row.max), None, Some(row.recent_excess)];

    let cell = |(text, number): (String, Option<u64>)| match number {
        Some(number) => Cell::number(number as f64, |_| text.clone()).styled(style),
        None => Cell::text(text).styled(style),
    };
    limits::cells(row).into_iter().zip(numbers).map(cell).collect()
}

fn usage_tables(usage: &Usage<'_>, sizes: &[PrefixSize]) -> [Table; 5] {
    let name = |bytes: &[u8]| Cell::text(String::from_utf8_lossy(bytes));

    let traffic = |(subject, rates): &(&bytes::Bytes, Rates)| {
        vec![
            name(subject),
            Cell::number(rates.requests, |rate| format!("{rate:.1}")),
            Cell::number(rates.received_bytes, size),
            Cell::number(rates.sent_bytes, size),
        ]
    };

    let sizes = sizes.iter().map(|prefix| {
        vec![
            name(&prefix.name),
            Cell::number(prefix.keys as f64, count),
            Cell::number(prefix.bytes as f64, size),
            Cell::number(prefix.history_bytes as f64, size),
        ]
    });

    let watchers = usage.watchers.iter().map(|(member, watcher)| {
        let behind = Cell::number(watcher.revisions_behind as f64, count);
        vec![Cell::text(&watcher.client), Cell::text(member), name(&watcher.key), behind]
    });

    let slow = usage.slow.iter().map(|(member, call)| {
        vec![
            Cell::text(format!("{} {}", call.method, call.request)),
            Cell::text(member),
            Cell::text(&call.client),
            Cell::number(call.duration_ms as f64 / 1e3, latency),
            Cell::number(call.age_ms as f64, age),
        ]
    });

    [
        Table::new("BUSIEST CLIENT|REQ/S|RECEIVED/S|SENT/S", usage.clients.iter().map(traffic)),
        Table::new("BUSIEST PREFIX|REQ/S|RECEIVED/S|SENT/S", usage.prefixes.iter().map(traffic)),
        Table::new("LARGEST PREFIX|KEYS|CURRENT|HISTORY", sizes),
        Table::new("LAGGING WATCHER|MEMBER|KEY|REVISIONS BEHIND", watchers),
        Table::new("SLOW REQUEST|MEMBER|CLIENT|DURATION|AGO", slow),
    ]
}

fn count(number: f64) -> String {
    format!("{number:.0}")
}

fn size(bytes: f64) -> String {
    text::size(bytes as i64).replace(' ', "")
}

fn age(milliseconds: f64) -> String {
    text::age(Duration::from_millis(milliseconds as u64))
}

fn latency(seconds: f64) -> String {
    match seconds {
        ..0.01 => format!("{:.1}ms", seconds * 1e3),
        0.01..1.0 => format!("{:.0}ms", seconds * 1e3),
        _ => format!("{seconds:.1}s"),
    }
}

/// Joins `names` in their order, without repeating any.
fn join_distinct<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let mut seen = std::collections::BTreeSet::new();
    Vec::from_iter(names.filter(|name| seen.insert(*name))).join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Scrape, State};
    use crate::session::metrics::Metrics;
    use ratatui::style::Color;

    /// Returns a sample of one oxetcd member whose file exceeds its quota.
    fn sample(at: Instant, puts: u32, syncs: u32, sync_time_s: u32) -> Sample {
        let metrics = Metrics::parse(&format!(
            "oxetcd_scrubs_total 0\n\
             grpc_server_handled_total{{grpc_code=\"OK\",grpc_method=\"Put\"}} {puts}\n\
             etcd_debugging_mvcc_watcher_total 3\n\
             etcd_disk_wal_fsync_duration_seconds_count {syncs}\n\
             etcd_disk_wal_fsync_duration_seconds_sum {sync_time_s}\n"
        ));
        let state = State {
            leader: 1,
            term: 2,
            size: 120,
            size_in_use: 99,
            quota: 100,
            ..State::default()
        };

        let member = Member {
            id: 1,
            name: "m1".into(),
            is_listed: true,
            state: Ok(state),
            probe: Some(Ok(())),
            scrape: Ok(Scrape { metrics, ..Scrape::default() }),
            ..Member::default()
        };
        let diagnostics =
            Diagnostics { members: vec![member], is_listed: true, ..Diagnostics::default() };
        Sample { at, diagnostics, last_known: None, leases: Some(4) }
    }

    fn raise_nospace(sample: &mut Sample) {
        let state = sample.diagnostics.members[0].state.as_mut().unwrap();
        state.errors.push("memberID:1 alarm:NOSPACE".into());
    }

    fn member_line(now: &Sample, before: Option<&Sample>) -> String {
        let text = Page::new(now, before, &[]).to_text(200);
        let line = text.lines().last().unwrap();
        Vec::from_iter(line.split_whitespace()).join(" ")
    }

    #[test]
    fn first_page_has_no_rates_and_counts_the_bytes_in_use_against_the_quota() {
        let line = member_line(&sample(Instant::now(), 100, 500, 1), None);
        assert_eq!(line, "m1 leader oxetcd 0 0 120B 99B 99% 3 - - - - 2.0ms -");
    }

    #[test]
    fn rates_and_latencies_cover_the_sample_interval() {
        let before = sample(Instant::now(), 100, 100, 0);
        let later = before.at + Duration::from_secs(2);

        let busy = sample(later, 300, 110, 1);
        assert!(member_line(&busy, Some(&before)).ends_with(" 100 100 0 0 100ms -"));

        let restarted = sample(later, 0, 0, 0);
        assert!(member_line(&restarted, Some(&before)).ends_with(" 0 0 0 0 - -"));
    }

    #[test]
    fn pending_sync_outweighs_the_finished_ones() {
        let mut now = sample(Instant::now(), 0, 0, 0);
        now.diagnostics.members[0].scrape.as_mut().unwrap().metrics = Metrics::parse(
            "etcd_disk_wal_fsync_duration_seconds_count 1000\n\
             etcd_disk_wal_fsync_duration_seconds_sum 1\n\
             oxetcd_disk_pending_sync_seconds 42",
        );
        assert!(member_line(&now, None).ends_with(" 42.0s -"));
    }

    #[test]
    fn healthy_state_is_green_and_an_alarm_is_red() {
        let mut now = sample(Instant::now(), 0, 0, 0);
        raise_nospace(&mut now);

        let (lines, _) = Page::new(&now, None, &[]).lines(&View::default(), 80);
        let color_of = |word: &str| {
            let mut spans = lines.iter().flat_map(|line| &line.spans);
            spans.find(|span| span.content == word).expect(word).style.fg
        };

        assert_eq!(color_of("up;"), Some(Color::Green));
        assert_eq!(color_of("NOSPACE;"), Some(Color::Red));
        assert_eq!(color_of("CRITICAL"), Some(Color::Red));
    }

    #[test]
    fn alarm_comes_first_and_everything_fits_80_columns() {
        let mut now = sample(Instant::now(), 0, 0, 0);
        now.diagnostics.members[0].name = "long".repeat(30);
        raise_nospace(&mut now);

        let page = Page::new(&now, None, &[]);
        let text = page.to_text(80);
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");

        let (problems, _) = text.split_once("MEMBER").unwrap();
        assert_eq!(problems.matches("CRITICAL").count(), 1, "{text}");
        assert!(problems.contains("NOSPACE") && problems.contains("Fix:"), "{text}");

        // No width may cause a panic.
        for width in 0..10 {
            page.to_text(width);
        }
    }

    fn has_green(page: &Page) -> bool {
        let (lines, _) = page.lines(&View::default(), 80);
        lines.iter().flat_map(|line| &line.spans).any(|span| span.style.fg == Some(Color::Green))
    }

    #[test]
    fn total_outage_keeps_the_last_state_and_its_age() {
        let mut now = sample(Instant::now(), 0, 0, 0);
        let diagnostics = std::mem::take(&mut now.diagnostics);
        now.last_known =
            Some(crate::model::LastKnown { age: Duration::from_secs(40), diagnostics });

        let mut page = Page::new(&now, None, &[]);
        page.expire(now.at + Duration::from_secs(5), Duration::from_secs(30));

        let text = page.to_text(80);
        let (live, old) = text.split_once("Last known state, 45 s ago:").unwrap();
        assert!(live.starts_with("Clients cannot") && old.contains("m1"), "{text}");
        assert!(!has_green(&page));
    }

    #[test]
    fn overdue_page_is_not_shown_as_live() {
        let now = sample(Instant::now(), 0, 0, 0);
        let interval = Duration::from_secs(30);
        let mut page = Page::new(&now, None, &[]);

        page.expire(now.at + interval, interval);
        assert!(has_green(&page));

        page.expire(now.at + 2 * interval, interval);
        assert!(!has_green(&page));
        assert!(page.to_text(80).contains("this page is 60 s old"));
    }

    #[test]
    fn summary_names_each_check_once() {
        assert_eq!(join_distinct(["stall", "leader", "stall"].into_iter()), "stall, leader");
    }
}
