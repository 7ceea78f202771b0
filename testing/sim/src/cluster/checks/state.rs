//! Checks that a member's state equals the model at the same index, and that all members agree on
//! state that is not modeled.

use super::conf_state;
use crate::cluster::history::History;
use crate::verify;
use store::Applied;

/// Checks a state published by a member.
///
/// # Errors
/// Describes the first difference from the model or from other members.
pub fn check(applied: &Applied, history: &mut History) -> Result<(), String> {
    let index = applied.index();
    let model = history
        .model(index.0)
        .ok_or(format!("applied index {index} is beyond the recorded history"))?
        .clone();
    verify::compare(&model, applied).map_err(|e| format!("after entry {index}: {e}"))?;

    let members = applied.members();
    conf_state::check(applied.conf_state(), &members)
        .map_err(|e| format!("after entry {index}: {e}"))?;
    if !model.members.matches(&members) {
        return Err(format!(
            "after entry {index}: members are {members:?}, the model has {:?}",
            model.members
        ));
    }

    let version = applied.cluster_version();
    let target = Some(applied.downgrade()).filter(|downgrade| downgrade.enabled);
    let seen = (version, target.map(|downgrade| downgrade.target_version.as_str()));
    if seen != (model.cluster_version.as_deref(), model.downgrade.as_deref()) {
        let expected = (&model.cluster_version, &model.downgrade);
        return Err(format!(
            "after entry {index}: cluster version and downgrade are {seen:?}, the model has \
             {expected:?}"
        ));
    }

    let fingerprint =
        format!("{members:?}, cluster version {version:?}, downgrade {:?}", applied.downgrade());
    history.check_fingerprint(index.0, fingerprint)
}
