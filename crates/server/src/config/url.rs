//! The URLs that members listen on and advertise.

pub use gocompat::urls_map::join_urls;
pub use gocompat::{MemberUrl as Url, Scheme};
