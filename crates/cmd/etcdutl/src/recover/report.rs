//! The report that `recover` prints before it creates anything.

use super::{Assessment, Candidate};
use crate::Format;
use crate::member_state::MemberState;
use api::{LogIndex, Term};
use cli::{Exit, eprint_line, print_line};

/// Finds the entries of `other` that are missing from `best` or conflict with it. Returns their
/// count, first index and last index.
fn divergent_entries(
    best: &MemberState,
    other: &MemberState,
) -> Option<(usize, LogIndex, LogIndex)> {
    // Skip entries up to the raft snapshot of `best`, because `best` has no log entries there to
    // compare them with.
    let (_, snapshot_index) = best.snapshot;
    let differs =
        |index: LogIndex, term: Term| index > snapshot_index && best.term_at(index) != Some(term);

    let indexes: Vec<LogIndex> = other
        .entries
        .iter()
        .filter(|entry| differs(entry.index, entry.term))
        .map(|entry| entry.index)
        .collect();
    Some((indexes.len(), *indexes.first()?, *indexes.last()?))
}

/// Returns whether `other` ends before the raft snapshot of `best`, so that their logs cannot be
/// compared.
fn is_far_behind(best: &MemberState, other: &MemberState) -> bool {
    let (_, last_index) = other.last();
    let (_, snapshot_index) = best.snapshot;
    last_index < snapshot_index
}

fn remark(assessment: &Assessment, at: usize) -> String {
    let (Some(best), Some(Candidate { state: Ok(state), .. })) =
        (assessment.best(), assessment.candidates.get(at))
    else {
        return "unusable".into();
    };

    let mut remarks = Vec::new();
    if at == 0 {
        remarks.push("most up to date".to_owned());
    } else if state.last() == best.last() {
        remarks.push("equally up to date".to_owned());
    } else if is_far_behind(best, state) {
        remarks.push("far behind".to_owned());
    }

    if let Some((count, first, last)) = divergent_entries(best, state) {
        remarks.push(format!(
            "has {count} entries not in the most up-to-date directory, indexes {first} to {last}"
        ));
    }

    if let Some(damage) = &state.damage {
        let (_, last_index) = state.last();
        remarks.push(format!(
            "WAL is damaged: indexes {} to {} are missing",
            last_index + 1,
            damage.commit
        ));
    }
    if state.has_lost_entries && state.damage.is_none() {
        remarks.push("has lost entries, and does not count toward the quorum".to_owned());
    }

    for opponent in state.provenance.evidence.disputed.keys() {
        remarks.push(format!("DISPUTES the data of member {opponent:x}; one of the two is wrong"));
    }
    match best.members.get(&state.member_id) {
        None => remarks.push("was removed from the cluster".to_owned()),
        Some(member) if member.is_learner => remarks.push("is a learner".to_owned()),
        Some(_) => {}
    }

    remarks.join("; ")
}

const HEADERS: [&str; 10] = [
    "",
    "data dir",
    "member id",
    "name",
    "term",
    "index",
    "commit",
    "applied",
    "revision",
    "remark",
];

fn cells(assessment: &Assessment, at: usize) -> Vec<String> {
    let candidate = &assessment.candidates[at];
    let mut cells = vec![(at + 1).to_string(), candidate.dir.clone()];

    match &candidate.state {
        Err(reason) => {
            cells.resize(HEADERS.len() - 1, String::new());
            cells.push(format!("unusable: {reason}"));
        }
        Ok(state) => {
            let (term, index) = state.last();
            cells.extend([
                format!("{:x}", state.member_id),
                cli::masked(state.name()),
                term.to_string(),
                index.to_string(),
                state.hard_state.commit.to_string(),
                state.applied.to_string(),
                state.revision.to_string(),
                remark(assessment, at),
            ]);
        }
    }
    cells
}

/// Describes each damaged WAL and the entries that it has lost. Such a directory does not count
/// toward the quorum.
fn describe_damage(assessment: &Assessment) -> String {
    let Some(best) = assessment.best() else { return String::new() };
    let (_, last_index) = best.last();

    let mut text = String::new();
    for candidate in &assessment.candidates {
        let Ok(MemberState { damage: Some(damage), .. }) = &candidate.state else { continue };

        text += &format!(
            " {} does not count toward the quorum: its WAL is damaged or was truncated by a power \
             failure ({} at offset {}), and entries up to index {} were committed.",
            candidate.dir,
            damage.path.display(),
            damage.offset,
            damage.commit
        );
        if damage.commit > last_index {
            text += &format!(" Indexes {} to {} would be lost.", last_index + 1, damage.commit);
        }
    }
    text
}

