//! Checks that downgrade validation is linearizable: it must not use a state older than one already
//! seen by a client.

use crate::cluster::clients::PendingCall;
use crate::cluster::world::World;
use crate::verify::Outcome;
use api::pb::etcdserverpb as pb;

impl World {
    /// Checks the result of validating a downgrade against the model, and returns whether the
    /// downgrade was rejected.
    pub(in crate::cluster) fn check_downgrade(
        &mut self,
        node: u64,
        pending: &PendingCall,
        r: &pb::DowngradeRequest,
        result: &Outcome,
    ) -> Result<bool, String> {
        let first = pending.observed_index.max(pending.applied_index);
        let last = self.visible(node)?.index().0;
        let models: Vec<_> = (first..=last).filter_map(|index| self.history.model(index)).collect();
        let expected: Vec<_> =
            models.iter().map(|model| model.check_downgrade(&r.version)).collect();
        let seen = result.as_ref().map(drop).map_err(api::Error::clone);

        self.report.downgrade_checks += 1;
        if !expected.contains(&seen) {
            return Err(format!("downgrade validation should return one of {expected:?}"));
        }
        Ok(seen.is_err())
    }
}
