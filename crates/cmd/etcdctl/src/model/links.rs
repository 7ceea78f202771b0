//! Interprets the members' attempts to open a new connection to each peer.

use super::{Diagnostics, Member};
use api::pb::oxetcdpb::PeerLink;

/// The reason that is shown if a peer gives none.
pub const GUESSED_REASON: &str = "wrong address in certificate?";

/// A peer certificate that a member has not accepted.
pub struct Rejection<'a> {
    /// The ID of the member that has presented the certificate.
    pub holder: u64,
    pub verifier: u64,
    pub reason: &'a str,
    /// Whether an older connection between the two still works.
    pub is_latent: bool,
}

/// Interprets the error with which `dialer` failed to connect to a peer.
fn rejection<'a>(dialer: &Member, link: &'a PeerLink) -> Option<Rejection<'a>> {
    let is_latent = link.outage.is_none();

    let error = &link.dial_error;
    let own_verdict = error.split_once("x509: ").or(error.split_once("to verify certificate: "));
    if let Some((_, reason)) = own_verdict {
        return Some(Rejection { holder: link.member_id, verifier: dialer.id, reason, is_latent });
    }

    let reason = match error.split_once("remote error: tls: ") {
        Some((_, alert)) => alert,
        // A peer checks the dialer's address after the handshake, and sends no alert.
        None if is_closed_after_handshake(dialer, link) => GUESSED_REASON,
        None => return None,
    };
    let rejection = Rejection { holder: dialer.id, verifier: link.member_id, reason, is_latent };
    reason.contains("certificate").then_some(rejection)
}

/// Returns whether the peer completed a TLS handshake, and then closed the connection without a
/// response.
fn is_closed_after_handshake(dialer: &Member, link: &PeerLink) -> bool {
    // How hyper reports that depends on the timing, and on whether the peer runs Go etcd. Errors
    // before the end of the handshake begin with "dial".
    const PREFIXES: [&str; 5] = [
        "connection closed",
        "connection error",
        "channel closed",
        "operation was canceled",
        "error writing",
    ];

    let Ok(state) = &dialer.state else { return false };
    let Some(peer) = state.members.iter().find(|peer| peer.id == link.member_id) else {
        return false;
    };

    let uses_tls = peer.peer_ur_ls.iter().all(|url| url.starts_with("https:"));
    uses_tls && PREFIXES.iter().any(|prefix| link.dial_error.starts_with(prefix))
}

/// Returns whether a certificate was rejected when `dialer` connected to member `id`.
pub(super) fn has_failed_handshake(dialer: &Member, id: u64) -> bool {
    dialer.link_to(id).is_some_and(|link| rejection(dialer, link).is_some())
}

/// Returns each reported link with the member that has dialed.
pub fn links(diagnostics: &Diagnostics) -> impl Iterator<Item = (&Member, &PeerLink)> {
    let listed = diagnostics.members.iter().filter(|member| member.is_listed);
    listed.flat_map(|member| {
        let peers = member.inspection.iter().flat_map(|inspection| &inspection.peers);
        peers.map(move |link| (member, link))
    })
}

pub fn rejections(diagnostics: &Diagnostics) -> impl Iterator<Item = Rejection<'_>> {
    links(diagnostics).filter_map(|(dialer, link)| rejection(dialer, link))
}

/// Returns whether a rejected certificate keeps `member` from a peer.
pub fn is_affected(diagnostics: &Diagnostics, member: &Member) -> bool {
    rejections(diagnostics).any(|r| !r.is_latent && [r.holder, r.verifier].contains(&member.id))
}
