//! Global flags, their environment variables, and client setup.
//!
//! Setting a variable is equivalent to passing its flag. Two rules are more lenient than in Go's
//! etcdctl 3.7.5, because tutorials and control planes rely on them. If both a flag and its
//! variable are set, the flag wins with a warning, whereas Go exits with code 1. The obsolete
//! `ETCDCTL_API=3` is accepted silently.

use crate::output::Printer;
use crate::output::log;
use crate::session::hints::{self, HintContext};
use crate::session::runtime::Runtime;
use cli::{Call, Exit, Flag, Kind, Parsed, Value, eprint_line, prompt};
use client::dns::Resolver;
use client::{Client, Config, Error};
use gocompat::log_string;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::future::Future;
use std::time::Duration;

const PREFIX: &str = "ETCDCTL_";
/// Logger name under which failed call attempts are logged.
const LOGGER: &str = "etcd-client";
/// Default maximum response size, as in Go's client (`math.MaxInt32`).
const RECV_BYTES_DEFAULT: i64 = i32::MAX as i64;
const SEND_BYTES_DEFAULT: i64 = 2 << 20;
/// Time that a command without a deadline, such as `watch`, waits beyond `--command-timeout` before
/// it prints hints about failing endpoints.
const HINT_DELAY: Duration = Duration::from_secs(1);
/// Stands for `--command-timeout=0`: ten years, which can be added to any instant without overflow.
const NO_TIMEOUT: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);

/// The global flags. Hidden from help texts; `etcdctl options` shows them.
pub static FLAGS: &[Flag] = &[
    Flag::new("endpoints", Kind::List, "127.0.0.1:2379", "gRPC endpoints").hidden(),
    Flag::switch("debug", "enable client-side debug logging").hidden(),
    Flag::new(
        "write-out",
        Kind::Text,
        "simple",
        "set the output format (fields, json, protobuf, simple, table)",
    )
    .short('w')
    .completions(&["fields", "json", "protobuf", "simple", "table"])
    .hidden(),
    Flag::switch("hex", "print byte strings as hex encoded strings").hidden(),
    Flag::new("dial-timeout", Kind::Duration, "2s", "dial timeout for client connections").hidden(),
    Flag::new(
        "command-timeout",
        Kind::Duration,
        "5s",
        "timeout for short running command (excluding dial timeout); 0 disables it",
    )
    .hidden(),
    Flag::new("keepalive-time", Kind::Duration, "2s", "keepalive time for client connections")
        .hidden(),
    Flag::new(
        "keepalive-timeout",
        Kind::Duration,
        "6s",
        "keepalive timeout for client connections",
    )
    .hidden(),
    Flag::new(
        "max-request-bytes",
        Kind::Int,
        "0",
        "client-side request send limit in bytes (if 0, it defaults to 2.0 MiB (2 * 1024 * 1024).)",
    )
    .hidden(),
    Flag::new(
        "max-recv-bytes",
        Kind::Int,
        "0",
        "client-side response receive limit in bytes (if 0, it defaults to \"math.MaxInt32\")",
    )
    .hidden(),
    Flag::new(
        "insecure-transport",
        Kind::Bool,
        "true",
        "disable transport security for client connections",
    )
    .hidden(),
    Flag::new(
        "insecure-discovery",
        Kind::Bool,
        "true",
        "accept insecure SRV records describing cluster endpoints",
    )
    .hidden(),
    Flag::switch(
        "insecure-skip-tls-verify",
        "skip server certificate verification (CAUTION: this option should be enabled only for \
         testing purposes)",
    )
    .hidden(),
    Flag::new("cert", Kind::Text, "", "identify secure client using this TLS certificate file")
        .hidden(),
    Flag::new("key", Kind::Text, "", "identify secure client using this TLS key file").hidden(),
    Flag::new(
        "cacert",
        Kind::Text,
        "",
        "verify certificates of TLS-enabled secure servers using this CA bundle",
    )
    .hidden(),
    Flag::new("cert-file", Kind::Text, "", "deprecated alias of --cert").hidden(),
    Flag::new("key-file", Kind::Text, "", "deprecated alias of --key").hidden(),
    Flag::new("ca-file", Kind::Text, "", "deprecated alias of --cacert").hidden(),
    Flag::new(
        "auth-jwt-token",
        Kind::Text,
        "",
        "JWT token used for authentication (if this option is used, --user and --password should \
         not be set)",
    )
    .hidden(),
    Flag::new(
        "user",
        Kind::Text,
        "",
        "username[:password] for authentication (prompt if password is not supplied)",
    )
    .hidden(),
    Flag::new(
        "password",
        Kind::Text,
        "",
        "password for authentication (if this option is used, --user option shouldn't include \
         password)",
    )
    .hidden(),
    Flag::new(
        "discovery-srv",
        Kind::Text,
        "",
        "domain name to query for SRV records describing cluster endpoints",
    )
    .short('d')
    .hidden(),
    Flag::new(
        "discovery-srv-name",
        Kind::Text,
        "",
        "service name to query when using DNS discovery",
    )
    .hidden(),
];

