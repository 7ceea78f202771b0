//! Peer URLs and failover between them (Go etcd's `types.NewURLs` and rafthttp's `urlpick.go`).

use gocompat::MemberUrl;
pub use gocompat::Scheme;
use parking_lot::Mutex;
use std::fmt;

/// A peer URL, reduced to what is needed to dial it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Url {
    pub scheme: Scheme,
    /// `host:port`, or the socket file for a unix scheme. Percent-decoded.
    pub host: String,
    text: String,
}

impl From<MemberUrl> for Url {
    fn from(url: MemberUrl) -> Url {
        let host = url.socket_path().unwrap_or_else(|| url.authority().to_owned());
        Url { scheme: url.scheme, host, text: url.to_string() }
    }
}

impl Url {
    /// Parses one URL.
    ///
    /// # Errors
    /// As [`MemberUrl::parse`].
    pub fn parse(text: &str) -> Result<Url, String> {
        MemberUrl::parse(text).map(Url::from)
    }

    /// Parses and sorts URLs.
    ///
    /// # Errors
    /// As [`MemberUrl::parse_all`].
    pub fn parse_list<'a>(texts: impl IntoIterator<Item = &'a str>) -> Result<Vec<Url>, String> {
        Ok(MemberUrl::parse_all(texts)?.into_iter().map(Url::from).collect())
    }

    /// Returns the host, without brackets but with the IPv6 zone, and the port.
    pub fn address(&self) -> Option<(&str, u16)> {
        let (host, port) = gocompat::split_host_port(&self.host)?;
        Some((host, port.parse().ok()?))
    }

    /// Returns the value of the `Host` header. A zone is meaningful only on this machine, so it is
    /// left out (RFC 6874).
    pub(crate) fn host_header(&self) -> String {
        let Some((host, port)) = self.address() else { return self.host.clone() };
        let authority = gocompat::join_host_port(gocompat::without_zone(host), port);
        gocompat::escape_host(&authority)
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// A peer's URLs and the index of the one in use. All tasks for the peer share it, so they fail
/// over together.
#[derive(Debug)]
pub(crate) struct UrlPicker(Mutex<(Vec<Url>, usize)>);

impl UrlPicker {
    /// Creates a picker that starts with the first URL. Panics if `urls` is empty.
    pub fn new(urls: Vec<Url>) -> UrlPicker {
        assert!(!urls.is_empty(), "a peer must have at least one URL");
        UrlPicker(Mutex::new((urls, 0)))
    }

    pub fn pick(&self) -> Url {
        let (urls, picked) = &*self.0.lock();
        urls[*picked].clone()
    }

    pub fn all(&self) -> Vec<Url> {
        self.0.lock().0.clone()
    }

    /// Returns the URL after `url`, without changing the one in use.
    pub fn after(&self, url: &Url) -> Url {
        let (urls, picked) = &*self.0.lock();
        let index = urls.iter().position(|u| u == url).map_or(*picked, |index| index + 1);
        urls[index % urls.len()].clone()
    }

    /// Switches to the next URL if `url` is still the one in use.
    pub fn unreachable(&self, url: &Url) {
        let (urls, picked) = &mut *self.0.lock();
        if urls[*picked] == *url {
            *picked = (*picked + 1) % urls.len();
        }
    }

    pub fn update(&self, urls: Vec<Url>) {
        assert!(!urls.is_empty(), "a peer must have at least one URL");
        *self.0.lock() = (urls, 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_parsed_as_etcd_does() {
        for (text, address) in [
            ("http://127.0.0.1:2380", Some(("127.0.0.1", 2380))),
            (" https://a.b.c:1 ", Some(("a.b.c", 1))),
            ("http://[::1]:2380", Some(("::1", 2380))),
            ("http://[fe80::1%25eth0]:2380", Some(("fe80::1%eth0", 2380))),
            ("http://user@a:1?query", Some(("a", 1))),
            ("http://a:99999", None),
            ("unix://x:2", Some(("x", 2))),
            ("unix://file", None),
            ("unix:///run/file", None),
        ] {
            assert_eq!(Url::parse(text).unwrap().address(), address, "{text}");
            assert_eq!(Url::parse(text).unwrap().to_string(), text.trim());
        }

        assert_eq!(Url::parse("unix:file").unwrap().host, "file");
        assert_eq!(Url::parse("http://[fe80::1%25eth0]:1").unwrap().host_header(), "[fe80::1]:1");

        for bad in [
            "",
            "a:1",
            "ftp://a:1",
            "http://a",
            "http://a:1/",
            "http://a:1/x",
            "http://a:b",
            "http://::1:1",
        ] {
            assert!(Url::parse(bad).is_err(), "{bad}");
        }
        assert!(Url::parse("http://a b:1").is_err() && Url::parse("http://a\r\n:1").is_err());
        assert!(Url::parse_list([]).is_err());
    }

    #[test]
    fn picker_advances_only_when_current_url_fails() {
        let urls = Url::parse_list(["http://b:1", "http://a:1"]).unwrap();
        let picker = UrlPicker::new(urls.clone());
        assert_eq!(picker.pick().host, "a:1");

        picker.unreachable(&urls[1]);
        assert_eq!(picker.pick().host, "a:1");

        picker.unreachable(&urls[0]);
        picker.unreachable(&urls[0]);
        assert_eq!(picker.pick().host, "b:1");

        picker.unreachable(&urls[1]);
        assert_eq!(picker.pick().host, "a:1");
    }
}
