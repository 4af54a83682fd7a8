//! The clients under test: every docker CLI on this machine, and the Python SDK.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};

use crate::run::{self, TOOL_TIMEOUT};
use crate::wait::secs;

/// The docker-py version that `sdk.py` was written for.
pub const SDK: &str = "docker==7.1.0";
/// Timeout for each installation step. A step takes seconds, but competes with the starting testbeds for CPU.
const INSTALL_TIMEOUT: Duration = secs(300);

/// One docker CLI.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cli {
    pub path: PathBuf,
    pub version: String,
}

/// Returns every distinct docker CLI version on PATH, newest first.
///
/// # Errors
/// Fails if there is none.
pub fn docker_clis() -> Result<Vec<Cli>> {
    let mut found: Vec<Cli> = Vec::new();
    let path = std::env::var_os("PATH").unwrap_or_default();
    for path in std::env::split_paths(&path).map(|dir| dir.join("docker")) {
        if !path.is_file() {
            continue;
        }
        let mut command = Command::new(&path);
        let version = run::succeed(command.arg("--version"), b"", TOOL_TIMEOUT)?;
        let version = version.split([' ', ',']).nth(2).unwrap_or_default().to_owned();
        if found.iter().all(|item| item.version != version) {
            found.push(Cli { path, version });
        }
    }
    found.sort_by_key(|item| std::cmp::Reverse(numbers(&item.version)));
    if found.is_empty() {
        bail!(
            "no docker command line on PATH: apt-get install docker.io (docker-cli on newer Debian)"
        );
    }
    Ok(found)
}

fn numbers(version: &str) -> Vec<u32> {
    let digits = version.split(|c: char| !c.is_ascii_digit());
    digits.take(3).map(|part| part.parse().unwrap_or_default()).collect()
}

/// Installs the Python SDK into a virtual environment and returns its interpreter.
///
/// # Errors
/// As [`python_with`].
pub fn python_sdk(directory: &Path) -> Result<PathBuf> {
    python_with(&directory.join("sdk"), &[SDK])
}

/// Creates a virtual environment with `packages` in `dir` and returns its interpreter.
///
/// # Errors
/// Fails with setup advice if Python, venv or the package index is unavailable.
pub fn python_with(dir: &Path, packages: &[&str]) -> Result<PathBuf> {
    let python = dir.join("bin/python");
    let advice = || {
        format!(
            "the Python clients need python3 with venv (apt-get install python3-venv) and access to PyPI \
             for {} (PIP_INDEX_URL names a mirror)",
            packages.join(", ")
        )
    };
    let mut make = Command::new("python3");
    make.args(["-m", "venv"]).arg(dir);
    run::succeed(&mut make, b"", INSTALL_TIMEOUT).with_context(advice)?;
    let mut install = Command::new(&python);
    // Most of the modules are never imported, so they are not compiled.
    install.args([
        "-m",
        "pip",
        "install",
        "--quiet",
        "--disable-pip-version-check",
        "--no-compile",
    ]);
    run::succeed(install.args(packages), b"", INSTALL_TIMEOUT).with_context(advice)?;
    Ok(python)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_compare_numerically() {
        assert!(numbers("28.2.2") > numbers("20.10.24+dfsg1"));
        assert_eq!(numbers("20.10.24+dfsg1"), [20, 10, 24]);
    }
}
