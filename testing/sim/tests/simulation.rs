//! A short simulation for `cargo test`. `.ci/run` and `.ci/full` run many more seeds.
//!
//! Tests that run a whole world belong here. As unit tests, they would make the compiler optimize
//! the simulator and the member a second time.

use sim::cluster::{self, Repro, SCENARIOS};

#[test]
fn single_member_runs_are_deterministic() {
    for seed in 0..20 {
        let first = sim::world::run(seed, 300, false).unwrap();
        let second = sim::world::run(seed, 300, false).unwrap();

        assert_eq!(first, second, "seed {seed}");
        assert!(first.acknowledged > 20, "{first}");
    }
}

#[test]
fn acknowledged_writes_survive_crash_at_any_disk_operation() {
    let report = sim::sweep::run(1, 30, 3).unwrap();
    assert!(report.runs > 100, "{report:?}");
}

#[test]
fn clusters_survive_random_faults() {
    for seed in 1..8 {
        if let Err(error) = cluster::run(seed, false) {
            let replay = format!("sim --cluster --seeds {seed}..{} --verbose", seed + 1);
            panic!("seed {seed} failed: {error}\nreplay: {replay}");
        }
    }
}

#[test]
fn clusters_survive_operator_mistakes() {
    // A member rejoins and then restarts, with a `--force-new-cluster` that was left in place.
    let forgotten_flag = [3723, 4684];

    for seed in (0..8).chain(forgotten_flag) {
        if let Err(error) = sim::disaster::run(seed, false) {
            panic!("seed {seed} failed: {error}\nreplay: sim --disasters --seeds {seed} --verbose");
        }
    }
}

#[test]
fn clusters_recover_from_operator_procedures() {
    for seed in 0..8 {
        if let Err(error) = sim::disaster::run_procedure(seed, false) {
            panic!(
                "seed {seed} failed: {error}\nreplay: sim --procedures --seeds {seed} --verbose"
            );
        }
    }
}

/// Two members are restored while the third runs Go etcd. Old files are then copied over each.
#[test]
fn dispute_does_not_outlive_the_data_that_it_was_about() {
    use driver::procedure::Implementation::{Go, Oxetcd};
    use driver::procedure::{ALL, CopiedFirst, Files, Procedure, Step::*};

    let copies = ALL.map(|m| Copy(m, CopiedFirst::WalSegments));
    let restores = [Restore(2, Go, Files::SnapAndWal), Restore(0, Oxetcd, Files::SnapAndWal)];
    let overlay = |m| [Write, Kill(m), PutBack(m, Files::Overlay), Start(m)];
    let steps = [
        &[Write, Save][..],
        &[ALL.map(Stop), copies, ALL.map(Start)].concat(),
        &[Write, Kill(1), Switch(1, Go), Start(1), Write, Kill(2), Kill(0)],
        &restores,
        &[Start(2), Start(0), Write],
        &[ALL.map(Stop), ALL.map(|m| Switch(m, Oxetcd)), ALL.map(Start)].concat(),
        &[overlay(2), overlay(0), overlay(1)].concat(),
        &[Write],
    ];

    let procedure = Procedure { steps: steps.concat(), is_sound: false };
    for seed in 0..12 {
        let result = sim::disaster::run_script(seed, &procedure, seed % 2 == 0);
        result.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}

/// The cluster uses a term again, of which the side files of the Go members know another start.
#[test]
fn members_return_from_go_after_all_were_rolled_back() {
    use driver::procedure::Implementation::{Go, Oxetcd};
    use driver::procedure::{ALL, CopiedFirst, Files, Procedure, Step::*};

    let while_down = |steps| [ALL.map(Stop), steps, ALL.map(Start), [Write; 3]].concat();
    let steps = [
        vec![Write],
        while_down(ALL.map(|m| Copy(m, CopiedFirst::WalSegments))),
        while_down([Switch(0, Go), Switch(1, Oxetcd), Switch(2, Go)]),
        while_down(ALL.map(|m| PutBack(m, Files::SnapAndWal))),
        while_down(ALL.map(|m| Switch(m, Oxetcd))),
    ];

    let procedure = Procedure { steps: steps.concat(), is_sound: true };
    for seed in 0..4 {
        let result = sim::disaster::run_script(seed, &procedure, seed % 2 == 0);
        result.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    }
}

#[test]
fn hostile_tenant_harms_only_itself() {
    for seed in 0..2 {
        if let Err(error) = cluster::tenants::run(seed, false) {
            panic!("seed {seed} failed: {error}\nreplay: sim --tenants --seeds {seed} --verbose");
        }
    }
}

#[test]
fn clusters_report_hangs_and_tolerate_slowness() {
    for seed in 0..5 {
        if let Err(error) = cluster::hangs::run(seed, false) {
            panic!("seed {seed} failed: {error}\nreplay: sim --hangs --seeds {seed} --verbose");
        }
    }
}

#[test]
fn restores_are_right_or_refuse() {
    for seed in 0..11 {
        if let Err(error) = sim::backup::run(seed, false) {
            panic!("seed {seed} failed: {error}\nreplay: sim --backups --seeds {seed} --verbose");
        }
    }
}

#[test]
fn repro_without_overrides_matches_seed_run() {
    assert_eq!(Repro::from_seed(7).run(false), cluster::run(7, false));

    let shrunk = cluster::shrink(Repro::from_seed(7), 0, || false);
    assert!(shrunk.is_none(), "a passing seed cannot be shrunk");
}

#[test]
fn scenario_repro_matches_scenario_run() {
    let scenario = &SCENARIOS[0];
    let repro: Repro = Repro::from_scenario(scenario, 7).to_string().parse().unwrap();

    assert_eq!(repro.run(false), scenario.report(7, false));
}
