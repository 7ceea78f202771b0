//! Runs a real kube-apiserver through a restore, an undone deletion and a split, with the commands
//! of the guides.

use super::{Fixture, all_keys, now};
use crate::tools::kubernetes::{ApiServer, SHOP};
use oxetcd_e2e::paths::service;
use serde_json::json;

const RECOVER: &str = "docs/manual/recover.md";
const SPLIT: &str = "docs/manual/shared.md";

#[tokio::test]
async fn kube_apiserver_works_after_restore_undo_and_split() {
    oxetcd_e2e::long_test!();
    let Some(binary) = service("kube-apiserver") else { return };
    let fixture = Fixture::local();
    let mut launch = fixture.member("data");
    let etcd = launch.start();
    let api = ApiServer::start(&binary, fixture.dir.path(), &etcd, "");
    api.call("create", "/api/v1/namespaces", Some(json!({"metadata": {"name": "shop"}})));
    api.create("configmaps", "kept");
    let secret = api.create("secrets", "password");
    let revision = fixture.sync(&etcd);
    api.create("configmaps", "lost");
    api.wait_for_cached(&["kept", "lost"]);

    // The API server keeps running, and must drop what the restore has rolled back.
    etcd.kill();
    std::fs::remove_dir_all(&launch.data_dir).unwrap();
    launch.flags.extend([fixture.restore_flag(), format!("--restore-to={revision}")]);
    let etcd = launch.try_start().unwrap();
    api.wait_for_cached(&["kept"]);
    api.wait_until_ready();
    api.create("configmaps", "new");
    api.wait_for_cached(&["kept", "new"]);

    // Delete the namespace as its controller would.
    fixture.sync(&etcd);
    let time = now();
    let mut namespace = api.call("delete", SHOP, None);
    api.call("delete", &format!("{SHOP}/configmaps"), None);
    api.call("delete", &format!("{SHOP}/secrets"), None);
    namespace["spec"] = json!({});
    api.call("replace", &format!("{SHOP}/finalize"), Some(namespace));
    api.wait_for_cached(&[]);
    assert!(api.try_kubectl(&format!("get --raw {SHOP}"), b"").err.contains("NotFound"));
    let url = etcd.client_url();
    fixture.run_documented(
        RECOVER,
        "Undo a mistake",
        &[("TIME", &time), ("ETCDCTL_ENDPOINTS", &url)],
    );
    api.wait_for_cached(&["kept", "new"]);
    assert_eq!(api.call("get", SHOP, None)["status"]["phase"], "Active");
    let restored = api.call("get", &format!("{SHOP}/secrets/password"), None);
    assert_eq!(
        (&restored["data"], &restored["metadata"]["uid"]),
        (&secret["data"], &secret["metadata"]["uid"])
    );

    let mut event = api.create("events", "old");
    api.create("configmaps", "unsplit");
    drop(api);
    for step in ["2. Copy the prefix", "3. Start the new cluster"] {
        fixture.run_documented(SPLIT, step, &[("OLD", &url)]);
    }
    let events = fixture.plain("events.etcd").start();
    let overrides = format!("--etcd-servers-overrides=/events#{}", events.client_url());
    let api = ApiServer::start(&binary, fixture.dir.path(), &etcd, &overrides);
    fixture.run_documented(SPLIT, "5. Delete the old keys", &[("OLD", &url)]);
    assert_eq!(api.call("get", &format!("{SHOP}/events/old"), None), event);
    // This update succeeds only if the resourceVersion from before the split is still current.
    event["count"] = 2.into();
    api.call("replace", &format!("{SHOP}/events/old"), Some(event));
    api.create("events", "new");
    api.wait_for_cached(&["kept", "new", "unsplit"]);
    let moved = all_keys(&events, 0).await;
    assert_eq!(moved.iter().filter(|kv| kv.key.starts_with(b"/registry/events/shop/")).count(), 2);
    assert_eq!(fixture.on(&etcd, "get /registry/events/ --prefix"), "");
}
