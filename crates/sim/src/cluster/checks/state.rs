//! A member's state is the model's at the same index; what the model does not know is the same at all members.

use super::conf_state;
use crate::cluster::history::History;
use crate::verdict;
use store::Applied;

/// The state that a member published.
///
/// # Errors
/// What differs.
pub fn check(applied: &Applied, history: &mut History) -> Result<(), String> {
    let index = applied.index();
    let model = history.model(index).ok_or(format!("a member is at {index}, nobody applied that"))?.clone();
    verdict::compare(&model, applied).map_err(|e| format!("behind entry {index}: {e}"))?;
    let members = applied.members();
    conf_state::check(applied.conf_state(), &members).map_err(|e| format!("behind entry {index}: {e}"))?;
    if !model.members.are(&members) {
        return Err(format!("behind entry {index}: members are {members:?}, the model has {:?}", model.members));
    }
    let version = applied.cluster_version();
    let target = Some(applied.downgrade()).filter(|downgrade| downgrade.enabled);
    let seen = (version, target.map(|downgrade| downgrade.target_version.as_str()));
    if seen != (model.cluster_version.as_deref(), model.downgrade.as_deref()) {
        let expected = (&model.cluster_version, &model.downgrade);
        return Err(format!(
            "behind entry {index}: cluster version and downgrade are {seen:?}, the model has {expected:?}"
        ));
    }
    history.agree(index, format!("{members:?}, cluster version {version:?}, downgrade {:?}", applied.downgrade()))
}
