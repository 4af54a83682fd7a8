//! A container as the target of probes and hooks.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Weak;
use std::time::Duration;

use async_trait::async_trait;
use bollard::exec::{CreateExecOptions, StartExecResults};
use bollard::models::{ContainerInspectResponse, ExecInspectResponse};
use futures_util::StreamExt;
use membership::id::TaskId;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use procfs::process::Process;
use shoal_engine::{CallError, READ_TIMEOUT};
use shoal_model::io::runtime::ObservedContainer;
use shoal_model::lifecycle::probing::Outcome;
use shoal_system::task::spawn_task;

use super::{RuntimeState, observe};
use crate::probes::{Target, exited, timed_out};

/// The engine may close a command's output shortly before it has the exit code.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The engine keeps as much of a health check's output.
const MAX_OUTPUT_BYTES: usize = 4_096;

#[derive(Clone, Debug)]
pub(super) struct ContainerTarget {
    pub(super) shared: Weak<RuntimeState>,
    pub(super) task: TaskId,
    /// The container in which commands run.
    pub(super) container: String,
    pub(super) pid: Option<u32>,
    pub(super) address: Option<IpAddr>,
    pub(super) follows_redirects: bool,
}

/// The address at which the host reaches a running container, preferably on its first network.
pub(super) fn address_of(inspected: &ContainerInspectResponse) -> Option<IpAddr> {
    let mode = inspected.host_config.as_ref()?.network_mode.as_deref().unwrap_or_default();
    if mode == "host" {
        return Some(Ipv4Addr::LOCALHOST.into());
    }
    let networks = inspected.network_settings.as_ref()?.networks.as_ref()?;
    networks
        .get(mode)
        .into_iter()
        .chain(networks.values())
        .find_map(|network| network.ip_address.as_ref()?.parse().ok())
}

#[async_trait]
impl Target for ContainerTarget {
    fn address(&self) -> Option<IpAddr> {
        self.address
    }

    async fn exec(&self, argv: &[String], timeout: Duration) -> Outcome {
        self.exec_with_output(argv, timeout).await.0
    }

    fn follows_redirects(&self) -> bool {
        self.follows_redirects
    }

    fn is_suspended(&self) -> bool {
        self.pid.is_some_and(shoal_volume_sync::is_frozen)
    }

    async fn report(&self) {
        // The report may end the probes, and with them the Tokio task that calls this.
        let Some(shared) = self.shared.upgrade() else { return };
        let (container, task) = (self.container.clone(), self.task);
        let _ = spawn_task(async move { observe::observe(&shared, &container, task).await }).await;
    }
}

impl ContainerTarget {
    pub(super) fn new(
        shared: &RuntimeState,
        found: &ObservedContainer,
        address: Option<IpAddr>,
    ) -> Self {
        Self {
            shared: shared.this.clone(),
            task: found.task,
            container: found.container.clone(),
            pid: found.pid,
            address,
            follows_redirects: false,
        }
    }

    /// Also returns the end of the command's output.
    pub(super) async fn exec_with_output(
        &self,
        argv: &[String],
        timeout: Duration,
    ) -> (Outcome, Vec<u8>) {
        let mut tail = Vec::new();
        let Some(shared) = self.shared.upgrade() else { return (Outcome::Skipped, tail) };
        // The engine refuses while the container is paused or has exited, which says nothing about the task.
        (self.run(&shared, argv, timeout, &mut tail).await.unwrap_or(Outcome::Skipped), tail)
    }

    async fn run(
        &self,
        shared: &RuntimeState,
        argv: &[String],
        timeout: Duration,
        tail: &mut Vec<u8>,
    ) -> Result<Outcome, CallError> {
        let options = CreateExecOptions {
            cmd: Some(argv.to_vec()),
            attach_stdout: Some(true),
            attach_stderr: Some(true),
            ..CreateExecOptions::default()
        };
        let engine = &shared.engine;
        let created = engine.call("create a command", READ_TIMEOUT, |docker| async move {
            docker.create_exec(&self.container, options).await
        });
        let id = &created.await?.id;
        let started = engine.call("start a command", READ_TIMEOUT, |docker| async move {
            docker.start_exec(id, None).await
        });
        let StartExecResults::Attached { mut output, .. } = started.await? else {
            return Ok(Outcome::Skipped);
        };
        let inspect = || {
            engine.call("inspect a command", READ_TIMEOUT, |docker| async move {
                docker.inspect_exec(id).await
            })
        };
        let mut was_frozen = false;
        let finished = async {
            while let Some(Ok(chunk)) = output.next().await {
                // The OCI runtime refuses a container that shoal has frozen without the engine's knowledge.
                let text = String::from_utf8_lossy(chunk.as_ref());
                was_frozen |=
                    text.starts_with("OCI runtime exec failed") && text.contains("paused");
                tail.extend_from_slice(chunk.as_ref());
                tail.drain(..tail.len().saturating_sub(MAX_OUTPUT_BYTES));
            }
            while inspect().await?.exit_code.is_none() {
                tokio::time::sleep(EXIT_POLL_INTERVAL).await;
            }
            Ok::<_, CallError>(())
        };
        tokio::time::timeout(timeout, finished).await.unwrap_or(Ok(()))?;
        // If the engine is too slow, this call fails, or shows that the command has finished or has not begun.
        Ok(match inspect().await? {
            _ if was_frozen => Outcome::Skipped,
            ExecInspectResponse { exit_code: Some(code), .. } => exited(code),
            ExecInspectResponse { pid: Some(pid @ 2..), container_id, .. } => {
                kill_command(pid, container_id.as_ref().unwrap_or(&self.container));
                timed_out(timeout)
            }
            _ => Outcome::Skipped,
        })
    }
}

/// The engine cannot kill a command, so hanging ones would accumulate.
pub fn kill_command(pid: i64, container: &str) {
    if let Ok(pid) = i32::try_from(pid)
        && let Ok(groups) = Process::new(pid).and_then(|process| process.cgroups())
        && groups.0.iter().any(|group| group.pathname.contains(container))
    {
        // The command leads its own process group. It may have exited by now.
        let _ = kill(Pid::from_raw(-pid), Signal::SIGKILL)
            .or_else(|_| kill(Pid::from_raw(pid), Signal::SIGKILL));
    }
}
