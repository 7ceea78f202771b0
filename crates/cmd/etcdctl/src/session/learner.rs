//! Recognizes replicas, promotes learners, and explains why one cannot be promoted yet. The
//! server's error cannot say so, because clients match on its text.

use crate::session::globals::Ctl;
use crate::session::web;
use api::pb::etcdserverpb as pb;
use client::Client;
use serde_json::Value;

/// Returns whether the learner at the one endpoint of `client` is a running replica. Other learners
/// reject MemberList.
pub async fn is_replica(client: &Client) -> bool {
    client.send(pb::MemberListRequest { linearizable: false }).await.is_ok()
}

/// Returns how far learner `id` is behind, or `None` if the leader's status is not available from
/// this host within the command timeout.
pub async fn describe_lag(ctl: &Ctl, id: u64) -> Option<String> {
    let query = async {
        let request = pb::MemberListRequest { linearizable: false };
        let members = ctl.client.send(request).await.ok()?.members;
        let leader = ctl.client.send(pb::StatusRequest {}).await.ok()?.leader;

        let find = |id| members.iter().find(|m| m.id == id);
        let learner = find(id)?;

        // Only the leader knows the learner's progress. Its client URLs may be unreachable from
        // this host, so also try the configured endpoints.
        let leader_urls = &find(leader)?.client_ur_ls;
        for endpoint in leader_urls.iter().chain(ctl.client.endpoints()) {
            let Ok(page) = web::fetch(&ctl.context.config, endpoint, "/debug/vars").await else {
                continue;
            };
            if let Some(text) = lag_text(&page.body, learner) {
                return Some(text);
            }
        }
        None
    };

    tokio::time::timeout(ctl.timeout(), query).await.ok().flatten()
}

/// Describes the learner's progress in `vars`, the leader's `/debug/vars`.
fn lag_text(vars: &str, learner: &pb::Member) -> Option<String> {
    let vars: Value = serde_json::from_str(vars).ok()?;
    let status = &vars["raft.status"];
    let id = format!("{:x}", learner.id);
    let progress = &status["progress"][&id];
    let matched = progress["match"].as_u64()?;
    let commit = status["commit"].as_u64()?;

    let behind = format!("is {} entries behind the leader", commit.saturating_sub(matched));
    let check =
        format!("check that it is running and reachable at {}", learner.peer_ur_ls.join(","));
    let text = match progress["state"].as_str()? {
        "StateSnapshot" => format!("{behind}, which is sending it a database snapshot"),
        "StateReplicate" if matched >= commit => "has just caught up".to_owned(),
        "StateReplicate" => format!("{behind} and is catching up"),
        _ if matched > 0 => format!("{behind} and is not replicating; {check}"),
        _ if learner.client_ur_ls.is_empty() => format!("has never connected; {check}"),
        _ => format!("has not connected to the current leader; {check}"),
    };
    Some(format!("learner {id} {text}"))
}

/// Promotes learner `id`. Repeats the request at the leader if the member cannot forward it, as for
/// the user of a client certificate.
pub async fn promote(client: &Client, id: u64) -> Result<pb::MemberPromoteResponse, client::Error> {
    let request = pb::MemberPromoteRequest { id };
    let refusal = match client.send(request).await {
        Err(e) if e.is(&api::Error::NotLeader) => e,
        response => return response,
    };

    let leader = client.status().await?.leader;
    let members = client.send(pb::MemberListRequest { linearizable: false }).await?.members;
    let Some(leader) = members.into_iter().find(|member| member.id == leader) else {
        return Err(refusal);
    };

    // Only a TLS connection presents the certificate.
    let mut urls = leader.client_ur_ls;
    urls.retain(|url| url.starts_with("https:") || url.starts_with("unixs:"));
    let Some(first) = urls.first() else {
        hint_at_leader(&leader.name, "advertises no TLS URL");
        return Err(refusal);
    };

    let at_leader = client.with_endpoint(first);
    at_leader.set_endpoints(&urls)?;

    let response = at_leader.send(request).await;
    if response.as_ref().is_err_and(client::Error::is_timeout) {
        hint_at_leader(&leader.name, &format!("did not respond at {}", urls.join(",")));
    }
    response
}

fn hint_at_leader(name: &str, problem: &str) {
    cli::advice::hint(format!(
        "the user of a client certificate must promote at the leader, {name}, which {problem}; set \
         --endpoints to only an address at which you reach it"
    ));
}
