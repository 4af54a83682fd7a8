//! Services decoded from their registers (spec, scale, rollout). They are parsed once per change, and every node
//! resolves names in the same way.
//!
//! Both sides of a partition may create a service with the same name. Both services are kept. The older one (by stamp,
//! then id) owns the name and runs. The other is shown as shadowed, with advice on resolving the conflict, and runs no
//! tasks. The rule is deterministic and needs no coordination.

mod reading;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::clock::Stamp;
use membership::id::{ID_CHARS, ServiceId};
use membership::record::{Key, Kind};
use membership::registers::Registers;
use membership::time::Wall;
use shoal_model::access::namespace::{Namespace, Namespaces};
use shoal_model::reason::Obstacle;
use shoal_model::spec::controller::Strategy;
use shoal_model::spec::document::Autoscaler;
use shoal_model::spec::json::{JsonText, LazySpec};
use shoal_model::spec::schema::{SubmittedSpec, TaskTemplate};
use shoal_model::spec::{Mode, PARTITION_LABEL, Partition, ServiceSpec, pool, with_replicas};

use self::reading::read_service;
use crate::desired::bundles::{self, Bundle, BundleMembership};
use crate::desired::completions::FinishedSlots;
use crate::desired::derived::{self, Derived, PredeployState};
use crate::desired::job::{Job, last_runs};
use crate::desired::rollout::Rollout;
use crate::desired::schedule::{ScheduleState, TickRecord};
use crate::desired::service_index::ServiceIndex;
pub(crate) use crate::desired::service_records::{
    JobBody, ScaleBody, ServiceBody, without_secrets,
};
use crate::desired::volume_index::volume_ids;
use crate::desired::writer_terms::{WriterTerm, WriterTerms};
use crate::desired::{edits, volumes};

/// One service, ready to be planned.
#[derive(Clone, Debug)]
pub(crate) struct Service {
    pub id: ServiceId,
    pub created: Stamp,
    /// Stamp of the last accepted update: the greatest of the spec register, the scale register and `noop_update`.
    pub stamp: Stamp,
    /// Stamp of the last update that changed nothing.
    pub noop_update: Option<Stamp>,
    /// Whether such an update has repeated the current spec, and has thereby cleared the status of its rollout.
    pub is_repeated: bool,
    /// Whether the record of such an update, which repeated an earlier spec, stands in place of the current spec's rollout.
    pub is_rollout_lost: bool,
    /// The current template, if its update has paused. This outlasts the update's status.
    pub paused: Option<u64>,
    pub body: ServiceBody,
    /// The spec as returned to clients: the stored spec with the replica count from the scale register.
    pub api_spec: JsonText,
    /// The fields of the stored spec. Available even if `spec` is an error.
    pub submitted: Arc<SubmittedSpec>,
    /// With the definitions of shared volumes applied.
    pub task_template: Arc<TaskTemplate>,
    pub previous_images: Vec<String>,
    /// With the settings of its bundles applied.
    pub spec: Result<ServiceSpec, String>,
    /// The spec without those settings; only for a service with named local volumes.
    pub declared: Option<Arc<ServiceSpec>>,
    /// The bundle of each replicated volume that it mounts.
    pub bundles: Arc<BTreeMap<String, Arc<Bundle>>>,
    pub rollout: Option<Rollout>,
    /// The reason for the replica count and the time of the decision, if the autoscaler chose it.
    pub scaled: Option<(String, Wall)>,
    /// For a job: the progress of its current iteration.
    pub job: Option<Arc<Job>>,
    /// For other services: the slots that have finished permanently under the restart policy.
    pub finished: Arc<FinishedSlots>,
    /// The latest writer record in the bundle of each desired slot that has one.
    pub writer_terms: Arc<BTreeMap<u32, WriterTerm>>,
    /// The older service that owns the name, if there is one. This service then runs no tasks.
    pub shadowed_by: Option<ServiceId>,
    pub namespace: Option<Arc<Namespace>>,
    /// During an update: the last version that was fully rolled out. Slots that the update has not reached restart with it.
    pub fallback: Option<Arc<Service>>,
    /// Set until its predeploy job has succeeded.
    pub predeploy: Option<PredeployState>,
    /// For a [derived](crate::desired::derived) service: the service that it belongs to.
    pub origin: Option<(ServiceId, Derived)>,
}

