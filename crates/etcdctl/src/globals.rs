//! Global flags, their environment variables, and client setup.
//!
//! Setting a variable is equivalent to passing its flag. Two rules are more lenient than in Go's etcdctl 3.7.5, because tutorials and control planes rely on them. If both a flag and its variable are set, the flag wins with a warning, whereas Go exits with code 1. The obsolete `ETCDCTL_API=3` is accepted silently.

use crate::hints::{self, Asked};
use crate::log;
use crate::output::Display;
use client::dns::Resolver;
use client::{Client, Config, Error};
use cobra::{Call, Exit, Flag, Kind, Parsed, Value, tell};
use etcdutl::prompt;
use go::log_string;
use std::future::Future;
use std::time::Duration;
use tokio::runtime::Runtime;

const PREFIX: &str = "ETCDCTL_";
/// Logger name under which failed call attempts are logged.
const LOGGER: &str = "etcd-client";
/// Default maximum response size, as in Go's client (`math.MaxInt32`).
const RECV_BYTES_DEFAULT: i64 = i32::MAX as i64;
const SEND_BYTES_DEFAULT: i64 = 2 << 20;
/// Delay after `--command-timeout` before a command without a timeout prints hints about failing endpoints.
const SILENCE: Duration = Duration::from_secs(1);
/// Stands for `--command-timeout=0`: ten years, which can be added to any instant without overflow. Go's `txn`, `user`
/// and `role` commands never time out, so there must be a way to turn the limit off.
const NO_TIMEOUT: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);

/// The global flags. Hidden from help texts; `etcdctl options` shows them.
pub static FLAGS: &[Flag] = &[
    Flag::new("endpoints", Kind::List, "127.0.0.1:2379", "gRPC endpoints").hidden(),
    Flag::switch("debug", "enable client-side debug logging").hidden(),
    Flag::new("write-out", Kind::Text, "simple", "set the output format (fields, json, protobuf, simple, table)")
        .short('w')
        .offers(&["fields", "json", "protobuf", "simple", "table"])
        .hidden(),
    Flag::switch("hex", "print byte strings as hex encoded strings").hidden(),
    Flag::new("dial-timeout", Kind::Duration, "2s", "dial timeout for client connections").hidden(),
    Flag::new("command-timeout", Kind::Duration, "5s", "timeout for short running command (excluding dial timeout); 0 disables it").hidden(),
    Flag::new("keepalive-time", Kind::Duration, "2s", "keepalive time for client connections").hidden(),
    Flag::new("keepalive-timeout", Kind::Duration, "6s", "keepalive timeout for client connections").hidden(),
    Flag::new("max-request-bytes", Kind::Int, "0", "client-side request send limit in bytes (if 0, it defaults to 2.0 MiB (2 * 1024 * 1024).)").hidden(),
    Flag::new("max-recv-bytes", Kind::Int, "0", "client-side response receive limit in bytes (if 0, it defaults to \"math.MaxInt32\")").hidden(),
    Flag::new("insecure-transport", Kind::Bool, "true", "disable transport security for client connections").hidden(),
    Flag::new("insecure-discovery", Kind::Bool, "true", "accept insecure SRV records describing cluster endpoints").hidden(),
    Flag::switch("insecure-skip-tls-verify", "skip server certificate verification (CAUTION: this option should be enabled only for testing purposes)").hidden(),
    Flag::new("cert", Kind::Text, "", "identify secure client using this TLS certificate file").hidden(),
    Flag::new("key", Kind::Text, "", "identify secure client using this TLS key file").hidden(),
    Flag::new("cacert", Kind::Text, "", "verify certificates of TLS-enabled secure servers using this CA bundle").hidden(),
    Flag::new("cert-file", Kind::Text, "", "deprecated alias of --cert").hidden(),
    Flag::new("key-file", Kind::Text, "", "deprecated alias of --key").hidden(),
    Flag::new("ca-file", Kind::Text, "", "deprecated alias of --cacert").hidden(),
    Flag::new("auth-jwt-token", Kind::Text, "", "JWT token used for authentication (if this option is used, --user and --password should not be set)").hidden(),
    Flag::new("user", Kind::Text, "", "username[:password] for authentication (prompt if password is not supplied)").hidden(),
    Flag::new("password", Kind::Text, "", "password for authentication (if this option is used, --user option shouldn't include password)").hidden(),
    Flag::new("discovery-srv", Kind::Text, "", "domain name to query for SRV records describing cluster endpoints").short('d').hidden(),
    Flag::new("discovery-srv-name", Kind::Text, "", "service name to query when using DNS discovery").hidden(),
];

