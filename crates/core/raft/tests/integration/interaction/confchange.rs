//! Runs etcd-io/raft's data-driven tests for configuration changes.

use super::describe::parse_changes;
use super::script::{Command, CommandHandler};
use api::LogIndex;
use raft::confchange::Changer;
use raft::tracker::Tracker;

/// The configuration under test. The log index increases by one with each command.
pub struct ConfChangeEnv {
    tracker: Tracker,
    index: u64,
}

impl Default for ConfChangeEnv {
    fn default() -> ConfChangeEnv {
        ConfChangeEnv { tracker: Tracker::new(10, 0), index: 0 }
    }
}

impl CommandHandler for ConfChangeEnv {
    fn run(&mut self, c: &Command) -> String {
        let changes = parse_changes(c.input.iter().flat_map(|line| line.split_whitespace()));
        let changer = Changer::new(&self.tracker, LogIndex(self.index));
        self.index += 1;

        let changed = match c.name.as_str() {
            "simple" => changer.simple(&changes),
            "enter-joint" => changer.enter_joint(c.is_true("autoleave"), &changes),
            "leave-joint" => changer.leave_joint(),
            other => panic!("unknown command {other}"),
        };

        match changed {
            Err(error) => error.to_string(),
            Ok((config, progress)) => {
                let members: Vec<String> =
                    progress.iter().map(|(id, p)| format!("{id}: {p}\n")).collect();
                let text = format!("{config}\n{}", members.concat());

                self.tracker.config = config;
                self.tracker.progress = progress;
                text
            }
        }
    }
}
