//! The URLs that members listen on and advertise, with the checks and error texts of etcd's
//! `types.NewURLs`.

use crate::url::{Url, escape_host, join_host_port, split_host_port};
use std::fmt;

/// The schemes that a member URL may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scheme {
    Http,
    Https,
    Unix,
    Unixs,
}

impl Scheme {
    const ALL: [Scheme; 4] = [Scheme::Http, Scheme::Https, Scheme::Unix, Scheme::Unixs];

    /// Returns the name in lower case.
    pub fn as_str(self) -> &'static str {
        match self {
            Scheme::Http => "http",
            Scheme::Https => "https",
            Scheme::Unix => "unix",
            Scheme::Unixs => "unixs",
        }
    }

    /// Whether connections are encrypted.
    pub fn is_tls(self) -> bool {
        matches!(self, Scheme::Https | Scheme::Unixs)
    }
}

/// A client or peer URL of a member. Sorts by its text, as in etcd.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct MemberUrl {
    /// The URL as Go prints it. Members compare this text, and member IDs are hashes of it.
    text: String,
    pub scheme: Scheme,
    /// Host name or IP address, without brackets but with the IPv6 zone. May be empty.
    pub host: String,
    /// The port, or 0 if it is missing or out of range (see [`has_port`](MemberUrl::has_port)).
    pub port: u16,
    /// The percent-decoded path. Always empty for http and https.
    pub path: String,
    authority: String,
}

impl std::fmt::Debug for MemberUrl {
    /// Omits the user name and password.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MemberUrl")
            .field("scheme", &self.scheme)
            .field("host", &self.host)
            .field("port", &self.port)
            .field("path", &self.path)
            .finish_non_exhaustive()
    }
}

impl MemberUrl {
    /// Parses one URL, ignoring whitespace around it.
    ///
    /// # Errors
    /// Returns Go etcd's message if the scheme is unknown or an HTTP URL is not
    /// `scheme://host:port`.
    pub fn parse(text: &str) -> Result<MemberUrl, String> {
        let text = text.trim();
        let url = Url::parse(text)?;
        let Some(scheme) = Scheme::ALL.into_iter().find(|scheme| scheme.as_str() == url.scheme)
        else {
            return Err(format!("URL scheme must be http, https, unix, or unixs: {text}"));
        };

        if matches!(scheme, Scheme::Http | Scheme::Https) {
            if split_host_port(&url.host).is_none() {
                return Err(format!("URL address does not have the form \"host:port\": {text}"));
            }
            if !url.path.is_empty() {
                return Err(format!("URL must not contain a path: {text}"));
            }
        }

        let (host, port) = url.host_and_port();
        Ok(MemberUrl {
            text: url.to_string(),
            scheme,
            host: host.to_owned(),
            // An out-of-range port becomes 0 instead of an error, because Go etcd rejects such a
            // port only when it listens or dials.
            port: port.parse().unwrap_or(0),
            path: if url.opaque.is_empty() { url.path } else { url.opaque },
            authority: url.host,
        })
    }

    /// Parses a comma-separated list. The result is sorted and has no duplicates.
    ///
    /// # Errors
    /// Returns the error for the first invalid URL.
    pub fn parse_list(text: &str) -> Result<Vec<MemberUrl>, String> {
        let mut urls = MemberUrl::parse_all(text.split(','))?;
        urls.dedup();
        Ok(urls)
    }

    /// Parses and sorts URLs, keeping duplicates (etcd's `types.NewURLs`).
    ///
    /// # Errors
    /// There are no URLs, or one is invalid.
    pub fn parse_all(
        texts: impl IntoIterator<Item = impl AsRef<str>>,
    ) -> Result<Vec<MemberUrl>, String> {
        let mut urls = texts
            .into_iter()
            .map(|text| MemberUrl::parse(text.as_ref()))
            .collect::<Result<Vec<_>, _>>()?;
        urls.sort();
        if urls.is_empty() { Err("no valid URLs given".into()) } else { Ok(urls) }
    }

    /// Returns the URL as Go prints it.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns `host:port`, percent-decoded.
    pub fn authority(&self) -> &str {
        &self.authority
    }

    /// Whether the port, if there is one, is at most 65535.
    pub fn has_port(&self) -> bool {
        self.port_text().is_none_or(|digits| digits.is_empty() || digits.parse::<u16>().is_ok())
    }

    /// Returns the port as it was written.
    pub fn port_text(&self) -> Option<&str> {
        split_host_port(&self.authority).map(|(_, port)| port)
    }

