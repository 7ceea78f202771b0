//! Serves `/debug/pprof/` like Go's net/http/pprof, with profiles that `go tool pprof` can read.
//!
//! Profiles of the Go runtime map to their closest equivalent: threads for goroutines, and jemalloc
//! samples for the heap. Contention is not sampled, so the block and mutex profiles are empty. A Go
//! program that does not enable sampling behaves the same, apart from runtime-internal locks.

use crate::util::{build_response, error, query_pairs, run_blocking, text_response};
use bytes::Bytes;
use grpc::handler::Body;
use http::header::{CONTENT_DISPOSITION, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, Response, StatusCode};
use hyper::body::Incoming;
use oxetcd_pprof::cpu::CpuProfiler;
use oxetcd_pprof::heap::{DefaultSampleType, Heap};
use oxetcd_pprof::{Profile, symbols, threads};
use std::fmt::Write as _;
use std::time::Duration;

/// Default duration of a CPU profile in seconds.
const DEFAULT_SECONDS: u64 = 30;
/// Maximum duration of a CPU or delta profile in seconds. Samples are held in memory until the
/// profile ends.
const MAX_SECONDS: u64 = 3600;
/// Maximum size in bytes of the address list in a symbol lookup request.
const ADDRESSES_MAX: usize = 1 << 20;

/// Profile names and their descriptions for the index page.
const PROFILES: [(&str, &str); 9] = [
    ("allocs", "A sampling of all past memory allocations"),
    (
        "block",
        "Blocking on synchronization primitives. Always empty, because oxetcd does not sample it",
    ),
    ("cmdline", "The command line invocation of the current program"),
    ("goroutine", "All current threads, without stack traces"),
    ("heap", "A sampling of memory allocations of live objects"),
    ("mutex", "Holders of contended mutexes. Always empty, because oxetcd does not sample them"),
    ("profile", "CPU profile. You can specify the duration in the seconds GET parameter"),
    (
        "symbol",
        "Maps given program counters to function names. Counters can be specified in a GET raw \
         query or POST body, multiple counters are separated by '+'",
    ),
    ("threadcreate", "All current threads, without stack traces"),
];

type HandlerResult = Result<Response<Body>, (StatusCode, String)>;

