//! Records the profile for profile-guided optimization (PGO) by running benchmark workloads against
//! an instrumented server.
//!
//! Code that does not run here is optimized as cold, so the workloads also cover clusters, TLS and
//! background work.

use super::binaries::{self, Arch, Pgo};
use crate::Result;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A set of benchmark workloads that is run to record the PGO profile. It uses
/// `oxetcd-bench compare`, with the instrumented server as both of the servers being compared.
struct TrainingRun {
    rows: &'static str,
    members: &'static str,
    tls: bool,
}

const TRAINING_RUNS: [TrainingRun; 3] = [
    TrainingRun {
        rows: "put-1,put-64,put-one-1000,range-s-1,range-s-64,range-l-1,range-l-1000,lease-64,\
               txn-mixed-64,txn-mixed-1000,open-put-watch,open-put-compact,open-put-defrag,\
               open-put-list,watch-1-500,watch-100-max,load",
        members: "1",
        tls: false,
    },
    TrainingRun { rows: "put-1,put-1000,range-l-64", members: "3", tls: false },
    TrainingRun { rows: "put-64,range-l-64,watch-100-max", members: "3", tls: true },
];

/// Flags that shorten the benchmarks and disable CPU pinning. A PGO profile records only how often
/// code runs, so it needs neither long runs nor accurate timing.
const SHORT_RUN_FLAGS: &str = "--pairs=1 --run=1s --warmup=100ms --server-core=-1 \
                               --load-core=-1 --open-rate=1000 --key-space-size=50000 \
                               --load-keys=50000 --behind=20000 --compacted=20000";

/// Records a PGO profile and writes it to `file`.
///
/// # Errors
/// Fails if a tool is missing, the build fails, or a workload reports errors.
pub fn run(file: &Path) -> Result<()> {
    let (root, profdata) = (super::root()?, llvm_profdata()?);
    let target = binaries::target_dir(&root);
    let bench = target.join("release/oxetcd-bench");
    if !bench.is_file() {
        return Err(format!(
            "{} is missing: cargo build --release -p oxetcd-bench",
            bench.display()
        )
        .into());
    }
    // Check that the profile file is writable before spending minutes on the build and benchmarks.
    // This also removes any old profile, so that a failed run does not leave a stale one.
    let writable = std::fs::write(file, "").and_then(|()| std::fs::remove_file(file));
    writable.map_err(|e| format!("{}: {e}", file.display()))?;
    let time = super::time(&root)?;
    let built = binaries::build(&root, Arch::host()?, Pgo::Generate, time)?.join("etcd");
    let work = target.join("train");
    if work.exists() {
        std::fs::remove_dir_all(&work)?;
    }
    let (counts, certs) = (work.join("counts"), work.join("certs"));
    std::fs::create_dir_all(&counts)?;
    // Move the instrumented binary out of the release directory, so that it is not shipped by
    // mistake.
    let server = work.join("etcd");
    std::fs::rename(built, &server)?;
    output(Command::new(root.join("contrib/tls-setup/tls-setup")).arg("--out").arg(&certs))?;
    for TrainingRun { rows, members, tls } in TRAINING_RUNS {
        let mut compare = Command::new(&bench);
        compare
            .args(["compare", "--rows", rows, "--members", members])
            .args(SHORT_RUN_FLAGS.split(' '))
            .arg("--dir")
            .arg(&work);
        compare.args(["a", "b"].map(|side| format!("--{side}={side}={}", server.display())));
        compare.args(tls.then(|| format!("--certs={}", certs.display())));
        if output(compare.env("LLVM_PROFILE_FILE", counts.join("%m.profraw")))?
            .contains("**error**")
        {
            return Err("training workloads failed, so the profile would not be representative; \
                        see the output above"
                .into());
        }
    }
    output(Command::new(profdata).args(["merge", "-o"]).arg(file).arg(&counts))?;
    std::fs::remove_dir_all(&work)?;
    println!("{}", file.display());
    Ok(())
}

/// Returns a profile's absolute path, because rustc resolves relative paths from each crate's
/// directory.
pub fn find(file: &Path) -> Result<PathBuf> {
    Ok(file.canonicalize().map_err(|e| {
        format!("--profile {}: {e}; generate a profile with `xtask train FILE`", file.display())
    })?)
}

/// Returns the path of the toolchain's `llvm-profdata`, because the profile format depends on the
/// LLVM version.
fn llvm_profdata() -> Result<PathBuf> {
    let libraries = output(Command::new("rustc").args(["--print", "target-libdir"]))?;
    let tool = Path::new(libraries.trim()).with_file_name("bin/llvm-profdata");
    match tool.is_file() {
        true => Ok(tool),
        false => {
            Err(format!("{} is missing: rustup component add llvm-tools", tool.display()).into())
        }
    }
}

fn output(command: &mut Command) -> Result<String> {
    let program = command.get_program().display().to_string();
    let result =
        command.stderr(Stdio::inherit()).output().map_err(|e| format!("{program}: {e}"))?;
    match result.status.success() {
        true => Ok(String::from_utf8_lossy(&result.stdout).into_owned()),
        false => Err(format!("{program}: {}: see above", result.status).into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_profile_error_suggests_xtask_train() {
        let error = find(Path::new("/nowhere.profdata")).unwrap_err().to_string();
        assert!(error.contains("/nowhere.profdata") && error.contains("xtask train"), "{error}");
    }
}
