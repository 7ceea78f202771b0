//! Generates auth requests and the credentials that clients use.

use super::{Generator, Op};
use crate::model::{Auth, PASSWORDS};
use api::pb::authpb::{Permission, UserAddOptions};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use member::access::{Client, User};
use member::{Principal, Request};
use std::sync::Arc;

const USERS: [&str; 4] = ["root", "alice", "bob", "carol"];
const ROLES: [&str; 4] = ["root", "low", "high", "some"];

/// Valid `(key, range_end)` pairs for role permissions. Start keys are unique, because Go etcd's
/// handling of permissions that share a start key depends on its sort algorithm.
const RANGES: [(&str, &str); 9] = [
    ("\0", "\0"),
    ("k00", "k04"),
    ("k02", "k06"),
    ("k04", "k08"),
    ("k05", ""),
    ("k06", "\0"),
    ("k08", "k11"),
    ("k10", ""),
    ("k11", "\0"),
];
/// Permission ranges that the server must reject.
const INVALID_RANGES: [(&str, &str); 3] = [("", "k04"), ("k05", "k05"), ("k07", "k01")];

/// Returns the root user, with credentials that are valid at every auth revision.
pub fn root() -> Principal {
    named("root")
}

/// Like [`root`], for any user.
pub fn named(name: &str) -> Principal {
    client(Ok(User { name: name.into(), revision: None, login_revision: None }))
}

fn client(user: Result<User, api::Error>) -> Principal {
    Principal::Client(Arc::new(Client { user, token: None }))
}

/// Returns the caller's user name, or an empty string if the caller is unauthenticated.
pub fn user_name(principal: &Principal) -> &str {
    match principal {
        Principal::Client(client) => client.user.as_ref().map_or("", |user| &user.name),
        Principal::Member => "root",
        Principal::Anonymous => "",
    }
}

