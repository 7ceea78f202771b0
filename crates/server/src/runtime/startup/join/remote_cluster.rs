//! Validates the bootstrap flags against the cluster that a peer reports, and suggests commands
//! that fix a mismatch.

use crate::config::{self, Config, Url, UrlsMap};
use crate::runtime::startup::join::url_strings;
use api::identity::member_id;
use api::{ClusterId, MemberId};
use member::InitialCluster;
use rafthttp::MemberInfo;
use std::time::Instant;

/// The cluster ID and membership that a peer reported.
#[derive(Clone, Debug)]
pub struct RemoteCluster {
    pub id: ClusterId,
    /// The members, sorted by ID.
    pub members: Vec<MemberInfo>,
}

impl RemoteCluster {
    /// Checks whether the local member may bootstrap the cluster `initial`, given that the peer at
    /// `url` reported the cluster `self`. Returns a warning if the two differ. That is usually a
    /// mistake, but it is also how a cluster is rebuilt member by member on its old addresses, and
    /// the cluster IDs keep the two apart.
    ///
    /// # Errors
    /// The reported cluster knows the local member as one that has already served clients (etcd
    /// `isMemberBootstrapped`).
    pub fn check_bootstrap(
        &self,
        config: &Config,
        url: &Url,
        initial: &InitialCluster,
    ) -> Result<Option<String>, String> {
        let own = self.members.iter().find(|m| m.id == initial.id);
        let is_unstarted = self.members.iter().all(|m| m.client_urls.is_empty());

        match own {
            Some(own) if !own.client_urls.is_empty() => {
                Err(self.already_bootstrapped_error(own, config))
            }
            Some(_) if self.id == initial.cluster_id => Ok(None),
            _ if is_unstarted => Ok(Some(format!(
                "{url} is bootstrapping cluster {:x}, but these flags bootstrap cluster {:x}: \
                 start all initial members with the same --initial-cluster and \
                 --initial-cluster-token, and with empty data directories. It reports: {self}",
                self.id, initial.cluster_id
            ))),
            _ => Ok(Some(format!(
                "--initial-cluster-state=new bootstraps cluster {:x}, but {url} belongs to the \
                 running cluster {:x}. To join that cluster instead, stop this member, remove {}, \
                 and {}",
                initial.cluster_id,
                self.id,
                config.data_path().display(),
                self.join_instructions(config)
            ))),
        }
    }

    /// Returns the error for a member that has run before but restarted without its WAL: Go etcd's
    /// text, plus recovery steps.
    fn already_bootstrapped_error(&self, own: &MemberInfo, config: &Config) -> String {
        format!(
            "member {:x} has already been bootstrapped: it is a member of the cluster at {}, but \
             its data directory {} has no WAL. Start it with its original data. If the data is \
             lost, re-add the member: `etcdctl --endpoints={} member remove {:x}`, then {}",
            own.id,
            self.endpoints(),
            config.data_path().display(),
            self.endpoints(),
            own.id,
            self.without(own.id).join_instructions(config)
        )
    }

    fn without(&self, id: MemberId) -> RemoteCluster {
        let members = self.members.iter().filter(|m| m.id != id).cloned().collect();
        RemoteCluster { id: self.id, members }
    }

    /// Returns the cluster's client URLs in the format of `etcdctl --endpoints`.
    fn endpoints(&self) -> String {
        let urls: Vec<&str> =
            self.members.iter().flat_map(|m| &m.client_urls).map(String::as_str).collect();
        urls.join(",")
    }

    /// Returns instructions for adding the local member to this cluster.
    fn join_instructions(&self, config: &Config) -> String {
        let own = url_strings(&config.initial_advertise_peer_urls);
        let is_added = self.members.iter().any(|m| m.peer_urls == own);

        let mut initial_cluster: Vec<String> =
            self.members.iter().filter(|m| m.peer_urls != own).flat_map(named_urls).collect();
        initial_cluster.extend(own.iter().map(|url| format!("{}={url}", config.name)));

        let add = format!(
            "run `etcdctl --endpoints={} member add {} --peer-urls={}`, then ",
            self.endpoints(),
            config.name,
            own.join(",")
        );
        format!(
            "{}start it with --initial-cluster-state=existing --initial-cluster={}",
            if is_added { "" } else { &add },
            initial_cluster.join(",")
        )
    }

