//! Gives a new service a replicated volume for each `VOLUME` of its image that the file does not mount, and keeps those of a
//! running service. They are added to Compose's description of the project, which is then translated again.

use shoal_compose::{IMAGE_VOLUME_LABEL, Service, mount_image_volume};
use shoal_model::spec::schema::SubmittedSpec;

use super::anonymous::{self, is_covered};
use super::builds::Builds;
use super::old_project::OldProject;
use super::{Project, ProjectFlags, images, refuse};
use crate::client::Client;
use crate::exit::{Failure, Outcome};

/// Mounts the volumes that earlier deploys have added, unless the file now decides on their paths. Returns whether there are any.
pub(super) fn keep_stored(project: &mut Project<'_>) -> bool {
    let mut has_any = false;
    for service in project.stack.services.iter().filter(|one| !one.discards_anonymous_volumes) {
        let stored = SubmittedSpec::of(project.cluster.spec_of(&service.name));
        for mount in &stored.container().mounts {
            if mount.volume_options.labels.contains_key(IMAGE_VOLUME_LABEL)
                && !is_covered(&service.fields(), &mount.target)
            {
                mount_image_volume(&mut project.model, &service.key, &mount.target);
                has_any = true;
            }
        }
    }
    has_any
}

/// Builds and pins the images, which shows their `VOLUME`s, and mounts a volume at each one of a new service.
pub(super) async fn pin_and_mount(
    client: &Client,
    project: &mut Project<'_>,
    old: Option<&mut OldProject>,
    flags: &ProjectFlags,
) -> Result<Builds, Failure> {
    let mut builds = Builds::plan(client, project, flags).await?;
    match Box::pin(build_and_mount(client, project, old, flags, &mut builds)).await {
        Ok(()) => Ok(builds),
        Err(failure) => {
            crate::interrupt::shield(builds.discard(client)).await;
            Err(failure)
        }
    }
}

async fn build_and_mount(
    client: &Client,
    project: &mut Project<'_>,
    mut old: Option<&mut OldProject>,
    flags: &ProjectFlags,
    builds: &mut Builds,
) -> Outcome {
    builds.run(project)?;
    let mut pin = async |project: &mut Project<'_>| {
        if let Some(old) = &mut old {
            old.align(client, &mut project.stack, flags.pull).await?;
        }
        Box::pin(images::pin_all(client, project, flags, builds)).await
    };
    pin(project).await?;
    let is_new = |service: &&Service| {
        !project.cluster.services.contains_key(&service.name)
            && !service.fields().mode.kind().is_global()
    };
    let new = project.stack.services.iter().filter(is_new);
    // The review of the plan reports an image that cannot be checked.
    let (undecided, _) =
        anonymous::find_undecided(client, &project.stack.name, new, flags.with_registry_auth).await;
    if undecided.is_empty() {
        return Ok(());
    }
    for (key, path) in &undecided {
        mount_image_volume(&mut project.model, key, path);
    }
    let refusals = project.translate_again(client, flags).await?;
    if !refusals.is_empty() {
        return Err(refuse("the volumes of the images cannot be replicated", &refusals));
    }
    pin(project).await
}
