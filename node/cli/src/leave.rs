//! `shoal leave`: hands this node's replicas over and leaves the cluster.

use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use crate::client::{Client, ClientError};
use crate::exit::{Code, Failure, Outcome};
use crate::output::{note, print_line};
use crate::service::duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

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
    client.post("/shoal/v1/leave", &json!({})).await?;
    if flags.detach {
        return print_line("leaving");
    }
    let limit = Duration::from_nanos(u64::try_from(flags.timeout).unwrap_or(0));
    tokio::select! {
        done = wait_until_left(client) => done,
        () = tokio::time::sleep(limit) => Err(Failure::new(
            Code::NotConverged,
            "timed out; this node continues to hand over its replicas; see `shoal status`",
        )),
        _ = tokio::signal::ctrl_c() => Err(Failure::new(
            Code::NotConverged,
            "stopped waiting; this node continues to leave. See `shoal status`",
        )),
    }
}

/// Waits until the API socket is gone: the node's process exits once it has left.
async fn wait_until_left(client: &Client) -> Outcome {
    let mut last_reported = None;
    loop {
        let remaining = match client.get("/shoal/v1/status").await {
            Ok(status) => local_replicas(&status),
            Err(ClientError::Unreachable { .. } | ClientError::Interrupted(_)) => {
                return print_line("this node has left the cluster");
            }
            Err(error) => return Err(error.into()),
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

fn local_replicas(status: &Value) -> Option<u64> {
    let members = status["members"].as_array()?;
    members.iter().find(|member| member["is_me"] == true)?["replicas"].as_u64()
}