impl Service {
    /// Parses a body. `replicas` is the count in the scale register, if there is one.
    pub(super) fn of(id: ServiceId, body: ServiceBody, replicas: Option<u32>) -> Self {
        let stored = body.spec.parse();
        let scaled = replicas.map(|n| with_replicas(&stored, n)).filter(|spec| *spec != stored);
        let submitted = Arc::new(SubmittedSpec::of(&stored));
        let mut spec =
            ServiceSpec::interpret(Arc::clone(&submitted), &stored).map_err(|e| e.to_string());
        if let Ok(spec) = &mut spec {
            body.chosen.fill(&mut spec.ingress_ports);
            // A service that has become a group keeps the stored policy, for the time after it has ceased to be one.
            let is_explicit = submitted.label(PARTITION_LABEL).is_some() || spec.is_member_group;
            let decided = if is_explicit { None } else { body.partition.as_deref() };
            if !spec.has_tie_breaker {
                spec.partition = decided.and_then(Partition::from_name).unwrap_or(spec.partition);
            }
            spec.replicas = replicas.unwrap_or(spec.replicas);
        }
        let previous = body.previous.as_ref().map(|text| SubmittedSpec::of(&text.parse()));
        let created = Stamp { ms: body.created_ms, counter: body.created_counter };
        Self {
            id,
            created,
            stamp: created,
            noop_update: None,
            is_repeated: false,
            is_rollout_lost: false,
            paused: None,
            api_spec: scaled.as_ref().map_or_else(|| body.spec.clone(), JsonText::from),
            task_template: Arc::clone(&submitted.task_template),
            submitted,
            previous_images: previous
                .iter()
                .flat_map(|spec| spec.task_template.images())
                .map(str::to_owned)
                .collect(),
            spec,
            declared: None,
            bundles: Arc::default(),
            rollout: None,
            scaled: None,
            job: None,
            finished: Arc::default(),
            writer_terms: Arc::default(),
            shadowed_by: None,
            namespace: None,
            fallback: None,
            predeploy: None,
            origin: None,
            body,
        }
    }

    pub(crate) fn version(&self) -> u64 {
        self.stamp.index()
    }

    pub(crate) fn name(&self) -> &str {
        &self.submitted.name
    }

    /// The pool of restricted hosts that runs it, if any. It never changes.
    pub(crate) fn pool(&self) -> Option<&str> {
        self.submitted.pool()
    }

    /// Returns the spec before the last update. As in Swarm, this is the current spec if that update changed nothing.
    pub(crate) fn previous(&self) -> Option<LazySpec> {
        let is_noop = self.noop_update == Some(self.stamp);
        let text = if is_noop { Some(&self.api_spec) } else { self.body.previous.as_ref() };
        text.map(|text| LazySpec::new(text, None))
    }

    /// Returns the spec, unless the service is shadowed or this node cannot parse it.
    pub(crate) fn active(&self) -> Option<&ServiceSpec> {
        if self.shadowed_by.is_some() { None } else { self.spec.as_ref().ok() }
    }

    /// Returns the slots recorded as permanently finished.
    pub(crate) fn ended(&self) -> &FinishedSlots {
        self.job.as_ref().map_or(&self.finished, |job| &job.ended)
    }

    pub(crate) fn scales_to_zero(&self) -> bool {
        self.spec.as_ref().is_ok_and(|spec| spec.scale.is_some_and(|scale| scale.scales_to_zero))
    }

    /// Whether it has no replicas until a request arrives.
    pub(crate) fn is_asleep(&self) -> bool {
        self.scales_to_zero() && self.spec.as_ref().is_ok_and(|spec| spec.replicas == 0)
    }