/// Execution context of a command: the async runtime, the client and the output settings.
pub struct Ctl {
    runtime: Runtime,
    pub client: Client,
    pub display: Printer,
    /// The client configuration and command line, used to generate hints on failure.
    pub context: HintContext,
    /// The endpoints that have ever responded as a proxy with a namespace.
    pub namespaced: Mutex<BTreeSet<String>>,
    timeout: Duration,
    timeout_given: bool,
}

impl Ctl {
    /// Applies the environment variables and creates the client.
    ///
    /// # Errors
    /// Fails on invalid flags. The order of the checks and the exit codes match Go's etcdctl.
    pub fn open(call: &mut Call) -> Result<Ctl, Exit> {
        Ctl::set_up(call, Some(LOGGER), Client::connect)
    }

    /// Like `open`, for commands that inspect individual members and must work without a leader.
    /// Login needs a leader, so a login that cannot complete is deferred until a request is
    /// rejected.
    ///
    /// # Errors
    /// Fails like [`Ctl::open`], except when the login times out or there is no leader.
    pub fn open_lenient(call: &mut Call) -> Result<Ctl, Exit> {
        Ctl::set_up(call, Some(LOGGER), connect_leniently)
    }

    /// Like `open_lenient`, but does not log failed attempts. For commands that report unreachable
    /// members themselves.
    ///
    /// # Errors
    /// Fails like `open_lenient`.
    pub fn open_quiet(call: &mut Call) -> Result<Ctl, Exit> {
        Ctl::set_up(call, None, connect_leniently)
    }

    /// Like `open_quiet`, but also reaches members that have not caught up since their start.
    ///
    /// # Errors
    /// Fails like `open_lenient`.
    pub fn open_diagnosing(call: &mut Call) -> Result<Ctl, Exit> {
        Ctl::set_up(call, None, |config| {
            connect_leniently(Config { reaches_unready: true, ..config })
        })
    }

    /// Like `open_diagnosing`, but never logs in. For commands that send the password themselves.
    ///
    /// # Errors
    /// Fails on invalid flags.
    pub fn open_without_login(call: &mut Call) -> Result<Ctl, Exit> {
        Ctl::set_up(call, None, |config| async move {
            Client::new(&Config { user: None, reaches_unready: true, ..config })
        })
    }

    /// Like `open`, for `snapshot save`, which logs under another name.
    ///
    /// # Errors
    /// Fails like [`Ctl::open`].
    pub fn open_for_snapshot(call: &mut Call) -> Result<Ctl, Exit> {
        Ctl::set_up(call, Some("client"), Client::connect)
    }

