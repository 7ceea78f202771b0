//! Fuzzes configuration input: flags, files, URLs, certificates, JWTs, DNS responses and discovery
//! records.

use super::{EMPTY, checked_ok, texts};
use crate::Target;
use api::pb::mvccpb::KeyValue;
use server::config::table::FLAGS;
use server::config::{self, Config, Invocation};
use server::runtime::decoders::{
    count_records, count_servers, parse_discovery_members, sign_jwt, token_user,
};

pub const COMMAND_LINE: Target = Target {
    name: "command-line",
    dictionary: &[
        "--",
        "-",
        "=",
        "\n",
        ",",
        "true",
        "--name",
        "--initial-cluster=",
        "--listen-peer-urls=",
        "http://",
        "AllAlpha=",
        "--auto-compaction-retention=",
        "--log-level=",
        "--cors=",
        "--snapshot-count=",
        "'",
        "é",
        "--discovery-token=t",
    ],
    corpus: || {
        texts(&[
            "--name=a\n--listen-client-urls=http://127.0.0.1:1,unix://x:1\n--advertise-client-urls=http://[::1]:2",
            "--grpc-keepalive-interval=1h2m3.5s\n--max-txn-ops=0x10\n--pre-vote=false\n--quota-backend-bytes=-1",
            "--feature-gates=AllAlpha=true,LeaseCheckpoint=false\n--initial-cluster=a=http://b:1,c=https://d:2",
            "--auto-compaction-mode=revision\n--auto-compaction-retention=1000\n--log-outputs=stdout,stderr",
        ])
    },
    run: command_line,
    ..EMPTY
};

/// Parses the input, one argument per line, both as a command line and as the equivalent
/// environment variables.
fn command_line(input: &[u8]) -> bool {
    let text = String::from_utf8_lossy(input);
    let args: Vec<String> = text.lines().map(str::to_owned).collect();
    // Skip `--config-file`, which would read a real file and has its own fuzz target.
    if args.iter().any(|w| w.contains("config-file")) {
        return false;
    }
    let pairs = text.lines().filter_map(|l| l.trim_start_matches('-').split_once('='));
    let env: Vec<(String, String)> =
        pairs.map(|(k, v)| (config::flag_to_env(k), v.to_owned())).collect();
    let loaded =
        [config::load(&args, &[]), config::load(&[], &env)].map(|invocation| match invocation {
            Invocation::Run(loaded) => {
                let members = checked_ok(config::initial_members(&loaded.config));
                // Run validation only to check that it does not panic or return an empty error. An
                // input that parses counts as accepted even if validation rejects it.
                checked_ok(config::validate(&loaded.config, &mut Vec::new()));
                members.is_some()
            }
            _ => false,
        });
    // Report the fuzz input as accepted only if it loaded as a command line (`loaded[0]`). Loading
    // it as environment variables proves little, because unknown variables are ignored.
    loaded[0]
}

pub const CONFIG_FILE: Target = Target {
    name: "config-file",
    dictionary: &[
        ":",
        "\n",
        "  ",
        "- ",
        "{",
        "}",
        "[",
        "]",
        "&a",
        "*a",
        "<<: *a",
        "!!str ",
        "|",
        ">",
        "---",
        "...",
        "\t",
        "\"",
        "'",
        "null",
        "0x1f",
        "1e9",
        "name: ",
        "feature-gates: ",
        "client-transport-security:\n",
        "%YAML",
        "#",
        "? ",
        "\u{feff}",
    ],
    corpus: || {
        texts(&[
            "name: a\nmax-txn-ops: 7\nlog-outputs: [stderr]\npre-vote: false\n",
            "{\"listen-client-urls\": \"http://127.0.0.1:1\", \"quota-backend-bytes\": -1}",
            "client-transport-security:\n  cert-file: x\n  client-cert-auth: true\nfeature-gates: \
             \"AllBeta=true\"\n",
            "name: &x a\ndata-dir: *x\nwatch-progress-notify-interval: 5000000000\n",
        ])
    },
    run: |input| {
        let mut config = Config::default();
        let read = config::read_file(input, &mut config);
        checked_ok(config::validate(&config, &mut Vec::new()));
        read.is_ok()
    },
    ..EMPTY
};

