//! A software bill of materials (SBOM) in CycloneDX format, with the crates that the three binaries
//! are built from.

use super::Release;
use super::binaries::NAMES;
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
    cargo.args(NAMES.iter().map(|name| format!("--package=oxetcd-{name}")));
    let output = cargo.current_dir(&release.root).output()?;
    if !output.status.success() {
        return Err(format!("cargo tree: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    let sbom = json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": {"type": "application", "name": "oxetcd", "version": release.version}},
        "components": components(&String::from_utf8(output.stdout)?),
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
    let component = |(name, version, license): (&str, &str, &str)| {
        // Old crates separate alternative licenses with a slash, which SPDX does not allow.
        let expression = license.split('/').map(str::trim).collect::<Vec<_>>().join(" OR ");
        json!({
            "type": "library",
            "name": name,
            "version": version,
            "purl": format!("pkg:cargo/{name}@{}", version.replace('+', "%2B")),
            "licenses": [{"expression": expression}],
        })
    };
    crates.into_iter().map(component).collect()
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