/// Execution context of a command: the async runtime, the client and the output settings.
pub struct Ctl {
    runtime: Runtime,
    pub client: Client,
    pub display: Display,
    /// The client configuration and command line, used to generate hints on failure.
    pub asked: Asked,
    timeout: Duration,
    timeout_given: bool,
}

impl Ctl {
    /// Applies the environment variables and creates the client.
    ///
    /// # Errors
    /// Fails on invalid flags. The order of the checks and the exit codes match Go's etcdctl.
    pub fn open(call: &mut Call) -> Result<Ctl, Exit> {
        Ctl::open_logging_as(call, LOGGER)
    }

    /// Like `open`, for commands that inspect individual members and must work without a leader. Login needs a leader, so a login that cannot complete is deferred until a request is rejected.
    ///
    /// # Errors
    /// Fails like [`Ctl::open`], except when the login times out or there is no leader.
    pub fn open_to_look(call: &mut Call) -> Result<Ctl, Exit> {
        Ctl::set_up_to_look(call, Some(LOGGER))
    }

    /// Like `open_lenient`, but does not log failed attempts. For commands that report unreachable members themselves.
    ///
    /// # Errors
    /// Fails like `open_lenient`.
    pub fn open_to_examine(call: &mut Call) -> Result<Ctl, Exit> {
        Ctl::set_up_to_look(call, None)
    }

    fn set_up_to_look(call: &mut Call, logger: Option<&'static str>) -> Result<Ctl, Exit> {
        Ctl::set_up(call, logger, |config| async move {
            match Client::connect(config.clone()).await {
                Err(e) if e == Error::DeadlineExceeded || e.is(&api::Error::NoLeader) => Client::new(&config),
                outcome => outcome,
            }
        })
    }

    /// Like `open`, but logs failed attempts under the name `logger`.
    ///
    /// # Errors
    /// Fails like [`Ctl::open`].
    pub fn open_logging_as(call: &mut Call, logger: &'static str) -> Result<Ctl, Exit> {
        Ctl::set_up(call, Some(logger), Client::connect)
    }

