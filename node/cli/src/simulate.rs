//! `shoal simulate`: runs the simulator's commands on a blocking thread, optionally starting from the state of a
//! running cluster.

use serde_json::Value;
use simulations::cli::{self, CommandStatus, Program, Simulate};
use simulations::workloads::scenario::from_cluster::{ClusterResponses, PATHS};

use crate::client::Client;
use crate::exit::{Code, Failure, Outcome};

/// Fetches the state of the running cluster.
async fn fetch_cluster(client: &Client) -> Result<ClusterResponses, Failure> {
    let mut responses: Vec<Value> = Vec::new();
    for path in PATHS {
        responses.push(client.get(path).await?);
    }
    let mut next = responses.into_iter();
    let mut take = || next.next().unwrap_or_default();
    Ok(ClusterResponses { nodes: take(), services: take(), tasks: take(), status: take() })
}

/// Runs a simulator command. `client` is called only if the command needs a running cluster.
pub(crate) async fn run(
    simulation: Simulate,
    client: impl FnOnce() -> Result<Client, Failure>,
) -> Outcome {
    let cluster =
        if simulation.needs_cluster() { Some(fetch_cluster(&client()?).await?) } else { None };
    let simulated = move || cli::run(simulation, Program::Shoal, cluster.as_ref());
    // A simulation is CPU-bound and long-running, and its gossip code starts its own runtime.
    let ended = tokio::task::spawn_blocking(simulated)
        .await
        .map_err(|error| Failure::failed(format!("the simulation aborted: {error}")))?;
    match ended {
        CommandStatus::Success => Ok(()),
        CommandStatus::Failure => {
            Err(Failure::new(Code::Failed, "the simulation found problems; see above"))
        }
        CommandStatus::Error => {
            Err(Failure::new(Code::Usage, "the simulation could not be run; see above"))
        }
    }
}
