//! Test adapter for an oxetcd raft node. Storage writes are synchronous, or asynchronous with
//! immediate completion.

use super::disk::Disk;
use super::member::{Applied, ELECTION_TICK, HEARTBEAT_TICK, Member, Output, Settings, View};
use api::raft::{ConfChange, ConfState, Entry, EntryKind, HardState, Message, Snapshot};
use api::{LogIndex, MemberId};
use bytes::Bytes;
use raft::{Config, LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD, MemoryStorage, RawNode};

pub struct Ours {
    raw: RawNode,
    disk: Disk,
    applied: u64,
    conf: ConfState,
    output: Output,
}

impl Ours {
    pub fn boot(id: u64, disk: Disk, settings: Settings, seed: u64) -> Ours {
        let config = Config {
            id: MemberId(id),
            election_tick: ELECTION_TICK,
            heartbeat_tick: HEARTBEAT_TICK,
            applied: LogIndex(disk.base()),
            max_size_per_msg: settings.max_size_per_msg,
            seed,
            async_storage_writes: settings.async_storage,
            pre_vote: settings.pre_vote,
            check_quorum: settings.check_quorum,
            max_inflight_msgs: settings.max_inflight_msgs,
            ..Config::default()
        };

        let mut storage = MemoryStorage::new();
        storage.restore(disk.snapshot.clone(), disk.hard_state);
        storage.append(&disk.entries);
        let raw = RawNode::new(config, storage).expect("the stored state is valid");

        let applied = disk.base();
        let conf = disk.snapshot.metadata.conf_state.clone();
        Ours { raw, disk, applied, conf, output: Output::default() }
    }

    fn persist(&mut self, entries: &[Entry], state: HardState, snapshot: Option<&Snapshot>) {
        if let Some(snapshot) = snapshot {
            self.disk.install(snapshot);
            self.applied = snapshot.metadata.index.0;
            self.conf = snapshot.metadata.conf_state.clone();
            self.output
                .applied
                .push(Applied::Snapshot(snapshot.metadata.index.0, snapshot.metadata.term.0));
        }

        self.disk.write(entries);
        self.output.written.extend_from_slice(entries);
        if !state.is_empty() {
            self.disk.hard_state = state;
        }
    }

    fn apply(&mut self, entries: &[Entry]) {
        for entry in entries {
            self.applied = entry.index.0;
            self.output.applied.push(Applied::Entry(entry.clone()));
            if entry.kind == EntryKind::ConfChange {
                let change = ConfChange::decode(entry.data.clone())
                    .expect("the test proposed a valid conf change");
                if let Ok(conf) = self.raw.apply_conf_change(&change) {
                    self.conf = conf;
                }
            }
        }
    }

    fn deliver(&mut self, responses: Vec<Message>) {
        for message in responses {
            if message.to == self.raw.id() {
                let _stale = self.raw.step(message);
            } else {
                self.output.messages.push(message);
            }
        }
    }

    fn process_one_ready(&mut self) {
        let ready = self.raw.ready();
        self.output.reads.extend(ready.read_states);
        self.persist(&ready.entries, ready.hard_state, ready.snapshot.as_ref());

        let mut threads = Vec::new();
        for message in ready.messages {
            match message.to {
                LOCAL_APPEND_THREAD | LOCAL_APPLY_THREAD => threads.push(message),
                _ => self.output.messages.push(message),
            }
        }

        self.apply(&ready.committed_entries);
        self.raw.advance();

        for m in threads {
            if m.to == LOCAL_APPEND_THREAD {
                let state = HardState { term: m.term, vote: m.vote, commit: m.commit };
                self.persist(&m.entries, state, m.snapshot.as_ref());
            } else {
                self.apply(&m.entries);
            }
            self.deliver(m.responses);
        }
    }
}

impl Member for Ours {
    fn tick(&mut self) {
        self.raw.tick();
    }

    fn campaign(&mut self) {
        self.raw.campaign();
    }

    fn propose(&mut self, data: Bytes) -> bool {
        self.raw.propose(data).is_ok()
    }

    fn propose_change(&mut self, change: &ConfChange) -> bool {
        self.raw.propose_conf_change(change).is_ok()
    }

    fn read(&mut self, context: Bytes) {
        self.raw.read_index(context);
    }

    fn transfer(&mut self, to: u64) {
        self.raw.transfer_leader(MemberId(to));
    }

    fn report_unreachable(&mut self, id: u64) {
        self.raw.report_unreachable(MemberId(id));
    }

    fn report_snapshot(&mut self, id: u64, arrived: bool) {
        self.raw.report_snapshot(MemberId(id), arrived);
    }

    fn step(&mut self, message: Message) {
        let _refused = self.raw.step(message);
    }

    fn set_timeout(&mut self, ticks: usize) {
        self.raw.set_election_timeout(ticks);
    }

    fn process_ready(&mut self) -> Output {
        while self.raw.has_ready() {
            self.process_one_ready();
        }
        std::mem::take(&mut self.output)
    }

    fn compact(&mut self) {
        if self.applied > self.disk.base() {
            self.disk.compact(self.applied, self.conf.clone());
            self.raw.storage_mut().set_snapshot(self.disk.snapshot.clone());
            self.raw.storage_mut().compact(LogIndex(self.applied), 0, usize::MAX);
        }
    }

    fn view(&self) -> View {
        let status = self.raw.basic_status();
        let disk = Disk { hard_state: status.hard_state, ..self.disk.clone() };
        let conf = self.raw.member_config().conf_state();

        View {
            role: status.role,
            leader: status.leader.0,
            transferee: status.transferee.0,
            conf,
            disk,
        }
    }

    fn match_indexes(&self) -> Vec<(u64, u64)> {
        self.raw.progress().map(|(id, p)| (id.0, p.match_index.0)).collect()
    }

    fn disk(&self) -> Disk {
        self.disk.clone()
    }
}
