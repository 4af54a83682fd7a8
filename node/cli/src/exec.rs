//! `shoal exec`: runs a command in a replica on any host, through Docker's exec API.

use std::time::Duration;

use clap::Args;
use serde_json::json;

use crate::client::docker::Exec;
use crate::client::{Client, url_encode};
use crate::deploy::{StackFlag, Target};
use crate::exit::{Code, Failure, Outcome};
use crate::interrupt;
use crate::session::{self, Session, SessionError, SessionFlags};

/// Attempts and interval for polling the exit code, which the engine records shortly after the output ends.
const EXIT_POLLS: (u32, Duration) = (50, Duration::from_millis(100));

#[derive(Args, Clone, Debug)]
#[command(after_help = "\
Standard input is always attached. The exit code is the command's.

Examples:
  shoal exec web.2 sh
  shoal exec db psql -U shop < dump.sql")]
pub(crate) struct ExecFlags {
    #[command(flatten)]
    stack: StackFlag,
    #[command(flatten)]
    session: SessionFlags,
    /// SERVICE.SLOT, SERVICE.HOST or SERVICE (its first running replica), then the command [default: sh]
    #[arg(required = true, trailing_var_arg = true, value_names = ["REPLICA", "COMMAND"], num_args = 1..)]
    words: Vec<String>,
}

pub(crate) async fn run(target: &Target, flags: &ExecFlags) -> Outcome {
    let (replica, command) = session::split_words(&flags.words);
    let (client, replica) = (&target.client, flags.stack.find_service(target, replica).await?);
    let command = if command.is_empty() { json!(["sh"]) } else { json!(command) };
    let (options, tty) = (&flags.session, flags.session.has_tty());
    let container = client.replica_container(&replica).await?;
    let exec = json!({
        "Cmd": command, "Tty": tty, "User": options.user, "WorkingDir": options.workdir,
        "Env": options.variables(), "ConsoleSize": if tty { session::terminal_size() } else { None },
        "AttachStdin": true, "AttachStdout": true, "AttachStderr": true,
    });
    let id = url_encode(&container.id);
    let created = client.submit(&format!("/containers/{id}/exec"), &exec).await?;
    let path = format!("/exec/{}", url_encode(created.id().unwrap_or_default()));
    let mut session = Session::open(tty)?;
    let attachment = client.attach(&format!("{path}/start"), &json!({ "Tty": tty })).await?;
    let host = &container.host;
    let copied = interrupt::cancellable(session.attach(client, attachment, &path)).await;
    let copied = copied.map_err(|_| {
        session::interrupted(
            Code::Interrupted,
            &format!("the command may still be running on host {host}"),
        )
    })?;
    let lost = |reason: &str| {
        Failure::failed(format!(
            "the session on host {host} ended early ({reason}): the output may be incomplete, and the command may still be running"
        ))
    };
    match copied {
        Err(SessionError::Local(failure)) => return Err(failure),
        Err(SessionError::Lost(reason)) => return Err(lost(&reason)),
        Ok(()) => {}
    }
    match exit_code(client, &path).await.map_err(|reason| lost(&reason))? {
        0 => Ok(()),
        code => Err(Failure::new(Code::Command(code), "")),
    }
}

async fn exit_code(client: &Client, path: &str) -> Result<u8, String> {
    for _ in 0..EXIT_POLLS.0 {
        let exec: Exec =
            client.read(&format!("{path}/json")).await.map_err(|error| error.to_string())?;
        if !exec.running
            && let Some(code) = exec.exit_code
        {
            return Ok(u8::try_from(code).unwrap_or(u8::MAX));
        }
        tokio::time::sleep(EXIT_POLLS.1).await;
    }
    Err("its output was closed".to_owned())
}