    fn set_up<F: Future<Output = Result<Client, Error>>>(
        call: &mut Call,
        logger: Option<&'static str>,
        connect: impl FnOnce(Config) -> F,
    ) -> Result<Ctl, Exit> {
        let mut old_names = OLD_NAMES.to_vec();
        // Command line flags override environment variables, even when given under a deprecated alias.
        from_old_names(call, &mut old_names, |flag| format!("--{flag}"));
        let typed = hints::typed(&call.given, "");
        from_environment(call);
        from_old_names(call, &mut old_names, variable_of);
        let given = &call.given;
        if given.is_true("debug") {
            debug_dump(call);
        }
        refuse_what_is_wrong(given)?;
        let endpoints = endpoints(given)?;
        let display = Display::from_flags(given)?;
        cobra::advice::set_output_format(given.text("write-out"));
        let user = user(given)?;
        let token = Some(given.text("auth-jwt-token").to_owned()).filter(|token| !token.is_empty());
        let config = Config { user, token, tls: tls(given, ""), ..settings(given, endpoints, logger)? };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|e| Exit::with(2, format!("failed to start the async runtime: {e}")))?;
        let timeout = match go::clamp(given.nanoseconds("command-timeout")) {
            Duration::ZERO => NO_TIMEOUT,
            timeout => timeout,
        };
        let lacks_password = config.user.is_none() && config.token.is_none() && !given.text("user").is_empty();
        let (command, key) = hints::command(call);
        let asked = Asked { config: config.clone(), command, key, typed, timeout, lacks_password, ..Asked::default() };
        hints::remember(asked.clone());
        let client = runtime.block_on(connect(config)).map_err(unconnected)?;
        let timeout_given = given.was_given("command-timeout");
        Ok(Ctl { runtime, client, display, asked, timeout, timeout_given })
    }

    /// Connects to a second cluster. TLS settings come from the flags that start with `prefix`, and all others from the global flags.
    ///
    /// # Errors
    /// Fails like [`Ctl::open`].
    pub fn client_of_other(
        &self,
        given: &Parsed,
        prefix: &'static str,
        endpoint: String,
        user: Option<(String, String)>,
    ) -> Result<Client, Exit> {
        check_tls_files(given, prefix)?;
        let typed = format!(" --endpoints={endpoint}{}", hints::typed(given, prefix));
        let config = Config { user, tls: tls(given, prefix), ..settings(given, vec![endpoint], Some(LOGGER))? };
        hints::remember(Asked { prefix, config: config.clone(), typed, timeout: self.timeout, ..Asked::default() });
        self.block_on(Client::connect(config)).map_err(unconnected)
    }

    /// Runs `future` to completion. Prints hints about failing endpoints if it runs longer than the command timeout.
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        let told = async {
            loop {
                // A command with a timeout has failed by then, and prints its hints on exit.
                tokio::time::sleep(self.timeout.saturating_add(SILENCE)).await;
                hints::print_meanwhile().await;
            }
        };
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                done = future => done,
                () = told => unreachable!("the hint loop never returns"),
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
    pub async fn in_time<T>(&self, what: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        tokio::time::timeout(self.timeout, what).await.unwrap_or(Err(Error::DeadlineExceeded))
    }

    /// Returns a client that has a deadline only if the user set `--command-timeout`.
    pub fn timed_if_asked(&self) -> Client {
        if self.timeout_given { self.timed() } else { self.client.clone() }
    }
}

/// Returns the name of the environment variable for a flag.
fn variable_of(flag: &str) -> String {
    format!("{PREFIX}{}", flag.to_ascii_uppercase().replace('-', "_"))
}

/// Sets flags from `ETCDCTL_*` variables. Warns about unknown variables and about variables shadowed by a flag.
fn from_environment(call: &mut Call) {
    let mut inherited: Vec<&'static Flag> = Vec::new();
    if let Some((_, parents)) = call.path.split_last() {
        inherited.extend(parents.iter().flat_map(|command| command.persistent));
    }
    let watches = call.path.last().is_some_and(|command| command.name() == "watch");
    for (name, value) in std::env::vars_os() {
        let (Ok(name), Ok(value)) = (name.into_string(), value.into_string()) else { continue };
        if !name.starts_with(PREFIX) || (watches && name.starts_with("ETCDCTL_WATCH_")) {
            continue;
        }
        if name == "ETCDCTL_API" {
            if !["", "3"].contains(&value.as_str()) {
                tell(format!(
                    "Warning: ETCDCTL_API={value}: the v2 API has been removed and its keys are not accessible; using v3"
                ));
            }
            continue;
        }
        let flag = inherited.iter().find(|flag| variable_of(flag.name) == name);
        // An empty variable sets nothing.
        let flag = flag.filter(|flag| !value.is_empty() || call.given.was_given(flag.name));
        match flag {
            None => log::warn(
                "",
                "flags/flag.go:94",
                "unrecognized environment variable",
                &[("environment-variable", log_string(&format!("{name}={value}")))],
            ),
            Some(flag) if call.given.was_given(flag.name) => log::warn(
                "",
                "flags/flag.go:86",
                "conflicting environment variable is shadowed by corresponding command-line flag; the flag is used \
                 (unset the environment variable to silence this)",
                &[("environment-variable", log_string(&name))],
            ),
            Some(flag) => match Value::parse(flag.kind, &value) {
                Ok(value) => call.given.set(flag, value),
                Err(why) => unreadable(call, flag, &name, &why),
            },
        }
    }
}

