//! Finds the members that respond, but make no progress.
//!
//! oxetcd members export their own stalls and those that the last leader has announced. In a
//! cluster of Go etcd, the only evidence is a linearizable read that fails.

use super::Member;
use member::Stall;

/// Sets the stall of each running member. The leader also counts a dead member as stalled.
pub fn set_stalls(members: &mut [Member]) {
    let stalls = Vec::from_iter(members.iter().map(|member| stall_of(members, member)));
    for (member, stall) in members.iter_mut().zip(stalls) {
        let is_alive = member.is_running() || member.scrape.is_ok();
        member.stall = if is_alive { stall } else { None };
    }
}

fn stall_of(members: &[Member], subject: &Member) -> Option<Stall> {
    // Without a status or a member list, the ID is unknown.
    if subject.id == 0 {
        return own_stall(subject);
    }

    // A member that is cut off keeps the findings of an earlier leader.
    let listed = || members.iter().filter(|member| member.is_listed);
    let is_serving = listed().any(Member::has_served_read);
    let informed = listed().filter(|member| member.has_served_read() || !is_serving);

    let mut observers = std::iter::once(subject).chain(informed);
    observers.find_map(|observer| observer.metrics()?.stall_of(subject.id))
}

/// Returns the stall that `member` reports for itself, unless it only waits for other voters.
fn own_stall(member: &Member) -> Option<Stall> {
    let mut causes = member.metrics()?.by_label("oxetcd_server_stalled", "cause");
    let (cause, _) = causes.find(|(_, value)| *value > 0.0)?;
    serde_json::from_value::<Stall>(cause.into()).ok().filter(|stall| *stall != Stall::Quorum)
}