impl Generator<'_> {
    /// Generates the credentials for a request.
    pub fn principal(&mut self) -> Principal {
        let auth_revision = self.model.auth.revision;

        match self.rng.below(40) {
            0 => Principal::Anonymous,
            1 => client(Err(api::Error::InvalidAuthToken)),
            2..=15 => root(),
            choice => {
                let name = self.one_of(&USERS);
                let revision = match choice {
                    // Simulate a JWT with an old or the latest auth revision. The latest may be
                    // ahead of the receiving member.
                    16..=18 => {
                        let behind = 1 + self.rng.below(3);
                        Some(auth_revision.saturating_sub(behind).max(1))
                    }
                    19..=25 => Some(auth_revision),
                    _ => None,
                };
                client(Ok(User { name, revision, login_revision: None }))
            }
        }
    }

    fn one_of(&mut self, all: &[&str]) -> String {
        all[self.rng.below(all.len() as u64) as usize].to_owned()
    }

    /// Generates an auth request and its caller, preferring requests that complete the auth setup.
    pub fn auth_op(&mut self) -> (Op, Principal) {
        let setup = if self.rng.one_in(3) { None } else { self.next_setup_request() };
        let request = setup.unwrap_or_else(|| self.auth_request());
        let principal = if self.rng.one_in(4) { self.principal() } else { root() };
        (Op::Auth(Box::new(request)), principal)
    }

    /// Returns the next request needed to set up users with different permissions and enable auth,
    /// or `None` if setup is complete.
    pub fn next_setup_request(&mut self) -> Option<Request> {
        let auth: &Auth = &self.model.auth;

        let missing_user = USERS.iter().find(|name| !auth.users.contains_key(**name));
        if let Some(&name) = missing_user {
            return Some(self.add_user(name.to_owned()));
        }

        let missing_role = ROLES[1..].iter().find(|name| !auth.roles.contains_key(**name));
        if let Some(&name) = missing_role {
            return Some(Request::RoleAdd(pb::AuthRoleAddRequest { name: name.to_owned() }));
        }

        let incomplete_role =
            auth.roles.iter().find(|(name, granted)| *name != "root" && granted.len() < 2);
        if let Some((name, _)) = incomplete_role {
            return Some(self.grant(name.clone()));
        }

        let roleless_user = auth.users.iter().find(|(_, user)| user.roles.is_empty());
        if let Some((name, _)) = roleless_user {
            let user = name.clone();
            let role = if user == "root" { "root".to_owned() } else { self.one_of(&ROLES[1..]) };
            return Some(Request::UserGrantRole(pb::AuthUserGrantRoleRequest { user, role }));
        }

        (!auth.enabled).then_some(Request::AuthEnable(pb::AuthEnableRequest {}))
    }

    fn add_user(&mut self, name: String) -> Request {
        let no_password = self.rng.one_in(4);
        let hashed_password = if no_password { String::new() } else { self.password() };
        let has_options = no_password || self.rng.one_in(2);
        let options = has_options.then_some(UserAddOptions { no_password });

        Request::UserAdd(pb::AuthUserAddRequest {
            name,
            password: String::new(),
            options,
            hashed_password,
        })
    }

    fn password(&mut self) -> String {
        let (encoded, _) = PASSWORDS[self.rng.below(PASSWORDS.len() as u64) as usize];
        encoded.to_owned()
    }

    fn range(&mut self) -> (Bytes, Bytes) {
        let ranges: &[(&str, &str)] = if self.rng.one_in(12) { &INVALID_RANGES } else { &RANGES };
        let (key, end) = ranges[self.rng.below(ranges.len() as u64) as usize];
        (Bytes::from_static(key.as_bytes()), Bytes::from_static(end.as_bytes()))
    }

    fn grant(&mut self, name: String) -> Request {
        let (key, range_end) = self.range();
        let perm_type = self.rng.below(3) as i32;
        let omits_permission = self.rng.one_in(20);

        let perm = (!omits_permission).then_some(Permission { perm_type, key, range_end });
        Request::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name, perm })
    }

    /// Generates an arbitrary auth request, occasionally with an empty user or role name.
    fn auth_request(&mut self) -> Request {
        let has_empty_names = self.rng.one_in(30);
        let mut name = self.one_of(&USERS);
        let mut role = self.one_of(&ROLES);
        if has_empty_names {
            name.clear();
            role.clear();
        }

        match self.rng.below(40) {
            0..=2 => self.add_user(name),
            3 => Request::UserDelete(pb::AuthUserDeleteRequest { name }),
            4..=5 => {
                let hashed_password = self.password();
                let password = String::new();
                Request::UserChangePassword(pb::AuthUserChangePasswordRequest {
                    name,
                    password,
                    hashed_password,
                })
            }
            6..=9 => Request::UserGrantRole(pb::AuthUserGrantRoleRequest { user: name, role }),
            10..=13 => Request::UserRevokeRole(pb::AuthUserRevokeRoleRequest { name, role }),
            14 => Request::RoleAdd(pb::AuthRoleAddRequest { name: role }),
            15 => Request::RoleDelete(pb::AuthRoleDeleteRequest { role }),
            16..=21 => self.grant(role),
            22..=25 => {
                let (key, range_end) = self.range();
                Request::RoleRevokePermission(pb::AuthRoleRevokePermissionRequest {
                    role,
                    key,
                    range_end,
                })
            }
            26..=27 => Request::AuthEnable(pb::AuthEnableRequest {}),
            28 => Request::AuthDisable(pb::AuthDisableRequest {}),
            29..=30 => Request::AuthStatus(pb::AuthStatusRequest {}),
            31..=32 => Request::UserGet(pb::AuthUserGetRequest { name }),
            33..=34 => Request::RoleGet(pb::AuthRoleGetRequest { role }),
            35 => Request::UserList(pb::AuthUserListRequest {}),
            36 => Request::RoleList(pb::AuthRoleListRequest {}),
            _ => {
                let simple_token = format!("token{}", self.serial);
                let password = String::new();
                Request::AssignToken(pb::InternalAuthenticateRequest {
                    name,
                    password,
                    simple_token,
                })
            }
        }
    }
}
