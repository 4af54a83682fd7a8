//! `--adopt`: replaces the containers that `docker compose` runs on the node's host with the services of a stack.
//!
//! An old container and a task never run at the same time. Until the stack works, its services with data stay on this host, so
//! that the old containers find the latest data if they have to be started again.

use std::time::{Duration, Instant};

use futures_util::FutureExt;
use hyper::StatusCode;
use serde_json::{Value, json};
use shoal_api::v1::Member;
use shoal_compose::data::{is_system_path, pinned_host, written_mounts};
use shoal_compose::{Service, Stack};
use tokio::signal::unix::{SignalKind, signal};

use super::Project;
use super::apply::{self, Options};
use super::environment::{ask_engine, find_node};
use super::images::{PinnedImage, familiar_image};
use super::plan::{Cluster, Plan, stack_filter};
use crate::client::{Client, ClientError};
use crate::exit::{Failure, Outcome};
use crate::json::{items, text};
use crate::output::note;

/// The cluster releases a removed service's ports within a few seconds, unless the host is overloaded.
const START_ATTEMPTS: usize = 60;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const STOP_TIMEOUT: Duration = Duration::from_secs(600);

/// The engine's description of one of Compose's containers.
struct Container(Value);

impl Container {
    fn name(&self) -> &str {
        text(&self.0["Name"]).trim_start_matches('/')
    }

    fn is_running(&self) -> bool {
        self.0["State"]["Running"] == true
    }

    fn belongs_to(&self, service: &Service) -> bool {
        self.0["Config"]["Labels"]["com.docker.compose.service"] == service.key
    }

    async fn post(
        &self,
        client: &Client,
        action: &str,
        body: Option<Value>,
    ) -> Result<(), ClientError> {
        let path = format!("/containers/{}/{action}", text(&self.0["Id"]));
        // A stop takes up to the container's grace period.
        match client.exchange(hyper::Method::POST, &path, body.as_ref()).await {
            Err(ClientError::Refused { status: StatusCode::NOT_MODIFIED, .. }) => Ok(()),
            response => response.map(drop),
        }
    }
}

/// The name of a container's volume, or the path of its bind mount.
fn source_of(mount: &Value) -> &str {
    text(&mount[if mount["Type"] == "volume" { "Name" } else { "Source" }])
}

pub(super) struct OldProject {
    /// In start order.
    containers: Vec<Container>,
    host: Member,
}

impl OldProject {
    /// Returns the project to adopt. Without `adopts`, fails if a new service would compete with a container for its data.
    pub(super) async fn find(
        client: &Client,
        stack: &Stack,
        cluster: &Cluster,
        adopts: bool,
    ) -> Result<Option<Self>, Failure> {
        let new = Vec::from_iter(
            stack
                .services
                .iter()
                .filter(|service| cluster.service(&service.name).is_null())
                .map(Service::fields),
        );
        if new.is_empty() && !adopts {
            return Ok(None);
        }
        let refuse =
            |reason: String| Err(Failure::failed(format!("{reason}. Nothing was changed")));
        let mut containers = Vec::new();
        for listed in items(&ask_engine(client, "/containers/json?all=true").await?) {
            let labels = &listed["Labels"];
            // A task inherits Compose's labels from an image that Compose has built.
            if !labels["shoal.node.id"].is_null() || !labels["shoal.anchor"].is_null() {
                continue;
            }
            let in_file = stack
                .services
                .iter()
                .any(|service| labels["com.docker.compose.service"] == service.key);
            if in_file
                && labels["com.docker.compose.project"] == stack.name
                && labels["com.docker.compose.oneoff"] == "False"
            {
                containers.push(Container(
                    client.get(&format!("/containers/{}/json", text(&listed["Id"]))).await?,
                ));
            } else if matches!(text(&listed["State"]), "running" | "paused" | "restarting") {
                let mut volumes = items(&listed["Mounts"])
                    .filter(|mount| mount["RW"] == true && mount["Type"] == "volume")
                    .map(source_of);
                if let Some(volume) = volumes.find(|volume| {
                    new.iter().flat_map(written_mounts).any(|mount| mount.source == *volume)
                }) {
                    return refuse(format!(
                        "container {} writes volume {volume}: stop it first",
                        text(&listed["Names"][0]).trim_start_matches('/')
                    ));
                }
            }
        }
        containers.sort_by_key(|container| {
            stack.services.iter().position(|service| container.belongs_to(service))
        });
        let (host, name) = (find_node(client).await?, &stack.name);
        match (adopts, containers.is_empty()) {
            (false, true) => Ok(None),
            (false, false) => refuse(format!(
                "`docker compose` has containers of project {name} on {}. Take them over with --adopt, or remove them with `docker compose down`",
                host.name
            )),
            (true, true) => refuse(format!(
                "{} has no containers of the Compose project {name}: use the node on the project's host",
                host.name
            )),
            (true, false)
                if !cluster.services.is_empty() && containers.iter().any(Container::is_running) =>
            {
                refuse(format!(
                    "{name} runs both as a stack and under Compose: remove the one with the outdated data, with `docker stack rm` or `docker compose down`"
                ))
            }
            (true, false) => Ok(Some(Self { containers, host })),
        }
    }