/// Warns about an environment variable with an invalid value and falls back to the flag's default. Go silently uses zero instead, so a timeout of `5` without a unit becomes 0. That would matter more here, because all commands use the timeout.
fn unreadable(call: &mut Call, flag: &'static Flag, variable: &str, why: &str) {
    let kept = match flag.kind {
        // As in Go, use `false`, which is the safe value of every boolean flag.
        Kind::Bool => {
            call.given.set(flag, Value::Bool(false));
            "false"
        }
        _ => flag.default,
    };
    tell(format!("Warning: {variable} is invalid ({why}); --{} is {kept}", flag.name));
}

/// Deprecated flag names that old tutorials still use, each with its current name.
const OLD_NAMES: [(&str, &str); 3] = [("cert-file", "cert"), ("key-file", "key"), ("ca-file", "cacert")];

/// Copies the value of each deprecated alias to its current flag, unless that is set, and removes the alias from `names`. `display_name` formats a flag name for the warning.
fn from_old_names(call: &mut Call, names: &mut Vec<(&str, &str)>, shown: impl Fn(&str) -> String) {
    names.retain(|(old, new)| {
        let text = call.given.text(old).to_owned();
        if text.is_empty() {
            return true;
        }
        tell(format!("Warning: {} is a deprecated alias of {}", shown(old), shown(new)));
        if let Some(flag) = FLAGS.iter().find(|flag| flag.name == *new && !call.given.was_given(new)) {
            call.given.set(flag, Value::Text(text));
        }
        false
    });
}

fn debug_dump(call: &Call) {
    let mut flags: Vec<&Flag> = FLAGS.iter().collect();
    flags.sort_by_key(|flag| flag.name);
    for flag in flags {
        let value = match call.given.value(flag.name) {
            Some(Value::Bool(b)) => b.to_string(),
            Some(Value::Text(text)) => text.clone(),
            Some(Value::Int(n)) => n.to_string(),
            Some(Value::Uint(n)) => n.to_string(),
            Some(Value::Float(x)) => x.to_string(),
            Some(Value::Duration(n)) => go::format_duration(go::clamp(*n)),
            Some(Value::List(list)) => format!("[{}]", list.join(",")),
            None => String::new(),
        };
        // Mask passwords, unlike Go's etcdctl, because this output gets pasted into bug reports.
        let value = match (flag.name, value.split_once(':')) {
            ("user", Some((name, _))) => format!("{name}:***"),
            ("password", _) if !value.is_empty() => "***".to_owned(),
            _ => value,
        };
        tell(format!("{}={value}", variable_of(flag.name)));
    }
}

/// Builds a client configuration with the size limits, timeouts and logging from the flags.
fn settings(given: &Parsed, endpoints: Vec<String>, logger: Option<&'static str>) -> Result<Config, Exit> {
    let (send_bytes_max, recv_bytes_max) = limits(given)?;
    Ok(Config {
        endpoints,
        dial_timeout: go::clamp(given.nanoseconds("dial-timeout")),
        keepalive_time: Some(go::clamp(given.nanoseconds("keepalive-time"))),
        keepalive_timeout: go::clamp(given.nanoseconds("keepalive-timeout")),
        send_bytes_max,
        recv_bytes_max,
        observer: logger.map(log::attempts),
        ..Config::default()
    })
}

fn unconnected(why: Error) -> Exit {
    Exit::with(2, why.to_string())
}

/// Returns the endpoints discovered through `--discovery-srv`, or `--endpoints` if there are none.
fn endpoints(given: &Parsed) -> Result<Vec<String>, Exit> {
    let domain = given.text("discovery-srv");
    let mut found = match domain {
        "" => Vec::new(),
        domain => Resolver::system()
            .client_endpoints(domain, given.text("discovery-srv-name"))
            .map_err(Exit::error)?
            .into_iter()
            .map(|found| found.url)
            .collect(),
    };
    if !given.is_true("insecure-discovery") {
        found.retain(|endpoint: &String| {
            let is_secure = !endpoint.starts_with("http://");
            if !is_secure {
                tell(format!("ignoring discovered insecure endpoint {}", go::quote(endpoint)));
            }
            is_secure
        });
    }
    match found.is_empty() {
        true => Ok(given.list("endpoints").iter().map(|endpoint| endpoint.trim().to_owned()).collect()),
        false => Ok(found),
    }
}

