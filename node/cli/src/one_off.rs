//! `shoal run`: runs a command in a new container of a service, and removes the container afterwards.
//!
//! The node removes it too when its [lease](crate::lease) expires, so a client that is killed leaves nothing behind. A broken
//! connection does not stop the command, which may be a migration: the client waits for its end, and then reports the lost output.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use futures_util::stream;
use http_body_util::StreamBody;
use hyper::Method;
use hyper::body::Frame;
use serde_json::Value;
use shoal_model::spec::one_off::OneOff;
use shoal_wire::v1::StartedOneOff;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::client::docker::TaskStatus;
use crate::client::{Attachment, Client, Filters, url_encode};
use crate::deploy::{StackFlag, Target};
use crate::exit::{Code, Failure, Outcome};
use crate::interrupt;
use crate::lease::{self, Lease};
use crate::output::note;
use crate::session::{self, Session, SessionError, SessionFlags};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The interval of attempts to attach again, and of queries for the end of a command whose output was interrupted.
const RECOVERY_INTERVAL: Duration = Duration::from_secs(1);
/// A longer wait for the container is explained to the user.
const SILENT_WAIT: Duration = Duration::from_secs(3);
/// How long the exit code may take to arrive after the end of the output.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The shell's exit code after SIGINT.
const INTERRUPTED: u8 = 130;

#[derive(Args, Clone, Debug)]
#[command(after_help = "\
Standard input is always attached. The exit code is the command's.

Examples:
  shoal run web python manage.py shell
  shoal run db psql -h db -U shop < dump.sql")]
pub(crate) struct RunFlags {
    #[command(flatten)]
    stack: StackFlag,
    #[command(flatten)]
    session: SessionFlags,
    /// Run this program instead of the image's entrypoint
    #[arg(long, value_name = "PROGRAM")]
    entrypoint: Option<String>,
    /// How long to wait for the container to start
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = crate::service::timeout)]
    timeout: Duration,
    /// The default; accepted for the habit of `docker compose run --rm`
    #[arg(long = "rm", hide = true)]
    _rm: bool,
    /// The default, like --rm
    #[arg(long = "no-deps", hide = true)]
    _no_deps: bool,
    /// SERVICE, or SERVICE.SLOT for the volumes of that replica, then the command [default: the service's own]
    #[arg(required = true, trailing_var_arg = true, value_names = ["SERVICE", "COMMAND"], num_args = 1..)]
    words: Vec<String>,
}

pub(crate) async fn run(target: &Target, flags: &RunFlags) -> Outcome {
    let (service, command) = session::split_words(&flags.words);
    let (client, service) = (&target.client, flags.stack.find_service(target, service).await?);
    let request = OneOff {
        command: command.to_vec(),
        entrypoint: flags.entrypoint.clone(),
        env: flags.session.variables(),
        user: flags.session.user.clone(),
        workdir: flags.session.workdir.clone(),
        tty: flags.session.has_tty(),
    };
    let path = format!("/shoal/v1/services/{}/run", url_encode(&service));
    let StartedOneOff { name } = client.post_as(&path, &request).await?;
    let job = Job { client, path: format!("/shoal/v1/one-offs/{name}"), name: &name };
    let _lease = Lease::keep(client, format!("{}/renew", job.path), Value::Null);
    let _hold = AbortOnDropHandle::new(tokio::spawn(interrupt::exempt(hold(
        client.clone(),
        job.path.clone(),
    ))));
    let outcome = interrupt::cancellable(job.follow(request.tty, flags.timeout)).await;
    let outcome = outcome.unwrap_or_else(|_| {
        Err(session::interrupted(Code::Command(INTERRUPTED), "the command is stopped"))
    });
    if let Err(error) = interrupt::shield(client.remove_service(&name)).await
        && !error.is_not_found()
    {
        note(format!("warning: cannot remove {name}, so the cluster will: {error}"));
    }
    outcome
}

/// Sends a request that never ends, so that the node notices if this process is killed.
async fn hold(client: Client, path: String) {
    let heartbeats = stream::unfold(Duration::ZERO, async |delay| {
        sleep(delay).await;
        Some((Ok::<_, Infallible>(Frame::data(Bytes::from_static(b"\n"))), HEARTBEAT_INTERVAL))
    });
    let _ =
        client.transfer(Method::POST, &format!("{path}/hold"), StreamBody::new(heartbeats)).await;
}

struct Job<'a> {
    client: &'a Client,
    name: &'a str,
    path: String,
}

