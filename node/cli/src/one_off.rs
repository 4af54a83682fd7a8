//! `shoal run`: runs a command in a new container of a service, and removes the container afterwards.
//!
//! The node removes it too if the request that holds its lease ends, so a client that is killed leaves nothing behind.

use std::convert::Infallible;
use std::io;
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Args;
use futures_util::stream;
use http_body_util::StreamBody;
use hyper::Method;
use hyper::body::Frame;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use shoal_api::v1::StartedOneOff;
use shoal_model::spec::one_off::OneOff;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use crate::client::{Client, decode, filters, url_encode};
use crate::deploy::{StackFlag, Target};
use crate::exit::{Code, Failure, Outcome};
use crate::json::{items, text};
use crate::output::note;
use crate::session::{self, SessionFlags};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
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
    let StartedOneOff { name } = decode(client.post(&path, &json!(request)).await?)?;
    let job = Job { client, path: format!("/shoal/v1/one-offs/{name}"), name: &name };
    let _lease = AbortOnDropHandle::new(tokio::spawn(hold(client.clone(), job.path.clone())));
    let outcome = tokio::select! {
        outcome = job.follow(request.tty, flags.timeout) => outcome,
        _ = tokio::signal::ctrl_c() => Err(Failure::new(Code::Command(INTERRUPTED), "")),
    };
    if let Err(error) = client.delete(&format!("/services/{name}")).await
        && !error.is_not_found()
    {
        note(format!("warning: cannot remove {name}, so the cluster will: {error}"));
    }
    outcome
}

/// Sends a request that never ends. If it fails, so does the session, which uses the same node.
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
        let stream = self.attach(timeout).await?;
        let lost = |reason: &str| {
            Failure::failed(format!(
                "the session ended early ({reason}), so the command is stopped"
            ))
        };
        match session::attach(self.client, stream, &self.path, tty).await {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                return Err(Failure::from_output_error(&error));
            }
            Err(error) => return Err(lost(&error.to_string())),
            Ok(()) => {}
        }
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while Instant::now() < deadline {
            if let Some(outcome) = outcome_of(&self.read_status().await?) {
                return outcome;
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(lost("its output was closed"))
    }

    /// Waits until the container exists.
    async fn attach(&self, timeout: Duration) -> Result<TokioIo<Upgraded>, Failure> {
        let (started, mut reported) = (Instant::now(), String::new());
        loop {
            match self.client.upgrade(&format!("{}/attach", self.path), &Value::Null).await {
                Err(error) if error.is_not_found() => {}
                attached => return Ok(attached?),
            }
            let status = self.read_status().await?;
            if let Some(Err(failure)) = outcome_of(&status) {
                return Err(failure);
            }
            let reason = text(status.get("Err").unwrap_or(&status["Message"]));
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
    async fn read_status(&self) -> Result<Value, Failure> {
        let filter = filters(&json!({"service": [self.name]}));
        let tasks = match self.client.get(&format!("/tasks?{filter}")).await {
            Err(error) if error.is_not_found() => {
                return Err(Failure::failed(format!("{} was removed before it ended", self.name)));
            }
            tasks => tasks?,
        };
        let first =
            items(&tasks).min_by_key(|task| (task["NodeID"].is_null(), text(&task["CreatedAt"])));
        Ok(first.map(|task| task["Status"].clone()).unwrap_or_default())
    }
}

/// `None` while the task has not ended.
fn outcome_of(status: &Value) -> Option<Outcome> {
    let (error, code) = (text(&status["Err"]), status["ContainerStatus"]["ExitCode"].as_u64());
    match (text(&status["State"]), code.and_then(|code| u8::try_from(code).ok())) {
        ("complete", _) => Some(Ok(())),
        ("failed", Some(code @ 1..)) => {
            if !error.ends_with(&format!("non-zero exit ({code})")) {
                note(format!("shoal: {error}"));
            }
            Some(Err(Failure::new(Code::Command(code), "")))
        }
        ("failed" | "rejected" | "shutdown" | "orphaned" | "remove", _) => {
            let reason = if error.is_empty() { text(&status["Message"]) } else { error };
            Some(Err(Failure::failed(format!("the command did not complete: {reason}"))))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_command_that_has_completed_succeeds() {
        let code = |state, code| {
            let status = json!({"State": state, "ContainerStatus": {"ExitCode": code}});
            outcome_of(&status).map(|outcome| outcome.map_err(|failure| failure.code))
        };
        assert_eq!(code("running", 0), None);
        assert_eq!(code("complete", 0), Some(Ok(())));
        assert_eq!(code("failed", 7), Some(Err(Code::Command(7))));
        for state in ["failed", "shutdown", "orphaned", "rejected"] {
            assert_eq!(code(state, 0), Some(Err(Code::Failed)), "{state}");
        }
    }
}
