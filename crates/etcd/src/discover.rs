//! DNS SRV discovery for the gateway and the gRPC proxy (etcd `etcdmain.discoverEndpoints`). Endpoints from [`Resolver::client_endpoints`] must present a certificate for the domain, unless `--insecure-discovery` is set.

use crate::addresses::dial_text;
use crate::logging::{Level, Note};
use client::dns::{Found, Resolver};
use std::time::Duration;
use tokio::net::TcpStream;

/// Timeout for connecting to one endpoint and verifying its certificate, as in Go etcd.
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(5);

/// Settings for discovering endpoints through DNS SRV records.
#[derive(Clone, Debug, Default)]
pub struct Wanted {
    /// Domain to query (`--discovery-srv`). Empty disables discovery.
    pub domain: String,
    /// Suffix of the SRV service name (`--discovery-srv-name`).
    pub service: String,
    /// Whether to accept endpoints without verifying their certificates.
    pub insecure: bool,
    /// CA file for verifying endpoints. Empty uses the system's root CAs.
    pub trusted_ca: String,
}

/// Returns the endpoints in the SRV records, excluding those that fail TLS validation.
///
/// # Errors
/// Returns Go's message if the lookup finds no records.
pub async fn endpoints(wanted: &Wanted, resolver: &Resolver) -> Result<Vec<Found>, String> {
    if wanted.domain.is_empty() {
        return Ok(Vec::new());
    }
    let found = resolver.client_endpoints(&wanted.domain, &wanted.service)?;
    let shown = |found: &[Found]| found.iter().map(|found| found.url.clone()).collect::<Vec<_>>();
    let note = |level, text| Note::new(level, text).text("srv-server", &wanted.domain).with("endpoints", shown(&found));
    note(Level::Info, "discovered cluster from SRV").log();
    if wanted.insecure {
        return Ok(found);
    }
    note(Level::Info, "validating discovered SRV endpoints").log();
    let (trusted, failures) = validated(wanted, &found).await;
    let text = match failures.is_empty() {
        true => "using validated discovered SRV endpoints",
        false => "failed to validate discovered endpoints",
    };
    let note = Note::new(if failures.is_empty() { Level::Info } else { Level::Warn }, text)
        .text("srv-server", &wanted.domain)
        .with("endpoints", shown(&trusted));
    if failures.is_empty() {
        note.log()
    } else {
        note.text("error", &failures.join(",")).log()
    }
    Ok(trusted)
}

/// Returns the endpoints that present a valid certificate for the domain, and an error for each of the others.
async fn validated(wanted: &Wanted, found: &[Found]) -> (Vec<Found>, Vec<String>) {
    let settings = tls::Settings {
        trusted_ca: wanted.trusted_ca.clone(),
        server_name: Some(wanted.domain.clone()),
        ..tls::Settings::default()
    };
    let client = match tls::Live::open(settings).and_then(|live| tls::Client::new(live, &[])) {
        Ok(client) => client,
        Err(why) => return (Vec::new(), vec![why]),
    };
    let (mut trusted, mut failures) = (Vec::new(), Vec::new());
    for one in found {
        match shake_hands(&client, one).await {
            Ok(()) => trusted.push(one.clone()),
            Err(why) => failures.push(why),
        }
    }
    (trusted, failures)
}

async fn shake_hands(client: &tls::Client, found: &Found) -> Result<(), String> {
    let Some(address) = found.url.strip_prefix("https://") else {
        return Err(format!("{} is insecure", go::quote(&found.url)));
    };
    let failed = |why: String| format!("{} failed to dial ({why})", go::quote(&found.url));
    let dialled = async {
        let stream = TcpStream::connect((found.record.target.as_str(), found.record.port)).await;
        let stream = stream.map_err(|e| failed(dial_text(address, &e)))?;
        client.connect(&found.record.target, stream).await.map(drop).map_err(failed)
    };
    match tokio::time::timeout(VALIDATION_TIMEOUT, dialled).await {
        Ok(outcome) => outcome,
        Err(_) => Err(failed(format!("dial tcp {address}: i/o timeout"))),
    }
}
