//! Request builders for leases, membership, maintenance, users and roles.

use crate::kv::copy;
use crate::{Access, Client, KeyRange, Request};
use api::pb::{authpb::Permission, etcdserverpb as pb};
use bytes::Bytes;

impl Client {
    /// Creates a lease that expires after `ttl` seconds unless it is [kept
    /// alive](Self::keep_alive).
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// assert_eq!(client.lease_grant(60).await?.ttl, 60);
    /// # Ok(()) });
    /// ```
    pub fn lease_grant(&self, ttl: i64) -> Request<pb::LeaseGrantRequest> {
        self.build(pb::LeaseGrantRequest { ttl, id: 0 })
    }

    /// Revokes a lease and deletes its keys.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let lease = client.lease_grant(60).await?.id;
    /// client.put("a", "1").lease(lease).await?;
    /// client.lease_revoke(lease).await?;
    /// assert_eq!(client.get("a").await?.count, 0);
    /// # Ok(()) });
    /// ```
    pub fn lease_revoke(&self, id: i64) -> Request<pb::LeaseRevokeRequest> {
        self.build(pb::LeaseRevokeRequest { id })
    }

    /// Returns a lease's remaining seconds, which are -1 if it does not exist.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// assert_eq!(client.lease_time_to_live(7).await?.ttl, -1);
    /// # Ok(()) });
    /// ```
    pub fn lease_time_to_live(&self, id: i64) -> Request<pb::LeaseTimeToLiveRequest> {
        self.build(pb::LeaseTimeToLiveRequest { id, keys: false })
    }

    /// Lists the IDs of all leases.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let lease = client.lease_grant(60).await?.id;
    /// assert_eq!(client.lease_list().await?.leases[0].id, lease);
    /// # Ok(()) });
    /// ```
    pub fn lease_list(&self) -> Request<pb::LeaseLeasesRequest> {
        self.build(pb::LeaseLeasesRequest {})
    }

    /// Lists the members of the cluster.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// assert_eq!(client.member_list().await?.members.len(), 1);
    /// # Ok(()) });
    /// ```
    pub fn member_list(&self) -> Request<pb::MemberListRequest> {
        self.build(pb::MemberListRequest { linearizable: true })
    }

    /// Adds a member. A voter counts toward the quorum before it starts, so prefer a learner.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let added = client.member_add(["http://127.0.0.1:1"]).learner().await?;
    /// assert_eq!(added.members.len(), 2);
    /// # Ok(()) });
    /// ```
    pub fn member_add(
        &self,
        peer_urls: impl IntoIterator<Item = impl Into<String>>,
    ) -> Request<pb::MemberAddRequest> {
        self.build(pb::MemberAddRequest {
            peer_ur_ls: peer_urls.into_iter().map(Into::into).collect(),
            is_learner: false,
        })
    }

    /// Removes a member.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # let added = client.member_add(["http://127.0.0.1:1"]).learner().await?.member.unwrap();
    /// assert_eq!(client.member_remove(added.id).await?.members.len(), 1);
    /// # Ok(()) });
    /// ```
    pub fn member_remove(&self, id: u64) -> Request<pb::MemberRemoveRequest> {
        self.build(pb::MemberRemoveRequest { id })
    }

    /// Changes a member's peer URLs.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # let added = client.member_add(["http://127.0.0.1:1"]).learner().await?.member.unwrap();
    /// let members = client.member_update(added.id, ["http://127.0.0.1:2"]).await?.members;
    /// assert!(members.iter().any(|member| member.peer_ur_ls == ["http://127.0.0.1:2"]));
    /// # Ok(()) });
    /// ```
    pub fn member_update(
        &self,
        id: u64,
        peer_urls: impl IntoIterator<Item = impl Into<String>>,
    ) -> Request<pb::MemberUpdateRequest> {
        self.build(pb::MemberUpdateRequest {
            id,
            peer_ur_ls: peer_urls.into_iter().map(Into::into).collect(),
        })
    }

