//! Calls the operator's program that orders hosts, as the core wants it (`node::hosts`).
//!
//! Nothing is decided here. The program gets two lists, whole each time: the names of the hosts that shall exist and of those
//! that may be deleted. It is called when the lists change, and again now and then, for what a cloud has taken on is not always
//! done. It speaks to this node as operators do: `shoal token --ticket` lets a new host in.

use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use node::Pool;
use node::io::command::Command as CoreCommand;
use node::io::hosts::{Called, Lists};
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{info, warn};

use crate::api::backend::Backend;

/// How long one call may take.
const DEADLINE: Duration = Duration::from_secs(600);
/// How long after a call that went well the next one comes, if nothing changes.
const AGAIN: Duration = Duration::from_secs(300);
/// The first pause after one that failed; each further one is twice as long.
const PAUSE: Duration = Duration::from_secs(10);
/// The longest line of the program's that is kept, in characters.
const MAX_LINE: usize = 500;

/// Where hosts are ordered, and between which numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    pub program: PathBuf,
    pub pool: Pool,
}

/// Calls the program for ever. `api`: the socket at which it reaches this node.
pub(crate) async fn run(
    program: PathBuf,
    api: PathBuf,
    mut wanted: watch::Receiver<Option<Arc<Lists>>>,
    core: Arc<dyn Backend>,
) {
    let mut pause = PAUSE;
    loop {
        let lists = wanted.borrow_and_update().clone();
        let empty = |lists: &Arc<Lists>| lists.exist.is_empty() && lists.gone.is_empty();
        let Some(lists) = lists.filter(|lists| !empty(lists)) else {
            if wanted.changed().await.is_err() {
                return;
            }
            continue;
        };
        let trouble = call(&program, &api, &lists, DEADLINE).await.err();
        match &trouble {
            None => info!(exist = lists.exist.len(), gone = lists.gone.len(), "hosts were ordered"),
            Some(why) => warn!("the program that orders hosts failed: {why}"),
        }
        let next = if trouble.is_some() { pause } else { AGAIN };
        pause = if trouble.is_some() { (pause * 2).min(AGAIN) } else { PAUSE };
        let called = Called { lists: (*lists).clone(), trouble };
        if let Err(error) = core.command(CoreCommand::HostsCalled(called)).await {
            warn!(%error, "what came of ordering hosts is not on two disks");
        }
        match timeout(next, wanted.changed()).await {
            Ok(Ok(())) => pause = PAUSE,
            Ok(Err(_)) => return,
            Err(_) => {}
        }
    }
}

/// One call; says why it failed.
async fn call(program: &Path, api: &Path, lists: &Lists, deadline: Duration) -> Result<(), String> {
    let names = |names: &std::collections::BTreeSet<String>| {
        names.iter().map(String::as_str).collect::<Vec<_>>().join(" ")
    };
    let mut command = Command::new(program);
    // This node's own settings, its token perhaps, are nothing for the program, nor for a shoal that it starts.
    for (name, _) in
        std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("SHOAL_"))
    {
        command.env_remove(name);
    }
    let socket = format!("unix://{}", api.display());
    let child = command
        .env("HOSTS_WANTED", names(&lists.exist))
        .env("HOSTS_GONE", names(&lists.gone))
        .env("SHOAL_HOST", &socket)
        .env("DOCKER_HOST", &socket)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .process_group(0)
        .kill_on_drop(true)
        .spawn();
    let mut child =
        child.map_err(|error| format!("{} cannot be started: {error}", program.display()))?;
    let (out, err) = (child.stdout.take(), child.stderr.take());
    let ended = async {
        let (_, said, ended) = tokio::join!(tell(out), tell(err), child.wait());
        (said, ended)
    };
    match timeout(deadline, ended).await {
        Ok((_, Ok(status))) if status.success() => Ok(()),
        Ok((said, Ok(status))) => {
            let how = match (status.code(), status.signal()) {
                (Some(code), _) => format!("exit code {code}"),
                (_, signal) => format!("signal {}", signal.unwrap_or_default()),
            };
            let said = said.map(|line| format!(": {line}")).unwrap_or_default();
            Err(format!("{} ended with {how}{said}", program.display()))
        }
        Ok((_, Err(error))) => Err(error.to_string()),
        Err(_) => Err(format!("{} did not end within {deadline:?}", program.display())),
    }
}

