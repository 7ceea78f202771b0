//! Hints for failed commands: one line on standard error for each endpoint that failed, with the cause and the remedy.
//!
//! ```text
//! hint: https://127.0.0.1:2379: the server does not use TLS; use --endpoints=http://127.0.0.1:2379
//! ```
//! The client records the last failure of each endpoint ([`client::Failures`]). If that does not identify the remedy (the
//! connection was closed silently, or the call timed out), the endpoint is probed for at most [`QUESTION_TIME`]. Commands
//! without a timeout (`watch`, `lock`) print their hints while they wait.
//!
//! Invariants: Go's lines, the exit code and standard output are unchanged, and the `Error:` line stays last. Hints are
//! omitted where a script may parse them ([`cobra::advice`]). No password, token or value is printed.

mod answer;
mod connection;

use api::pb::etcdserverpb as pb;
use client::{Cause, Client, Config, Demand, Failure, Failures, Speaks};
use cobra::{Call, Parsed, Value};
use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// Timeout for probing a failed endpoint. All endpoints are probed concurrently.
const QUESTION_TIME: Duration = Duration::from_secs(2);
/// Global flags that are repeated in suggested commands: endpoints, TLS settings and user.
const REPEATED: [&str; 10] = [
    "endpoints",
    "discovery-srv",
    "discovery-srv-name",
    "insecure-discovery",
    "insecure-transport",
    "insecure-skip-tls-verify",
    "cacert",
    "cert",
    "key",
    "user",
];
/// Maximum number of characters of a key that a hint quotes.
const WORD_MAX: usize = 80;

/// The command and client settings from which hints are generated.
#[derive(Clone, Debug, Default)]
pub struct Asked {
    /// Prefix of this client's flag names: `dest-` for a mirror's destination, otherwise empty.
    pub prefix: &'static str,
    /// The client's configuration.
    pub config: Config,
    /// The subcommand, such as `member add`.
    pub command: String,
    /// The command's first argument, if it is a key.
    pub key: Option<String>,
    /// Connection flags from the command line, formatted for use in suggested commands.
    pub typed: String,
    /// The command timeout.
    pub timeout: Duration,
    /// Whether `--user` was given without a password.
    pub lacks_password: bool,
}

/// Hint contexts of the process's clients: normally one, and two for `make-mirror`.
static ALL_ASKED: Mutex<Vec<Asked>> = Mutex::new(Vec::new());

/// Registers a client so that hints can be printed if it fails.
pub fn remember(asked: Asked) {
    ALL_ASKED.lock().unwrap_or_else(PoisonError::into_inner).push(asked);
}

/// Formats the connection flags from the command line for use in suggested commands, without passwords or values from the environment. Reads the flags that start with `prefix` and prints them without it.
pub fn typed(given: &Parsed, prefix: &str) -> String {
    let flag = |name: &str| {
        let typed = format!("{prefix}{name}");
        let value = given.value(&typed).filter(|_| given.was_given(&typed))?;
        Some(match value {
            Value::Text(text) if name == "user" => format!(" --user={}", text.split(':').next().unwrap_or_default()),
            Value::Text(text) => format!(" --{name}={text}"),
            Value::List(list) => format!(" --{name}={}", list.join(",")),
            Value::Bool(value) => format!(" --{name}={value}"),
            Value::Int(_) | Value::Uint(_) | Value::Float(_) | Value::Duration(_) => return None,
        })
    };
    REPEATED.into_iter().filter_map(flag).collect()
}

/// Returns the subcommand's name and its key argument, if it has one.
pub fn command(call: &Call) -> (String, Option<String>) {
    const OF_KEYS: [&str; 4] = ["get", "put", "del", "watch"];
    let words: Vec<&str> = call.path.iter().skip(1).map(|command| command.name()).collect();
    let command = words.join(" ");
    let key = OF_KEYS.contains(&command.as_str()).then(|| call.arg(0));
    let short = |key: String| if key.chars().count() > WORD_MAX { key.chars().take(WORD_MAX).collect() } else { key };
    (command, key.map(short))
}

/// Hints that were already printed, so that each is printed only once.
static PRINTED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

fn tell(hints: Vec<String>) {
    let mut printed = PRINTED.lock().unwrap_or_else(PoisonError::into_inner);
    for hint in hints {
        if !printed.contains(&hint) {
            cobra::advice::hint(&hint);
            printed.insert(hint);
        }
    }
}