    fn set_up<F: Future<Output = Result<Client, Error>>>(
        call: &mut Call,
        logger: Option<&'static str>,
        connect: impl FnOnce(Config) -> F,
    ) -> Result<Ctl, Exit> {
        // The variables of these names are left out. They belong to the v2 API, and are still in
        // the profiles of machines on which Go's etcdctl ignores them.
        apply_aliases(call);
        let connection_flags = hints::format_connection_flags(&call.parsed, "");
        apply_environment(call)?;

        // Turn the flags into the client's configuration.
        let parsed = &call.parsed;
        if parsed.is_true("debug") {
            debug_dump(call);
        }

        validate_tls_flags(parsed)?;
        let endpoints = endpoints(parsed)?;
        let display = Printer::from_flags(parsed)?;
        cli::advice::set_output_format(parsed.text("write-out"));

        let user = user(parsed)?;
        let token = parsed.text("auth-jwt-token");
        let token = (!token.is_empty()).then(|| token.to_owned());
        let config =
            Config { user, token, tls: tls(parsed, ""), ..base_config(parsed, endpoints, logger)? };

        let runtime = Runtime::new()
            .map_err(|e| Exit::with(2, format!("failed to start the async runtime: {e}")))?;

        let timeout = match gocompat::clamp(parsed.nanoseconds("command-timeout")) {
            Duration::ZERO => NO_TIMEOUT,
            timeout => timeout,
        };

        // Register the hints before connecting, so that they also cover a failed connection.
        let has_credentials = config.user.is_some() || config.token.is_some();
        let lacks_password = !has_credentials && !parsed.text("user").is_empty();
        let (command, key) = hints::command(call);
        let context = HintContext {
            config: config.clone(),
            command,
            key,
            connection_flags,
            timeout,
            lacks_password,
            ..HintContext::default()
        };
        hints::register(context.clone());

        let client = runtime.block_on(connect(config)).map_err(connection_error)?;
        let timeout_given = parsed.is_set("command-timeout");
        Ok(Ctl {
            runtime,
            client,
            display,
            context,
            namespaced: Mutex::default(),
            timeout,
            timeout_given,
        })
    }

    /// Connects to a second cluster. TLS settings come from the flags that start with `prefix`, and
    /// all others from the global flags.
    ///
    /// # Errors
    /// Fails like [`Ctl::open`].
    pub fn connect_other_cluster(
        &self,
        parsed: &Parsed,
        prefix: &'static str,
        endpoint: String,
        user: Option<(String, String)>,
    ) -> Result<Client, Exit> {
        check_tls_files(parsed, prefix)?;

        let connection_flags = format!(
            " --endpoints={}{}",
            crate::output::text::shell_quoted(&endpoint),
            hints::format_connection_flags(parsed, prefix)
        );
        let config = Config {
            user,
            tls: tls(parsed, prefix),
            ..base_config(parsed, vec![endpoint], Some(LOGGER))?
        };

        hints::register(HintContext {
            prefix,
            config: config.clone(),
            connection_flags,
            timeout: self.timeout,
            ..HintContext::default()
        });

        self.block_on(Client::connect(config)).map_err(connection_error)
    }

    /// Runs `future` to completion. Prints hints about failing endpoints if it runs longer than the
    /// command timeout.
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        let print_hints = async {
            loop {
                // Sleep past `--command-timeout`, so that only commands without a deadline, such as
                // `watch`, print hints here. The others have timed out by then and print their
                // hints on exit.
                tokio::time::sleep(self.timeout.saturating_add(HINT_DELAY)).await;
                hints::print_while_waiting().await;
            }
        };

        self.runtime.block_on(async {
            tokio::select! {
                biased;
                output = future => output,
                () = print_hints => unreachable!("the hint loop never returns"),
            }
        })
    }

    /// Runs `future` to completion without printing hints.
    pub fn block_on_quietly<T>(&self, future: impl Future<Output = T>) -> T {
        self.runtime.block_on(future)
    }

    /// Returns a client whose deadline is `--command-timeout` from now.
    pub fn timed(&self) -> Client {
        self.client.with_timeout(self.timeout)
    }

    /// Returns the command timeout.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns whether `--command-timeout` or its environment variable was set.
    pub fn is_timeout_given(&self) -> bool {
        self.timeout_given
    }

    /// Runs `future`, failing with `DeadlineExceeded` after the command timeout.
    pub async fn with_timeout<T>(
        &self,
        future: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        tokio::time::timeout(self.timeout, future).await.unwrap_or(Err(Error::TIMED_OUT))
    }

    /// Returns a client that has a deadline only if the user set `--command-timeout`, for the
    /// commands that wait without a limit in Go's etcdctl.
    pub fn timed_if_set(&self) -> Client {
        if self.timeout_given { self.timed() } else { self.client.clone() }
    }
}

