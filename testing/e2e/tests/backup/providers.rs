//! The object store providers: S3 with TLS, Object Lock and rotated keys, Azure, and Google Cloud
//! Storage (GCS).

use super::{ACCESS_KEY, Fixture, SECRET_KEY, all_keys, expect_log, start_minio};
use crate::tools::wait_until;
use api::pb::etcdserverpb as pb;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use oxetcd_e2e::certs::{CertSpec, TestCa};
use oxetcd_e2e::paths::service;
use oxetcd_e2e::process::{Server, free_port, stdout_of};
use oxetcd_e2e::program::Program;
use oxetcd_e2e::rng::Rng;
use oxetcd_e2e::web::{self, Reply};
use oxetcd_e2e::wire::Wire;
use oxetcd_e2e::{request, skipped};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, BufRead, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, Mutex};

/// Size above which an object is uploaded in parts.
const PART_BYTES: usize = 8 << 20;
/// Size of each value that makes a snapshot exceed [`PART_BYTES`].
const VALUE_BYTES: usize = 512 << 10;

#[tokio::test]
async fn s3_over_https_works_with_a_private_ca() {
    let mut fixture = Fixture::at("s3://bucket/some/path");
    let Some(_minio) = start_minio_with_tls(&mut fixture) else { return };

    assert_backs_up_and_restores(&fixture).await;
}

#[test]
fn s3_certificate_from_an_untrusted_ca_is_refused() {
    let mut fixture = Fixture::at("s3://bucket/some/path");
    let Some(_minio) = start_minio_with_tls(&mut fixture) else { return };
    let other_ca = TestCa::new(fixture.dir.path(), "other-ca");
    let reason = "invalid peer certificate: UnknownIssuer";

    fixture.set("SSL_CERT_FILE", &other_ca.file());
    fixture.assert_fails("backup list $URL", &["cannot list s3://", reason, "SSL_CERT_FILE"]);
    expect_log(&fixture.member("data").start(), reason);

    // Without any CAs on the system, the client falls back to Mozilla's.
    fixture.set("SSL_CERT_FILE", "/none");
    fixture.set("SSL_CERT_DIR", "/none");
    fixture.assert_fails("backup list $URL", &[reason]);
}

#[tokio::test]
async fn s3_bucket_with_object_lock_gets_a_checksum_with_every_upload() {
    let Some(mut fixture) = Fixture::s3() else { return };
    create_locked_bucket(&mut fixture);
    let proxy = Proxy::start(fixture.s3_address(), Dialect::Unchanged);
    fixture.set("AWS_ENDPOINT_URL", &proxy.url());

    assert_backs_up_and_restores(&fixture).await;

    // Check the requests, because MinIO does not insist on a checksum as AWS does.
    for upload in proxy.uploads_of_all_kinds() {
        assert!(upload.has_checksum(), "{upload:?}");
    }

    let timeline = fixture.timelines().remove(0);
    for snapshot in timeline["snapshots"].as_array().unwrap() {
        let path = format!("/locked/some/path/{}", snapshot.as_str().unwrap());
        let reply = s3_request(fixture.s3_address(), "HEAD", &path, &[], "");
        assert_eq!(reply.headers["x-amz-object-lock-mode"], "COMPLIANCE");
    }
}

/// A deletion without a version ID only adds a delete marker, which Object Lock allows.
#[test]
fn s3_bucket_with_object_lock_does_not_block_retention() {
    let Some(mut fixture) = Fixture::s3() else { return };
    create_locked_bucket(&mut fixture);

    assert_retention_deletes(&fixture);
}

#[tokio::test]
async fn s3_checksums_can_be_turned_off() {
    let Some(mut fixture) = Fixture::s3() else { return };
    let proxy = Proxy::start(fixture.s3_address(), Dialect::Unchanged);
    fixture.set("AWS_ENDPOINT_URL", &proxy.url());
    fixture.set("AWS_REQUEST_CHECKSUM_CALCULATION", "when_required");

    assert_backs_up_and_restores(&fixture).await;

    for upload in proxy.uploads_of_all_kinds() {
        assert!(!upload.has_checksum(), "{upload:?}");
    }
}