    pub(super) fn describe(&self) -> String {
        let names = Vec::from_iter(self.containers.iter().map(Container::name)).join(", ");
        format!(
            "These containers on {} are stopped first, and removed once the stack works: {names}",
            self.host.name
        )
    }

    /// Keeps the images that have written the data, even if their tags have moved since.
    pub(super) async fn keep_images(&self, client: &Client, stack: &mut Stack) -> Outcome {
        let tag_of = |service: &Service| service.fields().container().image.clone();
        let built: Vec<String> =
            stack.services.iter().filter(|service| service.is_built).map(tag_of).collect();
        for service in &mut stack.services {
            let tag = tag_of(service);
            if let Some(Container(old)) =
                self.containers.iter().find(|container| container.belongs_to(service))
                && familiar_image(text(&old["Config"]["Image"])) == tag
                && !tag.contains('@')
                && !built.contains(&tag)
            {
                PinnedImage::from_engine(client, &tag, text(&old["Image"]))
                    .await?
                    .write_to(&mut service.spec);
            }
        }
        Ok(())
    }

    pub(super) fn data_left_behind(&self, stack: &Stack) -> Vec<String> {
        let mut losses = Vec::new();
        for service in &stack.services {
            let new = service.fields();
            let elsewhere =
                pinned_host(&new).filter(|host| *host != self.host.name && *host != self.host.id);
            let containers =
                self.containers.iter().filter(|container| container.belongs_to(service));
            for mount in containers.flat_map(|container| items(&container.0["Mounts"])) {
                let (source, target) = (source_of(mount), text(&mount["Destination"]));
                if mount["RW"] != true || source.is_empty() || is_system_path(source) {
                    continue;
                }
                if !new.container().mounts.iter().any(|kept| {
                    kept.source == source && kept.target.trim_end_matches('/') == target
                }) {
                    let remedy = if mount["Type"] == "volume" {
                        "Mount a volume there that has `external: true` and this `name`"
                    } else {
                        "Keep the bind mount until the project is adopted"
                    };
                    losses.push(format!("{}: the file does not mount {source} at {target}, as the container does. {remedy}", service.key));
                } else if let Some(host) = &elsewhere {
                    losses.push(format!(
                        "{}: it is pinned to {host}, but {source} is on {}",
                        service.key, self.host.name
                    ));
                }
            }
        }
        losses
    }