pub const LIMITS_FILE: Target = Target {
    name: "limits-file",
    dictionary: &[
        "\n  - ",
        "\n    ",
        ": ",
        ", ",
        "{",
        "}",
        "[",
        "]",
        "&a",
        "*a",
        "\"*\"",
        "prefix: ",
        "each-child-of: ",
        "user: ",
        "except: ",
        "bytes: ",
        "leases: ",
        "EiB",
        "1e99",
        "-1",
        "18446744073709551616",
    ],
    corpus: || {
        texts(&[
            "limits: []",
            "limits:\n  - name: a\n    each-child-of: /t/\n    except: [x]\n    bytes: 1.5MiB\n",
            "limits: [{name: a, prefix: /a, keys: 7, mode: enforce}]",
            "limits: [{name: a, user: \"*\", leases: 1}, {name: b, certificate: c, watchers: 0}]",
        ])
    },
    run: |input| {
        let parsed = config::limits::parse(input);
        checked_ok(parsed).is_some()
    },
    ..EMPTY
};

pub const VALUES: Target = Target {
    name: "setting-values",
    dictionary: &[
        "=",
        ",",
        "true",
        "AllAlpha",
        "http://",
        ":",
        "*",
        "debug",
        "TLS1.3",
        "exit",
        "1h",
        "-",
        "0x",
        "{\"maxsize\":",
        "\"compress\":",
        "}",
        "-1",
    ],
    corpus: || {
        let default =
            |(n, flag): (u8, &config::table::Flag)| [&[n], flag.default.as_bytes()].concat();
        let rotation =
            b"\0{\"maxsize\": 1, \"maxage\": -1, \"maxbackups\": 0, \"localtime\": false, \"compress\": true}";
        (0..).zip(FLAGS).map(default).chain([rotation.to_vec()]).collect()
    },
    run: |input| {
        let (n, text) =
            input.split_first().map_or((0, &[][..]), |(n, text)| (usize::from(*n), text));
        let text = String::from_utf8_lossy(text);
        let level = server::logging::Level::parse(&text).is_some();
        let mut config = Config::default();
        let set = checked_ok(FLAGS[n % FLAGS.len()].set(&mut config, &text)).is_some();
        checked_ok(config::validate(&config, &mut Vec::new()));
        drop(config.auto_compaction());
        set || level || server::logging::Rotation::parse(&text).is_ok()
    },
    ..EMPTY
};

pub const URLS: Target = Target {
    name: "urls",
    dictionary: &[
        "http://", "https://", "unix://", "unixs:", "[", "]", ":", "/", "?", "#", "@", "%41", "%",
        ",", "=", "::1", "é", " ", "65536", "\u{7f}", "\\",
    ],
    corpus: || {
        texts(&[
            "http://127.0.0.1:2380",
            "https://[::1]:2379",
            "http://[fe80::1%25eth0]:2380",
            "unix:///run/etcd.sock",
            "unix://localhost:20000",
            "http://user@a.example:1",
            "a=http://b:1,c=http://d:2,a=http://e:3",
            "http://a:1,http://b:2",
        ])
    },
    run: urls,
    ..EMPTY
};

fn urls(input: &[u8]) -> bool {
    let text = String::from_utf8_lossy(input);
    let ours = checked_ok(config::Url::parse(&text));
    if let Some(url) = &ours {
        assert_eq!(config::Url::parse(url.as_str()).as_ref(), Ok(url));
        drop((url.socket_path(), url.has_port(), url.with_host("::1")));
    }
    let list = checked_ok(config::Url::parse_list(&text));
    if let Some(list) = &list {
        assert_eq!(config::Url::parse_list(&config::url::join_urls(list)).as_ref(), Ok(list));
    }
    if let Some(url) = checked_ok(rafthttp::Url::parse(&text)) {
        assert_eq!(rafthttp::Url::parse(&url.to_string()).as_ref(), Ok(&url));
        assert!(url.address().is_none_or(|(host, _)| url.host.contains(host)));
    }
    drop(checked_ok(rafthttp::Url::parse_list(text.split(','))));
    let address = client::Address::parse(&text);
    assert!(address.authority().contains(address.server_name()));
    assert!(text.contains('%') || text.contains(address.authority()));
    assert_eq!(gocompat::Proxies::parse(&text, &text, &text).select(true, "localhost:1"), None);
    assert_eq!(
        gocompat::Proxies::parse("", "proxy:1", &format!("{text},*")).select(true, &text),
        None
    );
    let pairs = checked_ok(config::parse_urls_map(&text));
    if let Some(pairs) = &pairs {
        assert_eq!(config::parse_urls_map(&config::format_urls_map(pairs)).as_ref(), Ok(pairs));
        drop(config::check_duplicate_urls(pairs));
    }
    ours.is_some() || list.is_some() || pairs.is_some()
}