#[test]
fn s3_backup_resumes_when_the_credentials_file_is_replaced() {
    let mut fixture = Fixture::at("s3://bucket/some/path");
    let address = format!("127.0.0.1:{}", free_port());
    let Some(minio) = start_minio(&fixture.dir, &address, SECRET_KEY) else { return };
    fixture.use_s3_endpoint(&format!("http://{address}"));

    let path = fixture.dir.join("credentials");
    let replace_credentials = |secret_key: &str| {
        let keys = format!("aws_access_key_id={ACCESS_KEY}\naws_secret_access_key={secret_key}");
        fs::write(path.with_extension("new"), format!("[default]\n{keys}\n")).unwrap();
        fs::rename(path.with_extension("new"), &path).unwrap();
    };

    // The member starts with a wrong key.
    replace_credentials("wrong-secret");
    let mut launch = fixture.member("data");
    launch.env.retain(|name, _| !name.contains("KEY"));
    launch.env.insert("AWS_SHARED_CREDENTIALS_FILE".into(), path.display().to_string());
    let server = launch.start();
    expect_log(&server, "SignatureDoesNotMatch");

    replace_credentials(SECRET_KEY);
    let first_revision = fixture.sync(&server);

    // The key that has worked is revoked.
    drop(minio);
    let _minio = start_minio(&fixture.dir, &address, "rotated-secret");
    fixture.set("AWS_SECRET_ACCESS_KEY", "rotated-secret");
    fixture.wait_for_store();
    fixture.on(&server, "put written while-revoked");
    assert_eq!(fixture.windows(), [(first_revision, first_revision)]);

    replace_credentials("rotated-secret");
    let last_revision = fixture.sync(&server);
    assert_eq!(fixture.windows(), [(first_revision, last_revision)]);
    assert_hash_matches(&fixture, &server);
}

#[tokio::test]
async fn azure_backup_is_restored() {
    let mut fixture = Fixture::at("az://container/some/path");
    let Some(_azurite) = start_azurite(&mut fixture) else { return };

    assert_backs_up_and_restores(&fixture).await;
}

#[test]
fn azure_retention_deletes_old_objects() {
    let mut fixture = Fixture::at("az://container/some/path");
    let Some(_azurite) = start_azurite(&mut fixture) else { return };

    assert_retention_deletes(&fixture);
}

/// fake-gcs-server has no multipart uploads. MinIO stands in, because GCS's XML API copies S3's.
#[tokio::test]
async fn gcs_backup_with_a_multipart_snapshot_is_restored() {
    let Some(mut fixture) = Fixture::s3() else { return };
    let address = fixture.s3_address().to_owned();
    let policy = r#"{"Version": "2012-10-17", "Statement": [{"Effect": "Allow", "Principal": "*",
        "Action": "s3:*", "Resource": ["arn:aws:s3:::bucket", "arn:aws:s3:::bucket/*"]}]}"#;
    s3_request(&address, "PUT", "/bucket?policy=", &[], policy);

    fixture.url = "gs://bucket/some/path".into();
    fixture.set("GOOGLE_BASE_URL", &format!("http://{address}"));
    fixture.set("GOOGLE_SKIP_SIGNATURE", "true");
    // Batches are part of the JSON API, which MinIO lacks.
    fixture.set("GOOGLE_DISABLE_BULK_DELETE", "true");

    assert_backs_up_and_restores(&fixture).await;
}

