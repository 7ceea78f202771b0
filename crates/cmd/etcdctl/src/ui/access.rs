//! The console's lists of leases, users and roles.

use super::action::{Decimal, base64};
use client::{Access, Client, Error, prefix_end};
use futures_util::future::try_join_all;
use serde_json::{Value, json};

/// Number of entries in a page. Each takes a request of its own.
const PAGE: usize = 50;
/// Number of keys that are listed for a lease.
const LEASE_KEYS: usize = 5;

/// Returns the page of `all` that starts at `from`. `describe` returns `None` for an entry that no
/// longer exists.
async fn page<T: Ord + ToString, F: Future<Output = Result<Option<Value>, Error>>>(
    mut all: Vec<T>,
    from: Option<T>,
    describe: impl Fn(T) -> F,
) -> Result<Value, Error> {
    all.sort();
    let total = all.len();

    all.retain(|entry| Some(entry) >= from.as_ref());
    let next = all.get(PAGE).map(T::to_string);

    let items = try_join_all(all.into_iter().take(PAGE).map(describe)).await?;
    let items = Vec::from_iter(items.into_iter().flatten());
    Ok(json!({"items": items, "next": next, "total": total}))
}

pub async fn leases(client: &Client, from: Option<Decimal>) -> Result<Value, Error> {
    let ids = client.lease_list().await?.leases.iter().map(|lease| lease.id).collect();
    let describe = |id| async move {
        let lease = client.lease_time_to_live(id).keys().await?;
        let described = json!({
            "id": format!("{id:016x}"),
            "ttl": lease.ttl,
            "grantedTtl": lease.granted_ttl,
            "keys": Vec::from_iter(lease.keys.iter().take(LEASE_KEYS).map(base64)),
            "keyCount": lease.keys.len(),
        });
        Ok((lease.ttl >= 0).then_some(described))
    };

    page(ids, from.map(|Decimal(id)| id), describe).await
}

pub async fn users(client: &Client, from: Option<String>) -> Result<Value, Error> {
    let describe = |name: String| async move {
        let roles = client.user_get(&name).await?.roles;
        Ok(Some(json!({"name": name, "roles": roles})))
    };

    let names = client.user_list().await?.users;
    let mut page = page(names, from, describe).await?;
    page["enabled"] = client.auth_status().await?.enabled.into();
    Ok(page)
}

pub async fn roles(client: &Client, from: Option<String>) -> Result<Value, Error> {
    let describe = |name: String| async move {
        let role = client.role_get(&name).await?;
        let permissions = role.perm.into_iter().map(|permission| {
            json!({
                "access": match permission.perm_type() {
                    Access::Read => "read",
                    Access::Write => "write",
                    Access::Readwrite => "read and write",
                },
                "key": base64(&permission.key),
                "end": base64(&permission.range_end),
                "isPrefix": permission.range_end == prefix_end(&permission.key),
            })
        });
        Ok(Some(json!({"name": name, "permissions": Vec::from_iter(permissions)})))
    };

    let names = client.role_list().await?.roles;
    page(names, from, describe).await
}
