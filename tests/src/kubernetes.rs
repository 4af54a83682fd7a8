//! The real kubectl and helm on a testbed's host, driven by the scripts in `tests/kubernetes`.
//!
//! A script has a shell command per line, after a mark, and then lines of text that the command's output must contain:
//!
//! - `$` must succeed;
//! - `!` must fail;
//! - `?` is repeated until it succeeds with that output.
//!
//! A line that begins with `#` is a comment.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};

use crate::image::BUSYBOX;
use crate::wait::wait_for;
use crate::{Testbed, secs, worker};

const TIMEOUT: Duration = secs(240);
const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/kubernetes");

#[derive(Debug)]
pub struct Step<'a> {
    pub mark: char,
    pub command: &'a str,
    pub expected: Vec<&'a str>,
}

pub fn steps(script: &str) -> Vec<Step<'_>> {
    let mut steps: Vec<Step<'_>> = Vec::new();
    for line in script.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        match (line.split_at_checked(2), steps.last_mut()) {
            (Some((mark @ ("$ " | "! " | "? "), command)), _) => {
                steps.push(Step {
                    mark: mark.chars().next().unwrap_or_default(),
                    command,
                    expected: Vec::new(),
                });
            }
            (_, Some(step)) => step.expected.push(line),
            (_, None) => {}
        }
    }
    steps
}

/// The helm binaries to test: those in `SHOAL_HELM`, which colons separate, or the one on the `PATH`.
pub fn helms() -> Vec<String> {
    std::env::var("SHOAL_HELM").unwrap_or("helm".to_owned()).split(':').map(str::to_owned).collect()
}

/// A directory with a copy of the scripts' files, and an admin's configuration `hN.kubeconfig` for each host.
#[derive(Debug)]
pub struct Workstation {
    /// The host on which the clients run, and to which they connect by default.
    pub host: usize,
    /// The binary that `helm` stands for.
    pub helm: String,
    directory: PathBuf,
}

impl Workstation {
    /// Starts shoal on all hosts, with the TLS API and the HTTP ingress.
    pub fn set_up(bed: &mut Testbed) -> Result<Self> {
        Self::set_up_on(bed, bed.hosts().len())
    }

    /// Like [`Self::set_up`], on the first `members` hosts only.
    pub fn set_up_on(bed: &mut Testbed, members: usize) -> Result<Self> {
        let certificates = bed.directory().join("certificates").display().to_string();
        std::fs::create_dir(&certificates)?;
        let (key, certificate) =
            (format!("{certificates}/default.key"), format!("{certificates}/default.crt"));
        let request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=default -keyout {} -out {}";
        crate::run::tool_with_input(&crate::words(request, &[&key, &certificate]), b"")?;
        let flags = [
            "--api-tls=:2376",
            worker::INGRESS_FLAG,
            "--https=0.0.0.0:8443",
            "--certificates",
            &certificates,
        ];
        for index in 0..members {
            bed.host_mut(index).shoal_settings().flags.extend(flags.map(str::to_owned));
            bed.host(index).docker(["tag", BUSYBOX, "busybox:latest"])?;
        }
        bed.shoal_up(members)?;
        let directory = bed.directory().join("workstation");
        crate::run::tool(["cp", "-r", FILES, &directory.to_string_lossy()])?;
        bed.host(0).shoal(["user", "add", "root", "--grant", "admin", "--no-invite"])?;
        let workstation = Self { host: 0, helm: helms().remove(0), directory };
        for host in &bed.hosts()[..members] {
            let file = workstation.directory.join(format!("{}.kubeconfig", host.name()));
            bed.host(0).shoal([
                "kubeconfig",
                "--user",
                "root",
                "--address",
                host.address(),
                "--output",
                &file.to_string_lossy(),
            ])?;
            workstation
                .play(bed, &format!("? kubectl --kubeconfig {} get nodes", file.display()))?;
        }
        Ok(workstation)
    }

    /// Returns whether a command succeeded, and its output. `shoal` and `docker` use the host's node.
    pub fn run(&self, bed: &Testbed, command: &str) -> Result<(bool, String)> {
        let host = bed.host(self.host);
        let script = format!(
            r#"cd {}; export HOME=$PWD KUBECONFIG=$PWD/{}.kubeconfig DOCKER_HOST={api} SHOAL_HOST={api}; PATH='{}'
            shoal() {{ {} "$@"; }}; helm() {{ command {} "$@"; }}
            set -eo pipefail; exec 2>&1
            {command}"#,
            self.directory.display(),
            host.name(),
            std::env::var("PATH")?,
            host.shoal_up_argv()?[0],
            self.helm,
            api = host.shoal_api().url(),
        );
        let output = host.run(&["bash", "-c", &script], TIMEOUT)?;
        Ok((output.status.success(), output.stdout))
    }

    pub fn play(&self, bed: &Testbed, script: &str) -> Result<()> {
        for Step { mark, command, expected } in steps(script) {
            let attempt = || {
                let (has_succeeded, output) = self.run(bed, command)?;
                ensure!(
                    has_succeeded == (mark != '!'),
                    "{mark} {command}: the exit status is wrong:\n{output}"
                );
                let missing = expected.iter().find(|text| !output.contains(**text));
                missing.map_or(Ok(()), |text| {
                    Err(anyhow!("{mark} {command}: the output lacks {text:?}:\n{output}"))
                })
            };
            if mark == '?' {
                wait_for(command, TIMEOUT / 2, attempt)?;
            } else {
                attempt()?;
            }
        }
        Ok(())
    }
}