/// A DNS query with ID 7 for the SRV records of `_etcd-server._tcp.a.`.
const DNS_QUESTION: &[u8] =
    b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x0c_etcd-server\x04_tcp\x01a\0\0\x21\0\x01";

pub const DNS_RESPONSES: Target = Target {
    name: "dns-responses",
    corpus: dns_corpus,
    fixup: Some(fix_question),
    run: |input| {
        let count = count_records(input, DNS_QUESTION, 7);
        assert!(
            count.unwrap_or(0) <= input.len() / 12,
            "each DNS record should take at least 12 bytes of input"
        );
        count.is_some()
    },
    ..EMPTY
};

/// Restores the ID, response flag and question, so that the mutated DNS response still matches the
/// query.
fn fix_question(input: &mut Vec<u8>) {
    let question_len = DNS_QUESTION.len();
    input.resize(input.len().max(question_len), 0);
    input[..2].copy_from_slice(&DNS_QUESTION[..2]);
    input[2] |= 0x80;
    input[4..6].copy_from_slice(&DNS_QUESTION[4..6]);
    input[12..question_len].copy_from_slice(&DNS_QUESTION[12..]);
}

/// Returns a DNS response with two SRV records, one with a compressed name, and two responses
/// without records.
fn dns_corpus() -> Vec<Vec<u8>> {
    let head = |flags: [u8; 2], record_count: u8| {
        [&[0, 7], &flags[..], &[0, 1, 0, record_count, 0, 0, 0, 0], &DNS_QUESTION[12..]].concat()
    };
    let record = |target: &[u8]| {
        let data = [&[0, 1, 0, 0, 9, 0x4c], target].concat();
        let length =
            u16::try_from(data.len()).expect("record length should fit in u16").to_be_bytes();
        [&[0xc0, 12, 0, 33, 0, 1, 0, 0, 0, 60], &length[..], &data].concat()
    };
    let two = [head([0x84, 0x80], 2), record(b"\x02n1\x01a\0"), record(b"\x02n2\xc0\x1e")].concat();
    vec![two, head([0x84, 0x83], 0), head([0x86, 0x80], 0)]
}

pub const CERTIFICATES: Target = Target {
    name: "certificates",
    corpus: || {
        vec![
            include_bytes!("../../corpus/certificate.der").to_vec(),
            include_bytes!("../../corpus/revoked.der").to_vec(),
            include_bytes!("../../corpus/revoked.pem").to_vec(),
            include_bytes!("../../../../crates/io/tls/tests/testdata/ca.crt").to_vec(),
        ]
    },
    run: |input| {
        let names = tls::decoders::count_names(input);
        assert!(names.is_none_or(|names| names <= input.len()));
        let revoked = tls::decoders::count_revoked(input);
        assert!(revoked.is_none_or(|revoked| revoked <= input.len()));
        let is_key = tls::keys::PublicKey::parse(input).is_ok()
            | matches!(tls::keys::RsaPrivateKey::parse(input), Ok(Some(_)));
        names.is_some() | revoked.is_some() | is_key | tls::decoders::is_bundle(input)
    },
    ..EMPTY
};

pub const RESOLV_CONF: Target = Target {
    name: "resolv-conf",
    dictionary: &[
        "nameserver ",
        "search ",
        "options ",
        "ndots:",
        "timeout:",
        "attempts:",
        "\n",
        "#",
        "::1",
        "%eth0",
    ],
    corpus: || {
        texts(&[
            "nameserver 10.0.0.1\nnameserver ::1\nsearch a.example b.example\noptions ndots:2 \
             timeout:3 attempts:4\n",
            "# nothing\n",
        ])
    },
    run: |input| {
        let (servers, suffixes) = count_servers(&String::from_utf8_lossy(input));
        assert!(
            (1..=3).contains(&servers) && suffixes <= 16,
            "{servers} servers, {suffixes} suffixes"
        );
        true
    },
    ..EMPTY
};