    /// Returns the ID that the cluster gave to the local member. Every name must have the URLs that
    /// the cluster knows (etcd `ValidateClusterAndAssignIDs`).
    ///
    /// As in Go etcd, a member that has served may rejoin without its WAL.
    ///
    /// # Errors
    /// The configured members do not match the cluster. The message is Go etcd's, plus instructions
    /// for joining.
    pub fn assign_ids(&self, config: &Config, urls_map: &UrlsMap) -> Result<MemberId, String> {
        let invalid = |reason: String| {
            format!(
                "error validating peerURLs {self}: {reason}. To add this member to that cluster, \
                 {}",
                self.join_instructions(config)
            )
        };

        if urls_map.len() != self.members.len() {
            return Err(invalid("member count is unequal".into()));
        }

        let deadline = config::resolve_deadline();
        let mut own = None;
        for member in &self.members {
            let name = self.name_of(member, config, urls_map, deadline).map_err(invalid)?;
            if name == config.name {
                own = Some(member);
            }
        }
        let own = own.ok_or_else(|| {
            invalid("no member of the cluster has this member's peer URLs".into())
        })?;
        Ok(own.id)
    }

    /// Returns whether the member `id` is listed as having run.
    pub fn has_run(&self, id: MemberId) -> bool {
        self.members.iter().any(|member| member.id == id && !member.client_urls.is_empty())
    }

    /// Returns the configured name whose peer URLs match those of `member`.
    fn name_of<'n>(
        &self,
        member: &MemberInfo,
        config: &Config,
        urls_map: &'n UrlsMap,
        deadline: Instant,
    ) -> Result<&'n str, String> {
        let mut urls: Vec<Url> =
            member.peer_urls.iter().map(|url| Url::parse(url)).collect::<Result<_, String>>()?;
        urls.sort();

        // Try the configured members in order of member ID, as Go etcd does, so that a mismatch
        // reports the same "last resolver error".
        let mut locals: Vec<_> = urls_map.iter().collect();
        locals.sort_by_key(|(_, urls)| {
            member_id(&url_strings(urls), &config.initial_cluster_token, None)
        });

        let mut last_error = String::new();
        for (name, local) in locals {
            match config::check_urls_equal(&urls, local, deadline) {
                Ok(()) => return Ok(name),
                Err(reason) => last_error = reason,
            }
        }

        Err(format!(
            "PeerURLs: no match found for existing member ({:x}, [{}]), last resolver error \
             ({last_error})",
            member.id,
            member.peer_urls.join(" ")
        ))
    }

    /// Checks the cluster's learner count against `--max-learners`.
    ///
    /// # Errors
    /// The cluster has too many learners.
    pub fn check_learners(&self, config: &Config) -> Result<(), String> {
        let learners = self.members.iter().filter(|m| m.is_learner).count();
        match usize::try_from(config.max_learners) {
            Ok(max) if learners <= max => Ok(()),
            _ => Err("membership: too many learner members in cluster".into()),
        }
    }
}

/// Returns a member's `name=url` pairs. A member that has never started has no name, so its ID is
/// used.
fn named_urls(member: &MemberInfo) -> Vec<String> {
    let name =
        if member.name.is_empty() { format!("{:x}", member.id) } else { member.name.clone() };
    member.peer_urls.iter().map(|url| format!("{name}={url}")).collect()
}

