//! `shoal host add`: further hosts are brought into the cluster over ssh.
//!
//! A host is looked at first ([`found`]); what is missing there is then done step by step, so that adding a host twice
//! does nothing twice, and one that failed half way goes on where it stood. The node there starts as a cluster of its own and
//! then joins by `shoal join`: the token goes over standard input, into no file and no list of processes.

mod found;
mod ssh;

use clap::{Args, Subcommand};
use serde_json::Value;

use crate::age;
use crate::client::Client;
use crate::exit::{Failure, Outcome};
use crate::output::{self, Format, note, say};
use crate::service::FormatFlag;
use found::{Found, Here, Step};
use ssh::Login;

const LOOK: &str = include_str!("look.sh");
/// The unit of the Debian package, whose program lies elsewhere.
const UNIT: &str = include_str!("../../packaging/shoal.service");
const PACKAGED: &str = "/usr/bin/shoal";
const COPIED: &str = "/usr/local/bin/shoal";
const INSTALL_FILE: &str = r#"chmod 644 "$1.new"; mv "$1.new" "$1""#;
/// The host's C library may be too old for the program.
const INSTALL_PROGRAM: &str = r#"chmod 755 "$1.new"
if ! said="$("$1.new" --version 2>&1)"; then
    rm "$1.new"
    echo "this build of shoal does not run there ($said): install a build for that system, then add the host again" >&2
    exit 1
fi
mv "$1.new" "$1""#;

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum HostCommand {
    /// Install shoal on further hosts over ssh, start it there, and let them join
    Add(AddFlags),
    /// List the hosts that the cluster has ordered by itself, and why
    #[command(visible_alias = "list")]
    Ls(FormatFlag),
}

#[derive(Args, Clone, Debug)]
pub(crate) struct AddFlags {
    /// Where to log in, as root or as somebody who may use sudo without a password
    #[arg(required = true, value_name = "[USER@]HOST")]
    hosts: Vec<String>,
    /// The member that the new hosts join [default: this node]
    #[arg(long, value_name = "HOST[:PORT]")]
    join: Option<String>,
    /// The command that logs in, with its options, parted by spaces
    #[arg(long, value_name = "COMMAND", default_value = "ssh")]
    ssh: String,
}

pub(crate) async fn run(client: &Client, command: HostCommand) -> Outcome {
    match command {
        HostCommand::Add(flags) => add(client, &flags).await,
        HostCommand::Ls(flags) => list(client, flags.format).await,
    }
}

async fn list(client: &Client, format: Format) -> Outcome {
    let answer = client.get("/shoal/v1/hosts").await?;
    if format == Format::Json {
        return output::json(&answer);
    }
    let text = |value: &Value, key: &str| value[key].as_str().unwrap_or_default().to_owned();
    let row = |host: &Value| {
        let since = age::ago(&text(host, "since"));
        vec![text(host, "name"), text(host, "state"), since, text(host, "why")]
    };
    let rows: Vec<Vec<String>> =
        answer["hosts"].as_array().into_iter().flatten().map(row).collect();
    output::table(&["HOST", "STATE", "SINCE", "WHY"], &rows)?;
    if let Some(trouble) = answer["trouble"].as_str() {
        note(format!("hosts cannot be ordered: {trouble}"));
    }
    note(match answer["keeper"].as_str() {
        Some(keeper) => format!("{keeper} orders hosts: {} members", text(&answer, "range")),
        None => "no member has a program that orders hosts (--hosts-hook)".to_owned(),
    });
    Ok(())
}

async fn add(client: &Client, flags: &AddFlags) -> Outcome {
    let status = client.get("/shoal/v1/status").await?;
    let token = client.get("/shoal/v1/token").await?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let here = Here {
        machine: std::env::consts::ARCH.to_owned(),
        version: daemon::daemon::SHOAL_VERSION.to_owned(),
        cluster: text(&status["cluster"]["id"]),
    };
    let member = flags.join.clone().unwrap_or_else(|| text(&token["join"]));
    let mut failed = 0;
    for host in &flags.hosts {
        let ssh = flags.ssh.split_whitespace().map(str::to_owned).collect();
        let login = Login { ssh, to: host.clone() };
        match bring_in(&login, &here, &member, &text(&token["token"])).await {
            Ok(done) => say(format!("{host}: {done}"))?,
            Err(why) => {
                note(format!("{host}: not added: {why}"));
                failed += 1;
            }
        }
    }
    if failed == 0 {
        return Ok(());
    }
    Err(Failure::failed(format!(
        "{failed} of {} hosts were not added; the same command goes on where it stopped",
        flags.hosts.len()
    )))
}

