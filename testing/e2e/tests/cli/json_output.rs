//! Tests `-w json` of the commands in `docs/reference/json.md` that have no test file of their own.

use crate::tools::{
    Etcdctl, RunningTool, our_etcdctl, our_etcdutl, run_tool, split_args, wait_until,
};
use oxetcd_e2e::cluster::TestCluster;
use oxetcd_e2e::paths::oxetcd_binary;
use oxetcd_e2e::process::Launch;
use oxetcd_e2e::temp::TempDir;
use serde_json::{Value, json};

#[track_caller]
fn parse(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|e| panic!("{e}: {text}"))
}

fn etcdutl(dir: &TempDir, line: &str) -> Value {
    let args = split_args(&format!("{line} -w json"));
    let output = run_tool(&our_etcdutl(), dir.path(), &[], &args, b"password\n");
    assert_eq!(output.code, Some(0), "{line}: {output:?}");
    parse(&output.out)
}

#[test]
fn top_and_ui_print_json() {
    let dir = TempDir::new("json-top");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let etcdctl = Etcdctl::new(&server.client_url());
    etcdctl.ok("put /app/k v");

    let top = parse(&etcdctl.ok("top -w json --interval=200ms"));
    let member = &top["members"][0];
    assert_eq!((&member["role"], &member["revision"]), (&json!("leader"), &json!(2)));
    assert_eq!((&top["leader"], &top["alarms"]), (&member["name"], &json!([])));
    assert_eq!(member["putsPerSecond"], 0.0);
    assert_eq!(top["usage"]["largestPrefixes"][0]["name"], "/app/");
    assert_eq!(top["usage"]["largestPrefixes"][0]["isCut"], false);
    assert_eq!(top["limits"], json!([]));
    assert_eq!(top["usage"]["busiestClients"], json!([]), "its own polls are no load");

    let link = RunningTool::start(&our_etcdctl(), &server.client_url(), "ui -w json").next();
    assert!(parse(&link)["url"].as_str().unwrap().starts_with("http://127.0.0.1:"));

    // What is unknown must not look like a healthy zero.
    server.stop();
    let outage = etcdctl.run("top -w json --command-timeout=1s");
    let top = parse(&outage.out);
    assert_eq!(outage.code, Some(1));
    assert!(top["alarms"].is_null() && top["members"][0]["revision"].is_null(), "{top}");
    assert!(top["limits"].is_null(), "{top}");
    assert_eq!(top["findings"][0]["severity"], "critical");
}

#[test]
fn member_replace_prints_each_step_and_settings_that_work() {
    let dir = TempDir::for_cluster("json-replace");
    let old = Launch::new(&oxetcd_binary(), &dir.join("old")).start();
    let mut new = Launch::new(&oxetcd_binary(), &dir.join("new"));
    new.initial_cluster = false;

    let members = parse(&Etcdctl::new(&old.client_url()).ok("member list -w json"));
    let old_id = format!("{:x}", members["members"][0]["ID"].as_u64().unwrap());
    let line = format!("member replace {old_id} --name=new --peer-urls={} -w json", new.peer_url());
    let mut replace = RunningTool::start(&our_etcdctl(), &old.client_url(), &line);

    let added = parse(&replace.next());
    let start = parse(&replace.next());
    assert_eq!((&added["step"], &start["step"]), (&json!("added"), &json!("start")));
    assert_eq!(start["join"], old.launch().peer_url());

    let name = format!("--name={}", start["name"].as_str().unwrap());
    let members = format!("--initial-cluster={}", start["initialCluster"].as_str().unwrap());
    let flags = ["--initial-cluster-state=existing", &name, &members];
    let _new = new.with_flags(&flags).start();

    for (step, id) in
        [("promoted", &added["id"]), ("removed", &json!(old_id)), ("done", &added["id"])]
    {
        let printed = parse(&replace.next());
        assert_eq!((printed["step"].as_str(), &printed["id"]), (Some(step), id));
    }
}

#[tokio::test]
async fn cluster_recover_prints_one_object_and_its_warning_as_text() {
    let dir = TempDir::for_cluster("json-recover");
    let mut cluster = TestCluster::bootstrap(&vec![oxetcd_binary(); 3], dir.path(), &[]);
    let revision = cluster.put_with_retry(0, "k").await;
    cluster.kill(1);
    cluster.kill(2);

    let etcdctl = Etcdctl::new(&cluster.url(0)).with("-w json");
    let dry_run = wait_until("the loss of the quorum", || {
        let output = etcdctl.run("cluster recover --dry-run --command-timeout=1s");
        (output.code == Some(0)).then_some(output)
    });
    let plan = parse(&dry_run.out);
    assert!(dry_run.err.contains("are LOST"), "{dry_run:?}");
    assert_eq!((&plan["chosen"]["revision"], &plan["clusterID"]), (&json!(revision), &Value::Null));
    let members = plan["members"].as_array().unwrap().iter();
    assert_eq!(members.filter(|m| m["problem"].is_string() && m["lastIndex"].is_null()).count(), 2);

    let done = parse(&etcdctl.ok("cluster recover --yes --command-timeout=2m"));
    let header = &parse(&etcdctl.ok("get k"))["header"];
    assert_eq!(done["clusterID"], format!("{:x}", header["cluster_id"].as_u64().unwrap()));
    assert_eq!((&done["revision"], &done["dryRun"]), (&header["revision"], &json!(false)));
}

#[test]
fn etcdutl_commands_print_json() {
    let dir = TempDir::new("json-etcdutl");
    let server = Launch::new(&oxetcd_binary(), &dir.join("data")).start();
    let peer_url = server.launch().peer_url();
    let members = parse(&Etcdctl::new(&server.client_url()).ok("member list -w json"));
    let id = format!("{:x}", members["members"][0]["ID"].as_u64().unwrap());
    server.stop();

    assert_eq!(etcdutl(&dir, "check v2store --data-dir data")["hasV2Data"], false);

    let reset = etcdutl(&dir, "auth reset-root --bcrypt-cost=4 --data-dir data");
    assert_eq!((&reset["authEnabled"], &reset["otherMembers"]), (&json!(false), &json!(0)));

    let moved = etcdutl(&dir, &format!("readdress {id}=http://127.0.0.2:1 --data-dir data"));
    assert_eq!(moved["members"][0]["peerURLs"], json!([peer_url]));
    assert_eq!(moved["members"][0]["newPeerURLs"], json!(["http://127.0.0.2:1"]));
}
