//! Runs the operator's provisioning hook on behalf of the core (`shoal_core::hosts`).
//!
//! This module makes no decisions. On every call the hook gets two complete lists: the names of the hosts that should
//! exist, and of those that may be deleted. It runs when the lists change, and also periodically, because a cloud does
//! not always complete a request that it has accepted. The hook uses this node's API like an operator: `shoal token
//! --single-use` admits a new host.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use gossip::RotationSecret;
use shoal_handle::CoreHandle;
use shoal_model::io::command::Command as CoreCommand;
use shoal_model::io::hosts::{HostLists, ProvisionResult};
use shoal_model::spec::files::RedactedBytes;
use shoal_secrets::vault::{ENTRY, Vault};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{info, warn};

/// Timeout for one hook call.
const HOOK_TIMEOUT: Duration = Duration::from_secs(600);
/// Interval between calls after a success, if the lists do not change.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);
/// Initial backoff after a failure. It doubles with each further failure.
const INITIAL_BACKOFF: Duration = Duration::from_secs(10);

/// Runs the hook until the core stops. `api` is the socket through which the hook reaches this node.
pub(crate) async fn run(
    hook: PathBuf,
    api: PathBuf,
    mut desired: watch::Receiver<Option<Arc<HostLists>>>,
    core: CoreHandle,
    vault: Arc<Vault>,
) {
    let mut backoff = INITIAL_BACKOFF;
    loop {
        let lists = desired.borrow_and_update().clone();
        let empty = |lists: &Arc<HostLists>| lists.exist.is_empty() && lists.gone.is_empty();
        let Some(lists) = lists.filter(|lists| !empty(lists)) else {
            if desired.changed().await.is_err() {
                return;
            }
            continue;
        };
        let failure = call(&hook, &api, &lists, HOOK_TIMEOUT).await.err();
        match &failure {
            None => info!(
                exist = lists.exist.len(),
                gone = lists.gone.len(),
                "provisioning hook succeeded"
            ),
            Some(reason) => warn!("provisioning hook failed: {reason}"),
        }
        let next = if failure.is_some() { backoff } else { RESYNC_INTERVAL };
        backoff =
            if failure.is_some() { (backoff * 2).min(RESYNC_INTERVAL) } else { INITIAL_BACKOFF };
        let next_token = generate_token(&vault)
            .inspect_err(|error| warn!(%error, "cannot generate a join token, so deleted hosts stay members until the next call"))
            .ok();
        let called = ProvisionResult { lists: (*lists).clone(), error: failure, next_token };
        if let Err(error) = core.command(CoreCommand::ProvisionerResult(called)).await {
            warn!(%error, "could not store the provisioning result on two nodes");
        }
        match timeout(next, desired.changed()).await {
            Ok(Ok(())) => backoff = INITIAL_BACKOFF,
            Ok(Err(_)) => return,
            Err(_) => {}
        }
    }
}

fn generate_token(vault: &Vault) -> Result<RedactedBytes, Box<dyn std::error::Error>> {
    Ok(vault.encrypt(ENTRY, RotationSecret::generate()?.bytes())?)
}

