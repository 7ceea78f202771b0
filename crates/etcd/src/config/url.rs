//! The URLs that members listen on and advertise.

pub use go::{MemberUrl as Url, Scheme};

/// Returns the URLs as the value of one flag.
pub fn joined(urls: &[Url]) -> String {
    urls.iter().map(Url::as_str).collect::<Vec<_>>().join(",")
}
