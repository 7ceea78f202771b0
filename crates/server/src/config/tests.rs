//! Tests of configuration precedence, Go-style flag parsing and validation errors.

use super::removed::{REMOVED, Successor};
use super::*;
use crate::logging::{Level, LogRecord, Settings};

fn split_args(line: &str) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}

fn env(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
    pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect()
}

fn loaded(line: &str, variables: &[(&str, &str)]) -> LoadedConfig {
    match load(&split_args(line), &env(variables)) {
        Invocation::Run(loaded) | Invocation::Check(loaded) => *loaded,
        other => panic!("{line}: {other:?}"),
    }
}

fn load_and_validate(line: &str) -> Result<Config, String> {
    let LoadedConfig { config, failure, .. } = loaded(line, &[]);
    match failure {
        Some(LoadError::Verify(text)) => Err(text),
        Some(other) => panic!("{line}: {other:?}"),
        None => match log_settings(&config) {
            Err(LoadError::Verify(text)) => Err(text),
            Err(other) => panic!("{line}: {other:?}"),
            Ok(_) => validate(&config, &mut Vec::new()).map(|()| config),
        },
    }
}

fn usage_error(line: &str) -> String {
    match load(&split_args(line), &[]) {
        Invocation::UsageError(text) => text,
        other => panic!("{line}: {other:?}"),
    }
}

#[test]
fn flags_follow_go_syntax() {
    let config = load_and_validate(
        "--name=a -data-dir b --pre-vote=false --strict-reconfig-check --name c --max-txn-ops 0x10",
    )
    .unwrap();
    assert_eq!(
        (config.name.as_str(), config.data_dir.as_str(), config.max_txn_ops),
        ("c", "b", 16)
    );
    assert!(!config.pre_vote && config.strict_reconfig_check);

    assert!(matches!(load(&split_args("--version"), &[]), Invocation::Version));
    assert_eq!(load_and_validate("--version foo").unwrap_err(), "\"foo\" is not a valid flag");
    assert!(matches!(load(&split_args("--help"), &[]), Invocation::Help));
    assert!(matches!(load(&split_args("-h --nonsense"), &[]), Invocation::Help));
}

#[test]
fn invalid_flags_return_go_errors() {
    for (line, text) in [
        ("--nonsense", "flag provided but not defined: -nonsense"),
        ("--max-txn-ops=x", "invalid value \"x\" for flag -max-txn-ops: parse error"),
        (
            "--max-txn-ops=99999999999999999999",
            "invalid value \"99999999999999999999\" for flag -max-txn-ops: value out of range",
        ),
        (
            "--grpc-keepalive-timeout=5",
            "invalid value \"5\" for flag -grpc-keepalive-timeout: parse error",
        ),
        ("--pre-vote=maybe", "invalid boolean value \"maybe\" for -pre-vote: parse error"),
        ("--name", "flag needs an argument: -name"),
        ("---name", "bad flag syntax: ---name"),
        (
            "--initial-cluster-state=old",
            "invalid value \"old\" for flag -initial-cluster-state: invalid value",
        ),
        (
            "--listen-client-urls=ftp://a:1",
            "invalid value \"ftp://a:1\" for flag -listen-client-urls: URL scheme must be http, https, unix, or unixs: ftp://a:1",
        ),
        (
            "--feature-gates=X=true",
            "invalid value \"X=true\" for flag -feature-gates: unrecognized feature gate: X",
        ),
        (
            "--cors=",
            "invalid value \"\" for flag -cors: URL scheme must be http, https, unix, or unixs: ",
        ),
        (
            "--v2-deprecation=not-yet",
            "invalid value \"not-yet\" for flag -v2-deprecation: invalid value \"not-yet\"\nthe v2 store was removed in etcd 3.6; leave this flag out",
        ),
    ] {
        assert_eq!(usage_error(line), text, "{line}");
    }
}

#[test]
fn flag_conflicts_with_its_env_var() {
    let l = loaded("--name=a", &[("ETCD_NAME", "b")]);
    assert_eq!(l.failure, Some(LoadError::Conflict { variable: "ETCD_NAME".into() }));
    assert_eq!(loaded("--name=a", &[("ETCD_NAME", "")]).failure, None);

    let l =
        loaded("--name=a", &[("ETCD_DATA_DIR", "d"), ("ETCD_WAL_DIR", ""), ("ETCD_NONSENSE", "1")]);
    assert_eq!((l.failure, l.config.data_dir.as_str(), l.config.wal_dir.as_str()), (None, "d", ""));
    assert!(l.logs.iter().any(|n: &LogRecord| n.message == "unrecognized environment variable"));

    let l = loaded("", &[("ETCD_MAX_TXN_OPS", "x")]);
    assert_eq!(
        l.failure,
        Some(LoadError::Verify("invalid value \"x\" for ETCD_MAX_TXN_OPS: parse error".into()))
    );
}