    /// Promotes a learner to a voter. This fails until the learner has caught up.
    ///
    /// A follower forwards the request, and can report `no leader` although it has succeeded. Check
    /// the member list after any error.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let added = client.member_add(["http://127.0.0.1:1"]).learner().await?.member.unwrap();
    /// assert!(client.member_promote(added.id).await.is_err());
    /// # Ok(()) });
    /// ```
    pub fn member_promote(&self, id: u64) -> Request<pb::MemberPromoteRequest> {
        self.build(pb::MemberPromoteRequest { id })
    }

    /// Returns the status of one member. Select it with [`Client::with_endpoint`].
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// assert!(client.status().await?.db_size > 0);
    /// # Ok(()) });
    /// ```
    pub fn status(&self) -> Request<pb::StatusRequest> {
        self.build(pb::StatusRequest {})
    }

    /// Rewrites one member's database without its free space.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// for endpoint in client.endpoints() {
    ///     client.with_endpoint(endpoint).defragment().await?;
    /// }
    /// # Ok(()) });
    /// ```
    pub fn defragment(&self) -> Request<pb::DefragmentRequest> {
        self.build(pb::DefragmentRequest {})
    }

    /// Hashes one member's history up to `revision`, or all of it for 0.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let before = client.hash_kv(0).await?.hash;
    /// client.put("a", "1").await?;
    /// assert_ne!(client.hash_kv(0).await?.hash, before);
    /// # Ok(()) });
    /// ```
    pub fn hash_kv(&self, revision: i64) -> Request<pb::HashKvRequest> {
        self.build(pb::HashKvRequest { revision })
    }

    /// Transfers leadership to a voter. The request must go to the leader.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # let target = client.status().await?.leader;
    /// client.move_leader(target).await?;
    /// assert_eq!(client.status().await?.leader, target);
    /// # Ok(()) });
    /// ```
    pub fn move_leader(&self, target_id: u64) -> Request<pb::MoveLeaderRequest> {
        self.build(pb::MoveLeaderRequest { target_id })
    }

    /// Lists the active alarms.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// assert!(client.alarm_list().await?.alarms.is_empty());
    /// # Ok(()) });
    /// ```
    pub fn alarm_list(&self) -> Request<pb::AlarmRequest> {
        self.build(pb::AlarmRequest::default())
    }

    /// Clears an alarm.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # client.alarm_list().with(|r| (r.action, r.member_id, r.alarm) = (1, 7, 1)).await?;
    /// for alarm in client.alarm_list().await?.alarms {
    ///     client.alarm_disarm(alarm).await?;
    /// }
    /// assert!(client.alarm_list().await?.alarms.is_empty());
    /// # Ok(()) });
    /// ```
    pub fn alarm_disarm(&self, alarm: pb::AlarmMember) -> Request<pb::AlarmRequest> {
        self.build(pb::AlarmRequest {
            action: pb::alarm_request::AlarmAction::Deactivate.into(),
            member_id: alarm.member_id,
            alarm: alarm.alarm,
        })
    }

    /// Enables authentication. The user `root` must exist and have the role `root`.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// client.user_add("root", "secret").await?;
    /// client.user_grant_role("root", "root").await?;
    /// client.auth_enable().await?;
    /// assert!(client.get("a").await.is_err());
    /// # Ok(()) });
    /// ```
    pub fn auth_enable(&self) -> Request<pb::AuthEnableRequest> {
        self.build(pb::AuthEnableRequest {})
    }

    /// Disables authentication.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # use oxetcd_client::{Client, Config};
    /// # client.user_add("root", "secret").await?;
    /// # client.user_grant_role("root", "root").await?;
    /// # client.auth_enable().await?;
    /// let user = Some(("root".into(), "secret".into()));
    /// let root = Client::connect(Config { user, ..Config::new(client.endpoints()) }).await?;
    /// root.auth_disable().await?;
    /// assert!(client.get("a").await.is_ok());
    /// # Ok(()) });
    /// ```
    pub fn auth_disable(&self) -> Request<pb::AuthDisableRequest> {
        self.build(pb::AuthDisableRequest {})
    }

