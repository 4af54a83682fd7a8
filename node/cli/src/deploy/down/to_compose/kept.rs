//! The stopped containers that Compose still has on this host, usually because an adoption has kept them for their files.
//!
//! Such a container has lost its restart policy and its anonymous volumes, so Compose must not reuse it. Its files are saved as an
//! image, and it is removed.

use serde_json::json;
use shoal_wire::containers::ListedContainer;

use super::Destination;
use super::holding::has_files;
use crate::client::url_encode;
use crate::deploy::environment::{find_mountpoint, list_containers};
use crate::exit::{Failure, Outcome};

const REPOSITORY: &str = "before-shoal";

fn tag_of(container: &ListedContainer) -> String {
    format!("{:.100}-{:.12}", container.name(), container.id)
}

/// The line of the plan.
pub(super) fn describe(container: &ListedContainer) -> String {
    let (name, tag) = (container.name(), tag_of(container));
    format!("save the stopped container {name} as image {REPOSITORY}:{tag}, and remove it")
}

impl Destination<'_> {
    pub(super) async fn list_kept(&self) -> Result<Vec<ListedContainer>, Failure> {
        let mut containers = list_containers(self.client, "all=true").await?;
        containers.retain(|container| self.is_of_project(container));
        Ok(containers)
    }

    /// Whether an image would have all the data that only this container has.
    pub(super) async fn can_be_saved(&self, container: &ListedContainer) -> Result<bool, Failure> {
        let anonymous = container.mounts.iter().filter(|mount| mount.is_anonymous());
        for name in anonymous.filter_map(|mount| mount.written_source()) {
            if find_mountpoint(self.client, name).await?.is_some_and(|path| has_files(&path)) {
                return Ok(false);
            }
        }
        Ok(!container.is_running())
    }

    pub(super) async fn retire(&self, containers: &[ListedContainer]) -> Outcome {
        for container in containers {
            let (id, tag) = (&container.id, url_encode(&tag_of(container)));
            let path = format!("/commit?container={id}&repo={REPOSITORY}&tag={tag}");
            self.client.post_and_wait(&path, &json!({})).await?;
            // The engine refuses this if the container has been started since.
            self.client.delete(&format!("/containers/{id}")).await?;
        }
        Ok(())
    }
}
