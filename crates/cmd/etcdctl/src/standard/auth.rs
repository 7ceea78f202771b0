//! The `auth`, `user` and `role` commands.
//!
//! As in Go's etcdctl, only the `auth` commands have a timeout by default. Scripts rely on the
//! others to wait for a cluster that is still starting.

use crate::output::Output;
use crate::session::globals::Ctl;
use crate::standard::exact_args;
use crate::standard::kv::rpc_error;
use api::pb::authpb::{Permission, UserAddOptions, permission::Type};
use api::pb::etcdserverpb as pb;
use bytes::Bytes;
use cli::{Call, Exit, Flag, Kind, Parsed, print_line, prompt};
use client::prefix_end;

/// Flags of `user add`.
pub static USER_ADD_FLAGS: &[Flag] = &[
    Flag::new(
        "interactive",
        Kind::Bool,
        "true",
        "Prompt for the password on the terminal; if false, read it from stdin",
    ),
    Flag::new(
        "new-user-password",
        Kind::Text,
        "",
        "Supply password from the command line flag (visible in the process list)",
    ),
    Flag::switch("no-password", "Create a user without password (CN based auth only)"),
];
/// Flags of `user get`.
pub static USER_GET_FLAGS: &[Flag] =
    &[Flag::switch("detail", "Show permissions of roles granted to the user")];
/// Flags of `user passwd`.
pub static USER_PASSWD_FLAGS: &[Flag] = &[Flag::new(
    "interactive",
    Kind::Bool,
    "true",
    "Prompt for the password on the terminal; if false, read it from stdin",
)];
/// Flags of `role grant-permission` and `role revoke-permission`.
pub static PERMISSION_FLAGS: &[Flag] = &[
    Flag::switch("prefix", "grant or revoke a prefix permission"),
    Flag::switch(
        "from-key",
        "include keys that are greater than or equal to the given key using byte compare",
    ),
];

/// Name of the superuser and of the role that has all permissions.
const ROOT: &str = "root";
/// The range end that means "no upper bound". It is also the smallest possible key.
const OPEN_END: &[u8] = &[0];

fn print_success(ctl: &Ctl, line: String, header: Option<pb::ResponseHeader>) -> Result<(), Exit> {
    ctl.display.print(Output::AuthChange(&line, header))
}

/// Runs `auth enable`. Grants the root role to the root user first if necessary.
pub fn enable(call: &mut Call) -> Result<(), Exit> {
    let [] = exact_args(call, "auth enable command does not accept any arguments")?;

    let ctl = Ctl::open(call)?;
    let client = ctl.timed();
    let enabled = ctl.block_on(async {
        match client.send(pb::AuthEnableRequest {}).await {
            Err(e) if e.is(&api::Error::RootRoleNotExist) => {}
            response => return response.map(drop),
        }

        // The root user lacks the root role. Create the role, grant it, and try again.
        match client.send(pb::AuthRoleAddRequest { name: ROOT.into() }).await {
            Err(e) if !e.is(&api::Error::RoleAlreadyExist) => return Err(e),
            _ => {}
        }
        client.send(pb::AuthUserGrantRoleRequest { user: ROOT.into(), role: ROOT.into() }).await?;
        client.send(pb::AuthEnableRequest {}).await.map(drop)
    });

    enabled.map_err(rpc_error)?;
    print_line("Authentication Enabled")
}

/// Runs `auth disable`.
pub fn disable(call: &mut Call) -> Result<(), Exit> {
    let [] = exact_args(call, "auth disable command does not accept any arguments")?;
    let ctl = Ctl::open(call)?;
    ctl.block_on(ctl.timed().send(pb::AuthDisableRequest {})).map_err(rpc_error)?;
    print_line("Authentication Disabled")
}

/// Runs `auth status`.
pub fn status(call: &mut Call) -> Result<(), Exit> {
    let [] = exact_args(call, "auth status command does not accept any arguments")?;
    let ctl = Ctl::open(call)?;
    let response = ctl.block_on(ctl.timed().send(pb::AuthStatusRequest {})).map_err(rpc_error)?;
    ctl.display.print(Output::AuthStatus(&response))
}

/// Reads a new password, either by prompting twice or as one line from standard input.
fn new_password(flags: &Parsed, user: &str) -> Result<String, Exit> {
    if flags.is_true("interactive") {
        prompt::new_password(user)
    } else {
        prompt::read_new_password(cli::Stdin)
    }
}

/// Returns the name and password for `user add`. The password is `None` with `--no-password`.
fn new_user(flags: &Parsed, arg: String) -> Result<(String, Option<String>), Exit> {
    if flags.is_true("no-password") {
        return Ok((arg, None));
    }

    let from_flag = flags.text("new-user-password");
    if !from_flag.is_empty() {
        return Ok((arg, Some(from_flag.to_owned())));
    }

    match arg.split_once(':') {
        Some(("", _)) => Err(Exit::arguments("empty user name is not allowed")),
        Some((name, password)) => {
            let password = prompt::check_new_password(password.to_owned())?;
            Ok((name.to_owned(), Some(password)))
        }
        None => {
            let password = new_password(flags, &arg)?;
            Ok((arg, Some(password)))
        }
    }
}

