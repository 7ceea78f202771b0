//! The profile that guides a release's compiler: a server that counts what it runs is put under the load tool's rows.
//!
//! What never runs here is compiled as if it were rare. So there are clusters and TLS, too, and what goes on beside calls.

use super::binaries::{self, Arch, Guide};
use crate::Result;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// A comparison of the server with itself.
struct Lesson {
    rows: &'static str,
    members: &'static str,
    tls: bool,
}

const LESSONS: [Lesson; 3] = [
    Lesson {
        rows: "put-1,put-64,put-one-1000,range-s-1,range-s-64,range-l-1,range-l-1000,lease-64,txn-mixed-64,txn-mixed-1000,\
               open-put-watch,open-put-compact,open-put-defrag,open-put-list,watch-1-500,watch-100-max,load",
        members: "1",
        tls: false,
    },
    Lesson { rows: "put-1,put-1000,range-l-64", members: "3", tls: false },
    Lesson { rows: "put-64,range-l-64,watch-100-max", members: "3", tls: true },
];

/// Counts need no long runs, nor a quiet machine.
const SMALL: &str = "--pairs=1 --run=1s --warmup=100ms --floors=false --server-core=-1 --load-core=-1 --open-rate=1000 \
                     --key-space-size=50000 --load-keys=50000 --behind=20000 --compacted=20000";

/// Writes the profile to `file`.
///
/// # Errors
/// A tool is missing, a build fails, or a row has errors.
pub fn run(file: &Path) -> Result<()> {
    let (root, merger) = (super::root()?, merger()?);
    let target = binaries::target_dir(&root);
    let bench = target.join("release/oxetcd-bench");
    if !bench.is_file() {
        return Err(format!("{} is missing: cargo build --release -p bench", bench.display()).into());
    }
    // Now, not after minutes of work; and a training that fails leaves no older profile to be taken for its own.
    let tried = std::fs::write(file, "").and_then(|()| std::fs::remove_file(file));
    tried.map_err(|e| format!("{}: {e}", file.display()))?;
    let built = binaries::build(&root, Arch::here()?, Guide::Count)?.join("etcd");
    let work = target.join("train");
    if work.exists() {
        std::fs::remove_dir_all(&work)?;
    }
    let (counts, certs) = (work.join("counts"), work.join("certs"));
    std::fs::create_dir_all(&counts)?;
    // Where releases are built it might be taken for one.
    let server = work.join("etcd");
    std::fs::rename(built, &server)?;
    output(Command::new(root.join("contrib/tls-setup/tls-setup")).arg("--out").arg(&certs))?;
    for Lesson { rows, members, tls } in LESSONS {
        let mut compare = Command::new(&bench);
        compare.args(["compare", "--rows", rows, "--members", members]).args(SMALL.split(' ')).arg("--dir").arg(&work);
        compare.args(["a", "b"].map(|side| format!("--{side}={side}={}", server.display())));
        compare.args(tls.then(|| format!("--certs={}", certs.display())));
        if output(compare.env("LLVM_PROFILE_FILE", counts.join("%m.profraw")))?.contains("**error**") {
            return Err("rows failed, see above: the profile would be of their errors".into());
        }
    }
    output(Command::new(merger).args(["merge", "-o"]).arg(file).arg(&counts))?;
    std::fs::remove_dir_all(&work)?;
    println!("{}", file.display());
    Ok(())
}

/// A profile's absolute path: the compiler looks for it from each crate's folder.
pub fn find(file: &Path) -> Result<PathBuf> {
    Ok(file.canonicalize().map_err(|e| format!("--profile {}: {e}; `xtask train FILE` makes one", file.display()))?)
}

/// The compiler's own `llvm-profdata`: the format changes with LLVM.
fn merger() -> Result<PathBuf> {
    let libraries = output(Command::new("rustc").args(["--print", "target-libdir"]))?;
    let tool = Path::new(libraries.trim()).with_file_name("bin/llvm-profdata");
    match tool.is_file() {
        true => Ok(tool),
        false => Err(format!("{} is missing: rustup component add llvm-tools", tool.display()).into()),
    }
}

fn output(command: &mut Command) -> Result<String> {
    let program = command.get_program().display().to_string();
    let said = command.stderr(Stdio::inherit()).output().map_err(|e| format!("{program}: {e}"))?;
    match said.status.success() {
        true => Ok(String::from_utf8_lossy(&said.stdout).into_owned()),
        false => Err(format!("{program}: {}: see above", said.status).into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_profile_that_is_not_there_is_named_with_what_makes_one() {
        let why = find(Path::new("/nowhere.profdata")).unwrap_err().to_string();
        assert!(why.contains("/nowhere.profdata") && why.contains("xtask train"), "{why}");
    }
}
