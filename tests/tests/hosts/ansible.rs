//! Ansible's Docker Swarm modules work against any node, and a second run of a playbook changes nothing.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use tests::conformance::clients::{SDK, python_with};
use tests::image::BUSYBOX;
use tests::{Testbed, run, secs, words};

use crate::heal::{wait_settled, without_rebalancing};

const PACKAGES: [&str; 3] = ["ansible-core~=2.19.5", SDK, "jsondiff==2.2.1"];
/// This package has 21,000 files. The collection `community.docker`, which provides the modules, is about 120 of them.
const COLLECTIONS: &str = "ansible==12.3.0";
const EXTRACT: &str = "import glob, zipfile
wheel = zipfile.ZipFile(glob.glob('*.whl')[0])
names = [name for name in wheel.namelist() if name.startswith('ansible_collections/community/docker/')]
wheel.extractall('.ansible/collections', names)";
const PLAYBOOK: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/conformance/ansible.yml");

#[test]
fn playbook_is_idempotent() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let python = python_with(&dir.path().join("python"), &PACKAGES)?;
    install_collection(&python, dir.path())?;
    // With two hosts, both have every acknowledged change.
    let bed = Testbed::cluster_with(without_rebalancing(2))?;
    let first = run_playbook(&python, dir.path(), &bed, 0)?;
    ensure!(first.contains("failed=0") && !first.contains("changed=0"), "{first}");
    bed.wait_running("shop_db", 2, secs(60))?;
    let running = wait_settled(&bed, "web", 3)?;
    let again = run_playbook(&python, dir.path(), &bed, 1)?;
    ensure!(again.contains("changed=0") && again.contains("failed=0"), "{again}");
    ensure!(bed.running("web").ids() == running, "a replica was replaced");
    bed.done()
}

fn install_collection(python: &Path, home: &Path) -> Result<()> {
    let download =
        words("-m pip download --quiet --disable-pip-version-check --no-deps {}", &[COLLECTIONS]);
    for arguments in [download, vec!["-c", EXTRACT]] {
        run::succeed(Command::new(python).current_dir(home).args(arguments), b"", secs(300))?;
    }
    Ok(())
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