    /// Returns the scheme in lower case.
    pub fn scheme_text(&self) -> &'static str {
        self.scheme.as_str()
    }

    /// Whether connections are encrypted.
    pub fn is_tls(&self) -> bool {
        self.scheme.is_tls()
    }

    /// Returns the socket file of a unix URL. `unix://localhost:20000` names the file
    /// `localhost:20000` in the working directory.
    pub fn socket_path(&self) -> Option<String> {
        let is_unix = matches!(self.scheme, Scheme::Unix | Scheme::Unixs);
        is_unix.then(|| format!("{}{}", self.authority, self.path))
    }

    /// Returns the same URL with another host.
    pub fn with_host(&self, host: &str) -> MemberUrl {
        let authority = join_host_port(host, self.port);
        let text = format!("{}://{}{}", self.scheme_text(), escape_host(&authority), self.path);
        MemberUrl { text, host: host.to_owned(), authority, path: self.path.clone(), ..*self }
    }
}

impl fmt::Display for MemberUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_urls_are_split_into_components() {
        let u = MemberUrl::parse(" http://127.0.0.1:2379 ").unwrap();
        assert_eq!(
            (u.scheme, u.host.as_str(), u.port, u.as_str()),
            (Scheme::Http, "127.0.0.1", 2379, "http://127.0.0.1:2379")
        );

        let u = MemberUrl::parse("https://[::1]:0").unwrap();
        assert_eq!(
            (u.host.as_str(), u.port, u.is_tls(), u.authority()),
            ("::1", 0, true, "[::1]:0")
        );

        assert_eq!(MemberUrl::parse("http://u@127.0.0.1:1").unwrap().host, "127.0.0.1");
        assert_eq!(
            MemberUrl::parse("http://127.0.0.1:1?").unwrap().as_str(),
            "http://127.0.0.1:1?"
        );
        assert_eq!(MemberUrl::parse("http://[fe80::1%25eth0]:1").unwrap().host, "fe80::1%eth0");
        assert_eq!(MemberUrl::parse("http://:80").unwrap().host, "");

        let u = MemberUrl::parse("http://127.0.0.1:99999").unwrap();
        assert_eq!(
            (u.has_port(), u.port_text(), u.as_str()),
            (false, Some("99999"), "http://127.0.0.1:99999")
        );

        assert!(
            MemberUrl::parse("http://a:0").unwrap().has_port()
                && MemberUrl::parse("http://a:").unwrap().has_port()
        );
    }

    #[test]
    fn unix_urls_map_to_socket_paths() {
        for (url, path) in [
            ("unix://localhost:20000", "localhost:20000"),
            ("unix://etcd.unix:1", "etcd.unix:1"),
            ("unix:///abs/sock", "/abs/sock"),
            ("unix:/a/b", "/a/b"),
            ("unix:peer.sock", "peer.sock"),
            ("unix:///a%20b", "/a b"),
            ("unixs://a", "a"),
            ("unix://a:1/b", "a:1/b"),
        ] {
            assert_eq!(
                MemberUrl::parse(url).unwrap().socket_path().as_deref(),
                Some(path),
                "{url}"
            );
        }

        assert_eq!(MemberUrl::parse("http://a:1").unwrap().socket_path(), None);
    }

    #[test]
    fn invalid_urls_return_go_errors() {
        for (url, text) in [
            ("foo", "URL scheme must be http, https, unix, or unixs: foo"),
            ("", "URL scheme must be http, https, unix, or unixs: "),
            ("ftp://1.2.3.4:1", "URL scheme must be http, https, unix, or unixs: ftp://1.2.3.4:1"),
            ("localhost:80", "URL scheme must be http, https, unix, or unixs: localhost:80"),
            ("http://1.2.3.4", "URL address does not have the form \"host:port\": http://1.2.3.4"),
            ("http://[::1]", "URL address does not have the form \"host:port\": http://[::1]"),
            ("http://1.2.3.4:1/a", "URL must not contain a path: http://1.2.3.4:1/a"),
            ("http://[::1:1", "parse \"http://[::1:1\": missing ']' in host"),
            ("http://127.0.0.1:a", "parse \"http://127.0.0.1:a\": invalid port \":a\" after host"),
            (":80", "parse \":80\": missing protocol scheme"),
            (
                "127.0.0.1:80",
                "parse \"127.0.0.1:80\": first path segment in URL cannot contain colon",
            ),
        ] {
            assert_eq!(MemberUrl::parse(url).unwrap_err(), text, "{url}");
        }
    }

    #[test]
    fn lists_are_sorted_and_unique() {
        let urls = MemberUrl::parse_list("http://b:1,http://a:2,http://b:1").unwrap();
        assert_eq!(
            urls.iter().map(MemberUrl::as_str).collect::<Vec<_>>(),
            ["http://a:2", "http://b:1"]
        );
    }

    #[test]
    fn with_host_keeps_port_and_scheme() {
        assert_eq!(
            MemberUrl::parse("http://localhost:2380").unwrap().with_host("10.0.0.7").as_str(),
            "http://10.0.0.7:2380"
        );
        assert_eq!(
            MemberUrl::parse("https://localhost:2380").unwrap().with_host("::2").as_str(),
            "https://[::2]:2380"
        );
    }
}
