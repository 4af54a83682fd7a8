//! Records the commit for `shoal --version`. A build from a source archive can set `SHOAL_BUILD_COMMIT` instead.

use std::path::Path;
use std::process::Command;

const VARIABLE: &str = "SHOAL_BUILD_COMMIT";

fn main() {
    // tests/client-only compiles the same sources, and does not declare this feature.
    println!("cargo::rustc-check-cfg=cfg(feature, values(\"node\"))");
    println!("cargo::rerun-if-env-changed={VARIABLE}");
    let given = std::env::var(VARIABLE).ok().filter(|commit| !commit.is_empty());
    let commit = given.or_else(checked_out_commit).unwrap_or_else(|| "unknown".to_owned());
    println!("cargo::rustc-env=SHOAL_COMMIT={commit}");
}

fn checked_out_commit() -> Option<String> {
    // A source archive may have been unpacked inside an unrelated repository.
    git(&["ls-files", "--error-unmatch", "Cargo.toml"])?;
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    // The reflog covers a branch whose ref is packed.
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        let path = git(&["rev-parse", "--git-path", name])?;
        // Cargo would rebuild every time for a missing file.
        if Path::new(&path).exists() {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--short=7", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