impl Job<'_> {
    async fn follow(&self, tty: bool, timeout: Duration) -> Outcome {
        let mut session = Session::open(tty)?;
        let attachment = self.attach(timeout).await?;
        let reason = match session.attach(self.client, attachment, &self.path).await {
            Err(SessionError::Local(failure)) => return Err(failure),
            Err(SessionError::Lost(reason)) => reason,
            Ok(()) => {
                match tokio::time::timeout(EXIT_TIMEOUT, self.wait_for_end(POLL_INTERVAL)).await {
                    Ok(outcome) => return outcome,
                    Err(_) => "its output was closed".to_owned(),
                }
            }
        };
        note(format!(
            "the session was interrupted ({reason}): waiting for the command to end. Ctrl-C stops it"
        ));
        session.note_gap();
        let ended = tokio::select! {
            ended = self.wait_for_end(RECOVERY_INTERVAL) => ended,
            failure = self.reattach(&mut session) => Err(failure),
        };
        let result = match ended {
            Ok(()) => "The command itself has exited with 0".to_owned(),
            Err(Failure { code: Code::Command(code), .. }) => {
                format!("The command itself has exited with {code}")
            }
            Err(failure) => failure.message,
        };
        Err(Failure::failed(format!(
            "the output and the input may be incomplete, because the session was interrupted ({reason})\n{result}"
        )))
    }

    /// Returns the command's outcome.
    async fn wait_for_end(&self, interval: Duration) -> Outcome {
        loop {
            if let Some(outcome) = outcome_of(&self.read_status().await?) {
                return outcome;
            }
            sleep(interval).await;
        }
    }

    /// Keeps the container's output flowing. Returns only if this process cannot read or write its own streams.
    async fn reattach(&self, session: &mut Session) -> Failure {
        let path = format!("{}/reattach", self.path);
        loop {
            if let Ok(attachment) = self.client.attach(&path, &Value::Null).await
                && let Err(SessionError::Local(failure)) =
                    session.attach(self.client, attachment, &self.path).await
            {
                return failure;
            }
            sleep(RECOVERY_INTERVAL).await;
        }
    }

    /// Waits until the container exists.
    async fn attach(&self, timeout: Duration) -> Result<Attachment, Failure> {
        let (started, mut reported) = (Instant::now(), String::new());
        loop {
            match self.client.attach(&format!("{}/attach", self.path), &Value::Null).await {
                Err(error) if error.is_not_found() => {}
                attached => return Ok(attached?),
            }
            let status = self.read_status().await?;
            if let Some(Err(failure)) = outcome_of(&status) {
                return Err(failure);
            }
            let reason = status.error.as_deref().or(status.message.as_deref()).unwrap_or_default();
            if started.elapsed() >= timeout {
                return Err(Failure::failed(format!("the command was not started: {reason}")));
            }
            if started.elapsed() >= SILENT_WAIT && reported != reason {
                note(format!("waiting for the container: {reason}"));
                reason.clone_into(&mut reported);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The status of the first task. A later one replaces a task that was lost, and never gets a client.
    async fn read_status(&self) -> Result<TaskStatus, Failure> {
        let filters = Filters::by("service", [self.name]);
        let tasks = match lease::read_patiently(self.client, || self.client.tasks(&filters)).await {
            Err(error) if error.is_not_found() => {
                return Err(Failure::failed(format!("{} was removed before it ended", self.name)));
            }
            tasks => tasks?,
        };
        let first = tasks.iter().min_by_key(|task| (task.node_id.is_none(), &task.created_at));
        Ok(first.map(|task| task.status.clone()).unwrap_or_default())
    }
}

/// `None` while the task has not ended.
fn outcome_of(status: &TaskStatus) -> Option<Outcome> {
    let error = status.error.as_deref().unwrap_or_default();
    match (status.state.as_str(), u8::try_from(status.container.exit_code).ok()) {
        ("complete", _) => Some(Ok(())),
        ("failed", Some(code @ 1..)) => {
            if !status.is_plain_exit() {
                note(format!("shoal: {error}"));
            }
            Some(Err(Failure::new(Code::Command(code), "")))
        }
        ("failed" | "rejected" | "shutdown" | "orphaned" | "remove", _) => {
            let reason = if error.is_empty() {
                status.message.as_deref().unwrap_or_default()
            } else {
                error
            };
            Some(Err(Failure::failed(format!("the command did not complete: {reason}"))))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_command_that_has_completed_succeeds() {
        let code = |state, code| {
            let status = json!({"State": state, "ContainerStatus": {"ExitCode": code}});
            outcome_of(&shoal_client::docker::parse(&status))
                .map(|outcome| outcome.map_err(|failure| failure.code))
        };
        assert_eq!(code("running", 0), None);
        assert_eq!(code("complete", 0), Some(Ok(())));
        assert_eq!(code("failed", 7), Some(Err(Code::Command(7))));
        for state in ["failed", "shutdown", "orphaned", "rejected"] {
            assert_eq!(code(state, 0), Some(Err(Code::Failed)), "{state}");
        }
    }
}