fn refuse_what_is_wrong(given: &Parsed) -> Result<(), Exit> {
    for name in ["cert", "key", "cacert"] {
        if given.was_given(name) && given.text(name).is_empty() {
            return Err(Exit::arguments(format!("empty string is passed to --{name} option")));
        }
    }
    check_tls_files(given, "")
}

/// Validates the files given by `--cert`, `--key` and `--cacert`. `prefix` is prepended to the flag names.
fn check_tls_files(given: &Parsed, prefix: &str) -> Result<(), Exit> {
    let [cert, key, cacert] = ["cert", "key", "cacert"].map(|name| given.text(&format!("{prefix}{name}")));
    if cert.is_empty() != key.is_empty() {
        let text = format!("KeyFile and CertFile must both be present[key: {key}, cert: {cert}]");
        return Err(Exit::arguments(text));
    }
    for file in [cacert, cert, key].into_iter().filter(|file| !file.is_empty()) {
        tls::read_file(file).map_err(Exit::arguments)?;
    }
    match tls(given, prefix).filter(|settings| !settings.cert.is_empty() || !settings.trusted_ca.is_empty()) {
        Some(settings) => tls::Live::open(settings).map(drop).map_err(Exit::arguments),
        None => Ok(()),
    }
}

/// Returns the TLS settings from the flags that start with `prefix`. Returns `None` if none is set, which leaves the choice to the endpoint's scheme.
fn tls(given: &Parsed, prefix: &str) -> Option<tls::Settings> {
    let text = |name: &str| given.text(&format!("{prefix}{name}")).to_owned();
    // There is no such flag for a mirror's destination.
    let skip_verify = prefix.is_empty() && given.is_true("insecure-skip-tls-verify");
    let settings = tls::Settings {
        cert: text("cert"),
        key: text("key"),
        trusted_ca: text("cacert"),
        skip_verify,
        // DNS can be spoofed, so discovered endpoints must have a certificate for the discovery domain.
        server_name: Some(given.text("discovery-srv").to_owned())
            .filter(|domain| prefix.is_empty() && !domain.is_empty() && !given.is_true("insecure-discovery")),
        ..tls::Settings::default()
    };
    let insecure = given.is_true(&format!("{prefix}insecure-transport"));
    let nothing = settings == tls::Settings::default();
    (!nothing || !insecure).then_some(settings)
}

fn user(given: &Parsed) -> Result<Option<(String, String)>, Exit> {
    let user = given.text("user");
    if user.is_empty() || !given.text("auth-jwt-token").is_empty() {
        return Ok(None);
    }
    let password = given.text("password");
    if !password.is_empty() {
        return Ok(Some((user.to_owned(), password.to_owned())));
    }
    match user.split_once(':') {
        Some((name, password)) => Ok(Some((name.to_owned(), password.to_owned()))),
        // As in Go, an empty password means no authentication.
        None => Ok(Some((user.to_owned(), prompt::password("Password: ")?)).filter(|(_, typed)| !typed.is_empty())),
    }
}

fn limits(given: &Parsed) -> Result<(usize, usize), Exit> {
    let (send, recv) = (given.int("max-request-bytes"), given.int("max-recv-bytes"));
    if send > 0 && recv > 0 && send > recv {
        let text = format!("gRPC message recv limit ({recv} bytes) must be greater than send limit ({send} bytes)");
        return Err(Exit::with(2, text));
    }
    let or = |n: i64, default: i64| usize::try_from(if n > 0 { n } else { default }).unwrap_or(usize::MAX);
    Ok((or(send, SEND_BYTES_DEFAULT), or(recv, RECV_BYTES_DEFAULT)))
}