/// Formats the cluster as Go etcd prints a `RaftCluster`.
impl std::fmt::Display for RemoteCluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let member = |m: &MemberInfo| {
            format!(
                "&{{ID:{:x} RaftAttributes:{{PeerURLs:[{}] IsLearner:{}}} Attributes:{{Name:{} \
                 ClientURLs:[{}]}}}}",
                m.id,
                m.peer_urls.join(" "),
                m.is_learner,
                m.name,
                m.client_urls.join(" ")
            )
        };

        let members: Vec<String> = self.members.iter().map(member).collect();
        write!(f, "{{ClusterID:{:x} Members:[{}] RemovedMemberIDs:[]}}", self.id, members.join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, name: &str, url: &str, client: &str) -> MemberInfo {
        let client_urls = if client.is_empty() { Vec::new() } else { vec![client.to_owned()] };
        MemberInfo {
            id: MemberId(id),
            name: name.into(),
            peer_urls: vec![url.into()],
            client_urls,
            is_learner: false,
        }
    }

    fn joiner() -> Config {
        let initial_advertise_peer_urls = Url::parse_list("http://127.0.0.1:9").unwrap();
        Config { name: "new".into(), initial_advertise_peer_urls, ..Config::default() }
    }

    #[test]
    fn bootstrapping_warns_of_another_cluster_and_refuses_a_known_member() {
        let a = member(0xa, "a", "http://127.0.0.1:1", "http://127.0.0.1:2");
        let cluster = RemoteCluster { id: ClusterId(7), members: vec![a.clone()] };
        let url = Url::parse("http://127.0.0.1:1").unwrap();
        let initial = |cluster_id, id| InitialCluster { cluster_id, id, members: Vec::new() };

        let warning = cluster
            .check_bootstrap(&joiner(), &url, &initial(ClusterId(8), MemberId(0xb)))
            .unwrap()
            .unwrap();
        let command = "`etcdctl --endpoints=http://127.0.0.1:2 member add new --peer-urls=http://127.0.0.1:9`, then start \
                       it with --initial-cluster-state=existing --initial-cluster=a=http://127.0.0.1:1,new=http://127.0.0.1:9";
        assert!(warning.ends_with(command), "{warning}");

        // The member has already been added, so the hint omits `member add`.
        let mut added = cluster.clone();
        added.members.push(member(0xb, "", "http://127.0.0.1:9", ""));
        let warning = added
            .check_bootstrap(&joiner(), &url, &initial(ClusterId(8), MemberId(0xc)))
            .unwrap()
            .unwrap();
        assert!(warning.contains(", and start it with"), "{warning}");

        // An initial member of the same cluster that starts late is accepted.
        assert_eq!(
            added.check_bootstrap(&joiner(), &url, &initial(ClusterId(7), MemberId(0xb))),
            Ok(None)
        );

        // A member that has run before is rejected.
        let error = cluster
            .check_bootstrap(&joiner(), &url, &initial(ClusterId(7), MemberId(0xa)))
            .unwrap_err();
        assert!(error.starts_with("member a has already been bootstrapped"), "{error}");
    }

    #[test]
    fn members_are_matched_by_peer_urls() {
        let cluster = RemoteCluster {
            id: ClusterId(7),
            members: vec![
                member(0xa, "a", "http://127.0.0.1:1", "http://127.0.0.1:2"),
                member(0xb, "", "http://127.0.0.1:9", ""),
            ],
        };
        let ids =
            |text: &str| cluster.assign_ids(&joiner(), &config::parse_urls_map(text).unwrap());

        assert_eq!(ids("other=http://127.0.0.1:1,new=http://127.0.0.1:9"), Ok(MemberId(0xb)));
        assert_eq!(ids("new=http://127.0.0.1:1,other=http://127.0.0.1:9"), Ok(MemberId(0xa)));

        let error = ids("new=http://127.0.0.1:9").unwrap_err();
        assert!(error.contains("RemovedMemberIDs:[]}: member count is unequal"), "{error}");

        let error = ids("a=http://127.0.0.1:1,new=http://127.0.0.1:8").unwrap_err();
        let text = "no match found for existing member (b, [http://127.0.0.1:9]), last resolver error (resolved urls: \
                    \"http://127.0.0.1:9\" != \"http://127.0.0.1:";
        assert!(error.contains(text), "{error}");
    }
}
