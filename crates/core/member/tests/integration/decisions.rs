//! Checks the decision of a start for every combination of facts, against the promises that the
//! table must keep.

use api::{LogIndex, LogPosition, Term};
use member::decision::{Backend, Decision, Doubt, Facts, Log, Remedy};

const FLOOR: LogPosition = LogPosition { term: Term(3), index: LogIndex(40) };
const RESYNCING: Doubt = Doubt::Resyncing(FLOOR);

fn all_facts() -> Vec<Facts> {
    use Backend::*;

    let mut all = Vec::new();
    for backend in [Matches, Missing, Installing, Behind, Ahead, Overtaking, Unusable, Foreign] {
        for log in [Log::Intact, Log::LostEnd, Log::LostMiddle] {
            for doubt in [Doubt::None, Doubt::Diverged, RESYNCING, Doubt::Undone] {
                for flags in 0..8 {
                    let [is_sole_voter, is_forced, has_autopilot] =
                        [1, 2, 4].map(|bit| flags & bit != 0);
                    all.push(Facts {
                        backend,
                        log,
                        doubt,
                        is_sole_voter,
                        is_forced,
                        has_autopilot,
                    });
                }
            }
        }
    }
    all
}

fn starts(facts: Facts) -> bool {
    !matches!(facts.decide(), Decision::Refuse(..))
}

#[test]
fn no_start_serves_wrong_data_or_erases_the_only_copy_of_a_record() {
    for facts in all_facts().into_iter().filter(|facts| starts(*facts)) {
        let is_unusable = [Backend::Foreign, Backend::Behind, Backend::Unusable];

        assert!(!is_unusable.contains(&facts.backend), "{facts:?}");
        assert!(facts.doubt != Doubt::Diverged, "{facts:?}");
        assert!(facts.doubt != Doubt::Undone || facts.is_forced, "{facts:?}");
        assert!(facts.log != Log::LostMiddle || !facts.is_sole_voter, "{facts:?}");
    }
}

#[test]
fn member_that_may_have_forgotten_entries_rebuilds_its_wal_and_no_other_does() {
    for facts in all_facts().into_iter().filter(|facts| starts(*facts)) {
        let has_lost_records = facts.log != Log::Intact && !facts.is_sole_voter;
        let is_overtaken = facts.backend == Backend::Overtaking && !facts.is_forced;
        let must_rebuild = has_lost_records || is_overtaken || facts.backend == Backend::Ahead;

        assert_eq!(facts.decide() == Decision::RebuildWal, must_rebuild, "{facts:?}");
    }
}

#[test]
fn files_that_go_etcd_can_use_start_whatever_the_flags() {
    for facts in all_facts() {
        let expected = match facts.backend {
            Backend::Matches => Decision::Run,
            Backend::Missing => Decision::RebuildBackend,
            Backend::Installing => Decision::FinishInstall,
            _ => continue,
        };

        if facts.doubt == Doubt::None && facts.log == Log::Intact {
            assert_eq!(facts.decide(), expected, "{facts:?}");
        }
        if facts.doubt == Doubt::None && facts.log == Log::LostEnd {
            assert!(starts(facts), "{facts:?}");
        }
    }
}

#[test]
fn autopilot_changes_only_whether_an_old_copy_is_first_replaced() {
    for facts in all_facts().into_iter().filter(|facts| facts.doubt != RESYNCING) {
        let toggled = Facts { has_autopilot: !facts.has_autopilot, ..facts };
        assert_eq!(facts.decide(), toggled.decide(), "{facts:?}");
    }
}

#[test]
fn repair_replaces_only_files_that_are_known_to_be_bad() {
    for facts in all_facts() {
        let Decision::Refuse(_, Some(remedy)) = facts.decide() else { continue };

        let is_justified = match remedy {
            Remedy::ReplaceWal => [Backend::Ahead, Backend::Unusable].contains(&facts.backend),
            Remedy::CopyBackend => {
                facts.backend == Backend::Behind || facts.doubt == Doubt::Diverged
            }
            Remedy::Resync(floor) => facts.doubt == Doubt::Resyncing(floor),
        };
        assert!(is_justified && facts.backend != Backend::Foreign, "{facts:?}");
    }
}