/// Puts into the log what the program says; gives the last line.
async fn tell(from: Option<impl AsyncRead + Unpin>) -> Option<String> {
    let mut reader = BufReader::new(from?);
    let (mut last, mut line) = (None, Vec::new());
    loop {
        line.clear();
        match reader.read_until(b'\n', &mut line).await {
            Ok(1..) => {}
            _ => return last,
        }
        let text = String::from_utf8_lossy(&line);
        let text: String = text.trim().chars().take(MAX_LINE).collect();
        if !text.is_empty() {
            info!("the program that orders hosts says: {text}");
            last = Some(text);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn program(dir: &Path, text: &str) -> PathBuf {
        let path = dir.join("hook");
        std::fs::write(&path, format!("#!/bin/sh\n{text}\n")).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
        path
    }

    /// Under load a file that was just written may still be open for writing in a child of another test.
    async fn call_it(program: &Path, lists: &Lists, deadline: Duration) -> Result<(), String> {
        loop {
            let ended = call(program, Path::new("/run/x.sock"), lists, deadline).await;
            match ended {
                Err(why) if why.contains("Text file busy") => tokio::task::yield_now().await,
                ended => return ended,
            }
        }
    }

    #[tokio::test]
    async fn it_gets_whole_lists_and_a_way_to_the_node() {
        let dir = tempfile::tempdir().unwrap();
        let out = dir.path().join("out");
        let line = format!("echo \"$HOSTS_WANTED|$HOSTS_GONE|$SHOAL_HOST\" >{}", out.display());
        let lists = Lists { exist: ["a".into(), "b".into()].into(), gone: ["c".into()].into() };
        let hook = program(dir.path(), &line);
        assert_eq!(call_it(&hook, &lists, DEADLINE).await, Ok(()));
        assert_eq!(std::fs::read_to_string(&out).unwrap(), "a b|c|unix:///run/x.sock\n");
    }

    /// The program of the manual, with a cloud that keeps its servers in a folder.
    #[tokio::test]
    async fn the_manuals_program_does_nothing_twice_and_takes_no_silence_for_an_empty_cloud() {
        let dir = tempfile::tempdir().unwrap();
        let servers = dir.path().join("servers");
        std::fs::create_dir(&servers).unwrap();
        let tool = |name: &str, text: &str| {
            let made = program(dir.path(), text);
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
        let manual = include_str!("../../../docs/HOSTS.md");
        let (_, script) = manual.split_once("```sh\n#!/bin/sh\n").unwrap();
        let (script, _) = script.split_once("\n```").unwrap();
        let hook =
            program(dir.path(), &format!("PATH='{}':\"$PATH\"\n{script}", dir.path().display()));
        let there = || {
            let all = std::fs::read_dir(&servers).unwrap().map(|one| one.unwrap().file_name());
            all.collect::<std::collections::BTreeSet<_>>()
        };

        let two = Lists { exist: ["a".into(), "b".into()].into(), gone: ["c".into()].into() };
        for _ in 0..2 {
            assert_eq!(call_it(&hook, &two, DEADLINE).await, Ok(()));
            assert_eq!(there(), ["a".into(), "b".into()].into());
        }
        let data = std::fs::read_to_string(servers.join("b")).unwrap();
        assert!(data.contains(r#"name = "b""#) && data.contains("SHOAL-ticket"), "{data}");
        let one = Lists { exist: ["b".into()].into(), gone: ["a".into()].into() };
        for _ in 0..2 {
            assert_eq!(call_it(&hook, &one, DEADLINE).await, Ok(()));
            assert_eq!(there(), ["b".into()].into());
        }
        let three = ["refused".into(), "x".into(), "y".into()];
        let over_quota = Lists { exist: three.into(), gone: ["b".into()].into() };
        assert!(call_it(&hook, &over_quota, DEADLINE).await.is_err());
        assert_eq!(there(), ["x".into(), "y".into()].into());
        std::fs::remove_dir_all(&servers).unwrap();
        let last = Lists { exist: Default::default(), gone: ["b".into()].into() };
        assert!(call_it(&hook, &last, DEADLINE).await.is_err());
    }

    #[tokio::test]
    async fn why_it_failed_is_said_in_its_own_words() {
        let dir = tempfile::tempdir().unwrap();
        let lists = Lists::default();
        let hook = program(dir.path(), "echo no money left >&2; exit 3");
        let why = call_it(&hook, &lists, DEADLINE).await.unwrap_err();
        assert!(why.ends_with("ended with exit code 3: no money left"), "{why}");
        let hook = program(dir.path(), "sleep 60");
        let why = call_it(&hook, &lists, Duration::from_millis(50)).await.unwrap_err();
        assert!(why.contains("did not end within"), "{why}");
        let why = call_it(&dir.path().join("none"), &lists, DEADLINE).await.unwrap_err();
        assert!(why.contains("cannot be started"), "{why}");
    }
}
