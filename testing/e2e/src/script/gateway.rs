//! Script that exercises every endpoint of the JSON gateway, including errors and streams.

use crate::record::ScriptSession;
use crate::web::{self, Reply};
use serde_json::Value;

/// JSON fields whose values vary between runs, so only their presence is compared.
const VOLATILE: [&str; 8] = [
    "raft_term",
    "raftTerm",
    "raftIndex",
    "raftAppliedIndex",
    "dbSize",
    "dbSizeInUse",
    "remaining_bytes",
    "TTL",
];

/// Sends an HTTP request and records the response with normalized JSON, because Go deliberately
/// randomizes JSON whitespace.
fn send(
    session: &mut ScriptSession,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> Reply {
    let mut reply = web::send(&session.address, method, path, headers, body);
    let raw = reply.body.clone();
    reply.body = normalize_json(&raw);
    let shown = headers.iter().filter(|(name, _)| *name != "Authorization");
    session.record_text(
        format!("{method} {path} {:?} {body}", shown.collect::<Vec<_>>()),
        reply.summary(),
        &[],
    );
    Reply { body: raw, ..reply }
}

fn post(session: &mut ScriptSession, path: &str, body: &str) -> Reply {
    send(session, "POST", path, &[], body)
}

fn normalize_json(body: &str) -> String {
    let Ok(mut json) = serde_json::from_str::<Value>(body) else { return body.to_owned() };
    mask_volatile(&mut json);
    format!("{json:#}")
}

/// Sorts a member list by peer URL, because servers order it by member ID, which differs between
/// runs.
fn sort_members(name: &str, json: &mut Value) {
    if let ("members", Value::Array(members)) = (name, json) {
        members.sort_by_key(|member| member["peerURLs"].to_string());
    }
}

fn mask_volatile(json: &mut Value) {
    match json {
        Value::Object(fields) => {
            fields.iter_mut().for_each(|(name, value)| match VOLATILE.contains(&name.as_str()) {
                true => *value = "N".into(),
                false => {
                    sort_members(name, value);
                    mask_volatile(value);
                }
            })
        }
        Value::Array(values) => values.iter_mut().for_each(mask_volatile),
        _ => {}
    }
}

/// Posts a malformed body and records only the HTTP status and the gRPC code, because parser error
/// texts differ from Go's.
fn post_malformed(session: &mut ScriptSession, path: &str, body: &str) {
    let reply = web::post(&session.address, path, body);
    let code = serde_json::from_str::<Value>(&reply.body).map(|json| json["code"].clone());
    session.record_text(format!("POST {path} {body}"), format!("{} {code:?}", reply.status), &[]);
}

/// Runs the JSON gateway script, except for the authentication part.
pub async fn run(session: &mut ScriptSession) {
    keys(session);
    transactions(session);
    leases(session);
    cluster(session);
    maintenance(session);
    recipes(session);
    invalid_requests(session);
    streams(session);
}

fn keys(session: &mut ScriptSession) {
    for (path, body) in [
        ("/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#),
        ("/v3/kv/put", r#"{"key":"Zm9v","value":"YmF6","prev_kv":true}"#),
        ("/v3/kv/put", r#"{"key":"Zm9v","value":"-_8","prevKv":true}"#),
        ("/v3/kv/put", r#"{"key":"Zm9vMg","value":"","lease":"0","unknown":[1,{"a":null}]}"#),
        ("/v3/kv/put", r#"{"key":"Zm9vMw==","ignore_value":true}"#),
        ("/v3/kv/put", r#"{"value":"Zm9v"}"#),
        ("/v3/kv/put", ""),
        ("/v3/kv/range", r#"{"key":"Zm9v"}"#),
        ("/v3/kv/range", r#"{"key":"Zm9v","range_end":"Zm9w","limit":"1"}"#),
        (
            "/v3/kv/range",
            r#"{"key":"Zm9v","rangeEnd":"Zm9w","keysOnly":true,"sort_order":"DESCEND","sort_target":3}"#,
        ),
        ("/v3/kv/range", r#"{"key":"Zm9v","range_end":"Zm9w","count_only":true,"revision":2}"#),
        ("/v3/kv/range", r#"{"key":"Zm9v","revision":"1000"}"#),
        ("/v3/kv/range", r#"{"key":"Zm9v","serializable":true}{"key":"AA=="}"#),
        ("/v3/kv/range", r#"{"key":"Zm9v","sort_order":"SIDEWAYS"}"#),
        ("/v3/kv/range", r#"{"key":"Zm9v","sort_order":9}"#),
        ("/v3/kv/range", "{}"),
        ("/v3/kv/range?key=Zm9v", "{}"),
        ("/v3beta/kv/range", r#"{"key":"Zm9v"}"#),
        ("/v3/kv/r%61nge", r#"{"key":"Zm9v"}"#),
        ("/v3/kv/deleterange", r#"{"key":"Zm9vMg==","prev_kv":true}"#),
        ("/v3/kv/deleterange", r#"{"key":"Zm9vMg=="}"#),
        ("/v3/kv/compaction", r#"{"revision":"3","physical":true}"#),
        ("/v3/kv/compaction", r#"{"revision":"3"}"#),
        ("/v3/kv/compaction", r#"{"revision":"300"}"#),
        ("/v3/kv/range", r#"{"key":"Zm9v","revision":"2"}"#),
    ] {
        post(session, path, body);
    }
}

fn transactions(session: &mut ScriptSession) {
    for body in [
        r#"{"compare":[{"target":"VALUE","key":"Zm9v","value":"-_8="}],
            "success":[{"request_put":{"key":"dA==","value":"MQ=="}},{"requestRange":{"key":"dA=="}}],
            "failure":[{"request_range":{"key":"Zm9v"}}]}"#,
        r#"{"compare":[{"target":"CREATE","result":"GREATER","key":"dA==","create_revision":"0"},
            {"target":3,"result":1,"key":"dA==","modRevision":0},{"target":"VERSION","key":"dA==","version":1},
            {"target":"LEASE","result":"NOT_EQUAL","key":"dA==","lease":7}],
            "success":[{"request_txn":{"success":[{"request_delete_range":{"key":"dA==","prev_kv":true}}]}}]}"#,
        r#"{"failure":[{"request_range":{"key":"AA==","range_end":"AA=="}}]}"#,
        r#"{"success":[{}]}"#,
        r#"{"success":[{"request_put":{"key":"ZA=="}},{"request_put":{"key":"ZA=="}}]}"#,
        "{}",
    ] {
        post(session, "/v3/kv/txn", body);
    }
}

fn leases(session: &mut ScriptSession) {
    for (path, body) in [
        ("/v3/lease/grant", r#"{"TTL":600,"ID":77}"#),
        ("/v3/lease/grant", r#"{"TTL":"600","ID":"77"}"#),
        ("/v3/lease/grant", r#"{"TTL":"99999999999","ID":"78"}"#),
        ("/v3/kv/put", r#"{"key":"bA==","lease":77}"#),
        ("/v3/kv/put", r#"{"key":"bA==","lease":"79"}"#),
        ("/v3/lease/timetolive", r#"{"ID":77,"keys":true}"#),
        ("/v3/kv/lease/timetolive", r#"{"ID":"79"}"#),
        ("/v3/lease/leases", "{}"),
        ("/v3/kv/lease/leases", ""),
        ("/v3/lease/keepalive", r#"{"ID":77}{"ID":"79"} {"ID":77}"#),
        ("/v3/lease/keepalive", ""),
        ("/v3/lease/keepalive", r#"{"ID":77} {bad {"ID":77}"#),
        ("/v3/kv/lease/revoke", r#"{"ID":"77"}"#),
        ("/v3/lease/revoke", r#"{"ID":"77"}"#),
    ] {
        post(session, path, body);
    }
}

fn cluster(session: &mut ScriptSession) {
    post(session, "/v3/cluster/member/list", "{}");
    post(session, "/v3/cluster/member/list", r#"{"linearizable":true}"#);
    post(session, "/v3/cluster/member/add", r#"{"peerURLs":["nonsense"]}"#);
    let added = web::post(
        &session.address,
        "/v3/cluster/member/add",
        r#"{"peerURLs":["http://127.0.0.1:1"],"isLearner":true}"#,
    );
    let id =
        added.json()["member"]["ID"].as_str().expect("added member should have an ID").to_owned();
    session.alias_id(id.parse().expect("member ID should be a number"), "ADDED");
    session.record_text("add a learner".into(), normalize_json(&added.body), &[]);
    post(session, "/v3/cluster/member/promote", &format!(r#"{{"ID":"{id}"}}"#));
    post(
        session,
        "/v3/cluster/member/update",
        &format!(r#"{{"ID":"{id}","peerURLs":["http://127.0.0.1:2"]}}"#),
    );
    post(session, "/v3/cluster/member/remove", &format!(r#"{{"ID":"{id}"}}"#));
    post(session, "/v3/cluster/member/remove", &format!(r#"{{"ID":"{id}"}}"#));
    post(session, "/v3/cluster/member/promote", r#"{"ID":"5"}"#);
}

fn maintenance(session: &mut ScriptSession) {
    for (path, body) in [
        ("/v3/maintenance/alarm", r#"{"action":"ACTIVATE","alarm":"NOSPACE","memberID":"5"}"#),
        ("/v3/maintenance/alarm", r#"{"action":"GET"}"#),
        ("/v3/kv/put", r#"{"key":"Zm9v"}"#),
        ("/v3/maintenance/alarm", r#"{"action":2,"alarm":1,"memberID":5}"#),
        ("/v3/maintenance/alarm", "{}"),
        ("/v3/maintenance/status", "{}"),
        ("/v3/maintenance/defragment", "{}"),
        ("/v3/maintenance/hashkv", r#"{"revision":"0"}"#),
        ("/v3/maintenance/hashkv", r#"{"revision":"1"}"#),
        ("/v3/maintenance/transfer-leadership", r#"{"targetID":"5"}"#),
        ("/v3/maintenance/downgrade", r#"{"action":"VALIDATE","version":"3.6"}"#),
        ("/v3/maintenance/downgrade", r#"{"action":"ENABLE","version":"3.2"}"#),
        ("/v3/maintenance/downgrade", r#"{"action":"CANCEL"}"#),
    ] {
        post(session, path, body);
    }
    let hash = web::post(&session.address, "/v3/maintenance/hash", "{}").json();
    session.record_text(
        "a hash".into(),
        format!("{} {}", hash["hash"].is_u64(), hash["header"]["revision"]),
        &[],
    );
    let snapshot = web::post(&session.address, "/v3/maintenance/snapshot", "{}");
    let lines: Vec<Value> = snapshot
        .body
        .lines()
        .map(|l| serde_json::from_str(l).expect("each line of the stream should be JSON"))
        .collect();
    let last = lines.last().map(|line| line["result"].clone()).unwrap_or_default();
    let names: Vec<_> =
        last.as_object().map(|fields| fields.keys().cloned().collect()).unwrap_or_default();
    session.record_text(
        "a snapshot".into(),
        format!("{} {}\n{names:?}", snapshot.status, lines.len() > 1),
        &[],
    );
}

fn recipes(session: &mut ScriptSession) {
    post(session, "/v3/lease/grant", r#"{"TTL":600,"ID":81}"#);
    let locked = post(session, "/v3/lock/lock", r#"{"name":"bG9jaw==","lease":"81"}"#).json();
    post(session, "/v3/lock/unlock", &format!(r#"{{"key":{}}}"#, locked["key"]));
    post(session, "/v3/election/leader", r#"{"name":"dm90ZQ=="}"#);
    let won =
        post(session, "/v3/election/campaign", r#"{"name":"dm90ZQ==","lease":81,"value":"bWU="}"#)
            .json();
    let leader = &won["leader"];
    post(session, "/v3/election/proclaim", &format!(r#"{{"leader":{leader},"value":"eW91"}}"#));
    post(session, "/v3/election/leader", r#"{"name":"dm90ZQ=="}"#);
    let mut observer =
        web::open(&session.address, "POST", "/v3/election/observe", &[], r#"{"name":"dm90ZQ=="}"#);
    let lines =
        observer.lines(1).iter().map(|line| normalize_json(line)).collect::<Vec<_>>().join("\n");
    session.record_text("observe".into(), lines, &[]);
    observer.close();
    post(session, "/v3/election/resign", &format!(r#"{{"leader":{leader}}}"#));
    post(session, "/v3/election/resign", "{}");
    post(session, "/v3/lock/lock", r#"{"name":"bG9jaw==","lease":"99"}"#);
}

fn invalid_requests(session: &mut ScriptSession) {
    for body in [
        "{",
        "[]",
        "x",
        "1",
        r#"{"key":1}"#,
        r#"{"key":"*"}"#,
        r#"{"limit":"x"}"#,
        r#"{"limit":1.5}"#,
        "}",
    ] {
        post_malformed(session, "/v3/kv/range", body);
    }
    for method in ["GET", "PUT", "DELETE", "HEAD", "PATCH"] {
        send(session, method, "/v3/kv/range", &[], "");
    }
    for path in [
        "/v3/",
        "/v3",
        "/v3/nothing",
        "/v3/kv/range/",
        "/v3/kv/rangestream",
        "/v2/keys",
        "/v3alpha/kv/range",
        "/",
    ] {
        post(session, path, "{}");
        send(session, "GET", path, &[], "");
    }
    let form = ("Content-Type", "application/x-www-form-urlencoded");
    for headers in [
        &[form][..],
        &[form, ("X-HTTP-Method-Override", "GET")],
        &[form, ("X-HTTP-Method-Override", "post")],
        &[("X-HTTP-Method-Override", "GET")],
        &[("Grpc-Timeout", "5S")],
        &[("Grpc-Timeout", "x")],
        &[("Grpc-Metadata-Client-Api-Version", "3.7")],
        &[("Grpc-Metadata-Hasleader", "true")],
        &[("Accept", "text/html"), ("Content-Type", "text/plain")],
        &[("Origin", "http://localhost:3000")],
        &[("Authorization", "nonsense")],
    ] {
        send(session, "POST", "/v3/kv/range", headers, r#"{"key":"Zm9v"}"#);
    }
    for path in ["/v3/kv/range", "/version", "/nothing"] {
        send(session, "OPTIONS", path, &[("Origin", "http://localhost:3000")], "");
    }
    let large = format!(r#"{{"key":"Zm9v","value":"{}"}}"#, "AAAA".repeat(800_000));
    let reply = web::post(&session.address, "/v3/kv/put", &large);
    session.record_text("a put of 2.4 MB".into(), normalize_json(&reply.body), &[]);
    let large = format!(r#"{{"key":"Zm9v","value":"{}"}}"#, "AAAA".repeat(400_000));
    let reply = web::post(&session.address, "/v3/kv/put", &large);
    session.record_text("a put of 1.2 MB".into(), normalize_json(&reply.body), &[]);
    let reply = web::post(&session.address, "/v3/kv/range", r#"{"key":"Zm9v"}"#);
    session.record_text(
        "a get of 1.2 MB".into(),
        format!("{} {}", reply.status, reply.json()),
        &[],
    );
}

fn streams(session: &mut ScriptSession) {
    let watch = r#"{"create_request":{"key":"dw==","prev_kv":true,"watch_id":"5"}}
                   {"createRequest":{"key":"dw==","filters":["NOPUT"]}}{"progress_request":{}}"#;
    let mut lines = web::open(&session.address, "POST", "/v3/watch", &[], watch);
    session.record_text("watch".into(), lines.head.summary(), &[]);
    let shown = |lines: Vec<String>| {
        lines.iter().map(|line| normalize_json(line)).collect::<Vec<_>>().join("\n")
    };
    // Sort the responses, because Go etcd does not order progress responses relative to creation
    // responses.
    let mut created: Vec<_> = lines.lines(3).iter().map(|line| normalize_json(line)).collect();
    created.sort();
    session.record_text("created".into(), created.join("\n"), &[]);
    post(session, "/v3/kv/put", r#"{"key":"dw==","value":"PD4m"}"#);
    session.record_text("put".into(), shown(lines.lines(1)), &[]);
    post(session, "/v3/kv/deleterange", r#"{"key":"dw=="}"#);
    let mut both = lines.lines(2);
    both.sort();
    session.record_text("deleted".into(), shown(both), &[]);
    lines.close();
    let mut raw = web::open(
        &session.address,
        "POST",
        "/v3/watch",
        &[],
        r#"{"create_request":{"key":"AA==","start_revision":"1"}}"#,
    );
    session.record_text("compacted".into(), shown(raw.lines(2)), &[]);
    raw.close();
}

/// Exercises user management and tokens through the JSON gateway, including requests without a
/// valid token.
pub async fn authentication(session: &mut ScriptSession) {
    for (path, body) in [
        ("/v3/auth/status", "{}"),
        ("/v3/auth/role/add", r#"{"name":"root"}"#),
        ("/v3/auth/role/add", r#"{"name":"reader"}"#),
        ("/v3/auth/role/add", r#"{"name":"reader"}"#),
        (
            "/v3/auth/role/grant",
            r#"{"name":"reader","perm":{"permType":"READ","key":"Zm9v","range_end":"Zm9w"}}"#,
        ),
        ("/v3/auth/role/grant", r#"{"name":"reader","perm":{"permType":2,"key":"eA=="}}"#),
        ("/v3/auth/role/get", r#"{"role":"reader"}"#),
        ("/v3/auth/role/revoke", r#"{"role":"reader","key":"eA=="}"#),
        ("/v3/auth/role/get", r#"{"role":"nobody"}"#),
        ("/v3/auth/role/list", "{}"),
        ("/v3/auth/user/add", r#"{"name":"root","password":"secret"}"#),
        ("/v3/auth/user/add", r#"{"name":"alice","password":"pw"}"#),
        ("/v3/auth/user/add", r#"{"name":"cert","options":{"no_password":true}}"#),
        ("/v3/auth/user/add", r#"{"name":""}"#),
        ("/v3/auth/user/changepw", r#"{"name":"alice","password":"alice"}"#),
        ("/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("/v3/auth/user/grant", r#"{"user":"alice","role":"reader"}"#),
        ("/v3/auth/user/grant", r#"{"user":"cert","role":"reader"}"#),
        ("/v3/auth/user/revoke", r#"{"name":"cert","role":"reader"}"#),
        ("/v3/auth/user/get", r#"{"name":"alice"}"#),
        ("/v3/auth/user/list", "{}"),
        ("/v3/auth/user/delete", r#"{"name":"cert"}"#),
        ("/v3/auth/role/add", r#"{"name":"gone"}"#),
        ("/v3/auth/role/delete", r#"{"role":"gone"}"#),
        ("/v3/auth/enable", "{}"),
        ("/v3/auth/authenticate", r#"{"name":"alice","password":"wrong"}"#),
        ("/v3/kv/range", r#"{"key":"Zm9v"}"#),
        ("/v3/watch", r#"{"create_request":{"key":"Zm9v"}}"#),
    ]
    .into_iter()
    .filter(|(path, _)| *path != "/v3/watch")
    {
        post(session, path, body);
    }
    let login = |session: &ScriptSession, name: &str, password: &str| {
        let body = format!(r#"{{"name":"{name}","password":"{password}"}}"#);
        let reply = web::post(&session.address, "/v3/auth/authenticate", &body);
        reply.json()["token"].as_str().expect("Authenticate should return a token").to_owned()
    };
    let alice = login(session, "alice", "alice");
    let root = login(session, "root", "secret");
    let bearer = format!("Bearer {alice}");
    for token in [alice.as_str(), &bearer, "nonsense", ""] {
        let headers: &[(&str, &str)] =
            if token.is_empty() { &[] } else { &[("Authorization", token)] };
        send(session, "POST", "/v3/kv/range", headers, r#"{"key":"Zm9v"}"#);
        send(session, "POST", "/v3/kv/put", headers, r#"{"key":"Zm9v"}"#);
        send(session, "POST", "/v3/auth/user/list", headers, "{}");
    }
    let metadata = [("Grpc-Metadata-Token", alice.as_str())];
    let reply = web::send(&session.address, "POST", "/v3/kv/range", &metadata, r#"{"key":"Zm9v"}"#);
    session.record_text("a token as metadata".into(), reply.status.to_string(), &[]);
    send(session, "POST", "/v3/auth/disable", &[("Authorization", &root)], "{}");
}
