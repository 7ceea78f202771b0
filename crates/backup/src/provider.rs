//! Connects to an object store, and keeps credentials out of its error messages.

use crate::aws_profile;
use crate::http::Connector;
use archive::{Error, names};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::{ObjectStore, RetryConfig};
use std::env::{var, var_os};
use std::path::PathBuf;
use std::sync::Arc;
use url::Url;

/// Number of times that a failed request is repeated. The uploader has its own retries, and must
/// report an outage promptly.
const MAX_RETRIES: usize = 4;
/// Time after which a request is no longer repeated. One attempt times out after 30 s without
/// progress.
const RETRY_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(45);

/// Explains a backup URL that names a file, which is most likely a database snapshot.
pub(crate) const IS_A_FILE: &str = "this is a file, not the directory of a continuous backup; to \
                                    restore a snapshot file, run etcdutl snapshot restore FILE \
                                    --data-dir=DIR --bump-revision=1000000000 --mark-compacted, \
                                    and start etcd without --restore-url";

/// Parses and validates a backup URL.
///
/// # Errors
/// The URL is invalid. The message does not quote it, because it may contain a credential.
pub fn parse_url(text: &str) -> Result<Url, Error> {
    let is_supported = ["file:///", "s3://", "gs://", "az://"].iter().any(|s| text.starts_with(s));
    let is_valid = |url: &Url| url.scheme() == "file" || url.has_host() && url.port().is_none();
    let reason = match is_supported.then(|| Url::parse(text).ok()).flatten().filter(is_valid) {
        None if std::path::Path::new(text).is_file() => IS_A_FILE,
        None => "use file:///DIR, s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH",
        Some(url) if url.authority().contains('@') || text.contains(['?', '#']) => {
            "set credentials and options in the provider's environment variables, not in the URL"
        }
        Some(url) if object_store::path::Path::from_url_path(url.path()).is_err() => {
            "its path has an empty or invalid segment"
        }
        Some(url) if url.path().split('/').any(|name| names::parse_timeline(name).is_some()) => {
            "it points into a timeline; use the directory above the timeline"
        }
        Some(url) => return Ok(url),
    };
    Err(Error::Config(format!("invalid backup URL: {reason}")))
}

/// Creates the client for a URL from [`parse_url`]. Sends no request.
pub fn connect(url: &Url) -> object_store::Result<Arc<dyn ObjectStore>> {
    // This fails only if a TLS provider is installed already.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();

    let retry = RetryConfig {
        max_retries: MAX_RETRIES,
        retry_timeout: RETRY_TIMEOUT,
        ..RetryConfig::default()
    };
    let bucket = url.host_str().unwrap_or_default();

    // Plain HTTP is used only if the operator has configured an `http://` endpoint.
    Ok(match url.scheme() {
        "s3" => {
            let builder = AmazonS3Builder::from_env().with_http_connector(Connector);
            let builder = with_checksums(with_aws_profile(builder)?).with_allow_http(true);

            // Not every S3 server deletes in bulk, and single deletions are free.
            let builder = builder.with_disable_bulk_delete(true);
            Arc::new(builder.with_bucket_name(bucket).with_retry(retry).build()?)
        }
        "gs" => {
            let builder = GoogleCloudStorageBuilder::from_env().with_http_connector(Connector);
            let built = builder.with_bucket_name(bucket).with_retry(retry).build();
            Arc::new(built.map_err(explain_google_credentials)?)
        }
        "az" => {
            let builder = MicrosoftAzureBuilder::from_env()
                .with_http_connector(Connector)
                .with_allow_http(true);
            Arc::new(builder.with_container_name(bucket).with_retry(retry).build()?)
        }
        _ => Arc::new(LocalFileSystem::new().with_fsync(true)),
    })
}

/// Replaces the parser's error for a type of credentials file that `object_store` does not know.
fn explain_google_credentials(error: object_store::Error) -> object_store::Error {
    if !error.to_string().contains("unknown variant") {
        return error;
    }

    let cause = "credentials files for workload identity federation or impersonation are not \
                 supported; use a service account key, or the service account of the instance or \
                 the GKE pod";
    object_store::Error::Generic { store: "GCS", source: cause.into() }
}

/// Sends a checksum with each upload, which a bucket with Object Lock requires. As in AWS's SDKs,
/// an environment variable turns that off for servers that reject the header.
fn with_checksums(builder: AmazonS3Builder) -> AmazonS3Builder {
    let setting = var("AWS_REQUEST_CHECKSUM_CALCULATION").unwrap_or_default();
    let is_configured = builder.get_config_value(&AmazonS3ConfigKey::Checksum).is_some();

    if is_configured || setting.eq_ignore_ascii_case("when_required") {
        return builder;
    }
    builder.with_checksum_algorithm(Checksum::SHA256)
}

/// Adds the static keys from AWS's shared credentials file, which `object_store` does not read. As
/// in AWS's SDKs, credentials in the environment take precedence.
fn with_aws_profile(mut builder: AmazonS3Builder) -> object_store::Result<AmazonS3Builder> {
    if ["AWS_ACCESS_KEY_ID", "AWS_WEB_IDENTITY_TOKEN_FILE"].iter().any(|v| var_os(v).is_some()) {
        return Ok(builder);
    }

    let variable = |name| var_os(name).filter(|value| !value.is_empty());
    let file = variable("AWS_SHARED_CREDENTIALS_FILE").map(PathBuf::from);
    let profile = variable("AWS_PROFILE").map(|name| name.to_string_lossy().into_owned());
    let home = std::env::home_dir().unwrap_or_else(|| "/".into());

    let settings = aws_profile::load(file, &home, profile.as_deref())
        .map_err(|e| object_store::Error::Generic { store: "S3", source: e.into() })?;
    for (key, value) in settings {
        if let Ok(key) = key.parse::<AmazonS3ConfigKey>()
            && builder.get_config_value(&key).is_none()
        {
            builder = builder.with_config(key, value);
        }
    }
    Ok(builder)
}

/// Describes an error and its root cause without credentials.
///
/// Query strings hold Azure's SAS tokens and AWS's web identity tokens. Response bodies can echo
/// the signed request, so only their error code is kept.
pub fn describe(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = error.to_string();
    let cause = std::iter::successors(Some(error), |e| e.source()).last().map(ToString::to_string);
    if let Some(cause) = cause.filter(|cause| !text.contains(cause)) {
        text = format!("{text}: {cause}");
    }
    if let Some((message, body)) = text.split_once(['<', '{']) {
        let code = body.split_once("<Code>").and_then(|(_, rest)| rest.split_once('<'));
        text = format!("{message}{}", code.unwrap_or_default().0);
    }
    let without_secrets = |word: &str| {
        let word = word.split('?').next().unwrap_or_default();
        match word.split_once("://").zip(word.rsplit_once('@')) {
            Some(((scheme, _), (_, host))) => format!("{scheme}://{host}"),
            None => word.to_owned(),
        }
    };
    text.split_whitespace().map(without_secrets).collect::<Vec<_>>().join(" ")
}