/// Does what is missing on one host, and says what that was.
async fn bring_in(login: &Login, here: &Here, member: &str, token: &str) -> Result<String, String> {
    let found = Found::read(&login.run("sh -s", LOOK.as_bytes()).await?);
    let steps = found.steps(here)?;
    if steps.is_empty() {
        return Ok("is a member already".to_owned());
    }
    if let Some(version) = found.program().filter(|version| *version != here.version) {
        note(format!(
            "{}: it has shoal {version}, and this is {}: its program is left as it is",
            login.to, here.version
        ));
    }
    let work = Work {
        login,
        sudo: if found.by_sudo() { "sudo -n " } else { "" },
        program: found.path().unwrap_or(COPIED),
        member,
        token,
    };
    let mut done = Vec::new();
    for step in steps {
        done.push(work.carry_out(step).await?);
    }
    Ok(done.join(", "))
}

/// What the steps on one host need to know.
struct Work<'a> {
    login: &'a Login,
    sudo: &'a str,
    /// Where shoal is there, or will be.
    program: &'a str,
    member: &'a str,
    token: &'a str,
}

impl Work<'_> {
    async fn carry_out(&self, step: Step) -> Result<String, String> {
        let sudo = self.sudo;
        match step {
            Step::Program => {
                let program = std::fs::read("/proc/self/exe")
                    .map_err(|error| format!("this program cannot be read to copy it: {error}"))?;
                self.write(self.program, INSTALL_PROGRAM, &program).await?;
                Ok(format!("program copied to {}", self.program))
            }
            Step::Unit => {
                let unit = unit_for(self.program);
                self.write("/etc/systemd/system/shoal.service", INSTALL_FILE, unit.as_bytes())
                    .await?;
                Ok("service installed".to_owned())
            }
            Step::Start => {
                let reload = format!("{sudo}systemctl daemon-reload");
                let line = format!("{reload} && {sudo}systemctl enable --now shoal.service");
                self.login.run(&line, b"").await?;
                Ok("started".to_owned())
            }
            Step::Join => {
                let line = format!(
                    "{sudo}{} --host unix:///run/shoal/docker.sock join --wait 60s --token-file - {}",
                    quoted(self.program),
                    quoted(self.member)
                );
                let said = self.login.run(&line, self.token.as_bytes()).await?;
                Ok(said.trim().to_owned())
            }
        }
    }

    /// Writes `PATH.new` and runs `install` on it, so that an interrupted copy replaces nothing.
    async fn write(&self, path: &str, install: &str, content: &[u8]) -> Result<(), String> {
        let script = quoted(&format!(r#"set -e; umask 077; cat >"$1.new"; {install}"#));
        let line = format!("{}sh -c {script} sh {}", self.sudo, quoted(path));
        self.login.run(&line, content).await.map(drop)
    }
}

/// The package's unit, changed to start the program at `path`.
fn unit_for(path: &str) -> String {
    let escaped = path.replace('%', "%%");
    UNIT.replace(PACKAGED, &if path.contains(' ') { format!("\"{escaped}\"") } else { escaped })
}

/// One word for the other host's shell, whatever is in it.
fn quoted(word: &str) -> String {
    format!("'{}'", word.replace('\'', "'\\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_starts_the_program_where_it_is() {
        assert!(unit_for(COPIED).contains("ExecStart=/usr/local/bin/shoal up\n"));
        assert!(unit_for("/opt/100% b/shoal").contains("ExecStart=\"/opt/100%% b/shoal\" up\n"));
        assert_eq!(quoted("a'b"), r"'a'\''b'");
    }

    #[tokio::test]
    async fn a_program_that_does_not_run_is_not_installed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("it's shoal");
        let program = path.to_str().unwrap();
        // A local shell stands in for ssh, whose arguments are `--`, the host and the command.
        let ssh = ["sh", "-c", r#"sh -c "$2""#].map(String::from).to_vec();
        let login = Login { ssh, to: "host".to_owned() };
        let work = Work { login: &login, sudo: "", program, member: "", token: "" };

        let broken = b"#!/bin/sh\necho GLIBC_2.34 not found >&2; exit 1";
        let error = work.write(program, INSTALL_PROGRAM, broken).await.unwrap_err();
        assert!(error.contains("does not run there (GLIBC_2.34 not found)"), "{error}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);

        work.write(program, INSTALL_PROGRAM, b"#!/bin/sh\necho joined").await.unwrap();
        assert_eq!(work.carry_out(Step::Join).await, Ok("joined".to_owned()));
    }
}
