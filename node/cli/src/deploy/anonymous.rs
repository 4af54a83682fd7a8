//! Finds the anonymous volumes of running tasks. Compose passes them on to a new container, but a task's are deleted with it.

use std::path::Path;

use serde_json::{Value, json};
use shoal_model::spec::schema::SubmittedSpec;

use super::environment::ask_engine;
use crate::client::{Client, filters};
use crate::exit::Failure;
use crate::json::{items, service_spec, text};

/// Whether the spec mounts something other than an anonymous volume at this path.
pub(super) fn is_covered(spec: &SubmittedSpec, path: &str) -> bool {
    let mut mounts = spec.container().mounts.iter();
    mounts.any(|mount| {
        Path::new(&mount.target) == Path::new(path)
            && (mount.kind != "volume" || !mount.source.is_empty())
    })
}

/// Returns their paths. It inspects a container, because the spec lacks the image's `VOLUME`s and the node may lack the image.
pub(super) async fn find_paths(client: &Client, service: &Value) -> Result<Vec<String>, Failure> {
    let spec = service_spec(service);
    if spec.mode.kind().is_job() || ask_engine(client, "/volumes").await?.is_null() {
        return Ok(Vec::new());
    }
    let filter = filters(&json!({"service": [service["ID"]], "desired-state": ["running"]}));
    let tasks = client.get(&format!("/tasks?{filter}")).await?;
    let mut outcome = Ok(Vec::new());
    for task in items(&tasks).filter(|task| task["Status"]["State"] == "running") {
        let id = text(&task["Status"]["ContainerStatus"]["ContainerID"]);
        match ask_engine(client, &format!("/containers/{id}/json")).await {
            Ok(container) => {
                let volumes = items(&container["Mounts"])
                    .filter(|mount| mount["Type"] == "volume" && mount["RW"] == true);
                // The engine names an anonymous volume with 64 hexadecimal digits.
                let anonymous = volumes.filter(|mount| text(&mount["Name"]).len() == 64);
                let paths = anonymous.map(|mount| text(&mount["Destination"]).to_owned());
                return Ok(paths.filter(|path| !is_covered(&spec, path)).collect());
            }
            // The task has just ended.
            Err(error) if error.is_not_found() => {}
            Err(error) => {
                outcome = Err(Failure::failed(format!(
                    "cannot check {} for anonymous volumes: {error}. Try again",
                    spec.name
                )))
            }
        }
    }
    outcome
}
