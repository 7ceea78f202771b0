//! Checks that a member's audit log gets each revision of its own proposals that it applies, and no
//! revision under the wrong request ID.

use crate::cluster::history::History;
use crate::cluster::node::Responder;
use member::Output;
use member::audit::Record;
use std::collections::BTreeSet;

/// What one step of a member has applied and audited.
#[derive(Default)]
pub struct AuditedStep {
    /// The revisions that the step has published.
    applied: BTreeSet<i64>,
    /// The records that claim to have created a revision.
    records: Vec<Record>,
}

impl AuditedStep {
    /// Derives the records from a step's outputs, as the runtime does.
    pub fn of(outputs: &[Output<Responder>]) -> AuditedStep {
        let mut step = AuditedStep::default();

        for output in outputs {
            match output {
                Output::Published { changes, .. } => {
                    step.applied.extend(changes.iter().map(|change| change.revision.0));
                }
                Output::Reply { result: Ok(response), .. } => {
                    let mut record = Record::default();
                    record.set_response(response);
                    step.records.push(record);
                }
                Output::Audit(records) => step.records.extend(records.iter().cloned()),
                _ => {}
            }
        }

        step.records.retain(|record| record.changed);
        step
    }

    /// Checks the step of `member` against `history`, which must include the step's entries.
    pub fn check(&self, member: u64, history: &History) -> Result<(), String> {
        for &revision in &self.applied {
            let Some(id) = history.creator_of(revision) else { continue };

            let is_own = id >> 48 == member & 0xffff;
            if is_own && !self.records.iter().any(|record| record.revision == Some(revision)) {
                return Err(format!("{member:x} has not audited its revision {revision}"));
            }
        }

        for record in self.records.iter().filter(|record| record.id.is_some()) {
            if record.revision.and_then(|revision| history.creator_of(revision)) != record.id {
                return Err(format!("{member:x} has audited another request's change: {record:?}"));
            }
        }
        Ok(())
    }
}
