//! The flags of `etcdutl shadow`.

use cli::{Exit, Flag, Kind, Parsed};
use member::Layout;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub const FLAGS: &[Flag] = &[
    Flag::new("data-dir", Kind::Text, "", "the member's data directory, which is only read")
        .required(),
    Flag::new("wal-dir", Kind::Text, "", "the member's WAL directory, if it has its own"),
    Flag::new("snapshot", Kind::Text, "", "a snapshot file, or a directory that receives them")
        .required(),
    Flag::new("scratch-dir", Kind::Text, "", "directory for a private copy of the database")
        .required(),
    Flag::new("min-free-disk", Kind::Text, "2GiB", "stop before less is free in --scratch-dir"),
    Flag::new("election-timeout", Kind::Uint32, "1000", "the member's value, in milliseconds"),
    Flag::new("heartbeat-interval", Kind::Uint32, "100", "the member's value, in milliseconds"),
    Flag::new("duration", Kind::Duration, "0s", "stop after this time; 0 waits for a signal"),
    Flag::new("interval", Kind::Duration, "1s", "time between two sampled ranges"),
    Flag::new("range-limit", Kind::Text, "256KiB", "size of a sampled range; 0 reads none"),
    Flag::new("watch-limit", Kind::Text, "4MiB", "watch events per --interval; 0 watches nothing"),
    Flag::new(
        "hash-interval",
        Kind::Duration,
        "24h0m0s",
        "time between two HashKV calls, during which the member applies no writes; 0 makes none",
    ),
    Flag::new("metrics-addr", Kind::Text, "", "host:port at which to serve Prometheus metrics"),
    Flag::switch("show-data", "include keys, values and names in the description of a difference"),
    Flag::new(
        "endpoints",
        Kind::List,
        "127.0.0.1:2379",
        "gRPC endpoints, one of them the member's",
    ),
    Flag::new("cacert", Kind::Text, "", "verify the member's certificate with this CA bundle"),
    Flag::new("cert", Kind::Text, "", "identify the client with this TLS certificate file"),
    Flag::new("key", Kind::Text, "", "identify the client with this TLS key file"),
    Flag::switch("insecure-skip-tls-verify", "do not verify the member's certificate"),
    Flag::new("user", Kind::Text, "", "username[:password] of a user with the root role"),
    Flag::new("password", Kind::Text, "", "password of --user"),
];

/// Shortest `--interval`, which bounds the rate of requests to the member.
const INTERVAL_MIN: Duration = Duration::from_millis(10);

/// The bounds of the load on the member.
#[derive(Clone, Copy)]
pub struct Load {
    pub interval: Duration,
    pub range_bytes: u64,
    pub watch_bytes: u64,
    pub hash_interval: Option<Duration>,
}

pub struct Settings {
    pub wal_dir: PathBuf,
    pub snapshot: PathBuf,
    pub scratch_dir: PathBuf,
    pub min_free_bytes: u64,
    /// The member's minimum lease TTL, in seconds.
    pub min_lease_ttl: i64,
    pub duration: Option<Duration>,
    pub load: Load,
    pub metrics_addr: String,
    pub shows_data: bool,
    pub client: client::Config,
}

