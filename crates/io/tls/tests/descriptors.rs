//! Tests TLS reloading after a transient read error. This is a separate test binary because it
//! lowers the process's file descriptor limit.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::path::Path;
use std::time::{Duration, Instant};
use tls::{CertStore, Settings};

#[test]
fn reload_is_retried_after_transient_read_error() {
    let dir = std::env::temp_dir().join(format!("oxetcd-tls-descriptors-{}", std::process::id()));
    std::fs::create_dir_all(&dir).expect("temporary directory is writable");
    let put = |from: &str, name: &str| {
        let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/testdata").join(from);
        std::fs::copy(data, dir.join("new")).expect("failed to copy test data");
        std::fs::rename(dir.join("new"), dir.join(name)).expect("temporary directory is writable");
        dir.join(name).display().to_string()
    };

    let cert = put("server.crt", "cert");
    let key = put("server.key", "key");
    let store = CertStore::open(Settings { cert, key, ..Settings::default() })
        .expect("failed to load TLS files");

    put("one.crt", "cert");
    put("one.key", "key");

    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: Some(0), ..limit })
        .expect("failed to lower the descriptor limit");
    store.reload();
    setrlimit(Resource::Nofile, limit).expect("failed to restore the descriptor limit");
    assert_eq!((store.reloads(), store.failed_reloads()), (0, 1), "{:?}", store.reload_error());

    let deadline = Instant::now() + Duration::from_secs(60);
    while store.reloads() == 0 {
        assert!(
            Instant::now() < deadline,
            "the reload was not retried: {:?}",
            store.reload_error()
        );
        store.reload();
        std::thread::sleep(Duration::from_millis(10));
    }
    assert_eq!((store.failed_reloads(), store.reload_error()), (1, None));

    std::fs::remove_dir_all(&dir).expect("temporary directory is writable");
}