/// Prints hints for the endpoints that are currently failing, while a command without a timeout keeps waiting.
pub async fn print_meanwhile() {
    if !cobra::advice::is_wanted() {
        return;
    }
    let all = ALL_ASKED.lock().unwrap_or_else(PoisonError::into_inner).clone();
    tell(asked_once_more(failures_of(all)).await);
}

fn failures_of(all: Vec<Asked>) -> Vec<(Asked, Failure)> {
    let failed = |asked: Asked| asked.config.failures.list().into_iter().map(move |failure| (asked.clone(), failure));
    all.into_iter().flat_map(failed).collect()
}

/// Prints hints for the endpoints where this process's calls failed.
pub fn print() {
    let all = std::mem::take(&mut *ALL_ASKED.lock().unwrap_or_else(PoisonError::into_inner));
    let failures = failures_of(all);
    if failures.is_empty() || !cobra::advice::is_wanted() {
        return;
    }
    // If no runtime can be created, skip the probes and use the recorded causes.
    let hints = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime.block_on(asked_once_more(failures)),
        Err(_) => failures.into_iter().filter_map(|(asked, failure)| as_known(&asked, failure)).collect(),
    };
    tell(hints);
}

/// Probes all failed endpoints concurrently and returns their hints in the order of `failures`.
async fn asked_once_more(failures: Vec<(Asked, Failure)>) -> Vec<String> {
    let asking: Vec<_> = failures
        .into_iter()
        .map(|(asked, failure)| {
            tokio::spawn(async move {
                let found = Found::of(&asked, &failure).await;
                hint(&asked, &failure.endpoint, &found).map(|hint| format!("{}: {hint}", failure.endpoint))
            })
        })
        .collect();
    let mut hints = Vec::new();
    for asking in asking {
        // The tasks are never aborted, so a join error is a panic. Skip that hint.
        hints.extend(asking.await.ok().flatten());
    }
    hints
}

fn as_known(asked: &Asked, failure: Failure) -> Option<String> {
    let found = Found { cause: failure.cause, status: None, responds: false };
    hint(asked, &failure.endpoint, &found).map(|hint| format!("{}: {hint}", failure.endpoint))
}

/// Explains why `endpoint` failed, in the form `cause; remedy`.
pub async fn explain(asked: &Asked, endpoint: &str) -> String {
    let failure = asked.config.failures.list().into_iter().find(|failure| failure.endpoint == endpoint);
    let Some(failure) = failure else { return "request timed out; check the etcd process".to_owned() };
    let found = Found::of(asked, &failure).await;
    hint(asked, endpoint, &found).unwrap_or_else(|| match &found.cause {
        Cause::Refusal { message, .. } => format!("{message}; see docs/errors.md"),
        other => format!("{other:?}; see docs/errors.md"),
    })
}

/// Returns a shell command that compacts to the current revision, with the user's connection flags.
///
/// The command looks up the revision when it runs, because users delete keys first and an earlier revision would retain them. The inner command has a password placeholder, because its password prompt would not be visible.
pub fn compaction(typed: &str) -> String {
    // `--user` is the last connection flag, so the password can be appended.
    let password = if typed.contains(" --user=") { ":PASSWORD" } else { "" };
    format!(
        "etcdctl{typed} compaction $(etcdctl{typed}{password} endpoint status -w json | grep -o '\"revision\":[0-9]*' | \
         head -1 | cut -d: -f2)"
    )
}

/// Suppresses the hints, for commands that have already reported their failures.
pub fn silence() {
    ALL_ASKED.lock().unwrap_or_else(PoisonError::into_inner).clear();
}

/// A failure cause, refined by probing the endpoint.
#[derive(Clone, Debug)]
pub struct Found {
    pub cause: Cause,
    pub status: Option<pb::StatusResponse>,
    /// Whether the endpoint responded to the probe, even if only by refusing it.
    pub responds: bool,
}

