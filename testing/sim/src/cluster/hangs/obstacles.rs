//! The disks and links that currently hang or are slow.

use super::short_id;
use crate::cluster::world::Event;
use api::raft::{Message, MessageType};
use std::collections::{BTreeMap, BTreeSet};

/// Size of the entries from which a message counts as large, as with a wrong MTU.
pub const LARGE_BYTES: u64 = 1400;

/// Something that stops without an error. The fields are member IDs, with the sender first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hang {
    Wal(u64),
    Backend(u64),
    Link(u64, u64),
    LargeMessages(u64, u64),
}

impl Hang {
    /// Returns whether this affects the disk of one of `members`, or a link between two of them.
    pub fn affects(self, members: &[u64]) -> bool {
        match self {
            Hang::Wal(id) | Hang::Backend(id) => members.contains(&id),
            Hang::Link(from, to) | Hang::LargeMessages(from, to) => {
                members.contains(&from) && members.contains(&to)
            }
        }
    }

    pub fn describe(self) -> String {
        match self {
            Hang::Wal(id) => format!("WAL of {}", short_id(id)),
            Hang::Backend(id) => format!("backend of {}", short_id(id)),
            Hang::Link(from, to) => format!("link {} -> {}", short_id(from), short_id(to)),
            Hang::LargeMessages(from, to) => {
                format!("large messages {} -> {}", short_id(from), short_id(to))
            }
        }
    }
}

/// A stream of appends with a low bandwidth. Heartbeats use another stream, as in the transport.
#[derive(Debug, Default)]
struct SlowStream {
    us_per_byte: u64,
    busy_until_us: u64,
    /// The start and the end of each large append.
    transfers_us: Vec<(u64, u64)>,
}

/// The current hangs and slowdowns. The default has none.
#[derive(Debug, Default)]
pub struct Obstacles {
    pub hangs: BTreeSet<Hang>,
    /// The disk operations that wait for the hangs to end.
    pub blocked: Vec<Event>,
    /// Extra duration of every apply job.
    pub apply_delay_us: u64,
    /// The slow streams, by recipient.
    streams: BTreeMap<u64, SlowStream>,
}

impl Obstacles {
    /// Returns `event`, or keeps it if it needs a disk that hangs.
    pub fn admit(&mut self, event: Event) -> Option<Event> {
        let hang = match &event {
            Event::Synced(id, _) => Hang::Wal(*id),
            Event::Flush(id, _) | Event::Transfer(id, ..) => Hang::Backend(*id),
            _ => return Some(event),
        };
        if !self.hangs.contains(&hang) {
            return Some(event);
        }

        self.blocked.push(event);
        None
    }

    pub fn drops_large(&self, from: u64, to: u64) -> bool {
        self.hangs.contains(&Hang::LargeMessages(from, to))
    }

    /// Limits the bandwidth of the appends to member `to`.
    pub fn throttle(&mut self, to: u64, us_per_byte: u64) {
        self.streams.insert(to, SlowStream { us_per_byte, ..SlowStream::default() });
    }

    /// Returns the minimum delay of `message` in microseconds, or `None` if it is too large.
    pub fn transmit(&mut self, message: &Message, now_us: u64) -> Option<u64> {
        let bytes: u64 = message.entries.iter().map(|entry| entry.data.len() as u64).sum();
        let is_large = bytes >= LARGE_BYTES;
        if is_large && self.drops_large(message.from.0, message.to.0) {
            return None;
        }

        let Some(stream) = self.streams.get_mut(&message.to.0) else { return Some(0) };
        if message.kind != MessageType::MsgApp {
            return Some(0);
        }

        let start_us = stream.busy_until_us.max(now_us);
        let end_us = start_us + bytes * stream.us_per_byte;
        stream.busy_until_us = end_us;
        if is_large {
            stream.transfers_us.push((start_us, end_us));
        }
        Some(end_us - now_us)
    }

    /// Returns the number of bytes of large appends that a slow stream has carried to member `id`.
    pub fn bulk_received(&self, id: u64, now_us: u64) -> u64 {
        let Some(stream) = self.streams.get(&id) else { return 0 };
        let elapsed_us =
            stream.transfers_us.iter().map(|&(start, end)| now_us.clamp(start, end) - start);
        elapsed_us.sum::<u64>() / stream.us_per_byte
    }
}