/// Fuzzes endpoint records stored in etcd, including those that proxies register, and addresses
/// from flags or DNS.
pub const PROXIES: Target = Target {
    name: "proxies",
    dictionary: &[
        "{",
        "}",
        "\"Addr\":",
        "\"Metadata\":",
        "\\\"",
        "[",
        "]",
        "::1",
        ":",
        "//",
        "http:",
        "@",
        "?",
        "é",
    ],
    corpus: || {
        texts(&[
            r#"{"Op":0,"Addr":"127.0.0.1:23790","Metadata":"{\"name\":\"host\"}"}"#,
            r#"{"Addr":"a:1","Metadata":"{}"}"#,
            r#"{"addr":"<a>","op":1,"METADATA":{"weight":[1.5e3,null]}}"#,
            "http://user@[::1]:2379/path?query",
            "a:1",
        ])
    },
    run: |input| {
        let endpoint = client::naming::Endpoint::parse(input);
        if let Some(endpoint) = &endpoint {
            let reparsed = client::naming::Endpoint::parse(endpoint.encode().as_bytes());
            // The endpoint need not survive a round trip if its JSON exceeds the size limit,
            // because it could not be written. That can happen because encoding expands `<` and
            // control characters to six bytes each.
            let is_long = endpoint.encode().len() > client::naming::VALUE_BYTES_MAX;
            assert!(
                is_long || reparsed.is_some_and(|reparsed| reparsed.addr == endpoint.addr),
                "{endpoint:?}"
            );
        }
        let proxy_address = proxy::decoders::proxy_address(input);
        assert!(proxy_address.as_ref().is_none_or(|address| address.len() <= input.len()));
        let text = String::from_utf8_lossy(input);
        let host = proxy::decoders::host_of(&text);
        assert!(text.contains('%') || host.as_ref().is_none_or(|host| text.contains(host)));
        endpoint.is_some() || proxy_address.is_some() || host.is_some()
    },
    ..EMPTY
};

pub const DISCOVERY: Target = Target {
    name: "discovery",
    dictionary: &["\n", "=", ",", "http://", "a=http://b:1", ":", "\t", "é", "-", "3"],
    corpus: || {
        texts(&["2\na=http://a:1\nb=http://b:1,b=http://b:2\nc=http://c:1", "1\na=http://a:1"])
    },
    run: |input| {
        let mut lines = input.split(|b| *b == b'\n');
        let size = lines.next().unwrap_or_default();
        let member = |(n, value): (i64, &[u8])| KeyValue {
            key: format!("k{}", n % 5).into(),
            value: value.to_vec().into(),
            create_revision: n,
            ..KeyValue::default()
        };
        let members: Vec<_> = (0..).zip(lines).map(member).collect();
        let Some(text) = checked_ok(parse_discovery_members(size, "k0", &members)) else {
            return false;
        };
        assert!(
            config::parse_urls_map(&text).is_ok(),
            "the initial cluster returned by discovery should parse: {text}"
        );
        true
    },
    ..EMPTY
};

pub const JWT: Target = Target { name: "jwt", corpus: token_corpus, run: tokens, ..EMPTY };

fn token_corpus() -> Vec<Vec<u8>> {
    let claims: &[&[u8]] = &[
        br#"1{"exp":4102444800,"revision":3,"username":"alice"}"#,
        br#"1{"exp":1e300,"nbf":-1,"revision":18446744073709551616,"username":""}"#,
        br#"1{"username":"\u00e9\ud83d\ude00","revision":2.5}"#,
    ];
    let token = format!("0{}", sign_jwt(r#"{"exp":4102444800,"revision":3,"username":"alice"}"#));
    claims.iter().map(|claims| claims.to_vec()).chain([token.into_bytes()]).collect()
}

/// Verifies a JWT. If the first input byte is `0`, the rest is the token. Otherwise the rest is a
/// claim set, which is signed first.
fn tokens(input: &[u8]) -> bool {
    let text = String::from_utf8_lossy(input.get(1..).unwrap_or_default());
    let token = if input.first() == Some(&b'0') { text.to_string() } else { sign_jwt(&text) };
    let user = token_user(&token, 1_700_000_000);
    assert!(
        user.as_ref().is_none_or(|(name, _)| name.len() <= token.len()),
        "the user name should not be longer than its token"
    );
    user.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_corpus_has_expected_record_counts() {
        let counts: Vec<_> =
            dns_corpus().iter().map(|response| count_records(response, DNS_QUESTION, 7)).collect();
        assert_eq!(counts, [Some(2), Some(0), Some(0)]);
    }
}
