//! `shoal unlock`, and `shoal lock --systemd`, which gives this host an unlock key that systemd decrypts at each start.

use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clap::Args;
use serde_json::json;
use shoal_secrets::secret_key::{SecretKey, UNLOCK_PREFIX};

use crate::client::Client;
use crate::client::docker::Info;
use crate::exit::{Failure, Outcome};
use crate::interrupt;
use crate::output::{note, print_line, print_secret};
use crate::remote::create_parent;
use crate::secret_input;

const CREDENTIAL: &str = "shoal.unlock-key";
const CREDENTIAL_FILE: &str = "/etc/credstore.encrypted/shoal.unlock-key";
const DROP_IN: &str = "/etc/systemd/system/shoal.service.d/unlock-key.conf";

#[derive(Args, Clone, Debug)]
#[command(after_help = "\
To lock every host until an operator unlocks it, use `docker swarm update --autolock=true` instead.")]
pub(crate) struct LockFlags {
    /// Keep the unlock key as an encrypted systemd credential, bound to the TPM if there is one; needs systemd 251
    #[arg(long, required = true)]
    systemd: bool,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct UnlockFlags {
    /// Read the unlock key from a file; `-` is standard input
    #[arg(long, value_name = "FILE", default_value = "-")]
    key_file: PathBuf,
}

pub(crate) async fn unlock(client: &Client, flags: &UnlockFlags) -> Outcome {
    if client.read::<Info>("/info").await?.swarm.local_node_state != "locked" {
        return print_line("this node is not locked");
    }
    let key = secret_input::read(&flags.key_file, "unlock key")?;
    client.post("/swarm/unlock", &json!({ "UnlockKey": key.trim() })).await?;
    print_line("unlocked")
}

/// Runs a program with `input`, and returns its standard output.
fn run(program: &str, arguments: &[&str], input: &[u8]) -> Result<Vec<u8>, String> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| format!("cannot run {program}: {error}"))?;
    // If the program exits early, its message is the better one.
    let _ = child.stdin.take().map(|mut stdin| stdin.write_all(input));
    let output =
        child.wait_with_output().map_err(|error| format!("cannot run {program}: {error}"))?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    Err(format!(
        "{program} {} failed: {}",
        arguments[0],
        String::from_utf8_lossy(&output.stderr).trim()
    ))
}

#[cfg_attr(not(feature = "node"), allow(dead_code, reason = "only a node uses it"))]
pub(crate) fn with_systemd(_: &LockFlags) -> Outcome {
    // Replacing the credential would lose the only key if the host rebooted before shoal restarts.
    if Path::new(DROP_IN).exists() {
        return Err(Failure::failed(format!(
            "this host already has an unlock key. To remove it, delete {DROP_IN}, and run `systemctl daemon-reload` and `systemctl restart shoal`"
        )));
    }
    let key =
        SecretKey::generate(UNLOCK_PREFIX).map_err(|error| Failure::failed(error.to_string()))?;
    install(&key)
        .map_err(|reason| Failure::failed(format!("this host was not locked: {reason}")))?;

    note(
        "\nKeep this recovery key on another machine. It unlocks this host if systemd can no longer decrypt the credential.",
    );
    if run("systemd-creds", &["has-tpm2", "--quiet"], b"").is_err() {
        note(
            "warning: this host has no usable TPM, so systemd's own key is on the same disk. The lock protects copies of the data directory, but not a stolen disk.",
        );
    }
    note("The lock takes effect with `systemctl restart shoal`. Containers keep running.");
    Ok(())
}

fn install(key: &SecretKey) -> Result<(), String> {
    let name = format!("--name={CREDENTIAL}");
    let encrypted = run("systemd-creds", &["encrypt", &name, "-", "-"], key.reveal().as_bytes())?;
    if run("systemd-creds", &["decrypt", &name, "-", "-"], &encrypted)?.trim_ascii()
        != key.reveal().as_bytes()
    {
        return Err("systemd-creds cannot decrypt what it has encrypted".to_owned());
    }
    interrupt::check().map_err(|_| "interrupted")?;
    // The key goes first, because the host must not be locked unless somebody has it.
    print_secret(key.reveal()).map_err(|failure| failure.message)?;
    let unit = format!(
        "[Service]\nLoadCredentialEncrypted={CREDENTIAL}:{CREDENTIAL_FILE}\nEnvironment=SHOAL_UNLOCK_KEY_FILE=%d/{CREDENTIAL}\n"
    );
    let write = || {
        create_parent(CREDENTIAL_FILE.as_ref())?;
        shoal_files::write_atomic(CREDENTIAL_FILE.as_ref(), &encrypted)?;
        std::fs::create_dir_all(Path::new(DROP_IN).parent().unwrap_or(Path::new("/")))?;
        shoal_files::write_atomic(DROP_IN.as_ref(), unit.as_bytes())?;
        std::fs::set_permissions(DROP_IN, std::fs::Permissions::from_mode(0o644))
    };
    write()
        .map_err(|error| format!("cannot write {CREDENTIAL_FILE} and {DROP_IN}: {error}"))
        .and_then(|()| run("systemctl", &["daemon-reload"], b"").map(drop))
        .map_err(|reason| match std::fs::remove_file(DROP_IN) {
            Err(error) if Path::new(DROP_IN).exists() => format!(
                "{reason}\nDelete {DROP_IN}, or the next start locks it with the key above: {error}"
            ),
            _ => reason,
        })
}
