//! Serves `/debug/pprof/` like Go's net/http/pprof, with profiles that `go tool pprof` can read.
//!
//! Profiles of the Go runtime map to their closest equivalent: threads for goroutines, and jemalloc samples for the heap. Contention is not sampled, so the block and mutex profiles are empty. A Go program that does not enable sampling behaves the same, apart from runtime-internal locks.

use crate::answers::Body;
use crate::gateway::elsewhere;
use crate::health::pairs;
use crate::plain::{answer, error, said};
use bytes::Bytes;
use http::header::{CONTENT_DISPOSITION, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, Response, StatusCode};
use hyper::body::Incoming;
use profile::cpu::Sampling;
use profile::heap::{First, Heap};
use profile::{Profile, symbols, threads};
use std::fmt::Write as _;
use std::time::Duration;

/// Default duration of a CPU profile in seconds.
const DEFAULT_S: u64 = 30;
/// Maximum duration of a CPU profile in seconds. Samples are held in memory until the profile ends.
const MAX_S: u64 = 3600;
/// Maximum size in bytes of the address list in a symbol lookup request.
const ADDRESSES_MAX: usize = 1 << 20;

/// Profile names and their descriptions for the index page.
const PROFILES: [(&str, &str); 9] = [
    ("allocs", "A sampling of all past memory allocations"),
    ("block", "Blocking on synchronization primitives. Always empty, because oxetcd does not sample it"),
    ("cmdline", "The command line invocation of the current program"),
    ("goroutine", "All current threads, without stack traces"),
    ("heap", "A sampling of memory allocations of live objects"),
    ("mutex", "Holders of contended mutexes. Always empty, because oxetcd does not sample them"),
    ("profile", "CPU profile. You can specify the duration in the seconds GET parameter"),
    ("symbol", "Maps given program counters to function names. Counters can be specified in a GET raw query or POST body, multiple counters are separated by '+'"),
    ("threadcreate", "All current threads, without stack traces"),
];

type Answer = Result<Response<Body>, (StatusCode, String)>;