    pub(super) async fn replace(
        &self,
        client: &Client,
        project: &Project<'_>,
        options: &Options,
    ) -> Outcome {
        let (name, mut pinned) = (&project.stack.name, project.stack.clone());
        for service in &mut pinned.services {
            let fields = service.fields();
            if fields.task_template.volume_names().next().is_some()
                && pinned_host(&fields).is_none()
                && !fields.mode.kind().is_global()
            {
                service.add_constraint(&format!("node.hostname=={}", self.host.name));
            }
        }
        let plan = apply::prepare(
            client,
            Plan::new(client, pinned, project.cluster.clone(), false).await?,
        )
        .await?;
        let way_back = format!(
            "`docker stack rm {name}` and, once its containers have stopped, `docker compose up -d --force-recreate`"
        );
        note(format!(
            "if this command is killed, run it again. To return to Compose instead, run {way_back}"
        ));
        let switched = async {
            self.stop(client).await?;
            apply::run(client, &plan, options).await
        };
        if let Err(failure) = switched.await {
            // After an earlier attempt that was killed, the original state of the containers is unknown.
            if !self.containers.iter().any(Container::is_running) {
                return Err(Failure::failed(format!(
                    "{failure}\nCompose's containers were already stopped, and stay so. Run the command again, or run {way_back}"
                )));
            }
            return Err(Failure::failed(match self.restore(client, name).await {
                Ok(()) => format!(
                    "{}\nThe adoption was undone: the services are removed, and Compose's containers are back as they were",
                    // A timeout's remark that the change continues is no longer true.
                    failure.message.split("; the change").next().unwrap_or_default()
                ),
                Err(error) => {
                    format!("{failure}\nThe adoption could not be undone: {error}. Run {way_back}")
                }
            }));
        }
        let finished = async {
            for container in &self.containers {
                client.delete(&format!("/containers/{}", text(&container.0["Id"]))).await?;
            }
            note(format!(
                "removed Compose's containers; the services may now leave {}",
                self.host.name
            ));
            let cluster = Cluster::read(client, &project.stack, &project.compose).await?;
            apply::run(
                client,
                &Plan::new(client, project.stack.clone(), cluster, false).await?,
                options,
            )
            .await
        };
        finished.await.map_err(|failure| {
            Failure::new(failure.code, format!("{failure}\nThe stack runs, but may not fail over yet. Run `docker compose rm`, and then `shoal deploy`"))
        })
    }

    /// Ctrl-C takes effect between two containers, because a stop that is in progress would also end the restarted container.
    async fn stop(&self, client: &Client) -> Outcome {
        let mut interrupts = signal(SignalKind::interrupt())
            .map_err(|error| Failure::failed(format!("cannot handle Ctrl-C: {error}")))?;
        for container in self.containers.iter().rev() {
            note(format!("stopping {}", container.name()));
            // With `restart: always`, a reboot would start it beside the task.
            container
                .post(client, "update", Some(json!({"RestartPolicy": {"Name": "no"}})))
                .await?;
            container.post(client, "stop", None).await?;
            if interrupts.recv().now_or_never().is_some() {
                return Err(Failure::failed("interrupted"));
            }
        }
        Ok(())
    }

    async fn restore(&self, client: &Client, stack: &str) -> Outcome {
        let services = client.get(&format!("/services?{}", stack_filter(stack))).await?;
        for service in items(&services) {
            apply::remove(client, service).await?;
        }
        // The cluster forgets a removed service's tasks at once, so only the engine knows when they have stopped.
        let (path, started) =
            (format!("/containers/json?all=true&{}", stack_filter(stack)), Instant::now());
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if items(&client.get(&path).await?).all(|container| container["State"] == "exited") {
                break;
            }
            if started.elapsed() > STOP_TIMEOUT {
                return Err(Failure::failed("a task of the stack is still running"));
            }
        }
        for container in &self.containers {
            let policy = container.0.pointer("/HostConfig/RestartPolicy");
            container.post(client, "update", Some(json!({"RestartPolicy": policy}))).await?;
        }
        for container in self.containers.iter().filter(|container| container.is_running()) {
            note(format!("starting {}", container.name()));
            let mut attempts = 1;
            while let Err(error) = container.post(client, "start", None).await {
                if attempts == START_ATTEMPTS {
                    return Err(error.into());
                }
                attempts += 1;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}
