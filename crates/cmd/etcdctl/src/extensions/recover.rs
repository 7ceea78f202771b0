//! `cluster recover`: turns the survivors of a cluster that has lost its quorum into a new cluster.
//!
//! ```text
//! assess all members ─► report ─► confirm ─► recover the chosen one ─► let the others rejoin
//! ```
//! The members decide, and check each order again. This command adds what only a client can see:
//! a member that is running although its peers cannot reach it. Running it again resumes it.
//!
//! `cluster resume` is for a quorum that runs, but withholds its votes. It keeps the cluster.

use crate::output::Format;
use crate::session::globals::Ctl;
use crate::standard::kv::rpc_error;
use api::pb::etcdserverpb::{Member, ResponseHeader};
use api::pb::oxetcdpb::{AssessRequest, Assessment, Login, MemberReport, RecoverRequest};
use cli::{Call, Exit, Flag, eprint_line, print_line};
use client::{Code, Error};
use futures_util::future::join_all;
use serde_json::{Value, json};
use std::time::{Duration, Instant};

/// Flags of `cluster recover` and `cluster resume`.
pub static FLAGS: &[Flag] = &[
    Flag::switch("dry-run", "only report the survivors and what may be lost"),
    Flag::switch("yes", "do not ask for confirmation"),
];

/// Pause between two checks of a member that is restarting.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often an order is sent if its connection breaks.
const ORDER_ATTEMPTS: u32 = 3;
/// How long an order whose connection broke may still be on its way, or be checked by the member.
const ORDER_TRANSIT: Duration = Duration::from_secs(2);
/// How long a survivor may take to rejoin if its response is lost, before the command fails.
const REJOIN_WAIT: Duration = Duration::from_secs(60);
/// Maximum time for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A member that has responded at `endpoint`.
struct Respondent {
    endpoint: String,
    assessment: Assessment,
}

impl Respondent {
    fn cluster_id(&self) -> u64 {
        cluster_id(&self.assessment)
    }

    fn member_id(&self) -> u64 {
        self.assessment.header.unwrap_or_default().member_id
    }
}

fn cluster_id(assessment: &Assessment) -> u64 {
    assessment.header.unwrap_or_default().cluster_id
}

/// Returns each member of `assessment` with its report.
fn members(assessment: &Assessment) -> impl Iterator<Item = (&Member, &MemberReport)> {
    assessment.members.iter().filter_map(|report| Some((report.member.as_ref()?, report)))
}

/// Returns the name of the member `id`, or its ID if it has none.
fn name(assessment: &Assessment, id: u64) -> String {
    let named = members(assessment).find(|(member, _)| member.id == id && !member.name.is_empty());
    named.map_or_else(|| format!("{id:x}"), |(member, _)| member.name.clone())
}

/// Runs `cluster recover`.
pub fn run(call: &mut Call) -> Result<(), Exit> {
    if !call.args().is_empty() {
        return Err(Exit::arguments("cluster recover takes no arguments; use --endpoints"));
    }

    let ctl = Ctl::open_without_login(call)?;
    let recovery = Recovery::new(&ctl);

    // Find the survivors, and check that none of them objects to a recovery.
    eprint_line("Checking which members are running");
    let survivors = find_survivors(recovery.assess_all()?).map_err(Exit::error)?;
    let view = &survivors[0].assessment;
    recovery.say(describe_members(view))?;
    if let Some(blocked) = survivors.iter().find(|other| !other.assessment.obstacle.is_empty()) {
        return Err(Exit::error(format!("cannot recover: {}", blocked.assessment.obstacle)));
    }

    // Show the plan, and have it confirmed.
    let chosen = chosen_survivor(&survivors, view)?;
    let plan = match chosen {
        Some(chosen) => describe_loss(&chosen.assessment),
        None => describe_rejoin(view),
    };
    recovery.say(plan)?;
    if survivors.iter().any(|survivor| !survivor.assessment.moved_to.is_empty()) {
        recovery.say(format!("{}.", advise_move(&survivors)))?;
    }

    let is_dry_run = call.parsed.is_true("dry-run");
    let mut result = json!({
        "dryRun": is_dry_run,
        "members": members_json(view),
        "chosen": chosen.map(|chosen| chosen_json(&chosen.assessment)),
        "clusterID": (view.successor != 0).then(|| format!("{:x}", view.successor)),
        "revision": null,
    });
    if is_dry_run {
        return recovery.finish(&result);
    }
    if !call.parsed.is_true("yes") {
        confirm("recover")?;
    }

    // Start the new cluster if there is none yet, and have all other survivors join it.
    if let Some(chosen) = chosen {
        let header = recovery.start_new_cluster(chosen)?;
        result["clusterID"] = format!("{:x}", header.cluster_id).into();
        result["revision"] = header.revision.into();
    }

    let mut others = Vec::new();
    for survivor in &survivors {
        let is_chosen = chosen.is_some_and(|chosen| chosen.member_id() == survivor.member_id());
        if !is_chosen {
            recovery.rejoin(survivor)?;
            let name = name(&survivor.assessment, survivor.member_id());
            others.push(json!({"name": name, "rejoins": survivor.assessment.can_rejoin}));
        }
    }
    result["otherSurvivors"] = others.into();

    recovery.say(format!(
        "Start each other member with an empty data directory, and with --autopilot or --join. \
         Follow the progress with {}.",
        ctl.context.command_line("member list")
    ))?;
    recovery.finish(&result)
}

