//! Tells the doctor about a member that runs at other peer URLs than the member list has.

use crate::config::{Config, Url};
use api::pb::oxetcdpb::Relocation;
use member::moves::PeerFlags;

/// What is needed to tell the doctor about a member that has moved.
#[derive(Clone)]
pub struct Addresses {
    flags: PeerFlags,
    /// Each certificate's flag and file, with a host that it must be valid for.
    certificates: Vec<(&'static str, String, String)>,
}

impl Addresses {
    pub fn new(config: &Config, flags: PeerFlags) -> Addresses {
        let mut certificates = Vec::new();
        for (flag, file, urls) in [
            ("--peer-cert-file", &config.peer_cert_file, &config.initial_advertise_peer_urls),
            ("--cert-file", &config.cert_file, &config.advertise_client_urls),
        ] {
            let is_checked = |url: &&Url| url.as_str().starts_with("https:") && !file.is_empty();
            let hosts = urls.iter().filter(is_checked).map(|url| url.host.clone());
            certificates.extend(hosts.map(|host| (flag, file.clone(), host)));
        }
        Addresses { flags, certificates }
    }

    /// Returns the member's new peer URLs, if it advertises others than its `stored` ones, or if a
    /// move to others is `pending`.
    pub async fn relocation(
        &self,
        stored: &[String],
        pending: Option<&[String]>,
    ) -> Option<Relocation> {
        let peer_urls = self.flags.moved_to(stored).or(pending)?.to_vec();
        let is_readdressed = pending.is_some_and(|to| to.iter().all(|url| peer_urls.contains(url)));

        let certificates = self.certificates.clone();
        let check = |(flag, file, host): (&str, String, String)| {
            let reason = tls::check_cert_host(&file, &host).err()?;
            Some(format!("its {flag} {file} does not fit its new address ({reason})"))
        };
        let checked = tokio::task::spawn_blocking(move || {
            certificates.into_iter().filter_map(check).collect()
        });

        let certificate_problems = checked.await.unwrap_or_default();
        Some(Relocation { peer_urls, certificate_problems, is_readdressed })
    }
}