#[tokio::test]
async fn gcs_retention_deletes_old_objects_and_the_rest_is_restored() {
    oxetcd_e2e::long_test!();
    let mut fixture = Fixture::at("gs://bucket/some/path");
    let Some((_server, proxy)) = start_fake_gcs(&mut fixture) else { return };

    assert_retention_deletes(&fixture);

    let requests = proxy.requests();
    assert!(requests.iter().any(|request| request.target == "/batch/storage/v1"), "{requests:?}");

    let restored = fixture.member("restored").with_flags(&[&fixture.restore_flag()]).start();
    assert_eq!(all_keys(&restored, 0).await[0].value, "last");
}

impl Fixture {
    /// Uses `url`. The caller starts the server and sets the provider's variables.
    fn at(url: &str) -> Fixture {
        Fixture { url: url.into(), ..Fixture::local() }
    }

    fn set(&mut self, variable: &str, value: &str) {
        self.env.insert(variable.into(), value.into());
    }

    fn use_s3_endpoint(&mut self, endpoint: &str) {
        for (variable, value) in Fixture::credentials(endpoint) {
            self.set(variable, value);
        }
    }

    fn s3_address(&self) -> &str {
        self.s3.as_ref().expect("the store is not S3").endpoint.trim_start_matches("http://")
    }

    fn wait_for_store(&self) {
        let is_ready = || self.try_etcdctl("backup list $URL").code == Some(0);
        wait_until("the store to be ready", || is_ready().then_some(()));
    }
}

/// Backs up a multipart snapshot and a later change, verifies them, and restores them.
async fn assert_backs_up_and_restores(fixture: &Fixture) {
    let server = fixture.member("data").start();
    let first_revision = fixture.sync(&server);

    // Random values do not compress.
    let wire = Wire::connect(&server.client_url()).await;
    let mut rng = Rng::new(1);
    for n in 0..PART_BYTES / VALUE_BYTES + 2 {
        let value: Vec<u8> = (0..VALUE_BYTES / 8).flat_map(|_| rng.bits().to_le_bytes()).collect();
        let put = pb::PutRequest { value: value.into(), ..request::put(&format!("k{n}"), "") };
        wire.unary::<_, ()>(request::PUT, &put).await.unwrap();
    }

    let revision = fixture.sync(&server);
    assert_eq!(fixture.json("backup snapshot $URL --timeout=2m")["revision"], revision);
    fixture.on(&server, "put after snapshot");
    let last_revision = fixture.sync(&server);

    assert_eq!(fixture.windows(), [(first_revision, last_revision)]);
    assert_hash_matches(fixture, &server);
    assert_no_failures(&server);

    let expected = all_keys(&server, 0).await;
    server.kill();
    let restored = fixture.member("restored").with_flags(&[&fixture.restore_flag()]).start();
    // `assert_eq!` would print megabytes.
    assert!(all_keys(&restored, 0).await == expected, "the restored keys differ");
}

/// Writes until retention has deleted the first snapshot and change files, and verifies the rest.
/// The only key ends with the value `last`.
fn assert_retention_deletes(fixture: &Fixture) {
    let server = fixture.member("data").start();
    fixture.sync(&server);
    fixture.on(&server, "put key first");
    let old_revision = fixture.sync(&server);
    server.stop();

    let flags = ["--backup-snapshot-interval=1s", "--backup-retention=1s"];
    let server = fixture.member("data").with_flags(&flags).start();
    wait_until("retention to delete the first objects", || {
        fixture.on(&server, "put key next");
        fixture.windows().first().filter(|(from, _)| *from > old_revision).copied()
    });

    // Once the writes stop, a snapshot replaces all change files.
    fixture.on(&server, "put key last");
    let last_revision = fixture.sync(&server);
    wait_until("retention to delete all change files", || {
        fixture.timelines().pop().filter(|timeline| timeline["change_files"] == 0)
    });
    assert_no_failures(&server);

    // A running member could delete objects during the verification.
    server.kill();
    assert_eq!(fixture.json("backup verify $URL")["revision"], last_revision);
}