impl Settings {
    /// Reads the flags, and checks that the shadow's own paths are outside the member's.
    pub fn from_flags(parsed: &Parsed) -> Result<Settings, Exit> {
        let duration = |name| gocompat::clamp(parsed.nanoseconds(name));
        let unless_zero = |name| Some(duration(name)).filter(|time| !time.is_zero());

        let wal_dir = Some(parsed.text("wal-dir")).filter(|dir| !dir.is_empty()).map(Path::new);
        let layout = Layout::new(parsed.text("data-dir").as_ref(), wal_dir);
        let snapshot = outside_member(parsed, "snapshot", &layout)?;
        let scratch_dir = outside_member(parsed, "scratch-dir", &layout)?;

        let device = |path: &Path| path.metadata().map(|metadata| metadata.dev()).ok();
        if device(&scratch_dir) == device(&layout.wal) {
            cli::eprint_line(
                "Warning: --scratch-dir is on the disk of the WAL, so its writes can delay the \
                 member's syncs",
            );
        }

        if parsed.nanoseconds("duration") < 0 || parsed.nanoseconds("hash-interval") < 0 {
            return Err(Exit::arguments("--duration and --hash-interval must not be negative"));
        }
        if duration("interval") < INTERVAL_MIN {
            return Err(Exit::arguments("--interval must be at least 10ms"));
        }
        let load = Load {
            interval: duration("interval"),
            range_bytes: size(parsed, "range-limit")?,
            watch_bytes: size(parsed, "watch-limit")?,
            hash_interval: unless_zero("hash-interval"),
        };

        Ok(Settings {
            wal_dir: layout.wal,
            snapshot,
            scratch_dir,
            min_free_bytes: size(parsed, "min-free-disk")?,
            min_lease_ttl: store::lessor::min_ttl(
                parsed.uint("election-timeout"),
                parsed.uint("heartbeat-interval").max(1),
            ),
            duration: unless_zero("duration"),
            load,
            metrics_addr: parsed.text("metrics-addr").to_owned(),
            shows_data: parsed.is_true("show-data"),
            client: client_config(parsed)?,
        })
    }
}

fn size(parsed: &Parsed, flag: &str) -> Result<u64, Exit> {
    parse_size::parse_size(parsed.text(flag))
        .map_err(|_| Exit::arguments(format!("--{flag} must be a size, such as 512KiB or 2GB")))
}

/// Returns the path in `flag`, which must exist and must not be among the member's files.
fn outside_member(parsed: &Parsed, flag: &str, member: &Layout) -> Result<PathBuf, Exit> {
    let path = Path::new(parsed.text(flag));
    let resolved = path.canonicalize().map_err(|e| {
        Exit::error(format!("--{flag} {}: {}", path.display(), gocompat::format_os_error(&e)))
    })?;

    // Backups are often saved to the data directory, because the member's container has no other.
    let outermost = if flag == "snapshot" { &member.member } else { &member.data };
    for dir in [outermost, &member.wal] {
        if dir.canonicalize().is_ok_and(|dir| resolved.starts_with(dir)) {
            let dir = dir.display();
            return Err(Exit::error(format!(
                "--{flag} must be outside {dir}, which the member uses"
            )));
        }
    }
    Ok(path.to_owned())
}

/// Builds the client's configuration. etcdctl's variables stand in for flags that are not given.
fn client_config(parsed: &Parsed) -> Result<client::Config, Exit> {
    const SHARED: [&str; 7] =
        ["endpoints", "cert", "key", "cacert", "insecure-skip-tls-verify", "user", "password"];

    let mut parsed = parsed.clone();
    for flag in super::COMMAND.flags.iter().filter(|flag| SHARED.contains(&flag.name)) {
        let name = format!("ETCDCTL_{}", flag.name.to_uppercase().replace('-', "_"));
        let value = std::env::var_os(&name).unwrap_or_default();
        if value.is_empty() || parsed.is_set(flag.name) {
            continue;
        }

        let text = value.to_str().ok_or_else(|| "it is not UTF-8 text".to_owned());
        let value = text.and_then(|text| cli::Value::parse(flag.kind, text));
        parsed.set(flag, value.map_err(|e| Exit::arguments(format!("{name} is invalid ({e})")))?);
    }

    let text = |flag: &str| parsed.text(flag).to_owned();
    let endpoints = parsed.list("endpoints").iter().map(|endpoint| endpoint.trim());

    let tls = client::Tls {
        cert: text("cert"),
        key: text("key"),
        trusted_ca: text("cacert"),
        skip_verify: parsed.is_true("insecure-skip-tls-verify"),
        ..client::Tls::default()
    };

    let name = text("user");
    let password = text("password");
    let user = match name.split_once(':') {
        _ if name.is_empty() => None,
        _ if !password.is_empty() => Some((name, password)),
        Some((name, password)) => Some((name.to_owned(), password.to_owned())),
        None => Some((name, cli::prompt::password("Password: ")?)),
    };

    let tls = (tls != client::Tls::default()).then_some(tls);
    Ok(client::Config { tls, user, ..client::Config::new(endpoints) })
}
