//! The URLs that members listen on and advertise.

pub use gocompat::{MemberUrl as Url, Scheme};

/// Joins URLs with commas, as in a flag value.
pub fn join_urls(urls: &[Url]) -> String {
    urls.iter().map(Url::as_str).collect::<Vec<_>>().join(",")
}