#[track_caller]
fn assert_hash_matches(fixture: &Fixture, server: &Server) {
    let live = fixture.json(&format!("--endpoints={} endpoint hashkv", server.client_url()));
    assert_eq!(fixture.json("backup verify $URL")["hash"], live[0]["HashKV"]["hash"]);
}

#[track_caller]
fn assert_no_failures(server: &Server) {
    let log = server.log();
    assert!(!log.contains("backup failed") && !log.contains("cannot delete"), "{log}");
}

/// Starts MinIO with a certificate from a private CA, and makes `fixture` use and trust it.
fn start_minio_with_tls(fixture: &mut Fixture) -> Option<Program> {
    let ca = TestCa::new(fixture.dir.path(), "ca");
    let pair = ca.issue(&CertSpec::both("minio", "minio", &["127.0.0.1"]));
    fs::create_dir(fixture.dir.join("certs")).unwrap();
    fs::rename(pair.cert, fixture.dir.join("certs/public.crt")).unwrap();
    fs::rename(pair.key, fixture.dir.join("certs/private.key")).unwrap();

    let address = format!("127.0.0.1:{}", free_port());
    let minio = start_minio(&fixture.dir, &address, SECRET_KEY)?;

    fixture.use_s3_endpoint(&format!("https://{address}"));
    fixture.set("SSL_CERT_FILE", &ca.file());
    fixture.wait_for_store();
    Some(minio)
}

/// Creates a bucket that locks each new object for a day, and makes `fixture` use it.
fn create_locked_bucket(fixture: &mut Fixture) {
    let address = fixture.s3_address();
    s3_request(address, "PUT", "/locked", &[("x-amz-bucket-object-lock-enabled", "true")], "");

    let configuration = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>\
        <Rule><DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule>\
        </ObjectLockConfiguration>";
    s3_request(address, "PUT", "/locked?object-lock=", &[], configuration);

    fixture.url = "s3://locked/some/path".into();
}

/// Returns the path of a program that `.ci/services` may have left out, or reports the test as
/// skipped.
fn emulator(name: &str) -> Option<PathBuf> {
    let path = service(name)?;
    if !path.exists() {
        skipped!("needs {name}; install npm and Go, and run .ci/services --all");
        return None;
    }
    Some(path)
}

/// Starts Azurite with the container `container`, and makes `fixture` use it.
fn start_azurite(fixture: &mut Fixture) -> Option<Program> {
    let port = free_port().to_string();
    let address = format!("127.0.0.1:{port}");
    let key = BASE64_STANDARD.encode(SECRET_KEY);

    let mut command = Command::new(emulator("azurite-blob")?);
    command.args(["--blobHost", "127.0.0.1", "--blobPort", &port, "--inMemoryPersistence"]);
    command.args(["--silent", "--disableTelemetry", "--skipApiVersionCheck"]);
    command.env("AZURITE_ACCOUNTS", format!("account:{key}")).current_dir(fixture.dir.path());
    let azurite = Program::start("azurite", command);
    azurite.expect_prefix("Azurite Blob service successfully listens");

    // This is Azure's Shared Key scheme. The empty lines stand for standard headers.
    let version = "2023-11-03";
    let resource = "/account/account/container\nrestype:container";
    let signed = format!("PUT{}x-ms-version:{version}\n{resource}", "\n".repeat(12));
    let signature = BASE64_STANDARD.encode(hmac(SECRET_KEY.as_bytes(), &signed));
    let authorization = format!("SharedKey account:{signature}");
    let headers = [("x-ms-version", version), ("authorization", &authorization)];
    let reply = web::send(&address, "PUT", "/account/container?restype=container", &headers, "");
    assert_eq!(reply.status, 201, "{reply:?}");

    fixture.set("AZURE_STORAGE_USE_EMULATOR", "true");
    fixture.set("AZURITE_BLOB_STORAGE_URL", &format!("http://{address}"));
    fixture.set("AZURE_STORAGE_ACCOUNT_NAME", "account");
    fixture.set("AZURE_STORAGE_ACCOUNT_KEY", &key);
    Some(azurite)
}