/// Describes what data the recovery would lose.
fn describe_loss(assessment: &Assessment) -> String {
    let Some(best) = assessment.best() else { return "No directory can be used.".into() };
    let Assessment { voters, present, .. } = assessment;
    let (term, index) = best.last();

    // Say whether acknowledged writes can be missing.
    let missing = voters.saturating_sub(*present);
    let damages = describe_damage(assessment);
    let (intact, absent) = if damages.is_empty() {
        ("", "missing")
    } else {
        (" with an intact WAL", "missing or damaged")
    };

    let mut text = match assessment.is_quorum() {
        true => format!(
            "{present} of {voters} voters are present{intact} (quorum): the most up-to-date \
             directory has all acknowledged writes."
        ),
        false => format!(
            "{present} of {voters} voters are present{intact} (no quorum, {missing} {absent}): \
             any writes acknowledged after term {term}, index {index} would be lost."
        ),
    };
    text += &damages;

    // List the entries that only other directories have.
    let reason = match assessment.is_quorum() {
        true => ": they were never committed.",
        false => ": a later leader replaced them, so they were never committed.",
    };
    for candidate in assessment.candidates.iter().skip(1) {
        let Ok(state) = &candidate.state else { continue };
        let Some((count, first, last)) = divergent_entries(best, state) else { continue };
        text += &format!(
            " {} has {count} entries, indexes {first} to {last}, that would be discarded{reason}",
            candidate.dir
        );
    }

    // Mention the entries that are kept although they may be uncommitted.
    let commit = best.hard_state.commit;
    if present < voters && best.entries.iter().any(|entry| entry.index > commit) {
        text += &format!(
            " Entries after index {commit} in the most up-to-date directory may not have been \
             committed. They would be kept, because the commit index in a WAL can lag."
        );
    }
    text
}

/// Prints the report.
pub fn print(assessment: &Assessment, format: Format) -> Result<(), Exit> {
    let rows: Vec<Vec<String>> =
        (0..assessment.candidates.len()).map(|at| cells(assessment, at)).collect();

    match format {
        Format::Simple => {
            let line = |row: &Vec<String>| format!("{}\n", row.join(", "));
            let lines: String = rows.iter().map(line).collect();
            print_line(lines + &describe_loss(assessment))
        }
        Format::Table => print_line(cli::table::draw(&HEADERS, &rows) + &describe_loss(assessment)),
        Format::Json => print_line(json(assessment)),
        Format::Fields => Err(Exit::feature("fields not supported as output format")),
        Format::Protobuf => Err(Exit::feature("protobuf not supported as output format")),
    }
}

fn json(assessment: &Assessment) -> String {
    let directory = |at: usize| {
        let candidate = &assessment.candidates[at];
        let mut object = match &candidate.state {
            Err(reason) => serde_json::json!({"dataDir": candidate.dir, "error": reason}),
            Ok(state) => {
                let (term, index) = state.last();
                serde_json::json!({
                    "dataDir": candidate.dir,
                    "clusterID": state.cluster_id,
                    "memberID": state.member_id,
                    "name": state.name(),
                    "term": term,
                    "index": index,
                    "commit": state.hard_state.commit,
                    "applied": state.applied,
                    "revision": state.revision,
                    "remark": remark(assessment, at),
                })
            }
        };
        if let Some(wal_dir) = &candidate.wal_dir {
            object["walDir"] = wal_dir.as_str().into();
        }
        object
    };

    let directories: Vec<_> = (0..assessment.candidates.len()).map(directory).collect();
    serde_json::json!({
        "directories": directories,
        "voters": assessment.voters,
        "present": assessment.present,
        "quorum": assessment.is_quorum(),
        "loss": describe_loss(assessment),
    })
    .to_string()
}