/// Runs the hook once. The error describes the failure.
async fn call(
    hook: &Path,
    api: &Path,
    lists: &HostLists,
    deadline: Duration,
) -> Result<(), String> {
    let names = |names: &std::collections::BTreeSet<String>| {
        names.iter().map(String::as_str).collect::<Vec<_>>().join(" ")
    };
    // Such a script would conclude that no host should exist. A hook that is no text cannot be checked.
    let script = tokio::fs::read_to_string(hook).await.unwrap_or_default();
    if script.contains("HOSTS_WANTED") && !script.contains("HOSTS_DESIRED") {
        return Err(format!(
            "{} was not run, because it reads HOSTS_WANTED: replace that with HOSTS_DESIRED",
            hook.display()
        ));
    }
    let mut command = shoal_system::hook::command(hook);
    let socket = format!("unix://{}", api.display());
    command
        .env("HOSTS_DESIRED", names(&lists.exist))
        .env("HOSTS_GONE", names(&lists.gone))
        .env("SHOAL_HOST", &socket)
        .env("DOCKER_HOST", &socket);
    shoal_system::hook::run("provisioning hook", command, deadline).await
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn write_script(dir: &Path, text: &str) -> PathBuf {
        let path = dir.join("hook");
        std::fs::write(&path, format!("#!/bin/sh\n{text}\n")).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
        path
    }

    /// Retries on `ETXTBSY`: under load, a child of another test may still have the new script open for writing.
    async fn call_with_retry(
        hook: &Path,
        lists: &HostLists,
        deadline: Duration,
    ) -> Result<(), String> {
        loop {
            let ended = call(hook, Path::new("/run/x.sock"), lists, deadline).await;
            match ended {
                Err(reason) if reason.contains("Text file busy") => tokio::task::yield_now().await,
                ended => return ended,
            }
        }
    }

    #[tokio::test]
    async fn hook_gets_complete_lists_and_the_api_socket() {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("out");
        let line = format!("echo \"$HOSTS_DESIRED|$HOSTS_GONE|$SHOAL_HOST\" >{}", out.display());
        let lists = HostLists { exist: ["a".into(), "b".into()].into(), gone: ["c".into()].into() };
        let hook = write_script(dir.path(), &line);
        assert_eq!(call_with_retry(&hook, &lists, HOOK_TIMEOUT).await, Ok(()));
        assert_eq!(std::fs::read_to_string(&out).unwrap(), "a b|c|unix:///run/x.sock\n");
    }

    #[tokio::test]
    async fn a_hook_that_reads_the_removed_variable_is_not_run() {
        let dir = tempfile::tempdir().unwrap();
        let hook = write_script(dir.path(), "echo $HOSTS_WANTED");
        let lists = HostLists { exist: ["a".into()].into(), gone: [].into() };
        let error = call_with_retry(&hook, &lists, HOOK_TIMEOUT).await.unwrap_err();
        assert!(error.contains("HOSTS_DESIRED"), "{error}");
    }

    /// Runs the manual's example hook against a fake cloud that keeps its servers in a directory.
    #[tokio::test]
    async fn example_hook_is_idempotent_and_fails_if_listing_fails() {
        let dir = tempfile::tempdir().unwrap();
        let servers = dir.path().join("servers");
        std::fs::create_dir(&servers).unwrap();
        let tool = |name: &str, text: &str| {
            let made = write_script(dir.path(), text);
            std::fs::rename(made, dir.path().join(name)).unwrap();
        };
        tool("shoal", "echo SHOAL-ticket");
        // The cloud has unique names, a quota of two servers, and refuses one name.
        tool(
            "hcloud",
            r#"set -eu
            cd "${0%/*}/servers"
            case "$2" in
                list) ls ;;
                create) [ "$(ls | wc -l)" -lt 2 ] && [ "$4" != refused ] || exit 1; set -C; cat "${10}" >"$4" ;;
                delete) rm "$3" ;;
            esac"#,
        );
        let script = include_str!("../../../docs/hooks/hosts-cloud");
        let hook = write_script(
            dir.path(),
            &format!("PATH='{}':\"$PATH\"\n{script}", dir.path().display()),
        );
        let existing = || {
            let all = std::fs::read_dir(&servers).unwrap().map(|entry| entry.unwrap().file_name());
            all.collect::<std::collections::BTreeSet<_>>()
        };

        let two = HostLists { exist: ["a".into(), "b".into()].into(), gone: ["c".into()].into() };
        for _ in 0..2 {
            assert_eq!(call_with_retry(&hook, &two, HOOK_TIMEOUT).await, Ok(()));
            assert_eq!(existing(), ["a".into(), "b".into()].into());
        }
        let data = std::fs::read_to_string(servers.join("b")).unwrap();
        assert!(data.contains(r#"name = "b""#) && data.contains("SHOAL-ticket"), "{data}");
        let one = HostLists { exist: ["b".into()].into(), gone: ["a".into()].into() };
        for _ in 0..2 {
            assert_eq!(call_with_retry(&hook, &one, HOOK_TIMEOUT).await, Ok(()));
            assert_eq!(existing(), ["b".into()].into());
        }
        let three = ["refused".into(), "x".into(), "y".into()];
        let over_quota = HostLists { exist: three.into(), gone: ["b".into()].into() };
        assert!(call_with_retry(&hook, &over_quota, HOOK_TIMEOUT).await.is_err());
        assert_eq!(existing(), ["x".into(), "y".into()].into());
        std::fs::remove_dir_all(&servers).unwrap();
        let last = HostLists { exist: Default::default(), gone: ["b".into()].into() };
        assert!(call_with_retry(&hook, &last, HOOK_TIMEOUT).await.is_err());
    }

    #[tokio::test]
    async fn a_timeout_also_ends_the_commands_that_the_hook_has_started() {
        let dir = tempfile::tempdir().unwrap();
        let hook =
            write_script(dir.path(), r#"sleep 90 & echo $! >"$0.new"; mv "$0.new" "$0.pid"; wait"#);
        let ended = async {
            while !hook.with_extension("pid").exists() {
                call_with_retry(&hook, &HostLists::default(), Duration::from_millis(500))
                    .await
                    .unwrap_err();
            }
            let pid = std::fs::read_to_string(hook.with_extension("pid")).unwrap();
            while std::fs::read(format!("/proc/{}/cmdline", pid.trim()))
                .is_ok_and(|line| !line.is_empty())
            {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(Duration::from_secs(60), ended).await.unwrap();
    }

    #[tokio::test]
    async fn error_includes_the_hooks_last_output_line() {
        let dir = tempfile::tempdir().unwrap();
        let lists = HostLists::default();
        let hook = write_script(dir.path(), "echo no money left >&2; exit 3");
        let reason = call_with_retry(&hook, &lists, HOOK_TIMEOUT).await.unwrap_err();
        assert!(reason.ends_with("failed with exit code 3: no money left"), "{reason}");
        let hook = write_script(dir.path(), "sleep 60");
        let reason = call_with_retry(&hook, &lists, Duration::from_millis(50)).await.unwrap_err();
        assert!(reason.contains("did not exit within"), "{reason}");
        let reason =
            call_with_retry(&dir.path().join("none"), &lists, HOOK_TIMEOUT).await.unwrap_err();
        assert!(reason.contains("cannot start"), "{reason}");
    }
}
