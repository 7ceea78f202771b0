//! A software bill of materials (SBOM) in CycloneDX format, with the crates and the JavaScript
//! libraries that the binaries are built from.

use super::Release;
use super::binaries::PACKAGES;
use crate::Result;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::process::Command;

/// Returns the name and contents of the SBOM.
pub fn make(release: &Release) -> Result<(String, Vec<u8>)> {
    // Unlike `cargo metadata`, `cargo tree` resolves features for the selected packages only.
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.args(["tree", "--locked", "--edges=normal", "--prefix=none", "--format={l}|{p}"]);
    cargo.args(["--target", release.arch.target()]);
    cargo.args(PACKAGES.map(|name| format!("--package={name}")));
    let output = cargo.current_dir(&release.root).output()?;
    if !output.status.success() {
        return Err(format!("cargo tree: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    let mut all = components(&String::from_utf8(output.stdout)?);
    all.extend(npm_components(&serde_json::from_slice(
        &release.source("crates/cmd/etcdctl/ui/package-lock.json")?,
    )?));
    let sbom = json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": {"type": "application", "name": "oxetcd", "version": release.version}},
        "components": all,
    });
    Ok((format!("{}.cdx.json", release.stem()), serde_json::to_vec_pretty(&sbom)?))
}

/// Returns one component for each third-party crate in the output of `cargo tree`.
fn components(tree: &str) -> Vec<Value> {
    let crates = tree.lines().filter_map(|line| {
        let (license, package) = line.split_once('|')?;
        let mut words = package.split(' ');
        Some((words.next()?, words.next()?.strip_prefix('v')?, license))
    });
    let crates: BTreeSet<_> = crates.filter(|(name, ..)| !name.starts_with("oxetcd-")).collect();
    crates
        .into_iter()
        .map(|(name, version, license)| component("cargo", name, version, license))
        .collect()
}

/// Returns one component for each library of the web console, given its `package-lock.json`.
fn npm_components(lock: &Value) -> Vec<Value> {
    let shipped = lock["packages"]
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(_, package)| package["dev"] != true);
    shipped
        .filter_map(|(path, package)| {
            Some(component(
                "npm",
                path.rsplit_once("node_modules/")?.1,
                package["version"].as_str()?,
                package["license"].as_str().unwrap_or("NOASSERTION"),
            ))
        })
        .collect()
}

fn component(registry: &str, name: &str, version: &str, license: &str) -> Value {
    // Old crates separate alternative licenses with a slash, which SPDX does not allow.
    let expression = license.split('/').map(str::trim).collect::<Vec<_>>().join(" OR ");
    json!({
        "type": "library",
        "name": name,
        "version": version,
        "purl": format!("pkg:{registry}/{name}@{}", version.replace('+', "%2B")),
        "licenses": [{"expression": expression}],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_third_party_crate_is_listed_once() {
        let tree =
            "MIT|oxetcd-api v0.1.0 (/src)\nMIT / ISC|a v1.0.0+c\n\nMIT / ISC|a v1.0.0+c (*)\n";
        let [only] = &components(tree)[..] else { panic!("expected one component") };
        assert_eq!(only["purl"], "pkg:cargo/a@1.0.0%2Bc");
        assert_eq!(only["licenses"][0]["expression"], "MIT OR ISC");
    }
}
