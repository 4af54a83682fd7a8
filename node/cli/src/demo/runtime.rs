//! The demo's runtime: this machine's Docker engine, or plain processes if Docker is unavailable.

use std::path::Path;
use std::time::Duration;

use bollard::Docker;
use bollard::models::ContainerCreateBody;
use bollard::query_parameters::{
    CreateImageOptionsBuilder, ListContainersOptionsBuilder, ListImagesOptionsBuilder,
    RemoveContainerOptionsBuilder, RemoveImageOptionsBuilder,
};
use futures_util::{StreamExt, TryStreamExt};
use serde_json::{Value, json};

use super::image;
use crate::exit::Failure;

/// Timeout for quick engine requests.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for importing a few megabytes, or for running a no-op container.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of containers killed or removed concurrently. More only adds latency.
const CONCURRENCY: usize = 8;
/// Maximum number of list-and-remove passes during cleanup.
const MAX_REMOVE_PASSES: usize = 10;
const RECHECK_DELAY: Duration = Duration::from_millis(300);
/// Maximum number of local images probed for a shell.
const MAX_IMAGES: usize = 8;

/// The replicas' command: prints a line every second, and exits on SIGTERM.
const SCRIPT: &str = "trap 'exit 0' TERM; n=0; while :; do n=$((n+1)); echo \"replica alive, line $n\"; sleep 1 & wait $!; done";

#[derive(Debug)]
pub(super) enum DemoRuntime {
    Docker {
        docker: Docker,
        address: String,
        version: String,
        image: String,
        /// Whether the demo imported the image, and must remove it.
        imported: bool,
    },
    Process {
        reason: String,
    },
}

impl DemoRuntime {
    /// Chooses Docker if it responds and an image with a shell is available. Otherwise falls back to processes and
    /// records the reason.
    ///
    /// # Errors
    /// Fails if `--runtime docker` was given and Docker cannot be used.
    pub(super) async fn choose(address: &str, requested: Option<&str>) -> Result<Self, Failure> {
        if requested == Some("process") {
            return Ok(Self::Process { reason: "as requested".to_owned() });
        }
        match set_up_docker(address).await {
            Ok(runtime) => Ok(runtime),
            Err(reason) if requested == Some("docker") => Err(Failure::failed(format!(
                "the demo cannot run on Docker: {reason}. Without --runtime docker it runs on plain processes"
            ))),
            Err(reason) => Ok(Self::Process { reason }),
        }
    }

    pub(super) fn introduction(&self, nodes: u8) -> String {
        match self {
            Self::Docker { address, version, image, .. } => format!(
                "Starting {nodes} nodes on this machine, with Docker {version} at {address} and the image {image}:"
            ),
            Self::Process { reason } => format!(
                "Starting {nodes} nodes on this machine, with plain processes instead of containers ({reason}):"
            ),
        }
    }

    /// Returns the `shoal up` flags that select this runtime.
    pub(super) fn flags(&self) -> Vec<String> {
        match self {
            Self::Docker { address, .. } => {
                ["--runtime", "docker", "--docker", address].map(str::to_owned).to_vec()
            }
            Self::Process { .. } => ["--runtime", "process"].map(str::to_owned).to_vec(),
        }
    }

    pub(super) fn spec(&self, name: &str, replicas: u16) -> Value {
        let image = match self {
            Self::Docker { image, .. } => image,
            Self::Process { .. } => "shoal-demo:none",
        };
        json!({
            "Name": name,
            "TaskTemplate": {
                "ContainerSpec": {
                    "Image": image,
                    "Args": ["sh", "-c", SCRIPT],
                    "StopGracePeriod": 2_000_000_000_u64,
                },
            },
            "Mode": { "Replicated": { "Replicas": replicas } },
        })
    }

    /// Kills all tasks of one node, as a host failure would, and returns their number.
    pub(super) async fn kill_tasks(&self, node: &str, data_dir: &Path) -> Result<usize, Failure> {
        match self {
            Self::Docker { docker, .. } => {
                let label = format!("{}={node}", shoal_model::io::runtime::label::NODE);
                let ids = containers(docker, &label, false).await?;
                for_each(&ids, async |id| {
                    // An error for a container that has already exited is harmless.
                    let _ =
                        tokio::time::timeout(QUERY_TIMEOUT, docker.kill_container(id, None)).await;
                })
                .await;
                Ok(ids.len())
            }
            Self::Process { .. } => Ok(super::crash::kill_processes(data_dir)),
        }
    }

    /// Removes all containers of the cluster, and the image if the demo imported it.
    pub(super) async fn clean_up(&self, cluster: Option<&str>) -> Result<usize, Failure> {
        let Self::Docker { docker, image, imported, .. } = self else { return Ok(0) };
        let mut removed = 0;
        if let Some(cluster) = cluster {
            let label = format!("{}={cluster}", shoal_model::io::runtime::label::CLUSTER);
            removed = remove_all(docker, &label).await?;
        }
        if *imported {
            let options = RemoveImageOptionsBuilder::new().force(true).build();
            let removing = docker.remove_image(image, Some(options), None);
            if !matches!(tokio::time::timeout(OPERATION_TIMEOUT, removing).await, Ok(Ok(_))) {
                return Err(Failure::failed(format!(
                    "cannot remove the demo's image; run: docker rmi {image}"
                )));
            }
        }
        Ok(removed)
    }
}

