//! `member replace`: exchanges one member for another without lowering the fault tolerance.
//!
//! ```text
//! old member is down:     remove it ─► add a learner ─► promote the learner
//! old member is running:  add a learner ─► promote the learner ─► remove the old member
//! ```
//! A stalled member counts as down, because it adds no fault tolerance.
//!
//! Each step follows from the current member list, so running the command again resumes it.

use crate::output::Format;
use crate::session::globals::Ctl;
use crate::session::metrics::Metrics;
use crate::session::{learner, web};
use crate::standard::cluster;
use crate::standard::kv::rpc_error;
use api::pb::etcdserverpb as pb;
use api::pb::oxetcdpb::{ClusterEvent, InspectRequest};
use cli::{Call, Exit, Flag, Kind, eprint_line, print_line};
use client::{Client, Error};
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// Flags of `member replace`.
pub static FLAGS: &[Flag] = &[
    Flag::new("peer-urls", Kind::Text, "", "comma separated peer URLs for the new member."),
    Flag::new("name", Kind::Text, "", "name of the new member in the printed settings"),
];

/// Delay before a step that could not be taken is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum time for one request. Raft silently drops a membership change that overlaps with another
/// or with an election, so it must be retried long before a generous `--command-timeout` ends.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a request that checks whether a member is running.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why a step was not taken.
enum Blocked {
    /// The obstacle may go away, so the step is retried.
    Wait(String),
    Fail(Exit),
}

impl From<Exit> for Blocked {
    fn from(exit: Exit) -> Blocked {
        Blocked::Fail(exit)
    }
}

impl From<Error> for Blocked {
    fn from(error: Error) -> Blocked {
        use api::Error as E;
        let permanent = [
            E::PermissionDenied,
            E::UserEmpty,
            E::AuthFailed,
            E::InvalidAuthToken,
            E::MemberBadURLs,
        ];

        if permanent.iter().any(|e| error.is(e)) {
            Blocked::Fail(rpc_error(error))
        } else if error.is(&E::TooManyLearners) {
            Blocked::Wait(format!(
                "{error}; if {} shows a learner with a wrong peer URL, remove it; if replicas use \
                 all of --max-learners, remove one of them",
                crate::session::hints::command_line("member list")
            ))
        } else {
            Blocked::Wait(error.to_string())
        }
    }
}

struct Replacement<'a> {
    ctl: &'a Ctl,
    client: Client,
    /// ID of the member to remove, or `None` if an earlier run has removed it.
    old: Option<u64>,
    /// Whether the old member was given by name, which its replacement may have too.
    by_name: bool,
    new_name: String,
    urls: Vec<String>,
    has_printed_settings: bool,
}

/// Runs `member replace MEMBER --peer-urls=…`.
pub fn run(call: &mut Call) -> Result<(), Exit> {
    if call.args().len() != 1 {
        return Err(Exit::arguments("member name or ID is not provided"));
    }

    let target = call.arg(0);
    let urls = cluster::peer_urls(call)?;
    let urls = gocompat::MemberUrl::parse_all(&urls).map_err(Exit::error)?;
    let urls: Vec<String> = urls.iter().map(ToString::to_string).collect();

    // Find the old member, which an earlier run may have removed already.
    let ctl = Ctl::open_diagnosing(call)?;
    let members = ctl.block_on(list(&ctl.timed())).map_err(rpc_error)?;
    let old = find_old(&members, &target, &urls, |new| was_removed(&ctl, &target, new))
        .map_err(Exit::error)?;
    if old.is_none() {
        let has_new_voter = members.iter().any(|m| has_any_peer_url(m, &urls) && !m.is_learner);
        if has_new_voter {
            let text = format!("Nothing to replace: member {target} is already gone");
            report(&ctl, json!({"step": "not-found"}), &text)?;
        } else {
            let text = format!("Member {target} is not in the cluster; resuming after its removal");
            report(&ctl, json!({"step": "resumed"}), &text)?;
        }
    }

    // The new member's name is `--name`, or else the old member's, or else the argument.
    let names = [call.parsed.text("name"), old.map_or("", |old| &old.name), &target];
    let new_name = names.into_iter().find(|name| !name.is_empty()).unwrap_or_default();
    let mut replacement = Replacement {
        ctl: &ctl,
        client: ctl.client.clone(),
        old: old.map(|old| old.id),
        by_name: old.is_some_and(|old| old.name == target),
        new_name: new_name.to_owned(),
        urls,
        has_printed_settings: false,
    };

    replacement.run_to_completion()
}

