//! `shoal leave`: hands this node's replicas over and leaves the cluster.

use std::io::IsTerminal;
use std::time::Duration;

use clap::Args;
use serde_json::json;
use shoal_wire::v1::{Member, Status};

use crate::client::{Client, ClientError, Endpoint};
use crate::exit::{Failure, Outcome};
use crate::interrupt;
use crate::output::{note, print_line};
use crate::service::duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before the first poll, so that a refusal is not preceded by a progress line.
const FIRST_POLL_DELAY: Duration = Duration::from_millis(100);
const LEAVE_PATH: &str = "/shoal/v1/leave";

#[derive(Args, Clone, Debug)]
pub(crate) struct LeaveFlags {
    /// Return as soon as the node has begun to leave
    #[arg(long, short = 'd')]
    detach: bool,
    /// Stop waiting after this long, with exit code 3; the node continues to leave
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = duration)]
    timeout: i64,
}

pub(crate) async fn run(client: &Client, flags: &LeaveFlags) -> Outcome {
    // On a laptop, the command can be mistaken for the opposite of `shoal login`.
    if matches!(client.endpoint(), Endpoint::Ssh(_)) && std::io::stdin().is_terminal() {
        let question = format!("Take the host {} out of its cluster?", client.address());
        crate::prompt::ask(client, &question, "nothing was changed").await?;
    }
    let limit = Duration::from_nanos(u64::try_from(flags.timeout).unwrap_or(0));
    if flags.detach {
        // The node continues to leave when the request is dropped.
        tokio::select! {
            biased;
            left = request_leave(client) => left?,
            () = wait_until_leaving(client) => {}
            () = tokio::time::sleep(limit) => return Err(Failure::not_converged("timed out before this node began to leave, which it may still do; see `shoal status`",
            )),
        }
        return print_line("leaving");
    }
    interrupt::check()?;
    tokio::select! {
        biased;
        () = interrupt::received() => Err(Failure::not_converged("stopped waiting; this node continues to leave. See `shoal status`")),
        done = async { tokio::try_join!(request_leave(client), report_progress(client)) } => {
            done?;
            print_line("this node has left the cluster")
        }
        () = tokio::time::sleep(limit) => Err(Failure::not_converged("timed out; this node continues to hand over its replicas; see `shoal status`",
        )),
    }
}

/// The node responds once it has handed over its replicas and recorded its departure. Only that response proves
/// success: the socket also closes when the node crashes or is stopped.
async fn request_leave(client: &Client) -> Outcome {
    match client.post_and_wait(LEAVE_PATH, &json!({})).await {
        Ok(_) => Ok(()),
        Err(ClientError::Interrupted(reason)) => Err(Failure::failed(format!(
            "the connection broke before the node confirmed that it has left ({reason}). It may still be a member: check with `shoal node ls` on another node"
        ))),
        Err(error) => Err(error.into()),
    }
}

/// Errors are ignored, because the request to leave fails with them too.
async fn wait_until_leaving(client: &Client) {
    loop {
        tokio::time::sleep(FIRST_POLL_DELAY).await;
        let Ok(members) = client.get_as::<Vec<Member>>("/shoal/v1/members").await else { continue };
        if members.iter().any(|member| member.is_me && member.leaving) {
            return;
        }
    }
}

/// Reports the handover until the API socket is gone: the node's process exits once it has left.
async fn report_progress(client: &Client) -> Outcome {
    tokio::time::sleep(FIRST_POLL_DELAY).await;
    let mut last_reported = None;
    loop {
        let remaining = match client.get_as::<Status>("/shoal/v1/status").await {
            Ok(status) => status.members.iter().find(|member| member.is_me).map(|me| me.replicas),
            // The node continues to leave after any error, and only its response to that request tells the outcome.
            Err(_) => return Ok(()),
        };
        if remaining != last_reported {
            if let Some(count) = remaining {
                note(format!("handing over: {count} replicas left on this node"));
            }
            last_reported = remaining;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
