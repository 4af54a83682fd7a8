//! Runs the setup steps of `shoal node add` on one host.
//!
//! A new node starts as a single-node cluster and then runs `shoal join`. The token is passed on standard input, so it appears in
//! no file and no process list.

use std::path::Path;
use std::time::Duration;

use shoal_settings::{DEFAULT_API, DEFAULT_CONFIG};
use shoal_wire::v1::Status;
use tokio::time::{Instant, sleep};

use super::probe::{Installation, SetupStep};
use super::release::{self, Artifact, ArtifactKind};
use super::ssh::SshTarget;
use super::{read_file, upgrade_command};
use crate::output::note;
use crate::simulate;

const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The Debian package's systemd unit. Its binary path is replaced on installation.
const UNIT: &str = include_str!("../../packaging/shoal.service");
const INSTALL_SCRIPT: &str = include_str!("../../packaging/install.sh");
const FIND_RESTIC: &str = r#"sh -c 'PATH="$PATH:/usr/local/bin"; command -v restic || true'"#;
/// systemctl does not sync the link that starts the unit at boot.
const START: &str =
    "systemctl daemon-reload; systemctl enable --now shoal.service; sync -f /etc/systemd/system";
const PACKAGED_PATH: &str = "/usr/bin/shoal";
pub(super) const INSTALL_PATH: &str = "/usr/local/bin/shoal";
/// Writes the `$2` bytes of its input to `$1.new`. A lost connection looks like the end of the input.
const RECEIVE: &str = r#"set -e; mkdir -p "${1%/*}"; sync -d "${1%/*}/.."; umask 077; cat >"$1.new"
if [ "$(wc -c <"$1.new")" -ne "$2" ]; then rm "$1.new"; echo "the copy of $1 is incomplete" >&2; exit 1; fi"#;
/// Without the syncs, a power failure can leave an empty file. Without `-d`, that of uutils waits for every file system.
const RENAME: &str = r#"sync -d "$1.new"; mv "$1.new" "$1"; sync -d "${1%/*}/""#;
const PREPARE_FILE: &str = r#"chmod 644 "$1.new""#;
/// Checks that the binary runs before it is installed, because the host's C library may be too old.
const PREPARE_BINARY: &str = r#"chmod 755 "$1.new"
if ! output="$("$1.new" --version 2>&1)"; then
    rm "$1.new"
    echo "this build of shoal does not run there ($output): install a build for that system, then add the host again" >&2
    exit 1
fi
case "$output" in *"client only"*)
    rm "$1.new"
    echo "this build of shoal is only a client: pass --from with a release" >&2
    exit 1
esac"#;

/// Context for the setup steps on one host.
pub(super) struct HostSetup<'a> {
    pub(super) login: &'a SshTarget,
    pub(super) sudo: &'a str,
    /// Existing or future path of the binary on the host.
    pub(super) binary: &'a str,
    /// The value of `--from`.
    pub(super) from: Option<&'a Path>,
    /// The host's architecture, as `uname -m` prints it.
    pub(super) machine: &'a str,
    pub(super) member: &'a str,
    pub(super) token: &'a str,
    pub(super) config: &'a str,
}