/// Prints a step as `text`, or with `-w json` as one line that has the `fields` too.
fn report(ctl: &Ctl, mut fields: Value, text: &str) -> Result<(), Exit> {
    if ctl.display.format != Format::Json {
        return print_line(text);
    }

    fields["message"] = text.into();
    print_line(fields)
}

async fn list(client: &Client) -> Result<Vec<pb::Member>, Error> {
    Ok(client.send(pb::MemberListRequest { linearizable: true }).await?.members)
}

fn has_any_peer_url(member: &pb::Member, urls: &[String]) -> bool {
    member.peer_ur_ls.iter().any(|url| urls.contains(url))
}

/// Returns whether the latest change of the members that an endpoint has seen, apart from those of
/// the member `new`, is the removal of the one with the name or ID `target`.
fn was_removed(ctl: &Ctl, target: &str, new: Option<u64>) -> bool {
    let is_change =
        |event: &&ClusterEvent| event.kind == "membership" && Some(event.member_id) != new;
    let is_removal = |event: &ClusterEvent| {
        let Some(name) = event.text.strip_suffix(" was removed") else { return false };
        name == target || gocompat::parse_uint(target, 16, 64) == Ok(event.member_id)
    };

    let silent = ctl.timed().with_observer(std::sync::Arc::new(|_| {}));
    silent.endpoints().iter().any(|endpoint| {
        let inspected =
            ctl.block_on(silent.with_endpoint(endpoint).send(InspectRequest::default()));
        inspected.is_ok_and(|inspection| {
            inspection.events.iter().rfind(is_change).is_some_and(is_removal)
        })
    })
}

/// Returns the member with the name or ID `target`, or `None` if an earlier run has removed it.
fn find_old<'a>(
    members: &'a [pb::Member],
    target: &str,
    urls: &[String],
    was_removed: impl Fn(Option<u64>) -> bool,
) -> Result<Option<&'a pb::Member>, String> {
    let id = gocompat::parse_uint(target, 16, 64).ok();
    let mut found: Vec<_> =
        members.iter().filter(|m| m.name == target || Some(m.id) == id).collect();
    // A replacement may have the old member's name, so prefer members at other URLs.
    if found.len() > 1 {
        found.retain(|m| !has_any_peer_url(m, urls));
    }

    let occupant = members.iter().find(|m| has_any_peer_url(m, urls));
    // Clusters normally have an odd number of voters, so an even number with both members is taken
    // as a replacement in progress.
    let voters = members.iter().filter(|m| !m.is_learner).count();
    let is_in_progress = voters.is_multiple_of(2);

    match (&found[..], occupant) {
        ([old], Some(other)) if !other.is_learner && other.name != old.name && !is_in_progress => {
            Err(format!(
                "--peer-urls belong to voting member {:x}; if it is the replacement, finish with {}",
                other.id,
                crate::session::hints::command_line(&format!("member remove {:x}", old.id))
            ))
        }
        ([old], _) => Ok(Some(old)),
        ([], new) if was_removed(new.map(|new| new.id)) => Ok(None),
        ([], _) => Err(format!(
            "no member has the name or ID {target}; if it was already removed, start the new \
             member with --join, or use member add --learner and member promote"
        )),
        _ => Err(format!("several members are named {target}; use the member ID")),
    }
}