    /// The priority, within the limit of the service's namespace.
    pub(crate) fn priority(&self) -> i32 {
        let max =
            self.namespace.as_ref().map_or(i32::MAX, |namespace| namespace.share.max_priority);
        self.spec.as_ref().ok().and_then(|spec| spec.priority).unwrap_or(0).min(max)
    }

    /// Tells an operator why a restore holds the service back, if it does.
    pub(crate) fn hold_reason(&self) -> Option<Obstacle> {
        let hold = self.body.hold.as_ref()?;
        if hold.is_restore() {
            return Some(Obstacle::Restoring { hold: hold.to_string() });
        }
        let steps = self.describe_replacements().unwrap_or_default();
        Some(Obstacle::AwaitsResume {
            hold: format!("{hold}{steps}"),
            service: self.name().to_owned(),
        })
    }

    pub(crate) fn describe_hold(&self) -> Option<String> {
        self.hold_reason().map(|hold| hold.to_string())
    }

    /// Whether a new task may have to wait for other tasks.
    pub(crate) fn has_start_conditions(&self) -> bool {
        self.predeploy.is_some()
            || self.active().is_some_and(|spec| {
                !spec.after.is_empty() || spec.is_ordered() || spec.strategy() == Strategy::Recreate
            })
    }

    /// Whether tasks of the current version, or of the one that is being replaced, have a pre-stop hook.
    pub(crate) fn has_stop_hook(&self) -> bool {
        self.task_template.lifecycle.as_ref().is_some_and(|lifecycle| lifecycle.has_stop_hook())
            || self.fallback.as_deref().is_some_and(Self::has_stop_hook)
    }

    pub(crate) fn schedule(&self) -> Option<&ScheduleState> {
        self.job.as_ref()?.schedule.as_ref()
    }

    /// Whether the service's tasks can finish permanently, so that their completion must be recorded.
    pub(crate) fn records_completions(&self) -> bool {
        let ends = |spec: &ServiceSpec| spec.mode.is_job() || spec.restart.can_finish();
        self.spec.as_ref().is_ok_and(ends)
    }

    /// Adds the definitions of shared volumes to the mounts. The template id still depends only on the operator's spec.
    pub(super) fn with_volumes(mut self, registers: &Registers) -> Self {
        if !self.task_template.volume_names().any(|name| volumes::read(registers, name).is_some()) {
            return self;
        }
        let mut template = self.task_template.json.parse();
        let shared = edits::apply_definitions(&mut template, registers);
        self.task_template = Arc::new(TaskTemplate::of(&template));
        if let Ok(spec) = &mut self.spec {
            spec.local_volumes.retain(|name| !shared.contains(name));
            spec.plugins = shoal_model::spec::volumes::plugins(&self.task_template);
        }
        self
    }

    /// Keeps a service of a namespace off the hosts that run plain processes, which are not isolated.
    fn with_namespace(mut self, namespaces: &Namespaces) -> Self {
        self.namespace = namespaces.owner(self.name()).cloned();
        if let (Some(namespace), Ok(spec)) = (&self.namespace, &mut self.spec) {
            spec.constraints.extend(namespace.constraint());
        }
        self
    }

    /// Keeps a service without a pool off the restricted hosts, if there are any.
    fn with_pools(mut self, has_pools: bool) -> Self {
        if let (true, None, Ok(spec)) = (has_pools, self.submitted.pool(), &mut self.spec) {
            spec.constraints.extend(pool::constraint(None));
        }
        self
    }

    /// Keeps the spec as declared, if bundles may change it. The services of a pool join no bundle.
    fn with_declared(mut self) -> Self {
        let mounts = |spec: &&ServiceSpec| {
            self.pool().is_none() && (!spec.local_volumes.is_empty() || spec.replication.is_some())
        };
        self.declared = self.spec.as_ref().ok().filter(mounts).cloned().map(Arc::new);
        self
    }