/// Runs `user add NAME[:PASSWORD]`.
pub fn user_add(call: &mut Call) -> Result<(), Exit> {
    let [arg] = exact_args(call, "user add command requires user name as its argument")?;
    let (name, password) = new_user(&call.parsed, arg)?;

    let ctl = Ctl::open(call)?;
    let request = pb::AuthUserAddRequest {
        name: name.clone(),
        options: Some(UserAddOptions { no_password: password.is_none() }),
        password: password.unwrap_or_default(),
        ..Default::default()
    };

    let response = ctl.block_on(ctl.timed_if_set().send(request)).map_err(rpc_error)?;
    print_success(&ctl, format!("User {name} created"), response.header)
}

/// Runs `user delete NAME`.
pub fn user_delete(call: &mut Call) -> Result<(), Exit> {
    let [name] = exact_args(call, "user delete command requires user name as its argument")?;

    let ctl = Ctl::open(call)?;
    let request = pb::AuthUserDeleteRequest { name: name.clone() };
    let response = ctl.block_on(ctl.timed_if_set().send(request)).map_err(rpc_error)?;
    print_success(&ctl, format!("User {name} deleted"), response.header)
}

/// Runs `user get NAME`.
pub fn user_get(call: &mut Call) -> Result<(), Exit> {
    let [name] = exact_args(call, "user get command requires user name as its argument")?;
    let detail = call.parsed.is_true("detail");

    let ctl = Ctl::open(call)?;
    let client = ctl.timed_if_set();
    let request = pb::AuthUserGetRequest { name: name.clone() };
    let user = ctl.block_on(client.send(request)).map_err(rpc_error)?;
    if !detail {
        return ctl.display.print(Output::User(&name, &user));
    }

    print_line(format!("User: {name}"))?;
    for role in &user.roles {
        print_line("")?;
        let request = pb::AuthRoleGetRequest { role: role.clone() };
        let response = ctl.block_on(client.send(request)).map_err(rpc_error)?;
        ctl.display.print(Output::Role(role, &response))?;
    }
    Ok(())
}

/// Runs `user list`.
pub fn user_list(call: &mut Call) -> Result<(), Exit> {
    let [] = exact_args(call, "user list command requires no arguments")?;
    let ctl = Ctl::open(call)?;
    let response =
        ctl.block_on(ctl.timed_if_set().send(pb::AuthUserListRequest {})).map_err(rpc_error)?;
    ctl.display.print(Output::Users(&response))
}

/// Runs `user passwd NAME`.
pub fn user_passwd(call: &mut Call) -> Result<(), Exit> {
    let [name] = exact_args(call, "user passwd command requires user name as its argument")?;
    let password = new_password(&call.parsed, &name)?;

    let ctl = Ctl::open(call)?;
    let request = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
    let response = ctl.block_on(ctl.timed_if_set().send(request)).map_err(rpc_error)?;
    print_success(&ctl, "Password updated".into(), response.header)
}

/// Runs `user grant-role NAME ROLE`.
pub fn user_grant_role(call: &mut Call) -> Result<(), Exit> {
    let [user, role] =
        exact_args(call, "user grant command requires user name and role name as its argument")?;

    let ctl = Ctl::open(call)?;
    let line = format!("Role {role} is granted to user {user}");
    let request = pb::AuthUserGrantRoleRequest { user, role };
    let response = ctl.block_on(ctl.timed_if_set().send(request)).map_err(rpc_error)?;
    print_success(&ctl, line, response.header)
}

/// Runs `user revoke-role NAME ROLE`.
pub fn user_revoke_role(call: &mut Call) -> Result<(), Exit> {
    let [name, role] =
        exact_args(call, "user revoke-role requires user name and role name as its argument")?;

    let ctl = Ctl::open(call)?;
    let line = format!("Role {role} is revoked from user {name}");
    let request = pb::AuthUserRevokeRoleRequest { name, role };
    let response = ctl.block_on(ctl.timed_if_set().send(request)).map_err(rpc_error)?;
    print_success(&ctl, line, response.header)
}

/// Runs `role add NAME`.
pub fn role_add(call: &mut Call) -> Result<(), Exit> {
    let [name] = exact_args(call, "role add command requires role name as its argument")?;

    let ctl = Ctl::open(call)?;
    let request = pb::AuthRoleAddRequest { name: name.clone() };
    let response = ctl.block_on(ctl.timed_if_set().send(request)).map_err(rpc_error)?;
    print_success(&ctl, format!("Role {name} created"), response.header)
}

