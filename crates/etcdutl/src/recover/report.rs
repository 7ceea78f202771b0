//! The report that `recover` prints before it creates anything.

use super::{Finding, Found};
use crate::standing::Standing;
use crate::{Format, table};
use cobra::{Exit, print_line, tell};

/// Finds the entries of `other` that are missing from `best` or conflict with it. Returns their count, first index and last index.
fn lacking(best: &Standing, other: &Standing) -> Option<(usize, u64, u64)> {
    // Entries covered by the raft snapshot of `best` are not compared.
    let differs = |index: u64, term: u64| index > best.snapshot.1 && best.term_at(index) != Some(term);
    let others: Vec<u64> =
        other.entries.iter().filter(|entry| differs(entry.index, entry.term)).map(|entry| entry.index).collect();
    Some((others.len(), *others.first()?, *others.last()?))
}

/// Returns whether `other` ends before the raft snapshot of `best`, so that their logs cannot be compared.
fn is_far_behind(best: &Standing, other: &Standing) -> bool {
    other.last().1 < best.snapshot.1
}

fn remark(finding: &Finding, at: usize) -> String {
    let (Some(best), Some(Found { standing: Ok(here), .. })) = (finding.best(), finding.found.get(at)) else {
        return "unusable".into();
    };
    let mut words = Vec::new();
    if at == 0 {
        words.push("most up to date".to_owned());
    } else if here.last() == best.last() {
        words.push("equally up to date".to_owned());
    } else if is_far_behind(best, here) {
        words.push("far behind".to_owned());
    }
    if let Some((count, first, last)) = lacking(best, here) {
        words.push(format!("has {count} entries not in the first directory, indexes {first} to {last}"));
    }
    if let Some(damage) = &here.damage {
        words.push(format!("WAL is damaged: indexes {} to {} are missing", here.last().1 + 1, damage.commit));
    }
    match best.members.get(&here.member) {
        None => words.push("was removed from the cluster".to_owned()),
        Some(member) if member.is_learner => words.push("is a learner".to_owned()),
        Some(_) => {}
    }
    words.join("; ")
}

const HEADERS: [&str; 10] =
    ["", "data dir", "member id", "name", "term", "index", "commit", "applied", "revision", "remark"];

fn cells(finding: &Finding, at: usize) -> Vec<String> {
    let found = &finding.found[at];
    let mut cells = vec![(at + 1).to_string(), found.dir.clone()];
    match &found.standing {
        Err(why) => {
            cells.resize(HEADERS.len() - 1, String::new());
            cells.push(format!("unusable: {why}"));
        }
        Ok(standing) => {
            let ((term, index), name) = (standing.last(), standing.name().to_owned());
            cells.extend([format!("{:x}", standing.member), name, term.to_string(), index.to_string()]);
            let numbers = [standing.state.commit.to_string(), standing.applied.to_string()];
            cells.extend(numbers.into_iter().chain([standing.revision.to_string(), remark(finding, at)]));
        }
    }
    cells
}

/// Describes each damaged WAL and the entries that it has lost. Such a directory does not count toward the quorum.
fn damages(finding: &Finding) -> String {
    let Some((_, best)) = finding.best().map(Standing::last) else { return String::new() };
    let mut text = String::new();
    for found in &finding.found {
        let Ok(Standing { damage: Some(damage), .. }) = &found.standing else { continue };
        text += &format!(
            " {} does not count toward the quorum: its WAL is damaged or was truncated by a power failure ({} at offset {}), and entries up to index {} were committed.",
            found.dir,
            damage.path.display(),
            damage.offset,
            damage.commit
        );
        if damage.commit > best {
            text += &format!(" Indexes {} to {} would be lost.", best + 1, damage.commit);
        }
    }
    text
}

