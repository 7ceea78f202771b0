//! DNS SRV discovery for the gateway and the gRPC proxy (etcd `etcdmain.discoverEndpoints`).
//! Endpoints from [`Resolver::client_endpoints`] must present a certificate for the domain, unless
//! `--insecure-discovery` is set.

use crate::addresses::format_dial_error;
use client::dns::{Resolver, SrvEndpoint};
use server::logging::{Level, LogRecord};
use std::time::Duration;
use tokio::net::TcpStream;

/// Timeout for connecting to one endpoint and verifying its certificate, as in Go etcd.
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(5);

/// Settings for discovering endpoints through DNS SRV records.
#[derive(Clone, Debug, Default)]
pub struct SrvConfig {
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
pub async fn endpoints(
    config: &SrvConfig,
    resolver: &Resolver,
) -> Result<Vec<SrvEndpoint>, String> {
    if config.domain.is_empty() {
        return Ok(Vec::new());
    }

    let found =
        resolver.client_endpoints(&config.domain, &config.service).map_err(|e| e.to_string())?;
    let urls =
        |found: &[SrvEndpoint]| found.iter().map(|found| found.url.clone()).collect::<Vec<_>>();
    let record = |level, text| {
        LogRecord::new(level, text)
            .with_str("srv-server", &config.domain)
            .with("endpoints", urls(&found))
    };

    record(Level::Info, "discovered cluster from SRV").log();
    if config.insecure {
        return Ok(found);
    }

    record(Level::Info, "validating discovered SRV endpoints").log();
    let (trusted, failures) = validate_endpoints(config, &found).await;

    let outcome = |level, text| {
        LogRecord::new(level, text)
            .with_str("srv-server", &config.domain)
            .with("endpoints", urls(&trusted))
    };
    if failures.is_empty() {
        outcome(Level::Info, "using validated discovered SRV endpoints").log();
    } else {
        outcome(Level::Warn, "failed to validate discovered endpoints")
            .with_str("error", &failures.join(","))
            .log();
    }
    Ok(trusted)
}

/// Returns the endpoints that present a valid certificate for the domain, and an error for each of
/// the others.
async fn validate_endpoints(
    config: &SrvConfig,
    found: &[SrvEndpoint],
) -> (Vec<SrvEndpoint>, Vec<String>) {
    let settings = tls::Settings {
        trusted_ca: config.trusted_ca.clone(),
        server_name: Some(config.domain.clone()),
        ..tls::Settings::default()
    };
    let client = match tls::CertStore::open(settings).and_then(|live| tls::Client::new(live, &[])) {
        Ok(client) => client,
        Err(error) => return (Vec::new(), vec![error]),
    };

    let mut trusted = Vec::new();
    let mut failures = Vec::new();
    for endpoint in found {
        match handshake(&client, endpoint).await {
            Ok(()) => trusted.push(endpoint.clone()),
            Err(error) => failures.push(error),
        }
    }
    (trusted, failures)
}

async fn handshake(client: &tls::Client, found: &SrvEndpoint) -> Result<(), String> {
    let Some(address) = found.url.strip_prefix("https://") else {
        return Err(format!("{} is insecure", gocompat::quote(&found.url)));
    };

    let failed =
        |error: String| format!("{} failed to dial ({error})", gocompat::quote(&found.url));
    let dial = async {
        let stream = TcpStream::connect((found.record.target.as_str(), found.record.port)).await;
        let stream = stream.map_err(|e| failed(format_dial_error(address, &e)))?;
        client.connect(&found.record.target, stream).await.map(drop).map_err(failed)
    };

    match tokio::time::timeout(VALIDATION_TIMEOUT, dial).await {
        Ok(result) => result,
        Err(_) => Err(failed(format!("dial tcp {address}: i/o timeout"))),
    }
}
