//! Ansible's Docker Swarm modules work against any node, and a second run of a playbook changes nothing.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use tests::conformance::clients::{SDK, python_with};
use tests::image::BUSYBOX;
use tests::{Testbed, run, secs};

/// The `ansible` package includes the `community.docker` collection, which provides the modules.
const ANSIBLE: [&str; 4] = ["ansible==12.3.0", SDK, "jsondiff==2.2.1", "PyYAML"];
const PLAYBOOK: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/conformance/ansible.yml");

#[test]
fn playbook_is_idempotent() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let python = python_with(&dir.path().join("python"), &ANSIBLE)?;
    let bed = Testbed::cluster(3)?;
    let first = run_playbook(&python, dir.path(), &bed, 0)?;
    ensure!(first.contains("failed=0") && !first.contains("changed=0"), "{first}");
    bed.wait_running("web", 3, secs(60))?;
    bed.wait_running("shop_db", 2, secs(60))?;
    let running = bed.running("web").ids();
    let again = run_playbook(&python, dir.path(), &bed, 1)?;
    ensure!(again.contains("changed=0") && again.contains("failed=0"), "{again}");
    ensure!(bed.running("web").ids() == running, "a replica was replaced");
    bed.done()
}

/// Runs the playbook against shoal on `host` and returns Ansible's output.
fn run_playbook(python: &Path, home: &Path, bed: &Testbed, host: usize) -> Result<String> {
    let mut command = Command::new(python.with_file_name("ansible-playbook"));
    command.env_clear().envs(run::inherited_environment());
    command.env("HOME", home).env("DOCKER_HOST", bed.host(host).shoal_api().url());
    command.args(["--connection", "local", "--inventory", "localhost,", "--extra-vars"]);
    command.arg(format!("image={BUSYBOX} ansible_python_interpreter={}", python.display()));
    let output = run::run(command.arg("--diff").arg(PLAYBOOK), b"", secs(300))?;
    Ok(format!("{}{}", output.stdout, output.stderr))
}