    /// Returns whether authentication is enabled.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// assert!(!client.auth_status().await?.enabled);
    /// # Ok(()) });
    /// ```
    pub fn auth_status(&self) -> Request<pb::AuthStatusRequest> {
        self.build(pb::AuthStatusRequest {})
    }

    /// Adds a user. The password may have up to 72 bytes.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// client.user_add("alice", "secret").await?;
    /// assert!(client.user_add("alice", "again").await.is_err());
    /// # Ok(()) });
    /// ```
    pub fn user_add(&self, name: &str, password: &str) -> Request<pb::AuthUserAddRequest> {
        self.build(pb::AuthUserAddRequest {
            name: name.into(),
            password: password.into(),
            ..Default::default()
        })
    }

    /// Returns the roles of a user.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// client.user_add("alice", "secret").await?;
    /// assert!(client.user_get("alice").await?.roles.is_empty());
    /// # Ok(()) });
    /// ```
    pub fn user_get(&self, name: &str) -> Request<pb::AuthUserGetRequest> {
        self.build(pb::AuthUserGetRequest { name: name.into() })
    }

    /// Lists all users.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// client.user_add("alice", "secret").await?;
    /// assert_eq!(client.user_list().await?.users, ["alice"]);
    /// # Ok(()) });
    /// ```
    pub fn user_list(&self) -> Request<pb::AuthUserListRequest> {
        self.build(pb::AuthUserListRequest {})
    }

    /// Deletes a user.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # client.user_add("alice", "secret").await?;
    /// client.user_delete("alice").await?;
    /// assert!(client.user_get("alice").await.is_err());
    /// # Ok(()) });
    /// ```
    pub fn user_delete(&self, name: &str) -> Request<pb::AuthUserDeleteRequest> {
        self.build(pb::AuthUserDeleteRequest { name: name.into() })
    }

    /// Changes a user's password and invalidates the user's tokens.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # client.user_add("alice", "secret").await?;
    /// client.user_change_password("alice", "another secret").await?;
    /// # Ok(()) });
    /// ```
    pub fn user_change_password(
        &self,
        name: &str,
        password: &str,
    ) -> Request<pb::AuthUserChangePasswordRequest> {
        self.build(pb::AuthUserChangePasswordRequest {
            name: name.into(),
            password: password.into(),
            ..Default::default()
        })
    }