/// Runs `cluster resume`.
pub fn resume(call: &mut Call) -> Result<(), Exit> {
    if !call.args().is_empty() {
        return Err(Exit::arguments("cluster resume takes no arguments; use --endpoints"));
    }

    let ctl = Ctl::open_without_login(call)?;
    let recovery = Recovery { skips_go_members: true, ..Recovery::new(&ctl) };

    let respondents = recovery.assess_all()?;
    let (waiting, others): (Vec<_>, Vec<_>) =
        respondents.iter().partition(|member| !member.assessment.wait.is_empty());
    let Some(first) = waiting.first() else {
        if respondents.iter().all(|member| member.assessment.members.is_empty()) {
            return Err(Exit::error(
                "no member that responds has received the member list; add the client URL of a \
                 member that has data to --endpoints",
            ));
        }
        return Err(Exit::error(
            "no member that responds withholds its vote, so there is nothing to resume; if one has \
             never had a leader, its peers do not know its client URL, so add that to --endpoints",
        ));
    };

    let is_serving = |other: &&&Respondent| {
        other.cluster_id() == first.cluster_id() && other.assessment.leader != 0
    };
    if let Some(serving) = others.iter().find(is_serving) {
        return Err(Exit::error(format!(
            "{} has a leader, so resuming {} could split the cluster; it reports: {}",
            serving.endpoint, first.endpoint, first.assessment.wait
        )));
    }

    // Show what the members wait for, and have the loss confirmed. An empty one knows no names.
    let same_cluster = respondents.iter().filter(|other| other.cluster_id() == first.cluster_id());
    let best_informed = same_cluster.max_by_key(|other| other.assessment.members.len());
    let view = &best_informed.unwrap_or(first).assessment;
    recovery.say(describe_members(view))?;
    for member in &waiting {
        let name = name(view, member.member_id());
        recovery.say(format!("{name}: {}.", member.assessment.wait))?;
    }
    recovery.say(
        "These members go on with the data that they have. Writes that only others have are LOST, \
         even if they were acknowledged, and their revisions are used again. Stop any other \
         cluster that has taken their place first, or both will accept writes.",
    )?;

    let is_dry_run = call.parsed.is_true("dry-run");
    let describe = |member: &&Respondent| json!({"name": name(view, member.member_id()), "reason": member.assessment.wait});
    let result = json!({
        "dryRun": is_dry_run,
        "members": members_json(view),
        "waiting": Value::from_iter(waiting.iter().map(describe)),
    });
    if is_dry_run {
        return recovery.finish(&result);
    }
    if !call.parsed.is_true("yes") {
        confirm("resume")?;
    }

    for member in &waiting {
        let request = RecoverRequest { resume: true, ..recovery.order_for(member) };
        let call = async { recovery.client(&member.endpoint).send(request).await };
        ctl.block_on_quietly(call)
            .map_err(|e| Exit::error(format!("{}: {}", member.endpoint, e.message())))?;

        recovery.say(format!("{} has resumed.", name(view, member.member_id())))?;
    }
    recovery.finish(&result)
}