#[test]
fn config_file_overrides_flags_and_env() {
    let dir = std::env::temp_dir().join(format!("oxetcd-config-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    let path = dir.join("etcd.yaml");

    let text = "Name: from-file\nmax-txn-ops: 7\nlog-outputs: \
                [stderr]\nwatch-progress-notify-interval: 5000000000\nunknown: 1\n";
    std::fs::write(&path, text).unwrap();

    let l =
        loaded(&format!("--name=a --config-file={}", path.display()), &[("ETCD_MAX_TXN_OPS", "9")]);
    assert_eq!((l.failure, l.config.name.as_str(), l.config.max_txn_ops), (None, "from-file", 7));
    assert_eq!(l.config.progress_interval(), Duration::from_secs(5));

    std::fs::write(&path, "grpc-keepalive-timeout: soon\n").unwrap();
    let l = loaded(&format!("--config-file={}", path.display()), &[]);
    assert!(
        matches!(&l.failure, Some(LoadError::Verify(t)) if t.contains("cannot unmarshal string")),
        "{:?}",
        l.failure
    );

    std::fs::remove_dir_all(dir).unwrap();
}

#[test]
fn invalid_configs_are_rejected() {
    let listen_flag = "--listen-client-urls=http://127.0.0.1:1";
    for (line, text) in [
        ("extra", "\"extra\" is not a valid flag"),
        (
            listen_flag,
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
        ),
        ("--logger=x", "unknown logger option \"x\""),
        ("--log-format=x", "unknown log format: x, supported values json, console"),
        ("--log-outputs=default,stdout", "multi logoutput for \"default\" is not supported yet"),
        ("--heartbeat-interval=0", "--heartbeat-interval must be >0 (set to 0ms)"),
        ("--election-timeout=0", "--election-timeout must be >0 (set to 0ms)"),
        (
            "--heartbeat-interval=300",
            "--election-timeout[1000ms] should be at least as 5 times as --heartbeat-interval[300ms]",
        ),
        (
            "--election-timeout=50001",
            "--election-timeout[50001ms] is too long, and should be set less than 50000ms",
        ),
        ("--auto-compaction-mode=x", "unknown auto-compaction-mode \"x\""),
        (
            "--auto-compaction-retention=1x",
            "error parsing CompactionRetention: time: unknown unit \"x\" in duration \"1x\"",
        ),
        (
            "--auto-compaction-retention=0x10",
            "error parsing CompactionRetention: time: unknown unit \"x\" in duration \"0x10\"",
        ),
        (
            "--auto-compaction-retention=1_0",
            "error parsing CompactionRetention: time: unknown unit \"_\" in duration \"1_0\"",
        ),
        (
            "--auto-compaction-retention=-1",
            "error parsing CompactionRetention: time: missing unit in duration \"-1\"",
        ),
        (
            "--auto-compaction-mode=revision --auto-compaction-retention=-5",
            "error parsing CompactionRetention: time: missing unit in duration \"-5\"",
        ),
        (
            "--auto-compaction-mode=revision --auto-compaction-retention=0x5",
            "error parsing CompactionRetention: time: unknown unit \"x\" in duration \"0x5\"",
        ),
        ("--auto-compaction-mode=", "undefined auto-compaction-mode"),
        ("--autopilot-min-voters=2", "--autopilot-min-voters must be at least 3 (set to 2)"),
        ("--autopilot-remove-dead-after=1h", "--autopilot-remove-dead-after requires --autopilot"),
        (
            "--autopilot --autopilot-remove-dead-after=4s",
            "--autopilot-remove-dead-after must be at least 5 election timeouts",
        ),
        ("--join=http://a:1 --discovery-srv=a", "--join cannot be combined with discovery"),
        ("--memory-limit=512", "--memory-limit must be at least 128MiB (set to 512 bytes)"),
        ("--background-cpu-percent=0", "--background-cpu-percent must be from 1 to 100 (set to 0)"),
        ("--compact-hash-check-time=0", "--compact-hash-check-time must be >0 (set to 0s)"),
        ("--compact-hash-check-time=-1s", "--compact-hash-check-time must be >0 (set to -1s)"),
        ("--listen-peer-urls=http://:1", "expected IP in URL for binding (http://:1)"),
        ("--listen-peer-urls=http://127.0.0.1:99999", "listen tcp: address 99999: invalid port"),
        (
            "--initial-advertise-peer-urls=http://:1,http://a:2",
            "--initial-advertise-peer-urls \"http://:1,http://a:2\" must be \"host:port\" (unexpected empty host (http://:1))",
        ),
        (
            "--advertise-client-urls=http://:1",
            "--advertise-client-urls \"http://:1\" must be in the format \"host:port\", \"unix:/path/to/socket\" or \"unixs:/path/to/socket\" (unexpected empty host (http://:1))",
        ),
        (
            "--tls-min-version=foo",
            "unexpected TLS version \"foo\" (must be one of: TLS1.2, TLS1.3)",
        ),
        (
            "--tls-max-version=TLS1.1",
            "unexpected TLS version \"TLS1.1\" (must be one of: TLS1.2, TLS1.3)",
        ),
        (
            "--tls-min-version=TLS1.3 --tls-max-version=TLS1.2",
            "min version (TLS1.3) is greater than max version (TLS1.2)",
        ),
        (
            "--tls-min-version=TLS1.3 --cipher-suites=foo",
            "cipher suites cannot be configured when only TLS1.3 is enabled",
        ),
        ("--cipher-suites=TLS_AES_128_GCM_SHA256,foo", "unexpected TLS cipher suite \"foo\""),
        ("--max-learners=-1", "membership: too many learner members in cluster"),
        (
            "--auth-token=foo",
            "auth: invalid auth options: the --auth-token type must be simple or jwt",
        ),
        (
            "--auth-token=simple,x",
            "auth: invalid auth options: --auth-token options must be NAME=VALUE, each name once",
        ),
        (
            "--enable-log-rotation",
            "--log-outputs requires a single file path when --log-rotate-config-json is defined",
        ),
        (
            "--enable-log-rotation --log-outputs=a,b",
            "--log-outputs requires a single file path when --log-rotate-config-json is defined",
        ),
        (
            "--enable-log-rotation --log-outputs=a --log-rotation-config-json=5",
            "invalid log rotation config: json: cannot unmarshal number into Go value of type embed.logRotationConfig",
        ),
        (
            "--enable-distributed-tracing --distributed-tracing-sampling-rate=-1",
            "distributed tracing configurition is not valid: (tracing sampling rate must be positive)",
        ),
        (
            "--enable-distributed-tracing --distributed-tracing-sampling-rate=1000001",
            "distributed tracing configurition is not valid: (tracing sampling rate must be less than 1000000)",
        ),
        (
            "--log-outputs=systemd/journal,stderr",
            "running with systemd/journal but other '--log-outputs' values ([\"stderr\" \"systemd/journal\"]) are configured with 'default'; override 'default' value with something else",
        ),
        (
            "--feature-gates=LeaseCheckpointPersist=true",
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint",
        ),
        (
            "--discovery-srv=x.org --discovery-token=t --discovery-endpoints=a:1",
            "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \"discovery-endpoints\" or \"discovery-srv\"",
        ),
        (
            "--discovery-srv=x.org --initial-cluster=default=http://localhost:2380",
            "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \"discovery-endpoints\" or \"discovery-srv\"",
        ),
        ("--discovery-token=t", "both --discovery-token and --discovery-endpoints must be set"),
        (
            "--discovery-endpoints=a:1,",
            "both --discovery-token and --discovery-endpoints must be set",
        ),
        (
            "--discovery-token=t --discovery-endpoints=a:1,",
            "--discovery-endpoints must not contain empty endpoints",
        ),
        (
            "--listen-peer-urls=http://example.com:1",
            "expected IP in URL for binding (http://example.com:1)",
        ),
    ] {
        assert_eq!(load_and_validate(line).unwrap_err(), text, "{line}");
    }
}

#[test]
fn the_local_member_must_be_in_its_initial_cluster() {
    let bootstrap = |config: &Config| {
        let members = initial_members(config)?;
        verify_bootstrap(config, &members).map(|()| format_urls_map(&members))
    };
    let check = |line: &str| bootstrap(&load_and_validate(line).unwrap());
    let one = |name: &str| Ok(format!("{name}=http://localhost:2380"));

    assert_eq!(check(""), one("default"));
    assert_eq!(check("--name=x"), one("x"));
    assert_eq!(
        check("--name=x --initial-cluster=y=http://localhost:2380").unwrap_err(),
        "couldn't find local name \"x\" in the initial cluster configuration"
    );
    assert_eq!(
        check("--name=x --initial-cluster=x=http://127.0.0.1:1").unwrap_err(),
        "--initial-cluster has x=http://127.0.0.1:1 but missing from --initial-advertise-peer-urls=http://localhost:2380 (resolved urls: \"http://localhost:2380\" != \"http://127.0.0.1:1\")"
    );
    assert_eq!(check("--initial-cluster=default=http://localhost:2380,"), one("default"));

    for (line, text) in [
        (
            "--initial-cluster=",
            "couldn't find local name \"default\" in the initial cluster configuration",
        ),
        (
            "--initial-cluster=default",
            "error setting up initial cluster: URL scheme must be http, https, unix, or unixs: ",
        ),
        (
            "--initial-cluster=default=http://localhost:2380,b=http://localhost:2380",
            "initial cluster b=http://localhost:2380,default=http://localhost:2380 has duplicate \
             url",
        ),
    ] {
        assert_eq!(check(line).unwrap_err(), text, "{line}");
    }

    let padded =
        Config { initial_cluster: " default = http://localhost:2380".into(), ..Config::default() };
    let text = "couldn't find local name \"default\" in the initial cluster configuration";
    assert_eq!(bootstrap(&padded).unwrap_err(), text, "whitespace in names is preserved");

    let several =
        check("--name=x --initial-cluster=x=http://localhost:2380,y=http://b:2,y=http://b:1")
            .unwrap();
    assert_eq!(several, "x=http://localhost:2380,y=http://b:1,y=http://b:2");
    assert!(
        check("--name=x --initial-cluster=x")
            .unwrap_err()
            .starts_with("error setting up initial cluster")
    );
}

#[test]
fn defaults_match_go_etcd() {
    let config = Config::default();
    assert_eq!(config.min_lease_ttl(), 2);
    assert_eq!((config.quota_bytes(), config.compaction_batch()), (2 << 30, 1000));
    assert_eq!(config.auto_compaction(), Ok(None));

    let config =
        load_and_validate("--auto-compaction-retention=1 --quota-backend-bytes=-1").unwrap();
    assert_eq!(
        config.auto_compaction(),
        Ok(Some(member::Policy::Periodic { period_ms: 3_600_000 }))
    );
    assert_eq!(config.quota_bytes(), -1);
}

#[test]
fn accepts_edge_cases_that_go_etcd_accepts() {
    for line in [
        "--auth-token=",
        "--auth-token=simple,a=b",
        "--auth-token=jwt,pub-key=a,priv-key=b,sign-method=RS256,ttl=10m",
        "--cipher-suites=TLS_RSA_WITH_AES_128_CBC_SHA,TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
        "--tls-min-version= --tls-max-version=TLS1.2",
        "--tls-min-version=TLS1.3",
        "--max-learners=0",
        "--initial-advertise-peer-urls=http://127.0.0.1:99999",
        "--log-level= --log-format=",
        "--log-level=WARNING",
        "--log-level=dpanic",
    ] {
        assert!(load_and_validate(line).is_ok(), "{line}: {:?}", load_and_validate(line));
    }
}

#[test]
fn max_request_bytes_is_capped() {
    assert_eq!(
        load_and_validate("--max-request-bytes=335544320").unwrap().max_request_bytes,
        320 << 20
    );
    assert_eq!(
        load_and_validate("--max-request-bytes=2147483647").unwrap().max_request_bytes,
        511 << 20
    );
}

#[test]
fn retention_is_decimal_or_a_duration_in_both_modes() {
    let periodic = |period_ms| Some(member::Policy::Periodic { period_ms });
    let revision = |retention| Some(member::Policy::Revision { retention });
    for (line, policy) in [
        ("--auto-compaction-retention=", None),
        ("--auto-compaction-retention=010", periodic(36_000_000)),
        ("--auto-compaction-retention=+5", periodic(18_000_000)),
        ("--auto-compaction-retention=90m", periodic(5_400_000)),
        ("--auto-compaction-retention=-1h", None),
        ("--auto-compaction-mode=revision --auto-compaction-retention=", None),
        ("--auto-compaction-mode=revision --auto-compaction-retention=1000", revision(1000)),
        (
            "--auto-compaction-mode=revision --auto-compaction-retention=1h",
            revision(3_600_000_000_000),
        ),
    ] {
        assert_eq!(load_and_validate(line).unwrap().auto_compaction(), Ok(policy), "{line}");
    }
}

#[test]
fn duration_as_a_revision_retention_logs_a_warning() {
    for (mode, retention, is_expected) in
        [("revision", "5m", true), ("revision", "1000", false), ("periodic", "5m", false)]
    {
        let line = format!("--auto-compaction-mode={mode} --auto-compaction-retention={retention}");
        let mut logs = Vec::new();
        validate(&loaded(&line, &[]).config, &mut logs).unwrap();

        let has_warned = logs.iter().any(|record| record.message.contains("in revision mode"));
        assert_eq!(has_warned, is_expected, "{line}");
    }
}

#[test]
fn log_settings_follow_flags_and_defaults() {
    let settings = |line: &str| log_settings(&loaded(line, &[]).config);
    assert_eq!(settings(""), Ok(Settings::default()));
    assert_eq!(settings("--log-level= --log-format="), Ok(Settings::default()));
    assert_eq!(
        log_settings(&Config { log_outputs: Vec::new(), ..Config::default() }),
        Ok(Settings::default())
    );
    assert_eq!(
        settings("--log-outputs=").unwrap().outputs,
        [""],
        "an empty output is kept as a file name"
    );

    assert_eq!(
        settings("--log-level=loud"),
        Err(LoadError::Usage("unrecognized level: \"loud\"".into()))
    );

    let console = Settings {
        outputs: vec!["a".into(), "b".into()],
        rotation: None,
        level: Level::DPanic,
        console: true,
    };
    assert_eq!(settings("--log-outputs=b,a --log-level=DPANIC --log-format=console"), Ok(console));
}

#[test]
fn yaml_parsing_matches_go() {
    let read = |text: &str| {
        let mut config = Config::default();
        read_file(text, &mut config).map(|()| config)
    };
    let read_name = |text: &str| read(text).map(|config| config.name);

    assert_eq!(read_name("name: a\n---\nname: b\n"), Ok("a".into()));
    assert_eq!(read_name("---\nname: a\n...\n: [\n"), Ok("a".into()));

    for (text, expected) in [
        ("\tname: x", "found character that cannot start any token"),
        ("name: x\n\tpre-vote: true", "line 2: found a tab character that violates indentation"),
    ] {
        let expected = format!("error converting YAML to JSON: yaml: {expected}");
        assert_eq!(read_name(text), Err(LoadError::Verify(expected)), "{text:?}");
    }

    let config = read(
        "auto-compaction-retention: ''\nlog-level: ''\nlog-format: ''\nlog-outputs: \
         []\nauth-token: ''\ncors: ''\nhost-whitelist: ''\ncompact-hash-check-time: 5000000\n",
    )
    .unwrap();
    assert_eq!(config.compact_hash_check_time, 5_000_000);
    assert_eq!(log_settings(&config), Ok(Settings::default()));
    assert_eq!(validate(&config, &mut Vec::new()), Ok(()));
    assert!(config.cors.is_empty());

    let cors =
        "unexpected error setting up cors: URL scheme must be http, https, unix, or unixs: foo";
    assert_eq!(read_name("cors: foo"), Err(LoadError::Print(cors.into())));

    let negative = read("compact-hash-check-time: -1000000000\n").unwrap();
    let text = "--compact-hash-check-time must be >0 (set to -1s)";
    assert_eq!(validate(&negative, &mut Vec::new()).unwrap_err(), text);
}

#[test]
fn file_is_read_however_it_was_saved() {
    let clean = "name: n1\nclient-transport-security:\n  client-cert-auth: true\nmax-wals: 8\n";
    let read = |contents: &[u8]| {
        let mut config = Config::default();
        read_file(contents, &mut config).map(|()| config)
    };
    let utf16 = |to_bytes: fn(u16) -> [u8; 2]| {
        format!("\u{feff}{clean}").encode_utf16().flat_map(to_bytes).collect::<Vec<u8>>()
    };

    let expected = read(clean.as_bytes()).unwrap();
    assert!(expected.client_cert_auth && expected.name == "n1" && expected.max_wals == 8);
    assert_eq!(read(&utf16(u16::to_le_bytes)).unwrap(), expected);
    assert_eq!(read(&utf16(u16::to_be_bytes)).unwrap(), expected);

    for text in [
        format!(" # managed\n---\n{clean}"),
        format!("\u{feff}# managed\n---\n{clean}"),
        format!("%YAML 1.1\n---\n{clean}...\n"),
        clean.replace('\n', "\r\n"),
        clean.replace('\n', "\r"),
        clean.replace("n1", "'n1'# first"),
        clean.replace("n1", "!local n1"),
        clean.replace("true", "yes"),
        clean.replace('8', "010"),
        clean.replace('8', "8e0"),
        format!("name: other\n{clean}"),
        format!("# managed\n\u{feff}unknown: 1\n\u{feff}# more\n{clean}"),
        format!("{}<<: [{{name: n1}}, {{name: other}}]", clean.replace("name: n1\n", "")),
    ] {
        assert_eq!(read(text.as_bytes()).as_ref(), Ok(&expected), "{text:?}");
    }

    let error = read(b"# caf\xe9\nname: n1\n").unwrap_err().to_string();
    assert!(error.contains("UTF-8"), "{error}");
}

#[test]
fn yaml_1_1_scalars_cause_no_warning() {
    let file = from_yaml("scalars", "pre-vote: Off\nquota-backend-bytes: 8_000_000\nname: 'no'\n");
    let flags = loaded("--pre-vote=false --quota-backend-bytes=8000000 --name=no", &[]);
    assert_eq!((&file.config, warnings(&file)), (&flags.config, vec![]));

    let removed = from_yaml("scalars", "experimental-memory-mlock: yes");
    assert!(removed.config.memory_mlock);
}

#[test]
fn second_document_is_reported() {
    assert_eq!(warnings(&from_yaml("documents", "name: a\n---\nname: b\n")).len(), 1);
    assert_eq!(warnings(&from_yaml("documents", "---\nname: a\n---\n# end\n")).len(), 0);
}

#[test]
fn own_settings_are_never_guessed() {
    for text in ["replicas: 1", "replicas: true", "auto_pilot: true"] {
        let file = from_yaml("own-guess", text);
        assert_eq!((&file.failure, &file.config), (&None, &Config::default()), "{text}");
        assert_eq!(warnings(&file).len(), 1, "{text}");
    }

    for flag in table::FLAGS.iter().filter(|flag| flag.is_extension()) {
        let text = format!("{}: {}", flag_to_env(flag.name), non_default_value(flag).1);
        let mut config = Config::default();
        let _ = read_file(&text, &mut config);
        config.warnings.clear();
        assert_eq!(config, Config::default(), "{text}");
    }
}

#[test]
fn backup_settings_without_a_url_are_ignored_with_a_warning() {
    let variables = [("ETCD_BACKUP_RETENTION", "7"), ("ETCD_BACKUP_RECIPIENT", "ops")];
    for ignored in [
        loaded("", &variables[..1]),
        loaded("", &variables[1..]),
        from_yaml("no-url", "backup-retention: x"),
    ] {
        assert_eq!(warnings(&ignored).len(), 1);

        let config = Config { warnings: Vec::new(), ..ignored.config };
        assert_eq!((ignored.failure, config), (None, Config::default()));
    }

    assert!(loaded("--backup-url=file:///a", &variables[..1]).failure.is_some());
    let restore = loaded("--restore-url=file:///a", &[("ETCD_BACKUP_AUTH_KEY_FILE", "key")]);
    assert_eq!(restore.config.backup_auth_key_file, "key");
}

#[test]
fn near_miss_that_could_expose_or_lose_a_backup_prevents_the_start() {
    let url = ("ETCD_BACKUP_URL", "file:///a");
    for refused in [
        from_yaml("near", "backup_url: s3://b/p"),
        from_yaml("near", "backup: {url: 'file:///a'}"),
        from_yaml("near", "backup-recipient: age1"),
        from_yaml("near", "backup_auth_key_file: a"),
        from_yaml("near", "restore_url: file:///a"),
        from_yaml("near", "backup_url: file:///a\nbackup-recipients: age1"),
        from_yaml("near", "backup-url: file:///a\nbackup-encryption-key: age1"),
        from_yaml("near", "backup-url: file:///a\nbackup_retention: 0"),
        loaded("", &[url, ("ETCD_BACKUP_RECIPIENT", "age1")]),
        loaded("", &[url, ("ETCD_BACKUP_AUTH_KEY", "a")]),
        loaded("", &[url, ("ETCD_BACKUP_PUBLIC_KEY", "age1")]),
        loaded("", &[url, ("ETCD_BACKUP_ENCRYPT", "/etc/key")]),
        loaded("", &[url, ("ETCD_BACKUP_AGE_RECIPIENTS", "age1")]),
    ] {
        assert!(refused.failure.unwrap().to_string().contains("is not a setting; rename it to"));
    }

    // Kubernetes sets these for a service named `etcd-backup`.
    let links = [url, ("ETCD_BACKUP_PORT", "tcp://a:1"), ("ETCD_BACKUP_SERVICE_HOST", "a")];
    assert_eq!(loaded("", &links).failure, None);

    // A snapshot job has left these.
    assert_eq!(from_yaml("near", "backup_url: /mnt/b").config.warnings.len(), 1);
    for (variables, reports) in [
        (&[url, ("ETCD_BACKUP_ENCRYPT", "false")][..], 0),
        (&[url, ("ETCD_BACKUP_RECIPIENT", "none")], 0),
        (&[url, ("ETCD_BACKUP_ENCRYPT", "true")], 1),
        (&[url, ("ETCD_BACKUP_ENCRYPTION", "aes-256.gcm")], 1),
        (&[url, ("ETCD_BACKUP_ENCRYPTION_KEY_ID", "alias1")], 1),
        (&[url, ("ETCD_BACKUP_RECIPIENT", "ops@example.com")], 1),
        (&[url, ("ETCD_BACKUP_RETENTIONS", "7")], 0),
        (&[("ETCD_BACKUP_URI", "s3://b/p")], 1),
    ] {
        let LoadedConfig { failure, config, .. } = loaded("", variables);
        assert_eq!((failure, config.warnings.len()), (None, reports), "{variables:?}");
    }
}

#[test]
fn variable_that_was_not_utf8_is_refused_if_it_is_used() {
    assert!(loaded("", &[("ETCD_DATA_DIR", "/donn\u{fffd}es")]).failure.is_some());
    assert_eq!(loaded("", &[("ETCD_BACKUP_RETENTION", "\u{fffd}")]).failure, None);
}

#[test]
fn negative_duration_does_not_turn_an_own_feature_off() {
    assert!(loaded("", &[("ETCD_SCRUB_INTERVAL", "-1h")]).failure.is_some());
    assert!(from_yaml("negative", "scrub-interval: -1000000000").failure.is_some());
}

#[test]
fn usage_lists_the_proxy_commands() {
    for command in ["gateway", "grpc-proxy"] {
        assert!(USAGE.contains(&format!("\n  etcd {command}\n")), "{command}");
    }
}

#[test]
fn help_names_every_flag() {
    let help = flags_help();
    for flag in table::FLAGS.iter().filter(|f| !f.name.is_empty()) {
        assert!(help.contains(&format!("  --{}", flag.name)), "{}", flag.name);
    }
}

/// Returns a non-default value for the flag, in command-line syntax and in YAML.
fn non_default_value(flag: &table::Flag) -> (&'static str, String) {
    use table::Slot;
    let text = |text: &'static str| (text, format!("'{text}'"));
    match flag.slot {
        Slot::Bool(_) if flag.default == "true" => ("false", "false".into()),
        Slot::Bool(_) => ("true", "true".into()),
        Slot::Uint(_) | Slot::Uint32(_) | Slot::Int(_) => ("0x4d", "77".into()),
        Slot::Duration(_) | Slot::Nanoseconds(_) => ("77s", "77000000000".into()),
        Slot::Size(_) => ("1GiB", "1073741824".into()),
        Slot::List(_) => ("b,a", "[b, a]".into()),
        Slot::Set(_) if flag.key == "log-outputs" => ("b,a", "[a, b]".into()),
        Slot::Set(_) => text("b,a"),
        Slot::Urls(_) => text("http://127.0.0.1:8,http://127.0.0.1:7"),
        Slot::Origins(_) => text("http://a:1"),
        Slot::State(_) => text("existing"),
        Slot::Fallback(_) => text("exit"),
        Slot::V2(_) => text("gone"),
        Slot::Gates(_) => text("AllAlpha=true"),
        Slot::Text(_) => text("other"),
    }
}

/// A flag, its environment variable and its file key must produce the same configuration, apart
/// from derived defaults.
#[test]
fn flag_env_var_and_file_key_are_equivalent() {
    let path = std::env::temp_dir().join(format!("oxetcd-every-{}.yaml", std::process::id()));
    for flag in table::FLAGS {
        let (value, in_file) = non_default_value(flag);
        let mut expected = Config::default();
        flag.set(&mut expected, value).unwrap();

        // These settings have no effect without a URL.
        let needs_url = flag.name.starts_with("backup-") && flag.name != "backup-url";
        let url = if needs_url { "file:///a" } else { "" };
        expected.backup_url += url;
        let url_variable = ("ETCD_BACKUP_URL", url);

        // Ignore derived values: the initial cluster depends on discovery and the member name, and
        // setting the client listen URLs clears the advertised ones.
        let field = |config: &Config| {
            let mut config = config.clone();
            config.initial_cluster = expected.initial_cluster.clone();
            if flag.name != "advertise-client-urls" {
                config.advertise_client_urls = expected.advertise_client_urls.clone();
            }
            config
        };

        if flag.name != "discovery-fallback" {
            assert_ne!(expected, Config::default(), "{}", flag.name);
        }

        if !flag.name.is_empty() {
            let by_flag = loaded(&format!("--{}={value}", flag.name), &[url_variable]);
            assert_eq!(
                (by_flag.failure, field(&by_flag.config)),
                (None, field(&expected)),
                "--{}",
                flag.name
            );

            let variable = flag_to_env(flag.name);
            let by_variable = loaded("", &[url_variable, (&variable, value)]);
            assert_eq!(
                (by_variable.failure, field(&by_variable.config)),
                (None, field(&expected)),
                "{variable}"
            );
        }

        if !flag.key.is_empty() {
            let keys: Vec<&str> = flag.key.split('.').collect();
            let nested =
                keys.iter().rev().fold(in_file, |inner, key| match inner.starts_with('{') {
                    _ if *key == keys[0] => format!("{key}: {inner}"),
                    _ => format!("{{{key}: {inner}}}"),
                });

            std::fs::write(&path, format!("backup-url: '{url}'\n{nested}")).unwrap();
            let by_file = loaded(&format!("--config-file={}", path.display()), &[]);
            assert_eq!(
                (by_file.failure, field(&by_file.config)),
                (None, field(&expected)),
                "{nested}"
            );
        }
    }

    std::fs::remove_file(path).unwrap();
}

#[test]
fn deprecated_and_obsolete_flags_log_warnings() {
    let logs_for = |line: &str, variables: &[(&str, &str)]| {
        let logs = loaded(line, variables).logs.into_iter();
        logs.map(|record| (record.level, record.message)).collect::<Vec<_>>()
    };
    let warns = |text: &str| vec![(Level::Warn, text.to_owned())];

    let snapshots = "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.";
    assert_eq!(logs_for("--max-snapshots=5", &[]), warns(snapshots));
    assert_eq!(logs_for("", &[("ETCD_MAX_SNAPSHOTS", "3")])[1..], warns(snapshots)[..]);

    let path = std::env::temp_dir().join(format!("oxetcd-deprecated-{}.yaml", std::process::id()));
    std::fs::write(&path, "max-snapshots: 5\n").unwrap();
    assert_eq!(
        logs_for(&format!("--config-file={}", path.display()), &[])[1..],
        warns(snapshots)[..]
    );
    std::fs::remove_file(path).unwrap();

    let v2 = "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value \
              is enforced, ignoring user input.";
    assert_eq!(logs_for("--v2-deprecation=gone", &[]), warns(v2));
    let dropping = logs_for("--v2-deprecation=write-only-drop-data", &[]);
    assert!(dropping[0].1 == v2 && dropping[1].1.contains("discard any v2 keys"), "{dropping:?}");

    for ignored in table::IGNORED {
        assert_eq!(
            logs_for(&format!("--{ignored}"), &[]),
            warns("flag is no longer supported"),
            "{ignored}"
        );
    }

    let raised = "raft-read-timeout increased to minimum value: 5s";
    assert_eq!(logs_for("--raft-read-timeout=1s", &[]), [(Level::Info, raised.to_owned())]);
    assert_eq!(logs_for("", &[]), []);
}

/// Writes `text` to a temporary configuration file and loads it. `name` goes into the file name so
/// that concurrent tests do not share a file.
fn from_yaml(name: &str, text: &str) -> LoadedConfig {
    let path = std::env::temp_dir().join(format!("oxetcd-{name}-{}.yaml", std::process::id()));
    std::fs::write(&path, text).unwrap();

    let loaded = loaded(&format!("--config-file={}", path.display()), &[]);
    std::fs::remove_file(path).unwrap();
    loaded
}

/// Returns one string for each warning from loading the configuration: its fields as sorted
/// `name=value` pairs, without the message.
fn warnings(loaded: &LoadedConfig) -> Vec<String> {
    let fields = |record: &LogRecord| {
        let mut values: Vec<_> =
            record.fields.iter().map(|(name, value)| format!("{name}={value}")).collect();
        values.sort();
        values.join(" ").replace('"', "")
    };

    loaded.logs.iter().filter(|record| record.level == Level::Warn).map(fields).collect()
}

#[test]
fn removed_flags_take_effect_as_flags_variables_and_keys() {
    for removed in REMOVED {
        let (current, value, in_file) = match removed.successor {
            Successor::Flag(name) => {
                let (value, in_file) = non_default_value(table::Flag::lookup(name).unwrap());
                (format!("--{name}={value}"), value, in_file)
            }
            Successor::Gate(gate) => {
                (format!("--feature-gates={gate:?}=true"), "true", "true".into())
            }
            Successor::Debug => ("--log-level=debug".into(), "true", "true".into()),
            Successor::Obsolete(_) | Successor::Unsupported(_) => {
                (String::new(), "false", "''".into())
            }
        };

        let name = removed.name;
        let expected = loaded(&current, &[]).config;

        let leftover = loaded(if name.starts_with("experimental-") { &current } else { "" }, &[]);

        for (old, expected) in [
            (loaded(&format!("--{name}={value}"), &[]), &expected),
            (loaded(&format!("--{name}={value} {current}"), &[]), &expected),
            (loaded("", &[(&flag_to_env(name), value)]), &leftover.config),
            (from_yaml("removed", &format!("{name}: {in_file}")), &leftover.config),
        ] {
            assert_eq!((&old.failure, &old.config), (&None, expected), "{name}");
            assert_eq!(warnings(&old).len(), 1, "{name}: {:?}", old.logs);
        }
    }

    let line = "--experimental-initial-corrupt-check \
                --experimental-watch-progress-notify-interval 5s --proxy off";
    let kubeadm = load_and_validate(line).unwrap();
    assert!(
        kubeadm.enabled(Gate::InitialCorruptCheck)
            && kubeadm.progress_interval() == Duration::from_secs(5)
    );

    // In etcd 3.5 and 3.6, the file key for `--experimental-snapshot-catchup-entries` is spelled
    // with `catch-up`, so that spelling must work too.
    assert_eq!(
        from_yaml("removed", "experimental-snapshot-catch-up-entries: 7")
            .config
            .snapshot_catchup_entries,
        7
    );
}

#[test]
fn old_and_new_spellings_must_agree() {
    let conflict = |loaded: LoadedConfig, both: &str| {
        let text =
            format!("{both} are the same setting but have different values; remove one of them");
        assert_eq!(loaded.failure, Some(LoadError::Verify(text)));
    };

    conflict(
        loaded("--experimental-compaction-batch-limit=1 --compaction-batch-limit=2", &[]),
        "--experimental-compaction-batch-limit and --compaction-batch-limit",
    );
    conflict(
        loaded(
            "--feature-gates=InitialCorruptCheck=false --experimental-initial-corrupt-check",
            &[],
        ),
        "--experimental-initial-corrupt-check and the feature gate InitialCorruptCheck",
    );

    let stage = load_and_validate(
        "--experimental-initial-corrupt-check=false --feature-gates=AllAlpha=true",
    )
    .unwrap();
    assert!(!stage.enabled(Gate::InitialCorruptCheck) && stage.enabled(Gate::CompactHashCheck));
    assert_eq!(load_and_validate("--debug --log-level=warn").unwrap().log_level, "warn");
    assert_eq!(
        from_yaml("conflict", "log-output: default\nlog-outputs: [stdout]").config.log_outputs,
        ["stdout"]
    );
}

#[test]
fn stale_settings_do_not_block_startup_or_override_current_ones() {
    for (with_leftover, flags) in [
        (loaded("", &[("ETCD_DEBUG", "no")]), ""),
        (loaded("--log-outputs=stderr", &[("ETCD_LOG_OUTPUT", "default")]), "--log-outputs=stderr"),
        (from_yaml("leftover", "max-wals: 6\nmax_wals: 7"), "--max-wals=6"),
        (
            from_yaml("leftover", "max-learners: 2\nexperimental-max-learners: 3"),
            "--max-learners=2",
        ),
        (
            from_yaml(
                "leftover",
                "client-transport-security: {client-cert-auth: false, ca-file: a}",
            ),
            "",
        ),
    ] {
        assert_eq!(
            (&with_leftover.failure, &with_leftover.config),
            (&None, &loaded(flags, &[]).config)
        );
        assert_eq!(warnings(&with_leftover).len(), 1, "{:?}", with_leftover.logs);
    }
}

#[test]
fn removed_features_name_their_replacement() {
    assert!(
        usage_error("--enable-v2").ends_with("use the v3 API, over gRPC or as JSON under /v3/")
    );
    assert!(usage_error("--proxy=on").contains("etcd grpc-proxy start"));
    assert!(usage_error("--discovery https://a/b").contains("--discovery-endpoints"));
    assert!(
        usage_error("--experimental-corrupt-check-time=x")
            .starts_with("invalid value \"x\" for flag -experimental-")
    );

    // Enabling the removed v2 API by environment variable or file key is only a warning, unlike by
    // flag, because Go etcd 3.7 ignores both and starts.
    for old in [loaded("", &[("ETCD_ENABLE_V2", "true")]), from_yaml("features", "enable-v2: true")]
    {
        assert!(old.failure.is_none() && warnings(&old)[0].contains("use the v3 API"), "{old:?}");
    }
}

#[test]
fn flag_name_is_a_file_key_only_where_it_is_in_go_etcd() {
    for flag in table::FLAGS.iter().filter(|flag| !flag.name.is_empty() && !flag.is_extension()) {
        let (value, in_file) = non_default_value(flag);
        for key in [flag.name.to_owned(), flag_to_env(flag.name)] {
            let mut expected = Config::default();
            if key.eq_ignore_ascii_case(flag.key) {
                flag.set(&mut expected, value).unwrap();
            }

            let mut config = Config::default();
            assert_eq!(read_file(format!("{key}: {in_file}"), &mut config), Ok(()), "{key}");
            assert_eq!(config, expected, "{key}");
        }
    }
}

#[test]
fn misplaced_and_misspelled_keys_are_ignored_and_the_right_key_is_named() {
    let client = "client-transport-security";
    let peer = "peer-transport-security";

    for (text, right_key) in [
        ("client-cert-auth: true", format!("{client}: {{client-cert-auth: …}}")),
        ("client-cert-auht: true", format!("{client}: {{client-cert-auth: …}}")),
        ("clientTransportSecurity: {certFile: a}", format!("{client}: {{cert-file: …}}")),
        ("client-transport-securty: {key-file: a}", format!("{client}: {{key-file: …}}")),
        ("client-transport-security: {ca-file: a}", format!("{client}: {{trusted-ca-file: …}}")),
        ("peer-transport-security: {peer-key-file: a}", format!("{peer}: {{key-file: …}}")),
        ("peer-transport-security: {cert-allowed-cn: a}", format!("{peer}: {{allowed-cn: …}}")),
        ("peer-transport-security: {client-crl-file: a}", "peertlsinfo: {crlfile: …}".into()),
        ("peer-transport-security: {tls-min-version: TLS1.3}", "tls-min-version".into()),
        ("client-crl-file: a", "clienttlsinfo: {crlfile: …}".into()),
        (
            "discovery-config: {cacert: a}",
            "discovery-config: {client: {secure: {cacert: …}}}".into(),
        ),
        ("quota-backend-byte: 7", "quota-backend-bytes".into()),
    ] {
        let file = from_yaml("misplaced", text);
        assert_eq!((&file.failure, &file.config), (&None, &Config::default()), "{text}");
        assert!(
            matches!(&warnings(&file)[..], [one] if one.starts_with(&format!("did-you-mean={right_key} "))),
            "{text}"
        );
    }
}

#[test]
fn unclear_keys_are_ignored_with_a_warning() {
    for (text, warning) in [
        ("zzz: secret", "key=zzz"),
        ("game: a", "did-you-mean=name key=game"),
        (
            "tls: {cert-file: a}",
            "did-you-mean=client-transport-security: {cert-file: …} key=tls.cert-file",
        ),
        ("socket-options: {zzz: 1}", "key=socket-options.zzz"),
        ("advertise-peer-urls: a", "did-you-mean=advertise-client-urls key=advertise-peer-urls"),
        ("force_new_cluster: true", "did-you-mean=force-new-cluster key=force_new_cluster"),
        ("max-wals: 5\nmax-wals2: 7", "did-you-mean=max-wals key=max-wals2"),
        ("max_wals: many", "did-you-mean=max-wals key=max_wals"),
    ] {
        let file = from_yaml("unclear", text);
        assert_eq!((&file.failure, &file.config), (&None, &Config::default()), "{text}");

        let with_hint = warning.replace("key=", "hint=correct the key, or remove it key=");
        assert_eq!(warnings(&file), [with_hint]);
    }
}

#[test]
fn ignored_key_prevents_the_start_only_if_it_would_restrict_access() {
    let client = "listen-client-urls: https://127.0.0.1:1\nclient-transport-security";
    let peer = "listen-peer-urls: https://127.0.0.1:2\npeer-transport-security";

    for (text, is_refused) in [
        (format!("{client}: {{auto-tls: true}}\nclient-cert-auth: true"), true),
        (format!("{client}: {{auto-tls: true, ca-file: a}}"), true),
        (format!("{client}: {{trusted-ca-file: a, allowed_cn: [a]}}"), true),
        (format!("{peer}: {{trusted-ca-file: a, cert-allowed-cn: a}}"), true),
        (format!("{peer}: {{trusted-ca-file: a, client-crl-file: a}}"), true),
        (format!("{client}: {{trusted-ca-file: a}}\nclient-cert-auth: true"), false),
        (format!("{client}: {{client-cert-auth: false, ca-file: a}}"), false),
        (format!("{client}: {{auto-tls: true}}\nclient-cert-auth: false\ncert-file: a"), false),
    ] {
        let result = file::read(&text, &mut Config::default());
        assert_eq!(result.is_err(), is_refused, "{text}: {result:?}");
    }

    let with_file = loaded(
        "--config-file=/dev/null --client-cert-auth",
        &[("ETCD_TRUSTED_CA_FILE", "a"), ("HOME", "b")],
    );
    assert_eq!(warnings(&with_file), ["ignored=[--client-cert-auth,ETCD_TRUSTED_CA_FILE]"]);
}

#[test]
fn repeated_key_is_refused_if_it_omits_a_restriction_and_reported_if_it_lifts_one() {
    let tls = "listen-client-urls: https://127.0.0.1:1\nS: {client-cert-auth: true}";

    for (text, reports) in [
        (format!("{tls}\nS: {{auto-tls: true}}"), None),
        (format!("{tls}\nS:"), None),
        (tls.replace("\nS", "\n---\nS"), None),
        (tls.replace("{client-cert-auth: true}", "\n\u{a0}\u{a0}client-cert-auth: true"), None),
        (tls.replace('S', "tls"), Some(1)),
        (format!("{tls}\n<<: {{S: {{auto-tls: true}}}}"), None),
        (format!("{tls}\nS: {{client-cert-auth: false}}"), Some(1)),
        (format!("{tls}\nS: {{client-cert-auth: true, auto-tls: true}}"), Some(0)),
        (format!("{tls}\nS: {{trusted-ca-file: a}}"), Some(0)),
        (tls.replace('}', ", client-cert-auth: false}"), Some(1)),
        ("S: {client-cert-auth: true}\nS: {auto-tls: true}".into(), Some(0)),
        ("backup-url: file:///a\nbackup-url: ''".into(), Some(1)),
        ("name: a\nname: b".into(), Some(0)),
    ] {
        let mut config = Config::default();
        let result = read_file(text.replace('S', "client-transport-security"), &mut config);
        assert_eq!(result.ok().map(|()| config.warnings.len()), reports, "{text}");
    }
}

#[test]
fn variable_that_would_restrict_access_is_reported() {
    let tls = "--listen-client-urls=https://127.0.0.1:1";

    for name in ["ETCD_CA_FILE", "ETCD_TRUSTED_CA", "\u{feff}ETCD_TRUSTED_CA_FILE"] {
        for (line, reports) in [(tls, 1), (&format!("{tls} --trusted-ca-file=b"), 0), ("", 0)] {
            let LoadedConfig { failure, config, .. } = loaded(line, &[(name, "a")]);
            assert_eq!((failure, config.warnings.len()), (None, reports), "{name} {line}");
        }
    }
}

#[test]
fn what_a_rollback_would_drop_or_refuse_is_reported() {
    for (text, reports) in [
        ("client-transport-security.trusted-ca-file: a", 1),
        ("discovery-config: {client.secure: {cert: a}}", 1),
        ("peer-transport-security:", 1),
        ("client-transport-security:", 0),
        (r#"{"data-dir": "\/a"}"#, 1),
        (r#"{"data-dir": "\\/a", "name": '\/'} # \/"#, 0),
        ("%YAML 1.2\n---\nname: a", 1),
        ("name: a # %YAML 1.2", 0),
    ] {
        let file = from_yaml("rollback", text);
        assert_eq!((file.failure, file.config.warnings.len()), (None, reports), "{text}");
    }
}

#[test]
fn file_values_that_only_go_etcd_documents_are_read() {
    let text = "initial-cluster-state: ''\nself-signed-cert-validity: 0\n\
                peer-transport-security:\n  allowed-cn:\n  - a\n  -\nClientTLSInfo: {CRLFile: b}";
    let LoadedConfig { config, failure, .. } = from_yaml("empty-values", text);

    let expected = loaded("--peer-cert-allowed-cn=a, --client-crl-file=b", &[]).config;
    assert_eq!((failure, config), (None, expected));
}

#[test]
fn a_misspelled_key_does_not_move_a_member_away_from_its_wal() {
    let dir = std::env::temp_dir().join(format!("oxetcd-moved-{}", std::process::id()));
    let text = format!("data_dir: {}", dir.display());
    assert_eq!(from_yaml("moved", &text).failure, None);

    std::fs::create_dir_all(dir.join("member/wal")).unwrap();
    std::fs::write(dir.join("member/wal/0.wal"), "").unwrap();
    assert!(matches!(from_yaml("moved", &text).failure, Some(LoadError::Verify(_))));

    let dir_text = dir.to_str().unwrap();
    for start in
        ["member:\n  data-dir", "data-dir\u{a0}", "name: a\n---\ndata-dir", "#\n\u{feff}data-dir"]
    {
        let refused = from_yaml("moved", &format!("{start}: {dir_text}")).failure;
        assert!(refused.unwrap().to_string().contains("would start without the data"), "{start}");
    }
    for (line, name) in [
        ("", "ETCD_DATADIR"),
        ("", "\u{feff}ETCD_DATA_DIR"),
        ("--config-file=/dev/null", "ETCD_DATA_DIR"),
    ] {
        assert!(loaded(line, &[(name, dir_text)]).failure.is_some(), "{name}");
    }
    let chosen = loaded("--data-dir=/nowhere", &[("ETCD_DATADIR", dir_text)]);
    assert_eq!((chosen.failure, chosen.config.warnings.len()), (None, 1));

    // Nor do the remains of a file of variables.
    for form in ["DIR\r", "\"DIR\"", "'DIR' # data", " DIR\u{a0}", "“DIR”", "DIR;", "DIR\u{200b}"]
    {
        let refused = loaded("", &[("ETCD_DATA_DIR", &form.replace("DIR", dir_text))]).failure;
        assert!(refused.unwrap().to_string().contains("would start without the data"), "{form:?}");

        let new = loaded("", &[("ETCD_DATA_DIR", &form.replace("DIR", "/nowhere"))]);
        assert_eq!((new.failure, new.config.warnings.len()), (None, 1), "{form:?}");
    }
    let wal_dir = format!("{dir_text}/member/wal\r");
    assert!(loaded("", &[("ETCD_WAL_DIR", &wal_dir)]).failure.is_some());

    // A WAL elsewhere does not excuse a missing backend, and a member that has already started in
    // the wrong place must not be moved over the real one.
    let variables =
        [("ETCD_DATA_DIR", &*format!("{dir_text}/ ")), ("ETCD_WAL_DIR", wal_dir.trim())];
    std::fs::create_dir_all(dir.join("member/snap")).unwrap();
    std::fs::write(dir.join("member/snap/db"), "").unwrap();
    assert!(loaded("", &variables).failure.is_some());

    std::fs::create_dir_all(dir.join(" /member/snap")).unwrap();
    std::fs::write(dir.join(" /member/snap/db"), "").unwrap();
    assert!(loaded("", &variables).config.warnings[0].remedy.contains("keep both"));

    let both = loaded("", &[variables[0], ("ETCD_DATADIR", dir_text), variables[1]]);
    assert!(both.config.warnings[1].problem.contains("uses other data"));

    std::fs::remove_dir_all(dir).unwrap();
}

#[test]
fn file_values_may_be_written_as_on_the_command_line() {
    for (text, flag) in [
        ("grpc-keepalive-timeout: 5s", "--grpc-keepalive-timeout=5s"),
        ("pre-vote: 'false'", "--pre-vote=false"),
        ("max-txn-ops: '7'", "--max-txn-ops=7"),
        ("auto-compaction-retention: 8", "--auto-compaction-retention=8"),
        ("cipher-suites: a, b", "--cipher-suites=a,b"),
        ("log-outputs: stdout", "--log-outputs=stdout"),
        (
            "listen-metrics-urls: ['http://a:1', 'http://b:1']",
            "--listen-metrics-urls=http://a:1,http://b:1",
        ),
        ("feature-gates: {PriorityRequest: true}", "--feature-gates=PriorityRequest=true"),
    ] {
        let file = from_yaml("values", text);
        assert_eq!((&file.failure, &file.config), (&None, &loaded(flag, &[]).config), "{text}");
        assert_eq!(warnings(&file).len(), 1, "{text}");
    }

    assert!(from_yaml("values", "initial-cluster-token: 010").failure.is_some());
}

#[test]
fn settings_that_go_etcd_lacks_are_listed() {
    let line = "--check-config --name=m1 --autopilot=false --quota-backend-bytes=8GB \
                --max-request-bytes=0x1B --auto-compaction-retention=1d --backend-batch-interval=1s";
    let variables = [("ETCD_MEMORY_LIMIT", "1GiB"), ("ETCD_ELECTION_TIMEOUT", "2s")];
    let names = |loaded: LoadedConfig| -> Vec<String> {
        loaded.only_in_oxetcd.into_iter().map(|(name, _)| name).collect()
    };

    assert_eq!(
        names(loaded(line, &variables)),
        [
            "--autopilot",
            "the unit in --quota-backend-bytes=8GB",
            "the unit in --auto-compaction-retention=1d",
            "the unit in ETCD_ELECTION_TIMEOUT=2s",
            "ETCD_MEMORY_LIMIT",
        ]
    );
    assert_eq!(names(from_yaml("own", "autopilot: true\n")), ["the file key autopilot"]);
}