    /// Grants a role to a user.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # client.user_add("alice", "secret").await?;
    /// # client.role_add("reader").await?;
    /// client.user_grant_role("alice", "reader").await?;
    /// assert_eq!(client.user_get("alice").await?.roles, ["reader"]);
    /// # Ok(()) });
    /// ```
    pub fn user_grant_role(&self, user: &str, role: &str) -> Request<pb::AuthUserGrantRoleRequest> {
        self.build(pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() })
    }

    /// Revokes a role from a user.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # client.user_add("alice", "secret").await?;
    /// # client.user_grant_role("alice", "root").await?;
    /// client.user_revoke_role("alice", "root").await?;
    /// assert!(client.user_get("alice").await?.roles.is_empty());
    /// # Ok(()) });
    /// ```
    pub fn user_revoke_role(
        &self,
        user: &str,
        role: &str,
    ) -> Request<pb::AuthUserRevokeRoleRequest> {
        self.build(pb::AuthUserRevokeRoleRequest { name: user.into(), role: role.into() })
    }

    /// Adds a role without permissions.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// client.role_add("reader").await?;
    /// assert!(client.role_add("reader").await.is_err());
    /// # Ok(()) });
    /// ```
    pub fn role_add(&self, name: &str) -> Request<pb::AuthRoleAddRequest> {
        self.build(pb::AuthRoleAddRequest { name: name.into() })
    }

    /// Returns the permissions of a role.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// client.role_add("reader").await?;
    /// assert!(client.role_get("reader").await?.perm.is_empty());
    /// # Ok(()) });
    /// ```
    pub fn role_get(&self, name: &str) -> Request<pb::AuthRoleGetRequest> {
        self.build(pb::AuthRoleGetRequest { role: name.into() })
    }

    /// Lists all roles.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// client.role_add("reader").await?;
    /// assert_eq!(client.role_list().await?.roles, ["reader"]);
    /// # Ok(()) });
    /// ```
    pub fn role_list(&self) -> Request<pb::AuthRoleListRequest> {
        self.build(pb::AuthRoleListRequest {})
    }

    /// Deletes a role, and revokes it from its users.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # client.role_add("reader").await?;
    /// client.role_delete("reader").await?;
    /// assert!(client.role_get("reader").await.is_err());
    /// # Ok(()) });
    /// ```
    pub fn role_delete(&self, name: &str) -> Request<pb::AuthRoleDeleteRequest> {
        self.build(pb::AuthRoleDeleteRequest { role: name.into() })
    }

    /// Gives a role access to a key or a range of keys.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # client.role_add("reader").await?;
    /// client.role_grant_permission("reader", oxetcd_client::Access::Read, "app/").prefix().await?;
    /// assert_eq!(client.role_get("reader").await?.perm[0].range_end, "app0");
    /// # Ok(()) });
    /// ```
    pub fn role_grant_permission(
        &self,
        role: &str,
        access: Access,
        key: impl AsRef<[u8]>,
    ) -> Request<pb::AuthRoleGrantPermissionRequest> {
        self.build(pb::AuthRoleGrantPermissionRequest {
            name: role.into(),
            perm: Some(Permission {
                perm_type: access.into(),
                key: copy(key),
                range_end: Bytes::new(),
            }),
        })
    }

    /// Revokes a permission. The key or range must be exactly the granted one.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// # client.role_add("reader").await?;
    /// client.role_grant_permission("reader", oxetcd_client::Access::Read, "app/").prefix().await?;
    /// client.role_revoke_permission("reader", "app/").prefix().await?;
    /// assert!(client.role_get("reader").await?.perm.is_empty());
    /// # Ok(()) });
    /// ```
    pub fn role_revoke_permission(
        &self,
        role: &str,
        key: impl AsRef<[u8]>,
    ) -> Request<pb::AuthRoleRevokePermissionRequest> {
        self.build(pb::AuthRoleRevokePermissionRequest {
            role: role.into(),
            key: copy(key),
            range_end: Bytes::new(),
        })
    }
}

impl Request<pb::LeaseTimeToLiveRequest> {
    /// Also returns the lease's keys. A namespaced client sees only those in its namespace.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let lease = client.lease_grant(60).await?.id;
    /// client.put("a", "1").lease(lease).await?;
    /// assert_eq!(client.lease_time_to_live(lease).keys().await?.keys, ["a"]);
    /// # Ok(()) });
    /// ```
    pub fn keys(self) -> Self {
        self.with(|request| request.keys = true)
    }
}

impl Request<pb::MemberAddRequest> {
    /// Adds the member as a learner, which receives the data but does not vote.
    ///
    /// ```
    /// # oxetcd_server::doctest(async |client| {
    /// let added = client.member_add(["http://127.0.0.1:1"]).learner().await?.member.unwrap();
    /// assert!(added.is_learner);
    /// # Ok(()) });
    /// ```
    pub fn learner(self) -> Self {
        self.with(|request| request.is_learner = true)
    }
}

impl KeyRange for pb::AuthRoleGrantPermissionRequest {
    fn bounds(&mut self) -> (&mut Bytes, &mut Bytes) {
        let permission = self.perm.get_or_insert_default();
        (&mut permission.key, &mut permission.range_end)
    }
}