/// Returns the name of the environment variable for a flag.
fn env_var_name(flag: &str) -> String {
    format!("{PREFIX}{}", flag.to_ascii_uppercase().replace('-', "_"))
}

/// Sets flags from `ETCDCTL_*` variables. Warns about unknown variables and about variables
/// shadowed by a flag.
///
/// # Errors
/// A variable that selects the cluster or the credentials cannot be read.
pub fn apply_environment(call: &mut Call) -> Result<(), Exit> {
    let mut inherited: Vec<&'static Flag> = Vec::new();
    if let Some((_, parents)) = call.path.split_last() {
        inherited.extend(parents.iter().flat_map(|command| command.persistent));
    }
    let is_watch = call.path.last().is_some_and(|command| command.name() == "watch");

    for (name, value) in std::env::vars_os() {
        let name = name.to_string_lossy();
        let text = value.to_str().ok_or_else(|| "it is not UTF-8 text".to_owned());
        let value = value.to_string_lossy();
        let is_watch_variable = is_watch && name.starts_with("ETCDCTL_WATCH_");
        if !name.starts_with(PREFIX) || is_watch_variable {
            continue;
        }

        if name == "ETCDCTL_API" {
            if !["", "3"].contains(&&*value) {
                eprint_line(format!(
                    "Warning: ETCDCTL_API={value}: the v2 API has been removed and its keys are \
                     not accessible; using v3"
                ));
            }
            continue;
        }

        let flag = inherited.iter().find(|flag| env_var_name(flag.name) == name);
        // An empty environment variable does not set its flag.
        let flag = flag.filter(|flag| !value.is_empty() || call.parsed.is_set(flag.name));
        match flag {
            // Unlike Go's etcdctl, leave out the value, which may be a password.
            None => log::warn(
                "",
                "flags/flag.go:94",
                "unrecognized environment variable",
                &[("environment-variable", log_string(&name))],
            ),
            Some(flag) if call.parsed.is_set(flag.name) => log::warn(
                "",
                "flags/flag.go:86",
                "conflicting environment variable is shadowed by corresponding command-line flag; \
                 the flag is used (unset the environment variable to silence this)",
                &[("environment-variable", log_string(&name))],
            ),
            Some(flag) => match text.and_then(|text| Value::parse(flag.kind, text)) {
                Ok(value) => call.parsed.set(flag, value),
                Err(reason) => handle_invalid_env_var(call, flag, &name, &reason)?,
            },
        }
    }
    Ok(())
}

/// Warns about a variable with an invalid number or boolean, which keeps the flag's default.
/// Go's etcdctl silently uses zero instead, so a timeout of `5` without a unit becomes 0. Here,
/// that would disable the timeout of every command.
fn handle_invalid_env_var(
    call: &mut Call,
    flag: &'static Flag,
    variable: &str,
    reason: &str,
) -> Result<(), Exit> {
    let fallback = match flag.kind {
        // The default would be another cluster or another user.
        Kind::List | Kind::Text => {
            return Err(Exit::arguments(format!("{variable} is invalid ({reason})")));
        }
        // As in Go, an invalid boolean becomes `false`, the safe value of every flag.
        Kind::Bool => {
            call.parsed.set(flag, Value::Bool(false));
            "false"
        }
        _ => flag.default,
    };

    eprint_line(format!(
        "Warning: {variable} is invalid ({reason}); --{} is {fallback}",
        flag.name
    ));
    Ok(())
}

/// Deprecated flag names that old tutorials still use, each with its current name.
const DEPRECATED_ALIASES: [(&str, &str); 3] =
    [("cert-file", "cert"), ("key-file", "key"), ("ca-file", "cacert")];

/// Copies the value of each deprecated flag to its replacement, unless that is set, with a warning.
fn apply_aliases(call: &mut Call) {
    for (old, new) in DEPRECATED_ALIASES {
        let text = call.parsed.text(old).to_owned();
        if text.is_empty() {
            continue;
        }

        eprint_line(format!("Warning: --{old} is a deprecated alias of --{new}"));
        if let Some(flag) = FLAGS.iter().find(|flag| flag.name == new)
            && !call.parsed.is_set(new)
        {
            call.parsed.set(flag, Value::Text(text));
        }
    }
}