/// Runs `role delete NAME`.
pub fn role_delete(call: &mut Call) -> Result<(), Exit> {
    let [role] = exact_args(call, "role delete command requires role name as its argument")?;

    let ctl = Ctl::open(call)?;
    let request = pb::AuthRoleDeleteRequest { role: role.clone() };
    let response = ctl.block_on(ctl.timed_if_set().send(request)).map_err(rpc_error)?;
    print_success(&ctl, format!("Role {role} deleted"), response.header)
}

/// Runs `role get NAME`.
pub fn role_get(call: &mut Call) -> Result<(), Exit> {
    let [role] = exact_args(call, "role get command requires role name as its argument")?;

    let ctl = Ctl::open(call)?;
    let request = pb::AuthRoleGetRequest { role: role.clone() };
    let response = ctl.block_on(ctl.timed_if_set().send(request)).map_err(rpc_error)?;
    ctl.display.print(Output::Role(&role, &response))
}

/// Runs `role list`.
pub fn role_list(call: &mut Call) -> Result<(), Exit> {
    let [] = exact_args(call, "role list command requires no arguments")?;
    let ctl = Ctl::open(call)?;
    let response =
        ctl.block_on(ctl.timed_if_set().send(pb::AuthRoleListRequest {})).map_err(rpc_error)?;
    ctl.display.print(Output::Roles(&response))
}

fn permission_type(arg: &str) -> Result<Type, Exit> {
    Type::from_str_name(&arg.to_uppercase())
        .ok_or_else(|| Exit::arguments(format!("invalid permission type: {arg}")))
}

/// Returns the key and range end of a permission from the arguments starting at index `at`. An
/// empty key means the smallest key.
fn permission_range(flags: &Parsed, at: usize) -> Result<(Bytes, Bytes), Exit> {
    let is_prefix = flags.is_true("prefix");
    let is_from_key = flags.is_true("from-key");
    if is_prefix && is_from_key {
        return Err(Exit::arguments("--from-key and --prefix flags are mutually exclusive"));
    }

    flags.refuse_args_after(at + 2)?;

    let arg = |index: usize| flags.args.get(index).map(|arg| Bytes::copy_from_slice(arg));
    let key = arg(at).unwrap_or_default();
    if key.is_empty() {
        // Go drops an end key here, so that `"$UNSET" /app --prefix` grants every key.
        flags.refuse_args_after(at + 1)?;
        let end = if is_prefix || is_from_key { OPEN_END } else { b"" };
        return Ok((Bytes::from_static(OPEN_END), Bytes::from_static(end)));
    }

    let end = arg(at + 1);
    let open = Bytes::from_static(OPEN_END);

    match end {
        Some(_) if is_prefix => {
            Err(Exit::arguments("unexpected endkey argument with --prefix flag"))
        }
        Some(_) if is_from_key => {
            Err(Exit::arguments("unexpected endkey argument with --from-key flag"))
        }
        Some(end) => Ok((key, end)),
        None if is_prefix => Ok((key.clone(), prefix_end(&key))),
        None if is_from_key => Ok((key, open)),
        None => Ok((key, Bytes::new())),
    }
}

/// Runs `role grant-permission ROLE TYPE KEY [END]`.
pub fn role_grant_permission(call: &mut Call) -> Result<(), Exit> {
    if call.args().len() < 3 {
        let text = "role grant command requires role name, permission type, and key [endkey] as \
                    its argument";
        return Err(Exit::arguments(text));
    }

    let perm_type = permission_type(&call.arg(1))?;
    let (key, range_end) = permission_range(&call.parsed, 2)?;
    let role = call.arg(0).to_string();

    let ctl = Ctl::open(call)?;
    let perm = Permission { perm_type: perm_type as i32, key, range_end };
    let request = pb::AuthRoleGrantPermissionRequest { name: role.clone(), perm: Some(perm) };
    let response = ctl.block_on(ctl.timed_if_set().send(request)).map_err(rpc_error)?;
    print_success(&ctl, format!("Role {role} updated"), response.header)
}

/// Runs `role revoke-permission ROLE KEY [END]`.
pub fn role_revoke_permission(call: &mut Call) -> Result<(), Exit> {
    if call.args().len() < 2 {
        let text =
            "role revoke-permission command requires role name and key [endkey] as its argument";
        return Err(Exit::arguments(text));
    }

    let (key, range_end) = permission_range(&call.parsed, 1)?;
    let role = call.arg(0).to_string();
    let key_arg = call.arg(1).to_string();
    let ctl = Ctl::open(call)?;

    let target = match &range_end[..] {
        b"" => format!("key {key_arg}"),
        OPEN_END => format!("range [{key_arg}, <open ended>"),
        end => format!("range [{key_arg}, {})", String::from_utf8_lossy(end)),
    };
    let line = format!("Permission of {target} is revoked from role {role}");

    let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
    let response = ctl.block_on(ctl.timed_if_set().send(request)).map_err(rpc_error)?;
    print_success(&ctl, line, response.header)
}
