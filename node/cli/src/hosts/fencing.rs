//! The last step of `shoal node add`: fences the services that were created with fewer than three hosts. The node decides which
//! ones, and when that is safe.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::json;
use shoal_wire::v1::{Member, UnfencedService};
use tokio::time::{Instant, sleep};

use super::is_current;
use crate::client::{Client, ClientError};
use crate::escape;
use crate::exit::{Failure, Outcome};
use crate::output::{note, print_line};

const PATH: &str = "/shoal/v1/unfenced-services";
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Longer than a new member takes to grant leases under any timing profile.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A service that cannot be fenced yet causes a warning and no failure. `shoal status` keeps listing it.
pub(super) async fn run(client: &Client) -> Outcome {
    fence(client).await.map_err(|failure| {
        let remedy =
            "The hosts were added, but services may not be fenced yet: run the same command again";
        Failure::new(failure.code, format!("{failure}\n{remedy}"))
    })
}

async fn fence(client: &Client) -> Outcome {
    let members: Vec<Member> = client.get_as("/shoal/v1/members").await?;
    let count = members.iter().filter(|member| is_current(member)).count();
    if count < 2 {
        return Ok(());
    }
    let Some(mut unfenced) = wait_for_transient_obstacles(client).await? else {
        if let Some(Member { name, .. }) = members.iter().find(|one| one.is_me && count >= 3) {
            note(format!(
                "warning: {name} runs an older shoal, so no service was fenced. `shoal status` lists those that need it"
            ));
        }
        return Ok(());
    };
    if unfenced.iter().any(|service| service.obstacle.is_none()) {
        let remaining: Vec<UnfencedService> =
            client.post_as(&format!("{PATH}/fence"), &json!({})).await?;
        let mut fenced = std::mem::replace(&mut unfenced, remaining);
        fenced.retain(|service| unfenced.iter().all(|other| other.name != service.name));
        if !fenced.is_empty() {
            let names = Vec::from_iter(fenced.into_iter().map(|service| service.name)).join(", ");
            print_line(format!(
                "fenced {names}: in a network partition, only the side with a majority of the hosts writes their volumes"
            ))?;
        }
    }
    let remedy = if unfenced.iter().any(|service| service.needs_hosts) {
        "Add a third host with `shoal node add`"
    } else {
        "Run this command again when that has changed"
    };
    for (obstacle, names) in group_by_obstacle(unfenced.iter()) {
        note(format!(
            "warning: {names} not fenced: {obstacle}. Until then, both sides of a network partition would write their volumes. {remedy}"
        ));
    }
    Ok(())
}

/// Returns the unfenced services after the wait, or `None` if the node is too old to list them.
async fn wait_for_transient_obstacles(
    client: &Client,
) -> Result<Option<Vec<UnfencedService>>, ClientError> {
    let (deadline, mut reported) = (Instant::now() + TIMEOUT, Vec::new());
    loop {
        let unfenced: Vec<UnfencedService> = match client.get_as(PATH).await {
            Err(error) if error.is_not_found() => return Ok(None),
            response => response?,
        };
        let waiting = group_by_obstacle(unfenced.iter().filter(|service| service.is_transient));
        if waiting.is_empty() || Instant::now() >= deadline {
            return Ok(Some(unfenced));
        }
        for (obstacle, names) in waiting {
            if !reported.contains(&obstacle) {
                note(format!("waiting to fence {names}: {obstacle}"));
                reported.push(obstacle);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the names of the services, separated by commas, for each obstacle.
fn group_by_obstacle<'a>(
    services: impl Iterator<Item = &'a UnfencedService>,
) -> BTreeMap<String, String> {
    let mut groups = BTreeMap::new();
    for UnfencedService { name, obstacle, .. } in services {
        let obstacle = obstacle.as_deref().unwrap_or("the cluster has changed meanwhile");
        groups
            .entry(escape::line(obstacle))
            .and_modify(|names| *names = format!("{names}, {name}"))
            .or_insert_with(|| name.clone());
    }
    groups
}
