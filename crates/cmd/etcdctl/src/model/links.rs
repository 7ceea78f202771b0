//! Interprets the members' attempts to open a new connection to each peer.

use super::{Diagnostics, Member, texts};
use api::pb::oxetcdpb::{DialFailure, PeerLink};
use client::Cause;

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
    let reason = texts::certificate_problem(&link.dial_error);
    let (holder, verifier, reason) = match texts::dial_failure(link)? {
        DialFailure::PeerUntrusted => (link.member_id, dialer.id, reason),
        DialFailure::DialerUntrusted => (dialer.id, link.member_id, reason),
        // A peer checks the dialer's address after the handshake, and sends no alert.
        DialFailure::Closed if uses_tls(dialer, link) => {
            (dialer.id, link.member_id, GUESSED_REASON)
        }
        _ => return None,
    };
    Some(Rejection { holder, verifier, reason, is_latent: link.outage.is_none() })
}

/// Returns whether all URLs that `dialer` has for the peer use TLS.
fn uses_tls(dialer: &Member, link: &PeerLink) -> bool {
    let mut peers = dialer.state.iter().flat_map(|state| &state.members);
    let peer = peers.find(|peer| peer.id == link.member_id);
    peer.is_some_and(|peer| peer.peer_ur_ls.iter().all(|url| url.starts_with("https:")))
}

/// Returns the first link over which a peer has failed to connect to `member`.
pub fn failed_link<'a>(diagnostics: &'a Diagnostics, member: &Member) -> Option<&'a PeerLink> {
    let mut links = diagnostics.members.iter().filter_map(|peer| peer.link_to(member.id));
    links.find(|link| !link.dial_error.is_empty())
}

/// Returns whether no process listens at the address of `member`. A peer's attempt counts first,
/// because behind a port-forward, this host's error says nothing about the member.
pub fn is_refused(diagnostics: &Diagnostics, member: &Member) -> bool {
    match failed_link(diagnostics, member) {
        Some(link) => texts::dial_failure(link) == Some(DialFailure::Refused),
        None => member.cause == Some(Cause::Refused),
    }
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
