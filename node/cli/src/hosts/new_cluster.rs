//! `shoal node add --new-cluster NAME`: starts a cluster beside those that this machine knows.
//!
//! An unknown `--context` does not do that, because a typo would then start a cluster. The first host gets the name before the others
//! join, and a repeated command recognises its cluster by that name.

use serde_json::json;
use shoal_wire::v1::NewClusterName;

use super::first_host;
use super::probe::HostProbe;
use crate::client::Client;
use crate::exit::{Failure, Outcome};
use crate::output::note;
use crate::remote::Context;
use crate::{clusters, contexts, escape};

/// Says which cluster the hosts join, because a laptop may know several.
pub(super) async fn announce_existing(client: &Client) -> Outcome {
    if client.is_local() {
        return Ok(());
    }
    let cluster = match clusters::read_name(client).await? {
        Some(name) => format!("cluster {}", escape::line(&name)),
        None => "the cluster".to_owned(),
    };
    note(format!(
        "adding hosts to {cluster} at {}. A separate cluster needs --new-cluster NAME",
        client.address()
    ));
    Ok(())
}

/// Refuses hosts that belong to another cluster, and a name that this machine uses for another one.
pub(super) fn check(name: &str, hosts: &[(&str, Result<HostProbe, String>)]) -> Outcome {
    let refuse = |reason: String| Failure::failed(format!("{reason}\nNo host was changed"));
    let (_, first) = first_host::choose(hosts).map_err(refuse)?;
    let is_resumed = first.cluster_name() == Some(name);
    for (host, probe) in hosts {
        let Ok(probe) = probe else { continue };
        let is_taken = probe.is_in_use() || probe.cluster_name().is_some();
        let is_own = is_resumed && probe.cluster_name() == Some(name);
        if is_taken && !is_own {
            return Err(refuse(format!(
                "{host} already belongs to a cluster. Leave it out, or add hosts to that cluster without --new-cluster"
            )));
        }
    }
    if !is_resumed && Context::paths(name)?.0.exists() {
        return Err(refuse(format!(
            "context {name} already exists. Add hosts to its cluster with `--context {name}`, choose another name, or run `docker context rm {name}`"
        )));
    }
    Ok(())
}

pub(super) async fn set_name(client: &Client, name: &str) -> Outcome {
    let request = NewClusterName { name: name.to_owned(), force: false };
    client.post("/shoal/v1/cluster-name", &json!(request)).await.map_err(|error| {
        Failure::from(error)
            .with_state("The first host runs a cluster, but the others have not joined it")
    })?;
    save_context(client, name).await?;
    note(format!("Use `shoal --context {name}`, or `shoal cluster use {name}`."));
    Ok(())
}

/// Stores the context with the current members.
pub(super) async fn save_context(client: &Client, name: &str) -> Outcome {
    let roster = client.read_roster().await?.ok_or_else(|| {
        Failure::failed(format!(
            "cannot store context {name}: {} does not list its members",
            client.address()
        ))
    })?;
    contexts::save_ssh(name, roster, false)
}