/// Describes what data the recovery would lose.
fn loss(finding: &Finding) -> String {
    let Some(best) = finding.best() else { return "No directory can be used.".into() };
    let (Finding { voters, present, .. }, (term, index)) = (finding, best.last());
    let missing = voters.saturating_sub(*present);
    let damages = damages(finding);
    let (whole, gone) = if damages.is_empty() { ("", "missing") } else { (" with an intact WAL", "missing or damaged") };
    let mut text = match finding.is_quorum() {
        true => format!(
            "{present} of {voters} voters are present{whole} (quorum): the first directory has all acknowledged writes."
        ),
        false => format!(
            "{present} of {voters} voters are present{whole} (no quorum, {missing} {gone}): any writes acknowledged after term {term}, index {index} would be lost."
        ),
    };
    text += &damages;
    let lacked = finding.found.iter().skip(1).filter_map(|found| {
        let (count, first, last) = lacking(best, found.standing.as_ref().ok()?)?;
        Some(format!(" {} has {count} entries, indexes {first} to {last}, that would be discarded", found.dir))
    });
    let why = match finding.is_quorum() {
        true => ": they were never committed.",
        false => ": a later leader replaced them, so they were never committed.",
    };
    lacked.for_each(|lacked| text += &(lacked + why));
    if present < voters && best.entries.iter().any(|entry| entry.index > best.state.commit) {
        let unknown = index - best.state.commit;
        text += &format!(
            " The last {unknown} entries of the first directory may not have been committed. They would be kept, because the commit index in a WAL can lag."
        );
    }
    text
}

/// Prints the report.
pub fn print(finding: &Finding, format: Format) -> Result<(), Exit> {
    let rows: Vec<Vec<String>> = (0..finding.found.len()).map(|at| cells(finding, at)).collect();
    match format {
        Format::Simple => {
            let line = |row: &Vec<String>| format!("{}\n", row.join(", "));
            print_line(rows.iter().map(line).collect::<String>() + &loss(finding))
        }
        Format::Table => print_line(table::draw(&HEADERS, &rows) + &loss(finding)),
        Format::Json => print_line(json(finding)),
        Format::Fields => Err(Exit::feature("fields not supported as output format")),
        Format::Protobuf => Err(Exit::feature("protobuf not supported as output format")),
    }
}

fn json(finding: &Finding) -> String {
    let directory = |at: usize| {
        let found = &finding.found[at];
        let mut shown = match &found.standing {
            Err(why) => serde_json::json!({"dataDir": found.dir, "error": why}),
            Ok(standing) => serde_json::json!({
                "dataDir": found.dir,
                "clusterID": standing.cluster,
                "memberID": standing.member,
                "name": standing.name(),
                "term": standing.last().0,
                "index": standing.last().1,
                "commit": standing.state.commit,
                "applied": standing.applied,
                "revision": standing.revision,
                "remark": remark(finding, at),
            }),
        };
        if let Some(wal_dir) = &found.wal_dir {
            shown["walDir"] = wal_dir.as_str().into();
        }
        shown
    };
    serde_json::json!({
        "directories": (0..finding.found.len()).map(directory).collect::<Vec<_>>(),
        "voters": finding.voters,
        "present": finding.present,
        "quorum": finding.is_quorum(),
        "loss": loss(finding),
    })
    .to_string()
}