/// Removes containers until two consecutive listings are empty: the engine may still be creating a container that a
/// node requested just before it was killed.
async fn remove_all(docker: &Docker, label: &str) -> Result<usize, Failure> {
    let (mut removed, mut empty_listings) = (0, 0);
    for _ in 0..MAX_REMOVE_PASSES {
        let ids = containers(docker, label, true).await?;
        if ids.is_empty() {
            empty_listings += 1;
            if empty_listings == 2 {
                return Ok(removed);
            }
            tokio::time::sleep(RECHECK_DELAY).await;
            continue;
        }
        empty_listings = 0;
        for_each(&ids, async |id| remove(docker, id).await).await;
        removed += ids.len();
    }
    Err(Failure::failed(format!(
        "cannot remove the demo's containers; run: docker rm -f $(docker ps -aq --filter label={label})"
    )))
}

async fn for_each(ids: &[String], act: impl AsyncFn(&str)) {
    futures_util::stream::iter(ids)
        .for_each_concurrent(CONCURRENCY, async |id| act(id).await)
        .await;
}

async fn containers(docker: &Docker, label: &str, all: bool) -> Result<Vec<String>, Failure> {
    let filters = std::collections::HashMap::from([("label", vec![label])]);
    let options = ListContainersOptionsBuilder::new().all(all).filters(&filters).build();
    let listed = tokio::time::timeout(OPERATION_TIMEOUT, docker.list_containers(Some(options)));
    match listed.await {
        Ok(Ok(list)) => Ok(list.into_iter().filter_map(|container| container.id).collect()),
        Ok(Err(error)) => Err(Failure::failed(format!(
            "cannot list the demo's containers ({error}); they have the label {label}"
        ))),
        Err(_) => Err(Failure::failed(format!(
            "Docker is not responding; the demo's containers have the label {label}"
        ))),
    }
}

async fn remove(docker: &Docker, id: &str) {
    let options = RemoveContainerOptionsBuilder::new().force(true).v(true).build();
    // The next listing finds and reports any container that was not removed.
    let _ =
        tokio::time::timeout(OPERATION_TIMEOUT, docker.remove_container(id, Some(options))).await;
}

/// Sets up the Docker runtime, or returns the reason why it cannot be used.
async fn set_up_docker(address: &str) -> Result<DemoRuntime, String> {
    let docker =
        Docker::connect_with_host(&format!("unix://{}", address.trim_start_matches("unix://")))
            .map_err(|error| format!("no Docker at {address}: {error}"))?
            .with_timeout(OPERATION_TIMEOUT);
    let version = match tokio::time::timeout(QUERY_TIMEOUT, docker.version()).await {
        Ok(Ok(version)) => version.version.unwrap_or_default(),
        Ok(Err(error)) => return Err(format!("Docker at {address} is not responding: {error}")),
        Err(_) => {
            return Err(format!("Docker at {address} did not respond within {QUERY_TIMEOUT:?}"));
        }
    };
    let docker = docker.negotiate_version().await.map_err(|error| error.to_string())?;
    let runtime = |docker: Docker, image: String, imported: bool| DemoRuntime::Docker {
        docker,
        address: address.to_owned(),
        version: version.clone(),
        image,
        imported,
    };
    if let Some(archive) = image::from_busybox() {
        let name = format!("shoal-demo:{}", std::process::id());
        if import(&docker, &name, archive).await.is_ok() {
            if has_shell(&docker, &name).await {
                return Ok(runtime(docker, name, true));
            }
            let options = RemoveImageOptionsBuilder::new().build();
            let removing = docker.remove_image(&name, Some(options), None);
            // Best effort: the unusable image is harmless if it stays.
            let _ = tokio::time::timeout(OPERATION_TIMEOUT, removing).await;
        }
    }
    for image in local_images(&docker).await {
        if has_shell(&docker, &image).await {
            return Ok(runtime(docker, image, false));
        }
    }
    Err(format!(
        "Docker at {address} has no image with a shell, and this machine has no static busybox to build one from"
    ))
}

async fn import(docker: &Docker, name: &str, archive: Vec<u8>) -> Result<(), String> {
    let (repo, tag) = name.split_once(':').unwrap_or((name, "latest"));
    let options = CreateImageOptionsBuilder::new().from_src("-").repo(repo).tag(tag).build();
    let body = bollard::body_full(archive.into());
    let importing = docker.create_image(Some(options), Some(body), None).try_collect::<Vec<_>>();
    match tokio::time::timeout(OPERATION_TIMEOUT, importing).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("timed out".to_owned()),
    }
}

async fn local_images(docker: &Docker) -> Vec<String> {
    let options = ListImagesOptionsBuilder::new().build();
    let Ok(Ok(mut images)) =
        tokio::time::timeout(QUERY_TIMEOUT, docker.list_images(Some(options))).await
    else {
        return Vec::new();
    };
    // Smallest first, because they start fastest.
    images.sort_by_key(|image| image.size);
    images
        .into_iter()
        .filter_map(|image| image.repo_tags.into_iter().find(|tag| !tag.contains("<none>")))
        .take(MAX_IMAGES)
        .collect()
}

/// Whether `sh -c 'exit 0'` succeeds in the image.
async fn has_shell(docker: &Docker, image: &str) -> bool {
    let body = ContainerCreateBody {
        image: Some(image.to_owned()),
        entrypoint: Some(Vec::new()),
        cmd: Some(["sh", "-c", "exit 0"].map(str::to_owned).to_vec()),
        network_disabled: Some(true),
        ..ContainerCreateBody::default()
    };
    let Ok(Ok(created)) =
        tokio::time::timeout(OPERATION_TIMEOUT, docker.create_container(None, body)).await
    else {
        return false;
    };
    let runs = async {
        docker.start_container(&created.id, None).await.ok()?;
        // bollard reports a non-zero exit code as an error.
        docker.wait_container(&created.id, None).next().await?.ok()
    };
    let ended = tokio::time::timeout(OPERATION_TIMEOUT, runs).await.ok().flatten();
    remove(docker, &created.id).await;
    ended.is_some_and(|ended| ended.status_code == 0)
}