    /// Applies the settings of its bundles. Returns whether anything changed.
    fn join(self: &mut Arc<Self>, membership: Option<BundleMembership>) -> bool {
        let Some(declared) = &self.declared else { return false };
        let BundleMembership { spec, bundles } = membership.unwrap_or_else(|| BundleMembership {
            spec: ServiceSpec { replication: None, ..(**declared).clone() },
            bundles: BTreeMap::new(),
        });
        if self.spec.as_ref() == Ok(&spec) && *self.bundles == bundles {
            return false;
        }
        let service = Arc::make_mut(self);
        (service.spec, service.bundles) = (Ok(spec), Arc::new(bundles));
        let term = |(index, bundle): (u32, &Arc<Bundle>)| Some((index, bundle.term()?.clone()));
        service.writer_terms = Arc::new(service.slots_with_bundles().filter_map(term).collect());
        true
    }

    /// Loads the completions of a job's current iteration, or of the current template.
    pub(super) fn with_completions(mut self, registers: &Registers) -> Self {
        let Ok(spec) = &mut self.spec else { return self };
        if spec.mode.is_job() {
            let body = self.body.job.unwrap_or_default();
            let ticks = registers.get(&TickRecord::key(self.id));
            let mut state = spec
                .schedule
                .as_ref()
                .and_then(|schedule| ScheduleState::new(schedule, body, ticks));
            if let Some(state) = &mut state
                && spec.cron_rules().is_some_and(|rules| rules.is_suspended)
            {
                state.next = None;
            }
            // Without a schedule, only a predeploy job can be idle, which means that its update was rolled back.
            let is_cancelled = body.is_idle && matches!(self.origin, Some((_, Derived::Predeploy)));
            let unscheduled = (spec.template, JobBody { is_idle: is_cancelled, ..body });
            let (template, body) =
                state.as_ref().map_or(unscheduled, |state| (state.template(), state.execution));
            spec.template = template.of_iteration(body.iteration);
            let ended = FinishedSlots::of(registers, self.id, spec.template);
            let mut job = Job::new(spec, body, ended, state);
            if spec.mode == Mode::ReplicatedJob && !spec.local_volumes.is_empty() {
                job.last_runs = last_runs(registers, self.id, spec.template);
            }
            self.job = Some(Arc::new(job));
        } else if spec.restart.can_finish() {
            self.finished = Arc::new(FinishedSlots::of(registers, self.id, spec.template));
        }
        self
    }

    pub(crate) fn updated(&self) -> Wall {
        Wall(self.stamp.ms)
    }
}

/// All services, kept in sync with the registers.
#[derive(Clone, Debug, Default)]
pub(crate) struct Services {
    all: BTreeMap<ServiceId, Arc<Service>>,
    index: ServiceIndex,
    namespaces: Namespaces,
    /// By the name of the service.
    autoscalers: BTreeMap<String, Autoscaler>,
    /// The cluster has had a restricted host, which runs only the services of its pool. It is never reset.
    has_pools: bool,
    bundles_version: u64,
}

impl Services {
    pub(crate) fn read(registers: &Registers) -> Self {
        let mut services = Self { namespaces: Namespaces::read(registers), ..Self::default() };
        let ids: Vec<ServiceId> =
            registers.live(Kind::Service).map(|(id, _)| ServiceId(id)).collect();
        services.refresh(&ids, registers);
        services
    }

    /// Reads services again after their registers changed. Returns `ids` and the services whose name resolution or replication
    /// bundles changed with them.
    pub(crate) fn refresh(
        &mut self,
        ids: &[ServiceId],
        registers: &Registers,
    ) -> BTreeSet<ServiceId> {
        // A derived service, such as a canary, has no records, so its origin is read again in its place.
        let mut names = BTreeSet::new();
        let origin = |id: &ServiceId| {
            self.get(*id).and_then(|service| service.origin).map_or(*id, |(origin, _)| origin)
        };
        let mut changed: BTreeSet<ServiceId> = ids.iter().map(origin).collect();
        for id in &changed {
            if let Some(old) = self.all.remove(id) {
                self.index.set(&old, false);
                names.insert(old.name().to_owned());
            }
            self.load(*id, registers);
            names.extend(self.get(*id).map(|new| new.name().to_owned()));
        }
        names.iter().for_each(|name| self.resolve_name(name, &mut changed));
        for id in changed.clone() {
            self.refresh_derived(id, registers, &mut changed);
        }
        self.resolve_bundles(registers, &mut changed);
        changed
    }

