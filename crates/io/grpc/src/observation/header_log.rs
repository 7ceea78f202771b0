//! Prints HTTP/2 request headers to stderr in the format of Go's `GODEBUG=http2debug=2`. Scripts
//! use this output to check the `:authority` that a client sent.

use http::{HeaderName, Request};

/// Headers that carry credentials. Their values are redacted.
const SECRET: [&str; 3] = ["authorization", "cookie", "token"];
/// Prefix of the HTTP headers that the gateway forwards as gRPC metadata.
const GATEWAY_PREFIX: &str = "grpc-metadata-";

/// Prints the headers of `request` with `print_line`, one per line.
pub(crate) fn print<B>(request: &Request<B>, print_line: fn(&str)) {
    let time = jiff::Timestamp::now().strftime("%Y/%m/%d %H:%M:%S");
    for (name, value) in fields(request) {
        let name = gocompat::quote(&name);
        let value = gocompat::quote(&value);

        print_line(&format!("{time} http2: decoded hpack field header field {name} = {value}"));
    }
}

fn fields<B>(request: &Request<B>) -> Vec<(String, String)> {
    let uri = request.uri();
    let pseudo = [
        (":method", request.method().as_str()),
        (":scheme", uri.scheme_str().unwrap_or_default()),
        (":path", uri.path_and_query().map_or("", |path| path.as_str())),
        (":authority", uri.authority().map_or("", |authority| authority.as_str())),
    ];

    let is_secret = |name: &HeaderName| {
        SECRET.contains(&name.as_str().strip_prefix(GATEWAY_PREFIX).unwrap_or(name.as_str()))
    };
    let text = |name: &HeaderName, value: &http::HeaderValue| {
        if is_secret(name) {
            "…".to_owned()
        } else {
            String::from_utf8_lossy(value.as_bytes()).into_owned()
        }
    };

    let pseudo = pseudo.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let regular =
        request.headers().iter().map(|(name, value)| (name.to_string(), text(name, value)));
    pseudo.into_iter().chain(regular).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_redacted() {
        let request = Request::post("http://a:1/b")
            .header("token", "a")
            .header("te", "b")
            .header("Grpc-Metadata-Token", "c")
            .body(());

        let fields = fields(&request.expect("the test request is valid"));
        let printed: Vec<_> =
            fields.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();

        let pseudo =
            [(":method", "POST"), (":scheme", "http"), (":path", "/b"), (":authority", "a:1")];
        assert_eq!(
            printed,
            [&pseudo[..], &[("token", "…"), ("te", "b"), ("grpc-metadata-token", "…")]].concat()
        );
    }
}