/// Prints the commands that complete the recovery.
pub fn next(finding: &Finding) {
    let (Some(best), Some(found)) = (finding.best(), finding.found.first()) else { return };
    let name = if best.name().is_empty() { "default" } else { best.name() };
    tell(format!(
        "No files were written. To create a new cluster, run: etcdutl recover {} --data-dir NEW-DIR --name {name} --initial-cluster {name}=URL --initial-advertise-peer-urls URL --bump-revision 1000000000 --mark-compacted\nThen start etcd with that --data-dir and --name, and use etcdctl member add to add the other members with empty data directories.",
        found.typed()
    ));
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::raft::{Entry, HardState};
    use disk::{SimDisk, SimOptions};
    use std::collections::BTreeMap;
    use std::path::Path;

    /// Builds one member of a three-member cluster, with entries of the given terms and the given commit index.
    fn standing(member: u64, terms: &[u64], commit: u64) -> Found {
        let disk = SimDisk::new(SimOptions { seed: 1, capacity: u64::MAX });
        let db = bolt::Db::open(disk.shared(), Path::new("/db"), bolt::Options::default()).unwrap();
        let entry = |(index, term): (u64, &u64)| Entry { index, term: *term, ..Entry::default() };
        let members: BTreeMap<_, _> = (1..4).map(|id| (id, store::Member { id, ..store::Member::default() })).collect();
        let dir = format!("m{member}");
        let standing = Standing {
            dir: Path::new(&dir).to_owned(),
            member,
            cluster: 9,
            state: HardState { term: 9, vote: 0, commit },
            snapshot: (0, 0),
            entries: (1..).zip(terms).map(entry).collect(),
            damage: None,
            applied: 1,
            revision: 1,
            members,
            db,
        };
        Found { dir, wal_dir: None, standing: Ok(standing) }
    }

    fn finding(found: Vec<Found>) -> Finding {
        let present = found.len();
        Finding { found, voters: 3, present }
    }

    #[test]
    fn entries_that_a_later_leader_replaced_are_told() {
        // Member 2 was an isolated leader in term 2. Member 1 has the entry from the leader of term 3.
        let finding = finding(vec![standing(1, &[1, 1, 3], 3), standing(2, &[1, 1, 2, 2, 2], 2)]);
        assert_eq!(remark(&finding, 0), "most up to date");
        assert_eq!(remark(&finding, 1), "has 3 entries not in the first directory, indexes 3 to 5");
        assert_eq!(
            loss(&finding),
            "2 of 3 voters are present (quorum): the first directory has all acknowledged writes. m2 has 3 entries, indexes 3 to 5, that would be discarded: they were never committed."
        );
    }

    #[test]
    fn without_a_quorum_what_the_others_had_is_lost() {
        let finding = finding(vec![standing(1, &[1, 1, 1], 1)]);
        let text = loss(&finding);
        assert!(
            text.starts_with("1 of 3 voters are present (no quorum, 2 missing): ")
        );
        assert!(
            text.contains("after term 1, index 3 would be lost. The last 2 entries of the first directory may not"),
            "{text}"
        );
    }

    #[test]
    fn a_damaged_log_does_not_count_and_what_it_lacks_is_named() {
        let mut damaged = standing(1, &[1, 1, 1], 3);
        let damage = wal::Behind { path: "m1/0.wal".into(), offset: 640, commit: 5 };
        damaged.standing.as_mut().unwrap().damage = Some(damage);
        let mut finding = Finding { found: vec![damaged], voters: 1, present: 0 };
        assert_eq!(remark(&finding, 0), "most up to date; WAL is damaged: indexes 4 to 5 are missing");
        assert_eq!(
            loss(&finding),
            "0 of 1 voters are present with an intact WAL (no quorum, 1 missing or damaged): any writes acknowledged after term 1, index 3 would be lost. m1 does not count toward the quorum: its WAL is damaged or was truncated by a power failure (m1/0.wal at offset 640), and entries up to index 5 were committed. Indexes 4 to 5 would be lost."
        );
        // Nothing is lost if another member has those entries.
        finding.found.insert(0, standing(2, &[1; 5], 5));
        assert!(loss(&finding).ends_with("entries up to index 5 were committed."), "{}", loss(&finding));
    }

    #[test]
    fn who_has_as_much_lacks_nothing() {
        let finding = finding(vec![standing(1, &[1, 2], 2), standing(2, &[1, 2], 1), standing(3, &[1], 1)]);
        assert_eq!((remark(&finding, 1), remark(&finding, 2)), ("equally up to date".into(), String::new()));
        assert!(!loss(&finding).contains("discarded"));
    }
}