fn debug_dump(call: &Call) {
    let mut flags: Vec<&Flag> = FLAGS.iter().collect();
    flags.sort_by_key(|flag| flag.name);

    for flag in flags {
        let value = match call.parsed.value(flag.name) {
            Some(Value::Bool(b)) => b.to_string(),
            Some(Value::Text(text)) => text.clone(),
            Some(Value::Int(n)) => n.to_string(),
            Some(Value::Uint(n)) => n.to_string(),
            Some(Value::Duration(n)) => gocompat::format_duration(gocompat::clamp(*n)),
            Some(Value::List(list)) => format!("[{}]", list.join(",")),
            None => String::new(),
        };

        // Mask secrets, unlike Go's etcdctl, because this output gets pasted into bug reports.
        let value = match (flag.name, value.split_once(':')) {
            ("user", Some((name, _))) => format!("{name}:***"),
            ("password" | "auth-jwt-token", _) if !value.is_empty() => "***".to_owned(),
            _ => value,
        };

        eprint_line(format!("{}={value}", env_var_name(flag.name)));
    }
}

/// Builds a client configuration with the size limits, timeouts and logging from the flags.
fn base_config(
    parsed: &Parsed,
    endpoints: Vec<String>,
    logger: Option<&'static str>,
) -> Result<Config, Exit> {
    let (send_bytes_max, recv_bytes_max) = limits(parsed)?;
    Ok(Config {
        endpoints,
        dial_timeout: gocompat::clamp(parsed.nanoseconds("dial-timeout")),
        keepalive_time: Some(gocompat::clamp(parsed.nanoseconds("keepalive-time"))),
        keepalive_timeout: gocompat::clamp(parsed.nanoseconds("keepalive-timeout")),
        send_bytes_max,
        recv_bytes_max,
        watch_buffer_bytes: usize::MAX,
        observer: logger.map(log::attempt_observer),
        ..Config::like_clientv3()
    })
}

fn connection_error(reason: Error) -> Exit {
    Exit::with(2, reason.to_string())
}

/// Returns `--command-timeout` if the user has set a limit with it.
pub fn given_timeout(parsed: &Parsed) -> Option<Duration> {
    let timeout = gocompat::clamp(parsed.nanoseconds("command-timeout"));
    (parsed.is_set("command-timeout") && !timeout.is_zero()).then_some(timeout)
}

/// Looks up the SRV records of `domain`. Without a `timeout`, those of `resolv.conf` apply.
fn discover(
    domain: String,
    service: String,
    timeout: Option<Duration>,
) -> Result<Vec<client::dns::SrvEndpoint>, Exit> {
    let timed_out = Exit::error(format!("lookup {domain}: i/o timeout"));
    let (sender, records) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(Resolver::system().client_endpoints(&domain, &service)));

    let records = records.recv_timeout(timeout.unwrap_or(NO_TIMEOUT)).map_err(|_| timed_out)?;
    records.map_err(Exit::error)
}

/// Connects, but defers a login that fails for lack of a leader. Only a learner may then respond.
async fn connect_leniently(config: Config) -> Result<Client, Error> {
    let deferred = [api::Error::NoLeader, api::Error::NotSupportedForLearner];

    match Client::connect(config.clone()).await {
        Err(e) if e.is_timeout() || deferred.iter().any(|error| e.is(error)) => {
            Client::new(&config)
        }
        outcome => outcome,
    }
}

/// Returns the endpoints discovered through `--discovery-srv`, or `--endpoints` if there are none.
fn endpoints(parsed: &Parsed) -> Result<Vec<String>, Exit> {
    let domain = parsed.text("discovery-srv");
    let mut found = Vec::new();
    if !domain.is_empty() {
        let service = parsed.text("discovery-srv-name");
        let records = discover(domain.to_owned(), service.to_owned(), given_timeout(parsed))?;
        found = records.into_iter().map(|record| record.url).collect();
    }

    if !parsed.is_true("insecure-discovery") {
        found.retain(|endpoint: &String| {
            let is_secure = !endpoint.starts_with("http://");
            if !is_secure {
                eprint_line(format!(
                    "ignoring discovered insecure endpoint {}",
                    gocompat::quote(endpoint)
                ));
            }
            is_secure
        });
    }

    if !found.is_empty() {
        return Ok(found);
    }
    Ok(parsed.list("endpoints").iter().map(|endpoint| endpoint.trim().to_owned()).collect())
}

