//! The member's recent events and the state of its backup, which an inspection reports.

use crate::runtime::process::clock::Clock;
use api::MemberId;
use api::pb::oxetcdpb::{BackupView, Inspection, PeerLink};
use member::event_log::{Event, EventLog, Kind, Observation};
use parking_lot::Mutex;

/// Shares the member's [`EventLog`] between threads.
pub struct Journal {
    clock: Clock,
    event_log: Mutex<EventLog>,
    backup_url: String,
    /// Why the latest backup task failed, unless the backup has recovered since.
    backup_error: Mutex<Option<String>>,
    backup_view: Mutex<Option<BackupView>>,
}

impl Journal {
    pub fn new(clock: Clock, backup_url: String) -> Journal {
        Journal {
            clock,
            event_log: Mutex::default(),
            backup_url,
            backup_error: Mutex::default(),
            backup_view: Mutex::default(),
        }
    }

    /// Returns an inspection with the events, the backup's state and the outages of `peers`.
    pub fn report(&self, mut peers: Vec<PeerLink>) -> Inspection {
        let backup_error = self.backup_error.lock().clone().unwrap_or_default();
        let backup = self.backup_view.lock().clone();

        let now_ms = self.clock.now_ms();
        let event_log = self.event_log.lock();
        for link in &mut peers {
            link.outage = event_log.outage(now_ms, MemberId(link.member_id));
        }

        Inspection {
            events: event_log.events(now_ms),
            peers,
            backup_error,
            backup_url: self.backup_url.clone(),
            backup,
            ..Inspection::default()
        }
    }

    /// Adds the changes of the member's state to the event log.
    pub fn observe(&self, observation: Observation) {
        self.event_log.lock().observe(self.clock.now_ms(), observation);
    }

    /// Adds a successful step of a backup to the event log.
    pub fn record_backup(&self, text: impl Into<String>) {
        self.record(Event::change(Kind::Backup, MemberId::NONE, text));
    }

    /// Adds an event to the event log.
    pub fn record(&self, event: Event) {
        self.event_log.lock().record(self.clock.now_ms(), event);
    }

    /// Notes what the uploader sees now.
    #[cfg(feature = "backup")]
    pub fn set_backup_view(&self, view: BackupView) {
        *self.backup_view.lock() = Some(view);
    }

    /// Notes that the backup has failed, or with `None` that it has recovered. A series of failures
    /// is one event.
    #[cfg(feature = "backup")]
    pub fn set_backup_error(&self, error: Option<String>) {
        let previous = std::mem::replace(&mut *self.backup_error.lock(), error.clone());

        match (previous, error) {
            (None, Some(error)) => {
                let text = format!("the backup failed: {error}");
                self.record(Event::fault(Kind::Backup, MemberId::NONE, text));
            }
            (Some(_), None) => self.record_backup("the backup resumed"),
            _ => {}
        }
    }
}
