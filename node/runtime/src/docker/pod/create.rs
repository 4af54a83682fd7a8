//! Creates all containers of a new pod, saves their requests for later restarts, and starts the first.

use std::collections::BTreeSet;
use std::sync::Arc;

use bollard::models::{ContainerCreateBody, ContainerInspectResponse, MountPoint, MountType};
use membership::id::TaskId;
use serde::{Deserialize, Serialize};
use shoal_core::images::registry_of;
use shoal_model::io::runtime::{ContainerState, StartFailure, StartTask};
use shoal_model::spec::composition::{Composition, Container, Documents};
use shoal_model::spec::pod::{PodContainer, SandboxStart};
use shoal_model::spec::registry_auth::RegistryAuth;

use super::{Pod, register, sandbox};
use crate::docker::composition::{self, Composer};
use crate::docker::launch::{self as plain, failed};
use crate::docker::start::{self, StartError, bad_spec};
use crate::docker::{RuntimeState, auxiliary, confinement, subpaths, volume_setup};

/// The names of the memory files.
const REQUESTS: &str = "requests.1";
const DOCUMENTS: &str = "documents.1";

/// Everything that is needed to create a pod's containers again. It may contain secrets.
#[derive(Serialize, Deserialize)]
pub(super) struct Requests {
    pub sandbox: ContainerCreateBody,
    /// In the order of the layout.
    pub containers: Vec<Request>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Request {
    /// It has the image as the spec names it, and lacks the variables of `composed`.
    body: ContainerCreateBody,
    composed: Option<Container>,
    auth: Option<RegistryAuth>,
}

impl Requests {
    pub(super) fn load(shared: &RuntimeState, task: TaskId) -> Option<Self> {
        shared.files.load(task, REQUESTS)
    }
}

/// Keeps the current values of the variables, which a container gets at its next start.
pub(in crate::docker) fn save_documents(
    shared: &RuntimeState,
    task: TaskId,
    composition: &Composition,
    mut documents: Documents,
) {
    let used = BTreeSet::from_iter(composition.variable_documents().map(|document| &document.name));
    if !used.is_empty() {
        documents.retain(|name, _| used.contains(name));
        shared.files.save(task, DOCUMENTS, &documents);
    }
}

pub(super) fn load_documents(shared: &RuntimeState, task: TaskId) -> Documents {
    shared.files.load(task, DOCUMENTS).unwrap_or_default()
}

impl Request {
    /// Returns the body for the engine, once that has the image.
    pub(super) async fn resolve(
        &self,
        shared: &RuntimeState,
        task: TaskId,
        documents: &Documents,
    ) -> Result<ContainerCreateBody, StartError> {
        let mut body = self.body.clone();
        if let Some(composed) = &self.composed {
            composition::set_variables(&mut body, composed, documents).map_err(bad_spec)?;
        }
        let image = self.body.image.as_deref().unwrap_or_default();
        let fetched = start::fetch(shared, task, image, self.auth.as_ref()).await;
        body.image = Some(fetched.map_err(start::not_fetched)?);
        Ok(body)
    }

    /// The user may come from the image, so it is known only once the container exists.
    pub(super) fn check_user(
        &self,
        container: &PodContainer,
        created: &ContainerInspectResponse,
    ) -> Result<(), StartError> {
        let user = created.config.as_ref().and_then(|config| config.user.as_deref());
        if self.composed.as_ref().is_some_and(|own| own.refuses_root) && composition::is_root(user)
        {
            return Err(bad_spec(format!("{container} must not run as root, but its image does")));
        }
        Ok(())
    }
}

/// Internal label `shoal.scratch-volumes.TASK`: The anonymous volumes of a main container that was created again after
/// a prune.
///
/// The engine removes such a volume only with the container that it was created for. The name contains the task id, so
/// that an image cannot set it.
pub(super) fn scratch_label(task: TaskId) -> String {
    format!("shoal.scratch-volumes.{task}")
}

/// Gives the anonymous volumes in a request the names that they got in an earlier container, and returns those. `target` is the
/// path there of the mount with this position and path.
fn name_volumes(
    body: &mut ContainerCreateBody,
    mounted: &[MountPoint],
    target: impl Fn(usize, &str) -> String,
) -> Vec<String> {
    let mut names = Vec::new();
    for (position, mount) in subpaths::mounts(body).iter_mut().enumerate() {
        if mount.typ == Some(MountType::VOLUME) && mount.source.is_none() {
            let path = target(position, mount.target.as_deref().unwrap_or_default());
            mount.source =
                volume_setup::mounted_at(mounted, &path).and_then(|same| same.name.clone());
            names.extend(mount.source.clone());
        }
    }
    names
}

struct Launch<'a> {
    shared: &'a RuntimeState,
    task: &'a StartTask,
    pod: Arc<Pod>,
    composer: Option<&'a Composer<'a>>,
}

/// Starts a pod, or completes an earlier attempt. `main` is the request with which the main container would run by itself.
pub(in crate::docker) async fn launch(
    shared: &RuntimeState,
    task: &StartTask,
    main: ContainerCreateBody,
    composer: Option<&Composer<'_>>,
) -> Result<(), StartError> {
    if let Some(pod) = shared.pods.get(task.task) {
        let found =
            pod.report(shared).await.map_err(failed("inspecting an earlier attempt failed"))?;
        if found.is_some_and(|found| found.state != ContainerState::Created) {
            return Ok(());
        }
    }
    let pod = main.labels.as_ref().and_then(|labels| register(shared, labels));
    let pod = pod.ok_or_else(|| bad_spec("its labels do not describe a pod"))?;
    let launch = Launch { shared, task, pod, composer };
    let _starting = launch.pod.starting.lock().await;
    // An earlier attempt may have failed to remove its containers.
    launch.pod.state().is_removed = false;
    let requests = Box::pin(launch.create_all(main)).await?;
    shared.files.save(task.task, REQUESTS, &requests);
    if let Some(composer) = composer {
        save_documents(shared, task.task, composer.composition, composer.documents.clone());
    }
    let first = match launch.pod.layout.sandbox {
        SandboxStart::First => sandbox::name(&task.name),
        SandboxStart::BeforeRestart | SandboxStart::Never => task.name.clone(),
    };
    confinement::wait_for_rules(shared, task).await?;
    plain::connect(shared, task, &first).await?;
    launch.pod.start_container(shared, &first).await
}