impl Replacement<'_> {
    /// Takes steps until the replacement is complete. Retries a blocked step, without a time limit
    /// unless `--command-timeout` is given.
    fn run_to_completion(&mut self) -> Result<(), Exit> {
        let ctl = self.ctl;
        let started = Instant::now();
        let mut last_reason = String::new();

        loop {
            let reason = match ctl.block_on_quietly(self.step()) {
                Ok(true) => return Ok(()),
                Ok(false) => continue,
                Err(Blocked::Fail(exit)) => return Err(exit),
                Err(Blocked::Wait(reason)) => reason,
            };

            if ctl.is_timeout_given() && started.elapsed() >= ctl.timeout() {
                return Err(Exit::error(format!(
                    "timed out ({reason}); run the same command again to resume"
                )));
            }

            if reason != last_reason {
                eprint_line(format!("Waiting: {reason}"));
                last_reason = reason;
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
    }

    /// Takes the next step. Returns whether the replacement is complete.
    async fn step(&mut self) -> Result<bool, Blocked> {
        let members = list(&self.timed()).await?;
        let old = members.iter().find(|m| Some(m.id) == self.old);
        let new = members.iter().find(|m| has_any_peer_url(m, &self.urls));

        if let Some(old) = old.filter(|old| old.is_learner) {
            self.refuse_replica(old).await?;
        }

        // The old member goes first if it occupies the new URLs, or adds no fault tolerance.
        if let Some(old) = old {
            if new.is_some_and(|new| new.id == old.id) {
                self.free_urls(old).await?;
                return Ok(false);
            }

            let is_healthy_voter = !old.is_learner && self.is_healthy(old).await;
            if !is_healthy_voter {
                self.remove(old).await?;
                return Ok(false);
            }
        }

        // Make the new member a running voter.
        let Some(new) = new else {
            self.add().await?;
            return Ok(false);
        };
        if new.is_learner {
            self.promote(new, &members).await?;
            return Ok(false);
        }
        if !self.is_healthy(new).await {
            return Err(Blocked::Wait(format!(
                "member {:x} is not running, or is stalled",
                new.id
            )));
        }

        // Only now can an old member that is a running voter be removed.
        if let Some(old) = old {
            self.switch_over(old, new).await?;
            self.remove(old).await?;
            return Ok(false);
        }

        let urls = self.urls.join(",");
        self.report_member("done", new.id, &format!("is a running voter at {urls}"))?;
        Ok(true)
    }

    /// Prints a `step` that concerns member `id`. `predicate` completes the sentence about it.
    fn report_member(&self, step: &str, id: u64, predicate: &str) -> Result<(), Exit> {
        let fields = json!({"step": step, "id": format!("{id:x}")});
        report(self.ctl, fields, &format!("Member {id:x} {predicate}"))
    }

    fn timed(&self) -> Client {
        self.client.with_timeout(self.ctl.timeout().min(REQUEST_TIMEOUT))
    }

    /// Fails if `member` is a running replica, because a replacement always ends with a voter.
    async fn refuse_replica(&self, member: &pb::Member) -> Result<(), Blocked> {
        let Some((client, _)) = self.connect(member).await else { return Ok(()) };
        if !learner::is_replica(&client.with_timeout(PROBE_TIMEOUT)).await {
            return Ok(());
        }

        // A learner that has just been promoted returns the member list too.
        let members = list(&self.timed()).await?;
        if !members.iter().any(|now| now.id == member.id && now.is_learner) {
            return Ok(());
        }

        Err(Blocked::Fail(Exit::error(format!(
            "member {:x} is a replica and stays one, because this command only makes voters; a \
             replica needs only --replica and --join, and member remove for its predecessor",
            member.id
        ))))
    }

    /// Removes an old member that has the new member's peer URLs, once it is down.
    async fn free_urls(&mut self, old: &pb::Member) -> Result<(), Blocked> {
        let id = old.id;
        if self.by_name && self.connect(old).await.is_some() {
            self.old = None;
            let text = "is running and is kept; to replace it at the same URLs, stop it first";
            return Ok(self.report_member("kept", id, text)?);
        }

        if self.is_up(old).await {
            return Err(Blocked::Wait(format!(
                "member {id:x} is still running at these peer URLs; stop it, or choose other URLs"
            )));
        }

        self.remove(old).await
    }

    async fn remove(&self, old: &pb::Member) -> Result<(), Blocked> {
        self.timed().send(pb::MemberRemoveRequest { id: old.id }).await?;
        Ok(self.report_member("removed", old.id, "removed")?)
    }

    async fn add(&self) -> Result<(), Blocked> {
        let request = pb::MemberAddRequest { peer_ur_ls: self.urls.clone(), is_learner: true };
        let response = self.timed().send(request).await?;
        let added = response.member.unwrap_or_default();
        Ok(self.report_member("added", added.id, "added as a learner")?)
    }

    async fn promote(&mut self, new: &pb::Member, members: &[pb::Member]) -> Result<(), Blocked> {
        if new.client_ur_ls.is_empty() {
            self.print_settings(new, members)?;
        } else if self.is_healthy(new).await {
            self.refuse_replica(new).await?;

            // The server checks only the learner's log, which can be current although it is down.
            match learner::promote(&self.timed(), new.id).await {
                Ok(_) => return Ok(self.report_member("promoted", new.id, "promoted")?),
                Err(e) if e.is(&api::Error::LearnerNotReady) => {}
                // With `--join` or `--autopilot`, the learner may just have been promoted.
                Err(e) if e.is(&api::Error::MemberNotLearner) => return Ok(()),
                Err(e) => return Err(e.into()),
            }
        }

        let lag = learner::describe_lag(self.ctl, new.id).await;
        let reason = lag.unwrap_or_else(|| format!("learner {:x} has not caught up", new.id));
        Err(Blocked::Wait(reason))
    }

    fn print_settings(&mut self, new: &pb::Member, members: &[pb::Member]) -> Result<(), Exit> {
        if self.has_printed_settings {
            return Ok(());
        }
        self.has_printed_settings = true;

        let others = members.iter().filter(|m| m.id != new.id);
        let peers: Vec<&str> = others.flat_map(|m| &m.peer_ur_ls).map(String::as_str).collect();
        let peers = peers.join(",");

        let mut members = members.to_vec();
        // `--initial-cluster` would merge two members of the same name.
        for member in members.iter_mut().filter(|m| m.name == self.new_name) {
            member.name = format!("{:x}", member.id);
        }
        let added = pb::MemberAddResponse { header: None, member: Some(new.clone()), members };
        let urls = self.urls.join(",");

        let fields = json!({
            "step": "start",
            "id": format!("{:x}", new.id),
            "name": self.new_name,
            "join": peers,
            "initialCluster": cluster::initial_cluster(&added, &self.new_name),
            "initialAdvertisePeerURLs": urls,
        });
        let text = format!(
            "Start it with an empty data directory and --join={}, or with:\n{}",
            crate::output::text::shell_quoted(&peers),
            cluster::new_member_env(&added, &self.new_name, &urls).trim_end()
        );
        report(self.ctl, fields, &text)
    }

    /// Moves this command's connection and the leadership from `old` to `new`, so that the removal
    /// interrupts neither.
    async fn switch_over(&mut self, old: &pb::Member, new: &pb::Member) -> Result<(), Error> {
        if let Some((client, _)) = self.connect(new).await {
            self.client = client;
        }

        if let Some((client, is_leader)) = self.connect(old).await
            && is_leader
        {
            let request = pb::MoveLeaderRequest { target_id: new.id };
            client.with_timeout(REQUEST_TIMEOUT).send(request).await?;
        }
        Ok(())
    }

    /// Returns a client for `member` and whether it is the leader, if it responds at a client URL.
    async fn connect(&self, member: &pb::Member) -> Option<(Client, bool)> {
        for url in &member.client_ur_ls {
            let client = self.ctl.client.with_endpoint(url);
            let response = client.with_timeout(PROBE_TIMEOUT).send(pb::StatusRequest {}).await;
            if let Ok(status) = response
                && status.header.is_some_and(|header| header.member_id == member.id)
            {
                return Some((client, status.leader == member.id));
            }
        }
        None
    }

    /// Returns whether `member` is running. Its client URLs may be unreachable from this host, so
    /// it also counts if an endpoint is that member or has a peer connection to it.
    async fn is_up(&self, member: &pb::Member) -> bool {
        if self.connect(member).await.is_some() {
            return true;
        }

        let id = format!("{:x}", member.id);
        for endpoint in self.client.endpoints() {
            let Some(metrics) = self.metrics(endpoint).await else { continue };

            let peers = metrics.by_label("etcd_network_active_peers", "Remote");
            let mut running = peers.chain(metrics.by_label("etcd_server_id", "server_id"));
            if running.any(|(label, value)| label == id && value > 0.0) {
                return true;
            }
        }

        false
    }

    /// Returns whether `member` is running, and is not known to be stalled.
    async fn is_healthy(&self, member: &pb::Member) -> bool {
        // Under a Go etcd leader, only the member itself knows.
        let config = &self.ctl.context.config;
        let own_urls = member.client_ur_ls.iter().filter(|url| !config.is_downgrade(url));
        let urls = self.client.endpoints().iter().chain(own_urls);
        let pages = futures_util::future::join_all(urls.map(|url| self.metrics(url))).await;

        let is_stalled = pages.iter().flatten().any(|page| shows_stall(page, member.id));
        !is_stalled && self.is_up(member).await
    }

    async fn metrics(&self, endpoint: &str) -> Option<Metrics> {
        web::metrics(&self.ctl.context.config, endpoint, PROBE_TIMEOUT).await
    }
}

/// Returns whether member `id` is stalled. The report of a member without a leader may be outdated.
fn shows_stall(metrics: &Metrics, id: u64) -> bool {
    metrics.sum("etcd_server_has_leader") == Some(1.0) && metrics.stall_of(id).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupted_replacements_resume_and_mistyped_arguments_fail() {
        // Each voter has its position as its ID and peer URL.
        let find = |names: &[&str], target, url: &str| {
            let member = |(id, name): (u64, &&str)| pb::Member {
                id,
                name: (*name).into(),
                peer_ur_ls: vec![id.to_string()],
                ..Default::default()
            };
            let members: Vec<_> = (1..).zip(names).map(member).collect();
            find_old(&members, target, &[url.into()], |_| target == "z")
                .map(|old| old.map(|old| old.id))
        };

        assert_eq!(find(&["x", "y", "z"], "z", "3"), Ok(Some(3)));
        assert_eq!(find(&["x", "y", "z"], "2", "4"), Ok(Some(2)));
        assert_eq!(find(&["x", "y"], "z", "3"), Ok(None));
        assert_eq!(find(&["x", "y", "z", "z"], "z", "4"), Ok(Some(3)));
        assert_eq!(find(&["x", "y", "z", "w"], "z", "4"), Ok(Some(3)));
        assert!(find(&["x", "y"], "w", "2").unwrap_err().starts_with("no member"));
        assert!(find(&["x", "y"], "w", "4").unwrap_err().starts_with("no member"));
        assert!(find(&["x", "y", "z"], "w", "4").unwrap_err().starts_with("no member"));
        assert!(find(&["x", "y", "z"], "z", "1").unwrap_err().starts_with("--peer-urls belong"));
        assert!(find(&["x", "z", "z"], "z", "4").unwrap_err().starts_with("several"));
    }

    #[test]
    fn stall_counts_only_if_a_member_with_a_leader_reports_it() {
        let stall = r#"oxetcd_member_stalled{cause="wal",member_id="1f"} 1"#;
        for (has_leader, id, expected) in [(1, 0x1f, true), (1, 0x1, false), (0, 0x1f, false)] {
            let page = Metrics::parse(&format!("{stall}\netcd_server_has_leader {has_leader}"));
            assert_eq!(shows_stall(&page, id), expected);
        }
    }
}
