//! Keeps a restore from starting a second copy of its project, and from replacing data that is in use elsewhere.

use shoal_compose::service_name;
use shoal_wire::v1::ComposeContainer;

use super::definition::ServiceDefinition;
use super::plan::{Cluster, Plan, Request};
use crate::client::Client;
use crate::deploy::down::refuse_during_return;
use crate::exit::Outcome;
use crate::other_copies::{Reports, check_no_writers, refuse};

pub(super) async fn check(
    client: &Client,
    request: &Request<'_>,
    plan: &Plan<'_>,
    cluster: &Cluster,
) -> Outcome {
    let name = request.name;
    refuse_during_return(client, name).await?;
    let reports = Reports::read(client, name).await?;
    // A new twin replaces nothing.
    if !request.is_twin() || cluster.is_running(request) {
        reports.check_majority()?;
    }
    let existing = cluster.services.iter().filter(|spec| request.owns(&spec.labels));
    let existing = Vec::from_iter(existing.map(|spec| spec.name.as_str()));
    let saved = Vec::from_iter(plan.definition.services.iter().map(ServiceDefinition::name));
    let rivals = reports.name_compose_containers(|_, one| is_rival(one, name, &saved, &existing));
    if let Some(rivals) = rivals {
        return Err(refuse(&format!(
            "`docker compose` has containers of project {name}: {rivals}. Remove them with `docker compose down`, or restore the stack under another name with --as"
        )));
    }
    let volumes = Vec::from_iter(plan.imports.iter().map(|import| import.volume.as_str()));
    check_no_writers(client, &volumes).await
}

/// An adoption may have kept the stopped container of an `existing` service, and may have left other services to Compose.
fn is_rival(container: &ComposeContainer, stack: &str, saved: &[&str], existing: &[&str]) -> bool {
    let name = service_name(stack, &container.service);
    let (is_saved, exists) = (saved.contains(&name.as_str()), existing.contains(&name.as_str()));
    if container.is_running {
        // Since the stack was removed, the file may have renamed its services.
        is_saved || exists || existing.is_empty()
    } else {
        is_saved && !exists
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_container_that_would_compete_with_a_service_is_a_rival() {
        for (service, is_running, existing, expected) in [
            ("db", true, &["shop_db"][..], true),
            ("db", false, &["shop_db"], false),
            ("db", false, &[], true),
            ("debug", true, &["shop_db"], false),
            ("renamed", true, &[], true),
        ] {
            let container =
                ComposeContainer { name: String::new(), service: service.to_owned(), is_running };
            let found = is_rival(&container, "shop", &["shop_db"], existing);
            assert_eq!(found, expected, "{container:?} {existing:?}");
        }
    }
}