/// Starts fake-gcs-server with the bucket `bucket`, and makes `fixture` use it through a proxy.
fn start_fake_gcs(fixture: &mut Fixture) -> Option<(Program, Proxy)> {
    let port = free_port().to_string();
    let address = format!("127.0.0.1:{port}");
    let proxy = Proxy::start(&address, Dialect::FakeGcs);

    let mut command = Command::new(emulator("fake-gcs-server")?);
    command.args(["-scheme=http", "-backend=memory", "-host=127.0.0.1", "-port", &port]);
    command.args(["-public-host", &proxy.address.to_string()]);
    let server = Program::start("fake-gcs-server", command);
    server.expect_stderr("server started");

    let reply = web::post(&address, "/storage/v1/b", r#"{"name": "bucket"}"#);
    assert_eq!(reply.status, 200, "{reply:?}");

    fixture.set("GOOGLE_BASE_URL", &proxy.url());
    fixture.set("GOOGLE_SKIP_SIGNATURE", "true");
    Some((server, proxy))
}

/// Sends a request with AWS Signature Version 4, and asserts that it succeeds. `target` and the
/// names of `extra_headers` must be in canonical form.
#[track_caller]
fn s3_request(
    address: &str,
    method: &str,
    target: &str,
    extra_headers: &[(&str, &str)],
    body: &str,
) -> Reply {
    let now = stdout_of(Command::new("date").args(["-u", "+%Y%m%dT%H%M%SZ"]));
    let now = now.trim();
    let body_hash = hex(&Sha256::digest(body));
    let mut headers = vec![("host", address), ("x-amz-content-sha256", &body_hash)];
    headers.push(("x-amz-date", now));
    headers.extend(extra_headers);
    headers.sort_unstable();

    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let lines: String = headers.iter().map(|(name, value)| format!("{name}:{value}\n")).collect();
    let names = headers.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(";");
    let canonical = format!("{method}\n{path}\n{query}\n{lines}\n{names}\n{body_hash}");

    let scope = format!("{}/us-east-1/s3/aws4_request", &now[..8]);
    let mut key = format!("AWS4{SECRET_KEY}").into_bytes();
    for part in scope.split('/') {
        key = hmac(&key, part);
    }
    let signed = format!("AWS4-HMAC-SHA256\n{now}\n{scope}\n{}", hex(&Sha256::digest(canonical)));
    let authorization = format!(
        "AWS4-HMAC-SHA256 Credential={ACCESS_KEY}/{scope}, SignedHeaders={names}, Signature={}",
        hex(&hmac(&key, &signed))
    );
    headers.push(("authorization", &authorization));

    let reply = web::send(address, method, target, &headers, body);
    assert!(matches!(reply.status, 200 | 204), "{method} {target}: {reply:?}");
    reply
}

/// Returns the HMAC-SHA256 of `message`, for a key of at most 64 bytes.
fn hmac(key: &[u8], message: &str) -> Vec<u8> {
    let mut block = [0; 64];
    block[..key.len()].copy_from_slice(key);

    let keyed = |pad: u8| Sha256::new_with_prefix(block.map(|byte| byte ^ pad));
    let inner = keyed(0x36).chain_update(message).finalize();
    keyed(0x5c).chain_update(inner).finalize().to_vec()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The head of an HTTP request.
#[derive(Clone, Debug)]
struct Request {
    method: String,
    target: String,
    /// The names are in lowercase.
    headers: BTreeMap<String, String>,
}

impl Request {
    fn read(reader: &mut impl BufRead) -> io::Result<Request> {
        let mut lines = reader.lines();
        let first = lines.next().ok_or(io::ErrorKind::UnexpectedEof)??;
        let (method, rest) = first.split_once(' ').ok_or(io::ErrorKind::InvalidData)?;
        let target = rest.trim_end_matches(" HTTP/1.1");

        let mut headers = BTreeMap::new();
        for line in lines {
            let line = line?;
            let Some((name, value)) = line.split_once(':') else {
                return Ok(Request { method: method.into(), target: target.into(), headers });
            };
            headers.insert(name.to_ascii_lowercase(), value.trim().to_owned());
        }
        Err(io::ErrorKind::UnexpectedEof.into())
    }

    fn body_bytes(&self) -> u64 {
        self.headers.get("content-length").map_or(0, |length| length.parse().unwrap())
    }

    fn is_part(&self) -> bool {
        self.target.contains("partNumber=")
    }

    /// Returns whether the request has a checksum that satisfies S3's Object Lock.
    fn has_checksum(&self) -> bool {
        let mut names = self.headers.keys();
        names.any(|name| name == "content-md5" || name.starts_with("x-amz-checksum-"))
    }
}

/// How a [`Proxy`] adapts the traffic to its server.
#[derive(Clone, Copy, PartialEq)]
enum Dialect {
    Unchanged,
    /// fake-gcs-server accepts an upload through the XML API only if it looks like a signed URL,
    /// and omits the `ETag` from its response.
    FakeGcs,
}

/// An HTTP/1.1 proxy that records the heads of requests. It serves one request per connection.
struct Proxy {
    address: SocketAddr,
    /// The accept thread exits once this is dropped.
    requests: Arc<Mutex<Vec<Request>>>,
}

impl Proxy {
    fn start(to: &str, dialect: Dialect) -> Proxy {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxy = Proxy { address: listener.local_addr().unwrap(), requests: Arc::default() };

        let requests = Arc::downgrade(&proxy.requests);
        let to = to.to_owned();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Some(requests) = requests.upgrade() else { return };
                let to = to.clone();
                // If forwarding fails, the client sees its connection close.
                std::thread::spawn(move || Proxy::forward(&client, &to, dialect, &requests));
            }
        });
        proxy
    }

    fn forward(
        mut client: &TcpStream,
        to: &str,
        dialect: Dialect,
        requests: &Mutex<Vec<Request>>,
    ) -> io::Result<()> {
        let mut from_client = BufReader::new(client);
        let request = Request::read(&mut from_client)?;
        requests.lock().unwrap().push(request.clone());

        let is_adapted = dialect == Dialect::FakeGcs && request.method == "PUT";
        let query = if is_adapted { "?X-Goog-Algorithm=none" } else { "" };
        let mut head = format!("{} {}{query} HTTP/1.1\r\n", request.method, request.target);
        for (name, value) in &request.headers {
            head += &format!("{name}: {value}\r\n");
        }
        head += "connection: close\r\n\r\n";

        let mut server = TcpStream::connect(to)?;
        server.write_all(head.as_bytes())?;
        io::copy(&mut from_client.take(request.body_bytes()), &mut server)?;

        let mut from_server = BufReader::new(server);
        let mut response = String::new();
        from_server.read_line(&mut response)?;
        if is_adapted {
            response += "etag: \"none\"\r\n";
        }
        client.write_all(response.as_bytes())?;
        io::copy(&mut from_server, &mut client)?;
        Ok(())
    }

    fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    fn requests(&self) -> Vec<Request> {
        self.requests.lock().unwrap().clone()
    }

    /// Returns the PUT requests, and asserts that they include parts, whole objects and empty ones.
    #[track_caller]
    fn uploads_of_all_kinds(&self) -> Vec<Request> {
        let mut uploads = self.requests();
        uploads.retain(|request| request.method == "PUT");

        assert!(uploads.iter().any(Request::is_part), "{uploads:?}");
        assert!(uploads.iter().any(|put| !put.is_part() && put.body_bytes() > 0), "{uploads:?}");
        assert!(uploads.iter().any(|put| put.body_bytes() == 0), "{uploads:?}");
        uploads
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.requests = Arc::default();
        // Wake the accept thread so that it exits.
        let _ = TcpStream::connect(self.address);
    }
}