    /// Returns the services that must be read again.
    pub(crate) fn set_namespaces(&mut self, namespaces: Namespaces) -> Vec<ServiceId> {
        self.namespaces = namespaces;
        let differs = |service: &&Service| {
            service.namespace.as_ref() != self.namespaces.owner(service.name())
        };
        self.iter().filter(differs).map(|service| service.id).collect()
    }

    /// Returns the services that must be read again.
    pub(crate) fn set_autoscalers(&mut self, new: BTreeMap<String, Autoscaler>) -> Vec<ServiceId> {
        let old = std::mem::replace(&mut self.autoscalers, new);
        let names = old.keys().chain(self.autoscalers.keys());
        let changed = names.filter(|name| old.get(*name) != self.autoscalers.get(*name));
        changed.flat_map(|name| self.index.named(name)).collect()
    }

    /// Notes that the cluster has restricted hosts. Returns the services that must be read again.
    pub(crate) fn set_has_pools(&mut self) -> Vec<ServiceId> {
        if std::mem::replace(&mut self.has_pools, true) { Vec::new() } else { self.ids().collect() }
    }

    fn load(&mut self, id: ServiceId, registers: &Registers) {
        let record = registers.get(&Key { kind: Kind::Service, id: id.0 });
        let Some(body) = record.and_then(|r| r.body.as_deref()) else { return };
        let Some(record) = record else { return };
        let scale = registers.get(&Key { kind: Kind::Scale, id: id.0 });
        let rollout = registers.get(&Key { kind: Kind::Rollout, id: id.0 });
        if let Some(service) = read_service(id, record, body, scale, rollout) {
            let service = service.with_volumes(registers).with_completions(registers);
            let mut service = self.confine(service);
            if let (Some(it), Ok(spec)) = (self.autoscalers.get(service.name()), &mut service.spec)
            {
                it.apply(spec);
            }
            let fallback = service.load_fallback(registers).map(Arc::new);
            self.insert(Service { fallback, ..service }.with_declared());
        }
    }

    /// Replaces the services that are derived from a service, and adds them to `changed`.
    fn refresh_derived(
        &mut self,
        id: ServiceId,
        registers: &Registers,
        changed: &mut BTreeSet<ServiceId>,
    ) {
        let mut names = BTreeSet::new();
        for id in Derived::all().map(|kind| kind.id(id)) {
            if self.get(id).is_some_and(|service| service.origin.is_some())
                && let Some(old) = self.all.remove(&id)
            {
                self.index.set(&old, false);
                names.insert(old.name().to_owned());
                changed.insert(id);
            }
        }
        let origin = self.all.get_mut(&id);
        let all = origin
            .filter(|service| service.body.gates.is_some() || service.schedule().is_some())
            .map(|service| derived::derive(Arc::make_mut(service), registers))
            .unwrap_or_default();
        for service in all {
            names.insert(service.name().to_owned());
            changed.insert(service.id);
            let service = self.confine(service);
            self.insert(if service.job.is_some() { service.with_declared() } else { service });
        }
        names.iter().for_each(|name| self.resolve_name(name, changed));
    }

    /// Adds the constraints that follow from the cluster's namespaces and pools.
    pub(crate) fn confine(&self, service: Service) -> Service {
        service.with_namespace(&self.namespaces).with_pools(self.has_pools)
    }

    fn insert(&mut self, service: Service) {
        self.index.set(&service, true);
        self.all.insert(service.id, Arc::new(service));
    }