impl HostSetup<'_> {
    pub(super) async fn run_step(&self, step: SetupStep) -> Result<String, String> {
        let sudo = self.sudo;
        match step {
            SetupStep::Binary => {
                self.install_binaries().await?;
                Ok(format!("binary copied to {}", self.binary))
            }
            SetupStep::Docker => {
                self.install_packages("Docker").await?;
                Ok("Docker installed".to_owned())
            }
            SetupStep::FirewallTools => {
                self.install_packages("firewall tools").await?;
                Ok("firewall tools installed".to_owned())
            }
            SetupStep::Restic => {
                let has_restic = self.install_packages("restic").await?;
                Ok(if has_restic { "restic installed" } else { "restic skipped" }.to_owned())
            }
            SetupStep::Config => {
                self.upload(DEFAULT_CONFIG, "", self.config.as_bytes()).await?;
                let configure = upgrade_command(sudo, "configure", self.binary, &[DEFAULT_CONFIG]);
                self.login.run(&configure, b"").await?;
                Ok("configured".to_owned())
            }
            SetupStep::Unit => {
                let unit = unit_for(self.binary);
                self.write("/etc/systemd/system/shoal.service", PREPARE_FILE, unit.as_bytes())
                    .await?;
                Ok("service installed".to_owned())
            }
            SetupStep::Start => {
                self.login.run(&format!("{sudo}sh -ec {}", shell_words::quote(START)), b"").await?;
                Ok("started".to_owned())
            }
            SetupStep::Join => {
                let line = format!(
                    "{sudo}{} --host {DEFAULT_API} join --timeout 60s --token-file - {}",
                    shell_words::quote(self.binary),
                    shell_words::quote(self.member)
                );
                let output = self.login.run(&line, self.token.as_bytes()).await?;
                Ok(output.trim().to_owned())
            }
        }
    }

    /// Installs all missing packages, and returns whether the host has restic, without which the script goes on.
    async fn install_packages(&self, description: &str) -> Result<bool, String> {
        let host = &self.login.destination;
        note(format!("{host}: installing {description}"));
        let line = format!("{}sh -s -- --only-packages", self.sudo);
        self.login.run(&line, INSTALL_SCRIPT.as_bytes()).await?;
        let has_restic = self.login.run(FIND_RESTIC, b"").await?.contains("/restic");
        if !has_restic {
            note(format!(
                "warning: {host}: restic could not be installed. Only backup targets in its format need it"
            ));
        }
        Ok(has_restic)
    }

    async fn install_binaries(&self) -> Result<(), String> {
        let host = Installation { machine: self.machine.to_owned(), ..Installation::default() };
        let Artifact { path, kind, sha256 } =
            Artifact::select(release::choose_source(self.from)?, &host)?;
        if kind != ArtifactKind::Binary {
            let arguments = [kind.name(), sha256.as_deref().unwrap_or_default()];
            let stage = upgrade_command(self.sudo, "stage", self.binary, &arguments);
            self.login.run(&stage, &read_file(&path)?).await?;
            let install = upgrade_command(self.sudo, "install", self.binary, &[]);
            return self.login.run(&install, b"").await.map(drop);
        }
        // The simulator comes first, because this step is not repeated once the host has shoal.
        if let Some(simulator) = simulate::find_beside(&path) {
            let target = Path::new(self.binary).with_file_name(simulate::SIMULATOR);
            self.write(&target.to_string_lossy(), PREPARE_BINARY, &read_file(&simulator)?).await?;
        }
        self.write(self.binary, PREPARE_BINARY, &read_file(&path)?).await
    }

    /// Waits until the node has started, and has synced with its peers.
    pub(super) async fn wait_for_node(&self) -> Result<(), String> {
        let binary = shell_words::quote(self.binary);
        let line = format!("{}{binary} --host {DEFAULT_API} status --format json", self.sudo);
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let problem = match self.login.run(&line, b"").await {
                Ok(output) if has_synced(&output) => return Ok(()),
                Ok(_) => "it has not finished its initial sync".to_owned(),
                Err(reason) => reason,
            };
            if Instant::now() >= deadline {
                let problem = self.read_start_error().await.unwrap_or(problem);
                return Err(format!(
                    "its node has not started: {problem}\nSee `journalctl -u shoal` there"
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The error with which the node has last exited, if its journal can be read.
    async fn read_start_error(&self) -> Option<String> {
        let line = format!("{}journalctl -u shoal --since=-60s -o cat --no-pager", self.sudo);
        find_start_error(&self.login.run(&line, b"").await.ok()?)
    }

    /// Writes `PATH.new`, runs `prepare` on it, and renames it, so that an interrupted copy replaces nothing.
    async fn write(&self, path: &str, prepare: &str, content: &[u8]) -> Result<(), String> {
        self.upload(path, &format!("{prepare}\n{RENAME}"), content).await
    }

    /// Writes `PATH.new`, and runs the script `then` with `path` as its argument.
    async fn upload(&self, path: &str, then: &str, content: &[u8]) -> Result<(), String> {
        let command = shell_words::join(["sh", "-c", &format!("{RECEIVE}\n{then}"), "sh", path]);
        let line = format!("{}{command} {}", self.sudo, content.len());
        self.login.run(&line, content).await.map(drop)
    }
}

/// A login script may print lines before the status.
fn has_synced(output: &str) -> bool {
    let status = output.find('{').and_then(|at| serde_json::from_str::<Status>(&output[at..]).ok());
    status.is_some_and(|status| status.members.iter().any(|one| one.is_me && !one.initial_sync))
}

fn find_start_error(journal: &str) -> Option<String> {
    journal.lines().rev().find_map(|line| line.strip_prefix("shoal: ")).map(str::to_owned)
}

/// Returns the package's unit, changed to start the binary at `path`.
fn unit_for(path: &str) -> String {
    let escaped = path.replace('%', "%%");
    UNIT.replace(
        PACKAGED_PATH,
        &if path.contains(' ') { format!("\"{escaped}\"") } else { escaped },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_error_in_the_journal_explains_a_failed_start() {
        let exit = "shoal.service: Main process exited, code=exited, status=1/FAILURE";
        let journal =
            format!("shoal: an earlier error\n{exit}\nshoal: port 80 is in use\n{exit}\n");
        assert_eq!(find_start_error(&journal).as_deref(), Some("port 80 is in use"));
        assert_eq!(find_start_error(exit), None);
    }
    use crate::hosts::UPGRADE_SCRIPT;

    #[test]
    fn unit_uses_the_installed_path() {
        assert!(unit_for(INSTALL_PATH).contains("ExecStart=/usr/local/bin/shoal up\n"));
        assert!(unit_for("/opt/100% b/shoal").contains("ExecStart=\"/opt/100%% b/shoal\" up\n"));
    }

    #[tokio::test]
    async fn binary_that_does_not_run_is_not_installed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("it's shoal");
        let binary = path.to_str().unwrap();
        let login = SshTarget::local("host");
        let setup = HostSetup {
            login: &login,
            sudo: "",
            binary,
            from: None,
            machine: "",
            member: "",
            token: "",
            config: "",
        };

        let broken = b"#!/bin/sh\necho GLIBC_2.34 not found >&2; exit 1";
        let error = setup.write(binary, PREPARE_BINARY, broken).await.unwrap_err();
        assert!(error.contains("does not run there (GLIBC_2.34 not found)"), "{error}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);

        setup.write(binary, PREPARE_BINARY, b"#!/bin/sh\necho joined").await.unwrap();
        assert_eq!(setup.run_step(SetupStep::Join).await, Ok("joined".to_owned()));
    }

    /// Runs a script in `directory` with a `sync` that only prints its argument, and returns all output.
    fn trace(directory: &Path, script: &str, arguments: &[&str]) -> String {
        let script = format!("exec 2>&1; sync() {{ echo \"sync $*\"; }}\n{script}");
        let mut command = std::process::Command::new("sh");
        command.args(["-c", &script, "sh"]).args(arguments).current_dir(directory);
        String::from_utf8(command.output().unwrap().stdout).unwrap()
    }

    #[test]
    fn only_a_complete_file_is_installed_and_it_is_synced_with_its_directory() {
        let dir = tempfile::tempdir().unwrap();
        let script = format!("cat() {{ printf text; }}\n{RECEIVE}\n{RENAME}");
        let printed = trace(dir.path(), &script, &["etc/unit", "5"]);
        assert!(
            printed.contains("incomplete") && !dir.path().join("etc/unit").exists(),
            "{printed}"
        );
        let printed = trace(dir.path(), &script, &["etc/unit", "4"]);
        assert_eq!(printed, "sync -d etc/..\nsync -d etc/unit.new\nsync -d etc/\n");
    }

    #[test]
    fn settings_with_which_the_node_exits_are_rolled_back() {
        let dir = tempfile::tempdir().unwrap();
        // The node runs, as `true` confirms, unless its file says "wrong".
        let host = r#"sleep() { :; }; journalctl() { echo invalid settings; }
            systemctl() { if [ "$1" = show ]; then if grep -qs wrong file; then echo 0; else echo 1; fi; fi; }"#;
        let configure = |text: &str| {
            std::fs::write(dir.path().join("file.new"), text).unwrap();
            let script = format!("{host}\n{UPGRADE_SCRIPT}");
            let printed = trace(dir.path(), &script, &["configure", "true", "./file"]);
            (printed, std::fs::read_to_string(dir.path().join("file")).ok())
        };
        let (printed, file) = configure("wrong");
        assert!(printed.contains("previous settings again") && file.is_none(), "{printed}");
        let (printed, file) = configure("right");
        assert_eq!(
            (printed.as_str(), file.as_deref()),
            ("sync -d ./file.new\nsync -d ./\n", Some("right"))
        );
        let (printed, file) = configure("wrong");
        assert!(printed.contains("invalid settings\nIt runs with its previous"), "{printed}");
        assert_eq!(file.as_deref(), Some("right"));
    }

    #[tokio::test]
    async fn a_host_gets_the_verified_archive_for_its_architecture() {
        let dir = tempfile::tempdir().unwrap();
        let login = SshTarget::local("host");
        let pack = r#"set -e; mkdir top
            for architecture in amd64 arm64; do
                for program in shoal shoal-simulate; do echo "echo $architecture" >top/$program; done
                sed -i '1i #!/bin/sh' top/*
                tar -czf shoal-1-linux-$architecture.tar.gz top
            done
            sha256sum shoal-* >SHA256SUMS
            echo damage >>shoal-1-linux-amd64.tar.gz"#;
        let release = shell_words::quote(dir.path().to_str().unwrap());
        login.run(&format!("cd {release}; {pack}"), b"").await.unwrap();
        let path = dir.path().join("bin/shoal");
        let install = async |machine| {
            let (binary, from) = (path.to_str().unwrap(), Some(dir.path()));
            let setup = HostSetup {
                login: &login,
                sudo: "",
                binary,
                from,
                machine,
                member: "",
                token: "",
                config: "",
            };
            setup.run_step(SetupStep::Binary).await
        };

        assert!(install("riscv64").await.unwrap_err().contains("no file that ends with riscv64"));
        assert!(install("x86_64").await.unwrap_err().contains("does not match its checksum"));
        assert!(!path.exists());

        install("aarch64").await.unwrap();
        assert!(std::fs::read_to_string(&path).unwrap().contains("arm64"));
        assert_eq!(std::fs::read_dir(dir.path().join("bin")).unwrap().count(), 2);
    }
}