/// Returns the survivor that `view` has chosen to start the new cluster, or `None` if the cluster
/// has already been recovered. Fails if that survivor has not responded.
fn chosen_survivor<'a>(
    survivors: &'a [Respondent],
    view: &Assessment,
) -> Result<Option<&'a Respondent>, Exit> {
    let is_recovered = view.successor != 0;
    if is_recovered {
        return Ok(None);
    }

    match survivors.iter().find(|survivor| survivor.member_id() == view.chosen) {
        Some(chosen) => Ok(Some(chosen)),
        None => Err(Exit::error(format!(
            "{} is the most complete survivor, but does not respond at its client URLs; add it to \
             --endpoints",
            name(view, view.chosen)
        ))),
    }
}

/// Returns the `respondents` that have no leader, of which there is at least one. Fails if they are
/// not the connected remains of one cluster.
fn find_survivors(respondents: Vec<Respondent>) -> Result<Vec<Respondent>, String> {
    let Some(first) = respondents.iter().find(|r| r.assessment.leader == 0) else {
        return Err("the cluster has a leader, so there is nothing to recover".into());
    };
    let view = first.assessment.clone();

    for other in &respondents {
        let is_same_cluster = other.cluster_id() == first.cluster_id();
        let is_seen = members(&view)
            .any(|(m, report)| m.id == other.member_id() && report.problem.is_empty());

        if !is_same_cluster && other.cluster_id() != view.successor {
            return Err(format!(
                "{} and {} belong to different clusters; stop the member that does not belong \
                 here, or correct --endpoints",
                first.endpoint, other.endpoint
            ));
        }
        if is_same_cluster && other.assessment.leader != 0 {
            return Err(format!(
                "{} has a leader, so the cluster has a quorum; check the network of {}",
                other.endpoint, first.endpoint
            ));
        }
        if is_same_cluster && !is_seen && !other.assessment.moved_to.is_empty() {
            return Err(format!(
                "{} is running at a new address. {}",
                other.endpoint,
                advise_move(&respondents)
            ));
        }
        if is_same_cluster && !is_seen && view.obstacle.is_empty() {
            return Err(format!(
                "{} is running, but {} cannot reach its peer URL; repair the network between them",
                other.endpoint, first.endpoint
            ));
        }
    }

    Ok(respondents.into_iter().filter(|r| r.cluster_id() == cluster_id(&view)).collect())
}

/// Returns the remedy for `members` of which some have moved to new peer URLs.
fn advise_move(members: &[Respondent]) -> String {
    let new_urls = members.iter().map(|m| (m.member_id(), &m.assessment.moved_to[..]));
    format!(
        "Members that have only moved need no recovery: stop each, run {} with NAME=PEER-URL added \
         for any other member that has moved, and start it again",
        crate::output::text::readdress_command(new_urls)
    )
}

fn describe_members(view: &Assessment) -> String {
    let mut rows = Vec::new();
    for (member, report) in members(view) {
        let state = match report.problem.as_str() {
            "" => format!("log ends at term {}, index {}", report.last_term, report.last_index),
            problem => problem.to_owned(),
        };
        rows.push(vec![format!("{:x}", member.id), member.name.clone(), state]);
    }

    cli::table::draw(&["id", "name", "state"], &rows)
}

fn members_json(view: &Assessment) -> Value {
    let describe = |(member, report): (&Member, &MemberReport)| {
        let has_log = report.problem.is_empty();
        json!({
            "id": format!("{:x}", member.id),
            "name": member.name,
            "problem": (!has_log).then_some(&report.problem),
            "lastTerm": has_log.then_some(report.last_term),
            "lastIndex": has_log.then_some(report.last_index),
        })
    };
    members(view).map(describe).collect()
}

/// Describes the member that has made the assessment `chosen`, as the source of a recovery.
fn chosen_json(chosen: &Assessment) -> Value {
    let header = chosen.header.unwrap_or_default();
    json!({
        "id": format!("{:x}", header.member_id),
        "name": name(chosen, header.member_id),
        "revision": header.revision,
        "lostIndex": (chosen.lost_index != 0).then_some(chosen.lost_index),
    })
}