/// Serves `/debug/pprof/<name>`.
pub(super) async fn serve(name: &str, query: &str, body: Incoming) -> Response<Body> {
    let outcome = match name {
        "" => Ok(index()),
        "cmdline" => Ok(said(StatusCode::OK, crate::command_line().join("\0"))),
        "symbol" => symbol(query, body).await,
        "profile" => processors(query).await,
        "heap" => heap(First::Held, query).await,
        "allocs" => heap(First::Allocated, query).await,
        "goroutine" | "threadcreate" => listed(name, query).await,
        "block" => contention("block", query).await,
        "mutex" => contention("mutex", query).await,
        "trace" => {
            let text = "oxetcd does not support Go execution traces; see docs/COMPAT.md";
            Err((StatusCode::NOT_IMPLEMENTED, text.to_owned()))
        }
        _ => Err((StatusCode::NOT_FOUND, "Unknown profile".to_owned())),
    };
    let mut response = outcome.unwrap_or_else(|(code, why)| error(code, why));
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

fn index() -> Response<Body> {
    let mut page = String::from(
        "<html>\n<head><title>/debug/pprof/</title></head>\n<body>\n/debug/pprof/\n<br>\n\
         <p>Set debug=1 as a query parameter to read a profile as text</p>\n<br>\nTypes of profiles available:\n<ul>\n",
    );
    for (name, meaning) in PROFILES {
        // Writing to a String can't fail.
        let _ = writeln!(page, "<li><a href='{name}?debug=1'>{name}</a>: {meaning}</li>");
    }
    page += "</ul>\n</body>\n</html>\n";
    answer(StatusCode::OK, HeaderValue::from_static("text/html; charset=utf-8"), page)
}

/// Returns the numeric query parameter `name`. As in Go, a missing or invalid value is 0.
fn number(query: &str, name: &str) -> u64 {
    let given = pairs(query).into_iter().find(|(key, _)| key == name);
    given.and_then(|(_, value)| value.parse().ok()).unwrap_or(0)
}

fn download(name: &'static str, profile: Vec<u8>) -> Response<Body> {
    let mut response = answer(StatusCode::OK, HeaderValue::from_static("application/octet-stream"), profile);
    let file = match name {
        "allocs" => "attachment; filename=\"allocs\"",
        "block" => "attachment; filename=\"block\"",
        "heap" => "attachment; filename=\"heap\"",
        "goroutine" => "attachment; filename=\"goroutine\"",
        "mutex" => "attachment; filename=\"mutex\"",
        "threadcreate" => "attachment; filename=\"threadcreate\"",
        _ => "attachment; filename=\"profile\"",
    };
    response.headers_mut().insert(CONTENT_DISPOSITION, HeaderValue::from_static(file));
    response
}

/// Collects a CPU profile. Sampling stops if the client disconnects.
async fn processors(query: &str) -> Answer {
    let seconds = match number(query, "seconds") {
        0 => DEFAULT_S,
        seconds if seconds > MAX_S => {
            return Err((StatusCode::BAD_REQUEST, format!("invalid seconds={seconds}: the maximum profile duration is {MAX_S} s")));
        }
        seconds => seconds,
    };
    let failed = |why: String| (StatusCode::INTERNAL_SERVER_ERROR, format!("Could not enable CPU profiling: {why}"));
    let sampling = Sampling::start().map_err(failed)?;
    tokio::time::sleep(Duration::from_secs(seconds)).await;
    let samples = sampling.finish().map_err(failed)?;
    let profile = elsewhere(move || Ok(samples.into_profile().into_bytes())).await.map_err(failed)?;
    Ok(download("profile", profile))
}

async fn heap(first: First, query: &str) -> Answer {
    let failed = |why| (StatusCode::INTERNAL_SERVER_ERROR, why);
    let name = if first == First::Held { "heap" } else { "allocs" };
    if let Some(duration) = delta_duration(query)? {
        let before = elsewhere(Heap::now).await.map_err(failed)?;
        tokio::time::sleep(duration).await;
        let delta = move || Ok(Heap::now()?.since(before).profile(first).over(duration).into_bytes());
        return Ok(download(name, elsewhere(delta).await.map_err(failed)?));
    }
    let as_text = number(query, "debug") > 0;
    let work = move || {
        let heap = Heap::now()?;
        Ok(if as_text { heap.text().into_bytes() } else { heap.profile(first).into_bytes() })
    };
    let made = elsewhere(work).await.map_err(failed)?;
    Ok(if as_text { said(StatusCode::OK, made) } else { download(name, made) })
}

async fn listed(name: &str, query: &str) -> Answer {
    let failed = |e: std::io::Error| (StatusCode::INTERNAL_SERVER_ERROR, format!("/proc: {}", go::os_text(&e)));
    let threads = threads::all().map_err(failed)?;
    let name = if name == "goroutine" { "goroutine" } else { "threadcreate" };
    if let Some(duration) = delta_duration(query)? {
        tokio::time::sleep(duration).await;
        let delta = threads::delta(name, &threads, &threads::all().map_err(failed)?);
        return Ok(download(name, delta.over(duration).into_bytes()));
    }
    Ok(match number(query, "debug") > 0 {
        true => said(StatusCode::OK, threads::text(name, &threads)),
        false => download(name, threads::profile(name, &threads).into_bytes()),
    })
}

/// Returns an empty block or mutex profile in Go's format.
async fn contention(name: &'static str, query: &str) -> Answer {
    let duration = delta_duration(query)?.unwrap_or_default();
    tokio::time::sleep(duration).await;
    if number(query, "debug") > 0 {
        let (title, more) = if name == "mutex" { (name, "sampling period=0\n") } else { ("contention", "") };
        return Ok(said(StatusCode::OK, format!("--- {title}:\ncycles/second=1000000000\n{more}")));
    }
    let types = [("contentions", "count"), ("delay", "nanoseconds")];
    Ok(download(name, Profile::new(&types).with_period(types[0], 1).over(duration).into_bytes()))
}

/// Returns the duration of the delta profile requested with the `seconds` parameter, if any. The error messages match Go's.
fn delta_duration(query: &str) -> Result<Option<Duration>, (StatusCode, String)> {
    if !pairs(query).iter().any(|(key, value)| key == "seconds" && !value.is_empty()) {
        return Ok(None);
    }
    let error = match number(query, "seconds") {
        0 => "invalid value for \"seconds\" - must be a positive integer",
        _ if number(query, "debug") > 0 => "seconds and debug params are incompatible",
        seconds => return Ok(Some(Duration::from_secs(seconds))),
    };
    Err((StatusCode::BAD_REQUEST, error.to_owned()))
}

/// Resolves addresses to function names, one per line. Addresses outside any function are omitted.
async fn symbol(query: &str, body: Incoming) -> Answer {
    let asked = match query {
        "" => gathered(body).await?,
        query => Bytes::copy_from_slice(query.as_bytes()),
    };
    let work = move || {
        let mut text = String::from("num_symbols: 1\n");
        for address in addresses(&String::from_utf8_lossy(&asked)) {
            if let Some(name) = symbols::function_at(address) {
                let _ = writeln!(text, "{address:#x} {name}");
            }
        }
        Ok(text)
    };
    let text = elsewhere(work).await.map_err(|why| (StatusCode::INTERNAL_SERVER_ERROR, why))?;
    Ok(said(StatusCode::OK, text))
}

/// Parses a list of decimal or hexadecimal addresses such as `0x55d0+0x55e8`. As in Go, invalid entries are skipped.
pub(crate) fn addresses(text: &str) -> impl Iterator<Item = usize> {
    text.split('+').filter_map(|word| {
        let word = word.trim();
        match word.strip_prefix("0x") {
            Some(digits) => usize::from_str_radix(digits, 16).ok(),
            None => word.parse().ok(),
        }
        .filter(|address| *address != 0)
    })
}

async fn gathered(body: Incoming) -> Result<Bytes, (StatusCode, String)> {
    let mut source = crate::gateway::Source::Http(body);
    let mut all = Vec::new();
    while let Some(piece) = source.next().await {
        if all.len() + piece.len() > ADDRESSES_MAX {
            return Err((StatusCode::PAYLOAD_TOO_LARGE, format!("address list exceeds the limit of {ADDRESSES_MAX} bytes")));
        }
        all.extend_from_slice(&piece);
    }
    Ok(all.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_and_others_passed_over() {
        let all: Vec<_> = addresses("0x10+17+x+0xfg+0+ 0x20\n+99999999999999999999").collect();
        assert_eq!(all, [16, 17, 32]);
    }

    #[test]
    fn numbers_of_a_query_are_zero_where_they_are_none() {
        assert_eq!(number("seconds=5&debug=1", "seconds"), 5);
        assert_eq!(number("seconds=abc", "seconds"), 0);
        assert_eq!(number("", "debug"), 0);
    }
}