    /// Resolves the bundles that the changed services may affect, and adds the services whose bundles changed.
    fn resolve_bundles(&mut self, registers: &Registers, changed: &mut BTreeSet<ServiceId>) {
        let affected = self.index.volumes.take_affected(changed);
        if affected.volumes.as_ref().is_none_or(|volumes| !volumes.is_empty()) {
            self.bundles_version += 1;
        }
        let terms = match &affected.volumes {
            Some(volumes) => WriterTerms::read_subset(volumes, registers),
            None => WriterTerms::read(registers),
        };
        let users = affected.services.iter().filter_map(|id| self.get(*id));
        let mut memberships = bundles::resolve(users, &terms);
        for id in affected.services {
            if self.all.get_mut(&id).is_some_and(|service| service.join(memberships.remove(&id))) {
                changed.insert(id);
            }
        }
    }

    /// A service and those that volumes connect it to, as they would be if it had this spec. For checking a command before
    /// its records are written.
    pub(crate) fn with_draft(
        &self,
        id: ServiceId,
        body: ServiceBody,
        replicas: u32,
        registers: &Registers,
    ) -> Self {
        let service = Service::of(id, body, Some(replicas)).with_namespace(&self.namespaces);
        let mut service = service.with_volumes(registers);
        if let Ok(spec) = &mut service.spec {
            spec.gaps = ScaleBody::manual(replicas, self.active_spec(id)).gaps;
        }
        let service = service.with_completions(registers).with_declared();
        let connected = self.index.volumes.component_of(volume_ids(&service)).services;
        let mut services = Self::default();
        for other in connected.into_iter().filter_map(|other| self.get(other)) {
            if other.id != id && other.origin.is_none() {
                services.insert(other.clone());
            }
        }
        services.insert(service);
        let mut all: BTreeSet<ServiceId> = services.ids().collect();
        services.resolve_bundles(registers, &mut all);
        services
    }

    /// Gives a name to the oldest service that has it, and adds the services that this affects to `changed`.
    fn resolve_name(&mut self, name: &str, changed: &mut BTreeSet<ServiceId>) {
        let owner = self.index.named(name).next();
        for id in self.index.named(name) {
            let Some(service) = self.all.get_mut(&id) else { continue };
            let shadowed_by = owner.filter(|owner| *owner != id);
            if service.shadowed_by != shadowed_by {
                Arc::make_mut(service).shadowed_by = shadowed_by;
                changed.insert(id);
            }
        }
    }

    /// The name of the namespace that a service of this name belongs to.
    pub(crate) fn namespace_of(&self, name: &str) -> Option<&str> {
        self.namespaces.owner(name).map(|namespace| namespace.name.as_str())
    }

    /// A number that increases whenever a bundle may have changed.
    pub(crate) fn bundles_version(&self) -> u64 {
        self.bundles_version
    }

    pub(crate) fn index(&self) -> &ServiceIndex {
        &self.index
    }

    /// The services that mount named local volumes.
    pub(crate) fn volume_users(&self) -> impl Iterator<Item = &Service> {
        self.index.volumes.services().filter_map(|id| self.get(id))
    }

    pub(crate) fn get(&self, id: ServiceId) -> Option<&Service> {
        self.all.get(&id).map(Arc::as_ref)
    }

    /// See [`Service::active`].
    pub(crate) fn active_spec(&self, id: ServiceId) -> Option<&ServiceSpec> {
        self.get(id)?.active()
    }

    /// Like [`Self::get`], for a caller that changes the view while it uses the service.
    pub(crate) fn snapshot(&self, id: ServiceId) -> Option<Arc<Service>> {
        self.all.get(&id).cloned()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Service> {
        self.all.values().map(Arc::as_ref)
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = ServiceId> + '_ {
        self.all.keys().copied()
    }

    /// Ids sort like their text, so those with a common prefix are adjacent.
    pub(crate) fn with_id_prefix(&self, prefix: &str) -> impl Iterator<Item = ServiceId> {
        let first = format!("{prefix:0<ID_CHARS$}").parse::<ServiceId>().into_iter();
        let from = first.flat_map(|first| self.all.range(first..)).map(|(id, _)| *id);
        from.take_while(move |id| id.to_string().starts_with(prefix))
    }

    /// Returns the service that owns this name.
    pub(crate) fn named(&self, name: &str) -> Option<&Service> {
        self.get(self.index.named(name).next()?)
    }
}