/// Describes the recovery from the member that has made the assessment `chosen`.
fn describe_loss(chosen: &Assessment) -> String {
    let header = chosen.header.unwrap_or_default();
    let source = name(chosen, header.member_id);
    let missing = members(chosen).filter(|(_, report)| !report.problem.is_empty());
    let missing: Vec<String> = missing.map(|(member, _)| name(chosen, member.id)).collect();

    let mut text = format!(
        "{source} is the most complete survivor. It becomes the only member of a new cluster, and \
         keeps its old files in member/damaged.\nIt has applied revision {}. Later writes that \
         never reached it are LOST, even if they were acknowledged.",
        header.revision
    );

    if chosen.lost_index != 0 {
        text += &format!(" Entries up to index {} are known to have existed.", chosen.lost_index);
    }
    text += "\nThe revision rises by one billion, so that all watchers must start over.";
    if !missing.is_empty() {
        text += &format!(
            "\nIf you can start {} with their data, do that instead. Once you have recovered, \
             never start them with that data, because they could continue the old cluster.",
            missing.join(", ")
        );
    }

    text
}

fn describe_rejoin(view: &Assessment) -> String {
    format!(
        "The cluster has already been recovered as {:x}. The remaining members of the old one set \
         their files aside and join it, if they have --autopilot or --join.\n\
         Writes that only they have remain only in those files.",
        view.successor
    )
}

/// Asks the operator to type `word`.
pub(crate) fn confirm(word: &str) -> Result<(), Exit> {
    eprint_line(format!("Type \"{word}\" to continue:"));
    let mut answer = String::new();
    let _ = std::io::stdin().read_line(&mut answer);

    if answer.trim() != word {
        return Err(Exit::error("not confirmed, so nothing has changed; in a script, pass --yes"));
    }
    Ok(())
}

fn is_connection_error(error: &Error) -> bool {
    matches!(error.code(), None | Some(Code::Unavailable | Code::DeadlineExceeded))
}

/// The connection to the members.
struct Recovery<'a> {
    ctl: &'a Ctl,
    login: Option<Login>,
    started: Instant,
    /// Whether a Go etcd member is left out, instead of failing the command.
    skips_go_members: bool,
}