impl Found {
    async fn of(asked: &Asked, failure: &Failure) -> Found {
        let mut found = Found { cause: failure.cause.clone(), status: None, responds: false };
        match &failure.cause {
            Cause::Closed | Cause::NotTls => {
                if let Ok(speaks) = client::speaks(&failure.endpoint, QUESTION_TIME).await {
                    found.cause = settled(&failure.cause, speaks, asked.speaks_tls());
                }
            }
            Cause::NoAnswer | Cause::Refusal { .. } if answer::asks_for_status(&failure.cause) => {
                let anonymous = status(asked, &failure.endpoint, false).await;
                let needs_user = anonymous.as_ref().is_err_and(|e| e.is(&api::Error::UserEmpty));
                found.responds = needs_user || anonymous.is_ok();
                found.status = if needs_user { status(asked, &failure.endpoint, true).await } else { anonymous }.ok();
            }
            _ => {}
        }
        found
    }
}

/// Returns a more specific cause if the server's protocol differs from the one that the client used.
fn settled(cause: &Cause, speaks: Speaks, with_tls: bool) -> Cause {
    match (speaks, with_tls) {
        (Speaks::Http1, _) => Cause::SpeaksHttp1,
        (Speaks::Plain, true) => Cause::NotTls,
        (Speaks::Tls, false) => Cause::SpeaksTls,
        _ => cause.clone(),
    }
}

/// Requests a member's status, with the command's credentials if `authenticated`.
///
/// With auth enabled, Status requires a user, and logging in requires a leader. Only an anonymous probe can therefore
/// show that a member without a leader is running.
async fn status(asked: &Asked, endpoint: &str, authenticated: bool) -> Result<pb::StatusResponse, client::Error> {
    let config = Config {
        endpoints: vec![endpoint.to_owned()],
        user: asked.config.user.clone().filter(|_| authenticated),
        token: asked.config.token.clone().filter(|_| authenticated),
        observer: None,
        failures: Failures::default(),
        ..asked.config.clone()
    };
    let request = async { Client::connect(config).await?.status(pb::StatusRequest {}).await };
    tokio::time::timeout(QUESTION_TIME, request).await.unwrap_or(Err(client::Error::DeadlineExceeded))
}

/// Returns the hint for an endpoint, or `None` if etcd's error message is sufficient.
fn hint(asked: &Asked, endpoint: &str, found: &Found) -> Option<String> {
    match &found.cause {
        Cause::NoAnswer | Cause::Refusal { .. } => answer::hint(asked, found),
        cause => Some(connection::hint(asked, endpoint, cause)),
    }
}

impl Asked {
    /// Formats a suggested etcdctl command with the user's connection flags.
    pub fn line(&self, words: &str) -> String {
        format!("etcdctl{} {words}", self.typed)
    }

    /// Returns whether the client connects with TLS.
    pub fn speaks_tls(&self) -> bool {
        match self.config.endpoints.first().map_or(Demand::Either, |endpoint| Demand::of(endpoint)) {
            Demand::Plain => false,
            Demand::Tls => true,
            Demand::Either => self.config.tls.is_some(),
        }
    }

    fn own_file(&self, of: impl Fn(&tls::Settings) -> &String) -> Option<String> {
        self.config.tls.as_ref().map(of).filter(|file| !file.is_empty()).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::{compaction, typed};
    use crate::{globals, mirror};
    use cobra::{Flag, parse};
    use std::ffi::OsString;

    #[test]
    fn flags_are_typed_again_without_passwords() {
        let flags: Vec<&'static Flag> = globals::FLAGS.iter().chain(mirror::FLAGS).collect();
        let words = "--user=u:secret --password=secret --endpoints=a,b --insecure-skip-tls-verify --hex --dest-user=d:secret \
                     --dest-cacert=ca";
        let words: Vec<OsString> = words.split(' ').map(OsString::from).collect();
        let given = parse(&flags, &words).expect("flags are valid");
        assert_eq!(typed(&given, ""), " --endpoints=a,b --insecure-skip-tls-verify=true --user=u");
        assert_eq!(typed(&given, "dest-"), " --cacert=ca --user=d");
    }

    #[test]
    fn a_compaction_reads_the_revision_that_there_is_then() {
        let reads = "endpoint status -w json | grep -o '\"revision\":[0-9]*' | head -1 | cut -d: -f2)";
        assert_eq!(compaction(""), format!("etcdctl compaction $(etcdctl {reads}"));
        let typed = " --endpoints=a --user=u";
        assert_eq!(compaction(typed), format!("etcdctl{typed} compaction $(etcdctl{typed}:PASSWORD {reads}"));
    }
}