fn validate_tls_flags(parsed: &Parsed) -> Result<(), Exit> {
    for name in ["cert", "key", "cacert"] {
        if parsed.is_set(name) && parsed.text(name).is_empty() {
            return Err(Exit::arguments(format!("empty string is passed to --{name} option")));
        }
    }

    check_tls_files(parsed, "")
}

/// Validates the files given by `--cert`, `--key` and `--cacert`. `prefix` is prepended to the flag
/// names.
fn check_tls_files(parsed: &Parsed, prefix: &str) -> Result<(), Exit> {
    let [cert, key, cacert] =
        ["cert", "key", "cacert"].map(|name| parsed.text(&format!("{prefix}{name}")));
    if cert.is_empty() != key.is_empty() {
        let text = format!("KeyFile and CertFile must both be present[key: {key}, cert: {cert}]");
        return Err(Exit::arguments(text));
    }

    for file in [cacert, cert, key].into_iter().filter(|file| !file.is_empty()) {
        tls::read_file(file).map_err(Exit::arguments)?;
    }

    if let Some(settings) = tls(parsed, prefix)
        && (!settings.cert.is_empty() || !settings.trusted_ca.is_empty())
    {
        tls::CertStore::open(settings).map_err(Exit::arguments)?;
    }
    Ok(())
}

/// Returns the TLS settings from the flags that start with `prefix`. Returns `None` if none is set,
/// which leaves the choice to the endpoint's scheme.
fn tls(parsed: &Parsed, prefix: &str) -> Option<tls::Settings> {
    // `--insecure-skip-tls-verify` has no `dest-` variant, so it does not apply to the destination
    // of `make-mirror`.
    let skip_verify = prefix.is_empty() && parsed.is_true("insecure-skip-tls-verify");

    // DNS can be spoofed, so discovered endpoints must have a certificate for the discovery domain.
    let domain = parsed.text("discovery-srv");
    let must_match_domain =
        prefix.is_empty() && !domain.is_empty() && !parsed.is_true("insecure-discovery");

    let text = |name: &str| parsed.text(&format!("{prefix}{name}")).to_owned();
    let settings = tls::Settings {
        cert: text("cert"),
        key: text("key"),
        trusted_ca: text("cacert"),
        skip_verify,
        server_name: must_match_domain.then(|| domain.to_owned()),
        ..tls::Settings::default()
    };

    let is_insecure = parsed.is_true(&format!("{prefix}insecure-transport"));
    let is_default = settings == tls::Settings::default();
    if is_default && is_insecure { None } else { Some(settings) }
}

fn user(parsed: &Parsed) -> Result<Option<(String, String)>, Exit> {
    let user = parsed.text("user");
    if user.is_empty() || !parsed.text("auth-jwt-token").is_empty() {
        return Ok(None);
    }

    let password = parsed.text("password");
    if !password.is_empty() {
        return Ok(Some((user.to_owned(), password.to_owned())));
    }

    if let Some((name, password)) = user.split_once(':') {
        return Ok(Some((name.to_owned(), password.to_owned())));
    }

    // As in Go, an empty password means no authentication.
    let entered = prompt::password("Password: ")?;
    if entered.is_empty() {
        return Ok(None);
    }
    Ok(Some((user.to_owned(), entered)))
}

fn limits(parsed: &Parsed) -> Result<(usize, usize), Exit> {
    let send = parsed.int("max-request-bytes");
    let recv = parsed.int("max-recv-bytes");
    if send > 0 && recv > 0 && send > recv {
        let text = format!(
            "gRPC message recv limit ({recv} bytes) must be greater than send limit ({send} bytes)"
        );
        return Err(Exit::with(2, text));
    }

    let or_default = |bytes: i64, default: i64| {
        let bytes = if bytes > 0 { bytes } else { default };
        usize::try_from(bytes).unwrap_or(usize::MAX)
    };
    Ok((or_default(send, SEND_BYTES_DEFAULT), or_default(recv, RECV_BYTES_DEFAULT)))
}