/// Serves `/debug/pprof/<name>`.
pub(super) async fn serve(name: &str, query: &str, body: Incoming) -> Response<Body> {
    let result = match name {
        "" => Ok(index()),
        "cmdline" => Ok(text_response(StatusCode::OK, cli::command_line().join("\0"))),
        "symbol" => symbol(query, body).await,
        "profile" => cpu_profile(query).await,
        "heap" => heap(DefaultSampleType::InUse, query).await,
        "allocs" => heap(DefaultSampleType::Allocated, query).await,
        "goroutine" | "threadcreate" => thread_profile(name, query).await,
        "block" | "mutex" => contention(name, query).await,
        "trace" => {
            let text =
                "oxetcd does not support Go execution traces; see docs/reference/compatibility.md";
            Err((StatusCode::NOT_IMPLEMENTED, text.to_owned()))
        }
        _ => Err((StatusCode::NOT_FOUND, "Unknown profile".to_owned())),
    };

    let mut response = result.unwrap_or_else(|(code, err)| error(code, err));
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

fn index() -> Response<Body> {
    let mut page = String::from(
        "<html>\n<head><title>/debug/pprof/</title></head>\n<body>\n/debug/pprof/\n<br>\n<p>Set \
         debug=1 as a query parameter to read a profile as text</p>\n<br>\nTypes of profiles \
         available:\n<ul>\n",
    );

    for (name, description) in PROFILES {
        // Writing to a String can't fail.
        let _ = writeln!(page, "<li><a href='{name}?debug=1'>{name}</a>: {description}</li>");
    }

    page += "</ul>\n</body>\n</html>\n";
    build_response(StatusCode::OK, HeaderValue::from_static("text/html; charset=utf-8"), page)
}

/// Returns the numeric query parameter `name`. As in Go, a missing or invalid value is 0.
fn numeric_param(query: &str, name: &str) -> u64 {
    let param = query_pairs(query).into_iter().find(|(key, _)| key == name);
    param.and_then(|(_, value)| value.parse().ok()).unwrap_or(0)
}

fn download(name: &str, profile: Vec<u8>) -> Response<Body> {
    let mut response = build_response(
        StatusCode::OK,
        HeaderValue::from_static("application/octet-stream"),
        profile,
    );

    if let Ok(file) = HeaderValue::try_from(format!("attachment; filename=\"{name}\"")) {
        response.headers_mut().insert(CONTENT_DISPOSITION, file);
    }
    response
}

/// Converts `seconds` to a duration, or fails if it exceeds [`MAX_SECONDS`].
fn checked_duration(seconds: u64) -> Result<Duration, (StatusCode, String)> {
    if seconds > MAX_SECONDS {
        let text =
            format!("invalid seconds={seconds}: the maximum profile duration is {MAX_SECONDS} s");
        return Err((StatusCode::BAD_REQUEST, text));
    }
    Ok(Duration::from_secs(seconds))
}

/// Collects a CPU profile. Sampling stops if the client disconnects.
async fn cpu_profile(query: &str) -> HandlerResult {
    let seconds = match numeric_param(query, "seconds") {
        0 => DEFAULT_SECONDS,
        seconds => seconds,
    };
    let duration = checked_duration(seconds)?;

    let failed = |err: String| {
        (StatusCode::INTERNAL_SERVER_ERROR, format!("Could not enable CPU profiling: {err}"))
    };
    let profiler = CpuProfiler::start().map_err(failed)?;
    tokio::time::sleep(duration).await;
    let samples = profiler.finish().map_err(failed)?;

    let profile =
        run_blocking(move || Ok(samples.into_profile().into_bytes())).await.map_err(failed)?;
    Ok(download("profile", profile))
}

async fn heap(default_type: DefaultSampleType, query: &str) -> HandlerResult {
    let failed = |err| (StatusCode::INTERNAL_SERVER_ERROR, err);
    let name = if default_type == DefaultSampleType::InUse { "heap" } else { "allocs" };

    if let Some(duration) = delta_duration(query)? {
        let before = run_blocking(Heap::now).await.map_err(failed)?;
        tokio::time::sleep(duration).await;

        let delta = move || {
            let change = Heap::now()?.since(before);
            Ok(change.profile(default_type).with_duration(duration).into_bytes())
        };
        let profile = run_blocking(delta).await.map_err(failed)?;
        return Ok(download(name, profile));
    }

    let as_text = numeric_param(query, "debug") > 0;
    let work = move || {
        let heap = Heap::now()?;
        Ok(if as_text { heap.text().into_bytes() } else { heap.profile(default_type).into_bytes() })
    };
    let output = run_blocking(work).await.map_err(failed)?;
    Ok(if as_text { text_response(StatusCode::OK, output) } else { download(name, output) })
}

async fn thread_profile(name: &str, query: &str) -> HandlerResult {
    let failed = |e: std::io::Error| {
        (StatusCode::INTERNAL_SERVER_ERROR, format!("/proc: {}", gocompat::format_os_error(&e)))
    };
    let threads = threads::all().map_err(failed)?;

    if let Some(duration) = delta_duration(query)? {
        tokio::time::sleep(duration).await;
        let later_threads = threads::all().map_err(failed)?;
        let delta = threads::delta(name, &threads, &later_threads);
        return Ok(download(name, delta.with_duration(duration).into_bytes()));
    }

    if numeric_param(query, "debug") > 0 {
        return Ok(text_response(StatusCode::OK, threads::text(name, &threads)));
    }
    Ok(download(name, threads::profile(name, &threads).into_bytes()))
}

/// Returns an empty block or mutex profile in Go's format.
async fn contention(name: &str, query: &str) -> HandlerResult {
    let duration = delta_duration(query)?.unwrap_or_default();
    tokio::time::sleep(duration).await;

    if numeric_param(query, "debug") > 0 {
        let (title, period_line) =
            if name == "mutex" { (name, "sampling period=0\n") } else { ("contention", "") };
        let text = format!("--- {title}:\ncycles/second=1000000000\n{period_line}");
        return Ok(text_response(StatusCode::OK, text));
    }

    let types = [("contentions", "count"), ("delay", "nanoseconds")];
    let profile = Profile::new(&types).with_period(types[0], 1).with_duration(duration);
    Ok(download(name, profile.into_bytes()))
}

/// Returns the duration of the delta profile requested with the `seconds` parameter, if any. The
/// error messages match Go's.
fn delta_duration(query: &str) -> Result<Option<Duration>, (StatusCode, String)> {
    if !query_pairs(query).iter().any(|(key, value)| key == "seconds" && !value.is_empty()) {
        return Ok(None);
    }

    let error = match numeric_param(query, "seconds") {
        0 => "invalid value for \"seconds\" - must be a positive integer",
        _ if numeric_param(query, "debug") > 0 => "seconds and debug params are incompatible",
        seconds => return checked_duration(seconds).map(Some),
    };
    Err((StatusCode::BAD_REQUEST, error.to_owned()))
}

/// Resolves addresses to function names, one per line. Addresses outside any function are omitted.
async fn symbol(query: &str, body: Incoming) -> HandlerResult {
    let input = match query {
        "" => read_body(body).await?,
        query => Bytes::copy_from_slice(query.as_bytes()),
    };

    let work = move || {
        let mut text = String::from("num_symbols: 1\n");
        for address in addresses(&String::from_utf8_lossy(&input)) {
            if let Some(name) = symbols::function_at(address) {
                let _ = writeln!(text, "{address:#x} {name}");
            }
        }
        Ok(text)
    };

    let text = run_blocking(work).await.map_err(|err| (StatusCode::INTERNAL_SERVER_ERROR, err))?;
    Ok(text_response(StatusCode::OK, text))
}

/// Parses a list of decimal or hexadecimal addresses such as `0x55d0+0x55e8`. As in Go, invalid
/// entries are skipped.
pub(crate) fn addresses(text: &str) -> impl Iterator<Item = usize> {
    text.split('+').filter_map(|word| {
        let word = word.trim();
        let address = match word.strip_prefix("0x") {
            Some(digits) => usize::from_str_radix(digits, 16).ok(),
            None => word.parse().ok(),
        };
        address.filter(|address| *address != 0)
    })
}

async fn read_body(body: Incoming) -> Result<Bytes, (StatusCode, String)> {
    let mut source = crate::gateway::Source::Http(body);
    let mut collected = Vec::new();
    let truncated = |status: tonic::Status| (StatusCode::BAD_REQUEST, status.message().to_owned());

    while let Some(chunk) = source.next().await.map_err(truncated)? {
        if collected.len() + chunk.len() > ADDRESSES_MAX {
            return Err((
                StatusCode::PAYLOAD_TOO_LARGE,
                format!("address list exceeds the limit of {ADDRESSES_MAX} bytes"),
            ));
        }
        collected.extend_from_slice(&chunk);
    }
    Ok(collected.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_addresses_are_skipped() {
        let collected: Vec<_> =
            addresses("0x10+17+x+0xfg+0+ 0x20\n+99999999999999999999").collect();
        assert_eq!(collected, [16, 17, 32]);
    }

    #[test]
    fn missing_or_invalid_numeric_param_is_zero() {
        assert_eq!(numeric_param("seconds=5&debug=1", "seconds"), 5);
        assert_eq!(numeric_param("seconds=abc", "seconds"), 0);
        assert_eq!(numeric_param("", "debug"), 0);
    }

    #[test]
    fn delta_profiles_last_at_most_an_hour() {
        assert_eq!(delta_duration("seconds=3600"), Ok(Some(Duration::from_secs(3600))));
        for query in ["seconds=3601", "seconds=18446744073709551615"] {
            assert_eq!(delta_duration(query).unwrap_err().0, StatusCode::BAD_REQUEST);
        }
    }
}
