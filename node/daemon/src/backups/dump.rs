//! Runs a dump hook in a task's container, and uploads its standard output.

use std::path::Path;
use std::time::Duration;

use bollard::Docker;
use bollard::container::LogOutput;
use bollard::exec::{CreateExecOptions, StartExecResults};
use bollard::models::ExecInspectResponse;
use futures_util::StreamExt;
use futures_util::stream::{BoxStream, Fuse};
use shoal_engine::{CallError, DockerClient, with_timeout};
use shoal_model::spec::backup::{DUMP_TIMEOUT, DumpHook};
use shoal_runtime::docker::kill_command;
use shoal_volumes::SharedFreezer;
use tokio::time::{sleep, timeout};

use super::BackupError;
use super::sender::Sender;

/// Enough for the three requests of a start on a slow engine.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How much of the end of the standard error is reported.
const MAX_STDERR_BYTES: usize = 400;
/// Far more than the pipes and the engine hold when a command exits.
const MAX_READ_AHEAD: usize = 16 << 20;

pub(super) async fn run(
    engine: &DockerClient,
    freezer: &SharedFreezer,
    container: &str,
    hook: &DumpHook,
    upload: &mut Sender<'_>,
) -> Result<(), BackupError> {
    // A command cannot start while a replication round has frozen the container.
    let postponed = freezer.postpone().await;
    let starting = Box::pin(DumpProcess::start(engine.typed()?, container, hook));
    let started = timeout(ENGINE_TIMEOUT, starting).await;
    drop(postponed);
    let mut process =
        started.map_err(|_| "the engine did not start the dump command in time")??;
    let copying = Box::pin(process.copy_to(upload));
    let copied = timeout(Duration::from_millis(hook.timeout.0), copying).await;
    copied.map_err(|_| {
        format!("the dump did not finish within {}: raise {DUMP_TIMEOUT}", hook.timeout)
    })?
}

/// A running dump command. Dropping it kills the command.
struct DumpProcess {
    docker: Docker,
    container: String,
    exec: String,
    /// `None` once the engine has reported its exit.
    pid: Option<i64>,
    output: Fuse<BoxStream<'static, Result<LogOutput, bollard::errors::Error>>>,
    /// The output that has not been uploaded yet.
    stdout: Vec<u8>,
    stderr: Vec<u8>,
}

impl DumpProcess {
    async fn start(docker: Docker, container: &str, hook: &DumpHook) -> Result<Self, BackupError> {
        let options = CreateExecOptions {
            cmd: Some(hook.command.clone()),
            attach_stdout: Some(true),
            attach_stderr: Some(true),
            ..CreateExecOptions::default()
        };
        let exec = docker.create_exec(container, options).await?.id;
        let StartExecResults::Attached { output, .. } = docker.start_exec(&exec, None).await?
        else {
            return Err("the engine did not attach to the dump command".into());
        };
        // The engine responds before it starts the process.
        let pid = loop {
            match inspect(&docker, &exec).await? {
                ExecInspectResponse { exit_code: Some(_), .. } => break None,
                ExecInspectResponse { pid: Some(pid @ 2..), .. } => break Some(pid),
                _ => sleep(POLL_INTERVAL).await,
            }
        };
        let (container, output) = (container.to_owned(), output.fuse());
        Ok(Self { docker, container, exec, pid, output, stdout: Vec::new(), stderr: Vec::new() })
    }

    async fn copy_to(&mut self, upload: &mut Sender<'_>) -> Result<(), BackupError> {
        let mut is_empty = true;
        while !self.stdout.is_empty() || self.read().await? {
            let chunk = std::mem::take(&mut self.stdout);
            is_empty &= chunk.is_empty();
            tokio::select! {
                biased;
                written = upload.write(&chunk) => written?,
                Err(error) = self.read_ahead_after_exit() => return Err(error),
            }
        }
        let outcome = match self.wait_for_exit().await? {
            0 if !is_empty => return Ok(()),
            0 => "wrote nothing to its standard output".to_owned(),
            code @ (126 | 127) => format!("could not be found or run (exit code {code})"),
            code => format!("exited with code {code}"),
        };
        let stderr = String::from_utf8_lossy(&self.stderr).trim().replace(char::is_control, " ");
        let separator = if stderr.is_empty() { "" } else { ": " };
        Err(format!("the dump command {outcome}{separator}{stderr}").into())
    }

    /// Reads one frame. Returns `false` at the end of the output.
    async fn read(&mut self) -> Result<bool, BackupError> {
        match self.output.next().await.transpose()? {
            Some(LogOutput::StdOut { message }) => self.stdout.extend_from_slice(&message),
            Some(LogOutput::StdErr { message }) => {
                self.stderr.extend_from_slice(&message);
                self.stderr.drain(..self.stderr.len().saturating_sub(MAX_STDERR_BYTES));
            }
            Some(_) => return Err("the engine sent the dump in an unexpected format".into()),
            None => return Ok(false),
        }
        Ok(true)
    }

    /// Some engines discard the output that is still unread two seconds after a command has exited, and report success. The
    /// end of a dump therefore must not wait for a slow target.
    async fn read_ahead_after_exit(&mut self) -> Result<(), BackupError> {
        while self.pid.is_some_and(|pid| Path::new(&format!("/proc/{pid}")).exists()) {
            sleep(POLL_INTERVAL).await;
        }
        while self.stdout.len() < MAX_READ_AHEAD && self.read().await? {}
        Ok(())
    }

    async fn wait_for_exit(&mut self) -> Result<i64, CallError> {
        loop {
            if let Some(code) = inspect(&self.docker, &self.exec).await?.exit_code {
                self.pid = None;
                return Ok(code);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl Drop for DumpProcess {
    fn drop(&mut self) {
        if let Some(pid) = self.pid {
            kill_command(pid, &self.container);
        }
    }
}

async fn inspect(docker: &Docker, exec: &str) -> Result<ExecInspectResponse, CallError> {
    with_timeout("inspect the dump command", ENGINE_TIMEOUT, docker.inspect_exec(exec)).await
}