impl Launch<'_> {
    async fn create_all(&self, mut main: ContainerCreateBody) -> Result<Requests, StartError> {
        let (shared, task, layout) = (self.shared, self.task, &self.pod.layout);
        let mut sandbox = self.sandbox_request(&main);
        if layout.sandbox == SandboxStart::First {
            let name = sandbox::name(&task.name);
            sandbox::create(shared, task.task, &name, &sandbox).await?;
            let mounted = self.pod.find_created(shared, &name).await?.mounts.unwrap_or_default();
            name_volumes(&mut main, &mounted, |position, _| sandbox::target(position));
            self.join(&mut main);
        } else if let Some(attachment) = task.networks.first() {
            sandbox::pin_mac_address(&mut main, attachment.address);
        }
        // Its image populates the volumes, also for the init containers.
        let request = self.request(&layout.containers[layout.main()], &main)?;
        let mounted = self.create(layout.main(), &request).await?.mounts.unwrap_or_default();
        let is_composed = self.composer.is_some();
        plain::prepare_volumes(&main, mounted.clone(), self.pod.lifecycle.group, is_composed)
            .await?;
        if layout.sandbox != SandboxStart::First {
            let scratch = name_volumes(&mut main, &mounted, |_, path| path.to_owned());
            sandbox = self.sandbox_request(&main);
            sandbox
                .labels
                .get_or_insert_default()
                .insert(scratch_label(task.task), scratch.join(","));
            self.join(&mut main);
        }
        let mut containers = Vec::new();
        for (index, container) in layout.containers.iter().enumerate() {
            let request = self.request(container, &main)?;
            if !container.is_main() {
                self.create(index, &request).await?;
            }
            containers.push(request);
        }
        Ok(Requests { sandbox, containers })
    }

    fn shares_processes(&self) -> bool {
        self.composer.is_some_and(|composer| composer.composition.shares_processes)
    }

    fn join(&self, body: &mut ContainerCreateBody) {
        sandbox::join(body, &sandbox::name(&self.task.name), self.shares_processes());
    }

    fn sandbox_request(&self, main: &ContainerCreateBody) -> ContainerCreateBody {
        let in_memory = &self.pod.layout.memory_volumes;
        let mut body = sandbox::request(self.task.task, main, in_memory, self.shares_processes());
        auxiliary::mark(&mut body, self.task);
        body
    }

    fn request(
        &self,
        container: &PodContainer,
        main: &ContainerCreateBody,
    ) -> Result<Request, StartError> {
        let auth = self.task.registry_auth.clone();
        let composition = self.composer.map(|composer| composer.composition);
        let Some(other) = container.auxiliary(&self.pod.lifecycle) else {
            let composed = composition.map(|composition| composition.main.clone());
            return Ok(Request { body: main.clone(), composed, auth });
        };
        let composed = composition.and_then(|composition| composition.others.get(&other.name));
        let mut body = match self.composer.zip(composed) {
            Some((composer, composed)) => {
                let mut body = composer.other(&other.name, composed, main).map_err(bad_spec)?;
                plain::adapt_to_host(self.shared, self.task, container.cpu_request, &mut body)?;
                body
            }
            None => auxiliary::inherit(main, other),
        };
        auxiliary::mark(&mut body, self.task);
        self.join(&mut body);
        // The policy has checked only the images in the labels.
        body.image = other.image.clone().or(main.image.clone());
        let is_same_registry =
            body.image.as_deref().map(registry_of) == main.image.as_deref().map(registry_of);
        let auth = if is_same_registry { auth } else { None };
        Ok(Request { body, composed: composed.cloned(), auth })
    }

    async fn create(
        &self,
        index: usize,
        request: &Request,
    ) -> Result<ContainerInspectResponse, StartError> {
        let none = Documents::new();
        let documents = self.composer.map_or(&none, |composer| &composer.documents);
        let body = request.resolve(self.shared, self.task.task, documents).await?;
        let created = self.pod.create(self.shared, index, body).await?;
        request.check_user(&self.pod.layout.containers[index], &created)?;
        Ok(created)
    }
}

impl Pod {
    /// Creates a container unless it exists.
    pub(super) async fn create(
        &self,
        shared: &RuntimeState,
        index: usize,
        body: ContainerCreateBody,
    ) -> Result<ContainerInspectResponse, StartError> {
        let name = self.name(index);
        start::unless_name_taken(
            Box::pin(start::create(shared, self.identity.task, &name, body)).await,
        )?;
        self.find_created(shared, &name).await
    }

    /// A container that is missing right after its creation was pruned, so the start is repeated.
    pub(super) async fn find_created(
        &self,
        shared: &RuntimeState,
        name: &str,
    ) -> Result<ContainerInspectResponse, StartError> {
        let found = self.find(shared, name).await.map_err(failed("inspecting container failed"))?;
        found.ok_or_else(|| {
            let text = format!("the container {name} was removed, or does not belong to this task");
            StartError::new(StartFailure::EngineUnavailable, text)
        })
    }
}
