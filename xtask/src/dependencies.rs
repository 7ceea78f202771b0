//! Checks the dependencies in Cargo.lock: licenses must be compatible with Apache-2.0, sources must
//! be a registry, and no crate may be banned.

use serde_json::Value;
use std::collections::BTreeSet;
use std::process::Command;

/// SPDX IDs of the licenses that dependencies may have. All are permissive, and shipping `NOTICE`
/// and the source archive satisfies their terms.
const LICENSES: [&str; 9] = [
    "0BSD",
    "Apache-2.0",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "CDLA-Permissive-2.0",
    "ISC",
    "MIT",
    "Unicode-3.0",
    "Zlib",
];
/// Banned crates, each with the reason.
const BANNED: [(&str, &str); 4] = [
    ("openssl", "use rustls instead"),
    ("openssl-sys", "use rustls instead"),
    ("raft", "oxetcd has its own raft implementation (docs/decisions/0001); allowed only in tests"),
    ("serde_yaml", "unmaintained; use serde-saphyr"),
];
/// Banned crates that tests may still use as reference implementations.
const ORACLES: [&str; 1] = ["raft"];

/// Checks all dependencies and returns an error that lists every violation.
pub fn check() -> Result<(), Box<dyn std::error::Error>> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let output =
        Command::new(cargo).args(["metadata", "--format-version", "1", "--locked"]).output()?;
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned().into());
    }
    let metadata: Value = serde_json::from_slice(&output.stdout)?;
    let packages = metadata["packages"].as_array().ok_or("cargo metadata without packages")?;
    let built = non_dev_packages(&metadata);
    let violations: Vec<String> =
        packages.iter().filter_map(|p| check_package(p, &built).err()).collect();
    if violations.is_empty() {
        println!("{} packages passed the license, source and ban checks", packages.len());
        return Ok(());
    }
    Err(violations.join("\n").into())
}

/// Returns the IDs of all packages reachable from the workspace without dev-dependencies.
fn non_dev_packages(metadata: &Value) -> BTreeSet<&str> {
    let nodes = metadata["resolve"]["nodes"].as_array().map_or(&[][..], Vec::as_slice);
    let members = metadata["workspace_members"].as_array().map_or(&[][..], Vec::as_slice);
    let mut next: Vec<&str> = members.iter().filter_map(Value::as_str).collect();
    let mut built = BTreeSet::new();
    while let Some(id) = next.pop() {
        if built.insert(id) {
            let node = nodes.iter().find(|n| n["id"] == id);
            let deps = node.and_then(|n| n["deps"].as_array()).map_or(&[][..], Vec::as_slice);
            next.extend(
                deps.iter().filter(|d| !only_for_tests(d)).filter_map(|d| d["pkg"].as_str()),
            );
        }
    }
    built
}

fn only_for_tests(dependency: &Value) -> bool {
    let kinds = dependency["dep_kinds"].as_array().map_or(&[][..], Vec::as_slice);
    !kinds.is_empty() && kinds.iter().all(|k| k["kind"] == "dev")
}

fn check_package(package: &Value, built: &BTreeSet<&str>) -> Result<(), String> {
    let name = package["name"].as_str().unwrap_or_default();
    let label = format!("{name} {}", package["version"].as_str().unwrap_or_default());
    let source = package["source"].as_str();
    if source.is_some_and(|s| !s.starts_with("registry+")) {
        return Err(format!(
            "{label}: comes from {}, not from the registry",
            source.unwrap_or_default()
        ));
    }
    // A banned crate is allowed as a reference implementation if only tests depend on it. Workspace
    // crates, which have no `source`, are never banned.
    let is_test_oracle =
        ORACLES.contains(&name) && !package["id"].as_str().is_some_and(|id| built.contains(id));
    let banned = BANNED.iter().find(|(banned, _)| *banned == name);
    if let Some((_, reason)) = banned.filter(|_| source.is_some() && !is_test_oracle) {
        return Err(format!("{label}: banned: {reason}"));
    }
    let license =
        package["license"].as_str().ok_or_else(|| format!("{label}: no license declared"))?;
    let expression = spdx::Expression::parse_mode(license, spdx::ParseMode::LAX)
        .map_err(|e| format!("{label}: failed to parse license {license:?}: {e}"))?;
    let is_allowed = expression.evaluate(|requirement| {
        requirement.license.id().is_some_and(|id| LICENSES.contains(&id.name))
    });
    if is_allowed { Ok(()) } else { Err(format!("{label}: license {license} is not allowed")) }
}