impl Recovery<'_> {
    fn new(ctl: &Ctl) -> Recovery<'_> {
        let user = ctl.context.config.user.clone();
        let login = user.map(|(name, password)| Login { name, password });
        Recovery { ctl, login, started: Instant::now(), skips_go_members: false }
    }

    /// Prints text for the operator. With `-w json`, it goes to standard error, because the
    /// confirmation depends on it.
    fn say(&self, text: impl std::fmt::Display) -> Result<(), Exit> {
        if self.ctl.display.format != Format::Json {
            return print_line(text);
        }

        eprint_line(text);
        Ok(())
    }

    /// Prints `result` if the output format is JSON.
    fn finish(&self, result: &Value) -> Result<(), Exit> {
        if self.ctl.display.format == Format::Json { print_line(result) } else { Ok(()) }
    }

    /// Returns an order to `member` to become a new cluster.
    fn order_for(&self, member: &Respondent) -> RecoverRequest {
        RecoverRequest {
            login: self.login.clone(),
            cluster_id: member.cluster_id(),
            member_id: member.member_id(),
            ..RecoverRequest::default()
        }
    }

    fn client(&self, endpoint: &str) -> client::Client {
        // A member without a leader responds only 7 seconds after its start.
        let mut timeout = REQUEST_TIMEOUT;
        if self.ctl.is_timeout_given() {
            timeout = timeout.min(self.ctl.timeout());
        }

        self.ctl.client.with_endpoint(endpoint).with_timeout(timeout)
    }

    async fn assess(&self, endpoint: &str) -> Result<Assessment, Error> {
        self.client(endpoint).send(AssessRequest { login: self.login.clone() }).await
    }

    /// Assesses the members at the given endpoints, and then the others at their client URLs.
    fn assess_all(&self) -> Result<Vec<Respondent>, Exit> {
        let endpoints = self.ctl.client.endpoints();
        let mut respondents = Vec::new();
        let error = self.assess_each(endpoints, &mut respondents)?;

        // A member that has joined but has not heard from a leader knows nothing of its cluster.
        respondents.sort_by_key(|respondent| respondent.assessment.members.is_empty());
        let Some(first) = respondents.first() else {
            return Err(rpc_error(error.unwrap_or(Error::TIMED_OUT)));
        };

        let is_new = |member: &Member| respondents.iter().all(|r| r.member_id() != member.id);
        let others = members(&first.assessment).filter(|(member, _)| is_new(member));
        let mut urls: Vec<String> = others.flat_map(|(m, _)| m.client_ur_ls.clone()).collect();
        urls.retain(|url| !endpoints.contains(url));

        // The requests may carry the password, and the responses decide which data survives.
        let config = &self.ctl.context.config;
        for url in urls.extract_if(.., |url| config.is_downgrade(url)) {
            eprint_line(format!("Not checking {url}, because it does not use TLS"));
        }

        self.assess_each(&urls, &mut respondents)?;

        // Waiting for lost members takes long enough for the first assessments to be out of date.
        for respondent in &mut respondents {
            if let Ok(current) = self.ctl.block_on_quietly(self.assess(&respondent.endpoint)) {
                respondent.assessment = current;
            }
        }
        Ok(respondents)
    }

    /// Adds the members at `endpoints` to `respondents`. Returns the last connection error, if any.
    /// Fails if a member rejects the request, because it must not be taken for a lost one.
    fn assess_each(
        &self,
        endpoints: &[String],
        respondents: &mut Vec<Respondent>,
    ) -> Result<Option<Error>, Exit> {
        let calls = endpoints.iter().map(|endpoint| self.assess(endpoint));
        let results = self.ctl.block_on_quietly(async { join_all(calls).await });

        let mut last_error = None;
        for (endpoint, result) in endpoints.iter().zip(results) {
            match result {
                Ok(assessment) => {
                    let new = Respondent { endpoint: endpoint.clone(), assessment };
                    let ids = |r: &Respondent| (r.cluster_id(), r.member_id());
                    if respondents.iter().all(|known| ids(known) != ids(&new)) {
                        respondents.push(new);
                    }
                }
                Err(error) if error.code() == Some(Code::Unimplemented) => {
                    if self.skips_go_members {
                        last_error = Some(error);
                        continue;
                    }
                    return Err(Exit::error(format!(
                        "{endpoint} is running, but is not an oxetcd member; if it runs Go etcd, \
                         stop the survivors and run etcdutl recover"
                    )));
                }
                Err(error) if !is_connection_error(&error) => {
                    return Err(Exit::error(format!("{endpoint}: {}", error.message())));
                }
                Err(error) => last_error = Some(error),
            }
        }
        Ok(last_error)
    }

    /// Makes `chosen` a new cluster, and returns the header of its first response.
    fn start_new_cluster(&self, chosen: &Respondent) -> Result<ResponseHeader, Exit> {
        let name = name(&chosen.assessment, chosen.member_id());
        let is_old_cluster = |current: &Assessment| cluster_id(current) == chosen.cluster_id();

        self.deliver_order(chosen, false)?;
        eprint_line(format!("Waiting for {name} to copy its database and restart"));
        let outcome = self.wait_for(chosen, None, |current| {
            if is_old_cluster(current) { !current.is_pending } else { current.leader != 0 }
        })?;

        if is_old_cluster(&outcome) {
            return Err(Exit::error(format!(
                "{name} has not been recovered, and still has its old files; see its log"
            )));
        }

        let header = outcome.header.unwrap_or_default();
        self.say(format!(
            "{name} now serves cluster {:x} at revision {}.",
            header.cluster_id, header.revision
        ))?;
        Ok(header)
    }

    fn rejoin(&self, survivor: &Respondent) -> Result<(), Exit> {
        let name = name(&survivor.assessment, survivor.member_id());
        if !survivor.assessment.can_rejoin {
            return self.say(format!(
                "{name} has neither --autopilot nor --join. Stop it, and move its data directory \
                 away."
            ));
        }

        self.wait_for(survivor, None, |current| current.successor != 0)?;
        self.deliver_order(survivor, true)?;
        self.say(format!("{name} sets its files aside and rejoins."))
    }

    /// Sends an order until the member has responded, or has appeared in the new cluster.
    fn deliver_order(&self, to: &Respondent, rejoin: bool) -> Result<(), Exit> {
        let has_moved = |current: &Assessment| cluster_id(current) != to.cluster_id();

        // An order without a response may not have arrived. Sending it again is harmless.
        let mut attempts = 1;
        while !self.send_recover_request(to, rejoin, attempts < ORDER_ATTEMPTS)? {
            let name = name(&to.assessment, to.member_id());
            eprint_line(format!("Checking whether {name} has accepted the order"));

            let sent = Instant::now();
            let deadline = rejoin.then(|| sent + REJOIN_WAIT);
            let outcome = self.wait_for(to, deadline, |current| {
                has_moved(current) || !current.is_pending && sent.elapsed() >= ORDER_TRANSIT
            })?;
            if has_moved(&outcome) {
                break;
            }
            attempts += 1;
        }
        Ok(())
    }

    /// Sends an order, and returns whether it got a response. A lost connection is an error unless
    /// the caller `may_retry`.
    fn send_recover_request(
        &self,
        to: &Respondent,
        rejoin: bool,
        may_retry: bool,
    ) -> Result<bool, Exit> {
        let request = RecoverRequest { rejoin, ..self.order_for(to) };

        let call = async { self.client(&to.endpoint).send(request).await };
        match self.ctl.block_on_quietly(call) {
            Ok(_) => Ok(true),
            Err(error) if error.message().starts_with("cannot recover") => {
                Err(Exit::error(error.message()))
            }
            // The member restarts soon after it accepts the order, and its response may be lost.
            Err(error) if may_retry && error.code() == Some(Code::Unavailable) => Ok(false),
            Err(error) => Err(Exit::error(format!(
                "{} may or may not have accepted the order ({error}); run the command again",
                to.endpoint
            ))),
        }
    }

    /// Polls `member` until its assessment `is_final`. Fails after `deadline`.
    fn wait_for(
        &self,
        member: &Respondent,
        deadline: Option<Instant>,
        is_final: impl Fn(&Assessment) -> bool,
    ) -> Result<Assessment, Exit> {
        loop {
            let result = self.ctl.block_on_quietly(self.assess(&member.endpoint));
            if let Ok(assessment) = result
                && is_final(&assessment)
            {
                return Ok(assessment);
            }

            let is_late = deadline.is_some_and(|deadline| Instant::now() >= deadline);
            if is_late
                || self.ctl.is_timeout_given() && self.started.elapsed() >= self.ctl.timeout()
            {
                return Err(Exit::error(format!(
                    "timed out waiting for {}; run the same command again to resume",
                    member.endpoint
                )));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns member `id` of a cluster of three, which reaches the members in `reached`.
    fn respondent(cluster_id: u64, id: u64, reached: &[u64]) -> Respondent {
        let report = |id| MemberReport {
            member: Some(Member { id, ..Member::default() }),
            problem: if reached.contains(&id) { String::new() } else { "does not respond".into() },
            ..MemberReport::default()
        };
        let assessment = Assessment {
            header: Some(ResponseHeader { cluster_id, member_id: id, ..Default::default() }),
            members: (1..=3).map(report).collect(),
            ..Assessment::default()
        };

        Respondent { endpoint: format!("m{id}"), assessment }
    }

    fn outcome(respondents: Vec<Respondent>) -> String {
        find_survivors(respondents).map_or_else(|e| e, |found| format!("{} found", found.len()))
    }

    #[test]
    fn partition_is_not_taken_for_a_lost_quorum() {
        let isolated = || respondent(7, 1, &[1]);
        let mut follower = respondent(7, 2, &[2, 3]);
        follower.assessment.leader = 3;

        assert_eq!(outcome(vec![isolated()]), "1 found");
        assert!(outcome(vec![isolated(), follower]).starts_with("m2 has a leader"));
        assert!(outcome(vec![isolated(), respondent(7, 2, &[2])]).starts_with("m2 is running"));
    }

    #[test]
    fn only_the_successor_may_have_another_cluster_id() {
        let recovered = || {
            let mut recovered = respondent(8, 1, &[1]);
            recovered.assessment.leader = 1;
            recovered
        };
        let mut left_behind = respondent(7, 2, &[2]);
        left_behind.assessment.successor = 8;

        assert_eq!(outcome(vec![recovered(), left_behind]), "1 found");
        assert!(outcome(vec![recovered(), respondent(7, 2, &[2])]).contains("different clusters"));
        assert!(outcome(vec![recovered()]).contains("nothing to recover"));
    }
}
