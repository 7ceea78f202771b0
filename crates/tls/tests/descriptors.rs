//! Tests TLS reloading after a transient read error. This is a separate test binary because it lowers the process's file descriptor limit.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::path::Path;
use std::time::{Duration, Instant};
use tls::{Live, Settings};

#[test]
fn files_that_could_not_be_read_are_read_again() {
    let folder = std::env::temp_dir().join(format!("oxetcd-tls-descriptors-{}", std::process::id()));
    std::fs::create_dir_all(&folder).expect("temporary directory is writable");
    let put = |from: &str, name: &str| {
        let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/testdata").join(from);
        std::fs::copy(data, folder.join("new")).expect("failed to copy test data");
        std::fs::rename(folder.join("new"), folder.join(name)).expect("temporary directory is writable");
        folder.join(name).display().to_string()
    };
    let (cert, key) = (put("server.crt", "cert"), put("server.key", "key"));
    let live = Live::open(Settings { cert, key, ..Settings::default() }).expect("failed to load TLS files");
    put("one.crt", "cert");
    put("one.key", "key");
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: Some(0), ..limit }).expect("failed to lower the descriptor limit");
    live.expiries();
    setrlimit(Resource::Nofile, limit).expect("failed to restore the descriptor limit");
    assert_eq!((live.reloads(), live.failures()), (0, 1), "{:?}", live.stale());
    let end = Instant::now() + Duration::from_secs(60);
    while live.reloads() == 0 {
        assert!(Instant::now() < end, "the reload was not retried: {:?}", live.stale());
        live.expiries();
        std::thread::sleep(Duration::from_millis(10));
    }
    assert_eq!((live.failures(), live.stale()), (1, None));
    std::fs::remove_dir_all(&folder).expect("temporary directory is writable");
}
