//! Moves the directories of services whose pin has been removed from the file.
//!
//! The services are scaled to 0 first, so nothing starts on a directory during its move or after a power cut. They keep their
//! mounts until the rollout, which lets a repeated deploy recognise the move and complete it.

use std::time::{Duration, Instant};

use shoal_compose::Directory;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::with_replicas;
use shoal_wire::containers::ListedContainer;

use super::moves::Moves;
use crate::client::Client;
use crate::client::docker::Service;
use crate::deploy::Project;
use crate::deploy::apply::submit;
use crate::deploy::environment::list_containers;
use crate::deploy::paths::RealPath;
use crate::exit::{Failure, Outcome};
use crate::interrupt;
use crate::output::note;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Whether a stored service mounts the host's directory, or a part of it.
pub(super) fn binds(spec: &SubmittedSpec, directory: &Directory) -> bool {
    let (real, mut mounts) = (RealPath::of(&directory.path), spec.container().mounts.iter());
    mounts.any(|mount| mount.kind == "bind" && real.contains(&mount.source))
}

/// Stops the stored services that mount the directories, and moves these. After a failure, it starts the services as they were.
pub(in crate::deploy) async fn run(
    client: &Client,
    project: &Project<'_>,
    directories: &[Directory],
    deadline: Instant,
) -> Outcome {
    let moves = Moves::prepare(client, directories).await?;
    let mut users = Vec::from_iter(project.cluster.services.values());
    users.retain(|service| directories.iter().any(|one| binds(&service.fields(), one)));
    let is_resumed = moves.has_begun();
    let moved = async {
        for service in &users {
            note(format!("stopping {}", service.name()));
            submit(client, &with_replicas(&service.spec, 0), Some(service), false, false).await?;
        }
        wait_until_unused(client, directories, deadline).await?;
        moves.enter(project)
    };
    let Err(failure) = moved.await else { return Ok(()) };
    // Other services may use the volumes by now.
    if is_resumed {
        return Err(failure.after_change("Deploy again to complete the move"));
    }
    Err(failure.after_change(match interrupt::shield(undo(client, &moves, &users)).await {
        Ok(()) => "The directories and the services are back as they were".to_owned(),
        Err(error) => format!("The services stay stopped: {error}. Deploy again"),
    }))
}

async fn undo(client: &Client, moves: &Moves, users: &[&Service]) -> Outcome {
    moves.undo()?;
    for service in users {
        let current = client.service(&service.id).await?;
        if let Some(replicas) = service.fields().mode.count() {
            let spec = with_replicas(&current.spec, replicas);
            submit(client, &spec, Some(&current), false, false).await?;
        }
    }
    Ok(())
}

async fn wait_until_unused(
    client: &Client,
    directories: &[Directory],
    deadline: Instant,
) -> Outcome {
    let moved = Vec::from_iter(directories.iter().map(|one| RealPath::of(&one.path)));
    let is_user = |container: &&ListedContainer| {
        container.labels.is_managed()
            && !container.has_exited()
            && container.written().any(|source| moved.iter().any(|one| one.contains(source)))
    };
    loop {
        // The pause also lets a container appear that the node was creating.
        tokio::time::sleep(POLL_INTERVAL).await;
        let containers = list_containers(client, "all=true").await?;
        let Some(user) = containers.iter().find(is_user) else { return Ok(()) };
        if Instant::now() >= deadline {
            return Err(Failure::failed(format!("container {} has not stopped", user.name())));
        }
    }
}