/// Prints the commands that complete the recovery.
pub fn print_next_steps(assessment: &Assessment) {
    let (Some(best), Some(candidate)) = (assessment.best(), assessment.candidates.first()) else {
        return;
    };

    let name = crate::shell_quoted(if best.name().is_empty() { "default" } else { best.name() });
    eprint_line(format!(
        "No files were written. To create a new cluster, run: etcdutl recover {} --data-dir \
         NEW-DIR --name {name} --initial-cluster {name}=URL --initial-advertise-peer-urls URL \
         --bump-revision 1000000000 --mark-compacted\nThen start etcd with that --data-dir and \
         --name, and start the other members with empty data directories and --join. To reuse this \
         data directory instead, pass only --in-place.",
        crate::shell_quoted(candidate.to_arg())
    ));
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::raft::{Entry, HardState};
    use api::{ClusterId, MemberId, Revision};
    use disk::{SimDisk, SimOptions};
    use std::collections::BTreeMap;
    use std::path::Path;

    /// Builds one member of a three-member cluster, with entries of the given terms and the given
    /// commit index.
    fn new_candidate(member: u64, terms: &[u64], commit: u64) -> Candidate {
        let disk = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
        let db = bolt::Db::open(disk.shared(), Path::new("/db"), bolt::Options::default()).unwrap();

        let entry = |(index, term): (u64, &u64)| Entry {
            index: LogIndex(index),
            term: Term(*term),
            ..Entry::default()
        };
        let members: BTreeMap<_, _> = (1..4)
            .map(|id| {
                (MemberId(id), store::Member { id: MemberId(id), ..store::Member::default() })
            })
            .collect();

        let dir = format!("m{member}");
        let state = MemberState {
            provenance: Default::default(),
            has_lost_entries: false,
            dir: Path::new(&dir).to_owned(),
            member_id: MemberId(member),
            cluster_id: ClusterId(9),
            hard_state: HardState { term: Term(9), vote: MemberId::NONE, commit: LogIndex(commit) },
            snapshot: (Term(0), LogIndex(0)),
            entries: (1..).zip(terms).map(entry).collect(),
            damage: None,
            applied: LogIndex(1),
            revision: Revision(1),
            members,
            db,
        };
        Candidate { dir, wal_dir: None, state: Ok(state) }
    }

    fn new_assessment(candidates: Vec<Candidate>) -> Assessment {
        let present = candidates.len();
        Assessment { candidates, voters: 3, present }
    }

    #[test]
    fn entries_replaced_by_later_leader_are_reported() {
        // Member 2 was an isolated leader in term 2. Member 1 has the entry from the leader of
        // term 3.
        let assessment = new_assessment(vec![
            new_candidate(1, &[1, 1, 3], 3),
            new_candidate(2, &[1, 1, 2, 2, 2], 2),
        ]);

        assert_eq!(remark(&assessment, 0), "most up to date");
        assert_eq!(
            remark(&assessment, 1),
            "has 3 entries not in the most up-to-date directory, indexes 3 to 5"
        );
        assert_eq!(
            describe_loss(&assessment),
            "2 of 3 voters are present (quorum): the most up-to-date directory has all \
             acknowledged writes. m2 has 3 entries, indexes 3 to 5, that would be discarded: they \
             were never committed."
        );
    }

    #[test]
    fn possible_loss_is_reported_without_quorum() {
        let assessment = new_assessment(vec![new_candidate(1, &[1, 1, 1], 1)]);

        let text = describe_loss(&assessment);
        assert!(text.starts_with("1 of 3 voters are present (no quorum, 2 missing): "));
        assert!(
            text.contains(
                "after term 1, index 3 would be lost. Entries after index 1 in the most \
                 up-to-date directory may not"
            ),
            "{text}"
        );
    }

    #[test]
    fn damaged_wal_is_reported_and_excluded_from_quorum() {
        let mut damaged = new_candidate(1, &[1, 1, 1], 3);
        let damage = wal::TornRecord { path: "m1/0.wal".into(), offset: 640, commit: LogIndex(5) };
        damaged.state.as_mut().unwrap().damage = Some(damage);
        let mut assessment = Assessment { candidates: vec![damaged], voters: 1, present: 0 };

        assert_eq!(
            remark(&assessment, 0),
            "most up to date; WAL is damaged: indexes 4 to 5 are missing"
        );
        assert_eq!(
            describe_loss(&assessment),
            "0 of 1 voters are present with an intact WAL (no quorum, 1 missing or damaged): any \
             writes acknowledged after term 1, index 3 would be lost. m1 does not count toward \
             the quorum: its WAL is damaged or was truncated by a power failure (m1/0.wal at \
             offset 640), and entries up to index 5 were committed. Indexes 4 to 5 would be lost."
        );

        // Entries 4 and 5, which the damaged WAL lacks, are not reported as lost once member 2's
        // directory supplies them.
        assessment.candidates.insert(0, new_candidate(2, &[1; 5], 5));
        assert!(
            describe_loss(&assessment).ends_with("entries up to index 5 were committed."),
            "{}",
            describe_loss(&assessment)
        );
    }

    #[test]
    fn matching_logs_have_no_discarded_entries() {
        let assessment = new_assessment(vec![
            new_candidate(1, &[1, 2], 2),
            new_candidate(2, &[1, 2], 1),
            new_candidate(3, &[1], 1),
        ]);

        assert_eq!(
            (remark(&assessment, 1), remark(&assessment, 2)),
            ("equally up to date".into(), String::new())
        );
        assert!(!describe_loss(&assessment).contains("discarded"));
    }
}
