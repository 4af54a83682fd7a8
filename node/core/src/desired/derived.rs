//! The services that an update derives from a service: `NAME.predeploy`, a job that runs the predeploy command, and
//! `NAME.canary`, which runs the new template beside the old replicas. A CronJob derives `NAME.run1` and so on, for the runs
//! that overlap its own.
//!
//! They have no records. Every node computes them from the records of their origin, so they cannot diverge from it, and
//! placement, failover, capacity and logs treat them like any other service.

use membership::id::{ServiceId, TaskId};
use membership::record::{Digest, Key, Kind, Record};
use membership::registers::Registers;
use shoal_model::reason::Reason;
use shoal_model::slot::{Slot, TemplateId};
use shoal_model::spec::controller::Strategy;
use shoal_model::spec::{RestartCondition, ServiceSpec, template_id};

use crate::desired::edits::{canary_spec, renamed};
use crate::desired::rollout::{Rollout, RolloutState};
use crate::desired::schedule::{MAX_OVERLAPS, Overlap, ScheduleState};
use crate::desired::services::{JobBody, Service, ServiceBody};

/// The longest name that leaves room for the suffix of a run.
const MAX_STEM_BYTES: usize = 58;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Derived {
    Predeploy,
    Canary,
    /// An overlapping run of a CronJob, by its position.
    Run(usize),
}

impl Derived {
    pub fn all() -> impl Iterator<Item = Self> {
        [Self::Predeploy, Self::Canary].into_iter().chain(Self::runs())
    }

    pub(crate) fn runs() -> impl Iterator<Item = Self> {
        (0..MAX_OVERLAPS).map(Self::Run)
    }

    /// The id of the derived service. Applied to that id, it returns the origin's.
    pub fn id(self, origin: ServiceId) -> ServiceId {
        // Stored completions and container labels contain these ids, so the masks must not change.
        ServiceId(
            origin.0
                ^ match self {
                    Self::Predeploy => 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c834,
                    Self::Canary => 0x6a09_e667_f3bc_c908_b2fb_1366_ea95_7d3e,
                    Self::Run(position) => 0xbb67_ae85_84ca_a73b_2574_2d70_78b8_3b89_u128
                        .rotate_left(8 * position as u32),
                },
        )
    }

    /// Copies the settings that the derived service takes from its origin's labels and ports.
    pub(crate) fn inherit(self, own: &mut ServiceSpec, origin: &ServiceSpec) {
        own.after.clone_from(&origin.after);
        own.priority = origin.priority;
        own.rebalance = origin.rebalance;
        // Its copy of the template has the label of the origin's private ports.
        own.ingress_ports.retain(|port| !port.is_private());
        own.joins_routing_mesh = self == Self::Canary && origin.uses_routing_mesh();
        // The origin decides whether a volume is replicated. The job's spec may be that of an abandoned update.
        own.replication = None;
    }

    pub fn name(self, origin: &str) -> String {
        match self {
            Self::Predeploy => format!("{origin}.predeploy"),
            Self::Canary => format!("{origin}.canary"),
            Self::Run(position) if origin.len() <= MAX_STEM_BYTES => {
                format!("{origin}.run{}", position + 1)
            }
            Self::Run(position) => {
                let hash = Digest::of_bytes(origin.as_bytes()).0 as u32;
                format!("{origin:.49}-{hash:08x}.run{}", position + 1)
            }
        }
    }
}

/// The key itself and, for a service, the keys that its derived services would have.
pub(crate) fn with_derived(key: Key) -> impl Iterator<Item = Key> {
    let kinds = (key.kind == Kind::Service).then(Derived::all);
    std::iter::once(key).chain(
        kinds
            .into_iter()
            .flatten()
            .map(move |kind| Key { id: kind.id(ServiceId(key.id)).0, ..key }),
    )
}

/// The state of a predeploy job that has not succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum PredeployState {
    Pending,
    Failed(String),
}

impl Service {
    /// The version that a task of this template belongs to: the fallback, which is the last one that was fully rolled
    /// out, or else the current one.
    pub(crate) fn version_of(&self, template: TemplateId) -> &Self {
        let has_template =
            |version: &&Self| version.active().is_some_and(|spec| spec.template == template);
        self.fallback.as_deref().filter(has_template).unwrap_or(self)
    }

    /// See [`ServiceSpec::slot_text`].
    pub(crate) fn slot_text(&self, slot: Slot, task: TaskId) -> String {
        self.active().map_or_else(|| slot.to_string(), |spec| spec.slot_text(slot, task))
    }

    /// Whether an update is replacing tasks. One with `OnDelete` is not, and can be pending for months.
    pub(crate) fn is_rolling_out(&self) -> bool {
        self.rollout.as_ref().is_some_and(Rollout::is_running) && !self.updates_on_delete()
    }

    pub(crate) fn updates_on_delete(&self) -> bool {
        self.active().is_some_and(|spec| spec.strategy() == Strategy::OnDelete)
    }

    /// Whether the rollout lets the owner of a slot replace its outdated task.
    pub(crate) fn permits_update(&self, slot: Slot) -> bool {
        let Some((spec, rollout)) = self.active().zip(self.rollout.as_ref()) else { return false };
        // A host may return with an old pod after the rollout has completed without it.
        rollout.permits(spec.template, slot)
            && (!self.updates_on_delete() || rollout.permitted.contains(&slot))
    }

    /// Whether the service's current template has a canary that was not promoted yet.
    pub(crate) fn awaits_promotion(&self) -> bool {
        self.has_canary() && !self.rollout.as_ref().is_some_and(|rollout| rollout.is_promoted)
    }

    /// Whether the coordinator has an update to finish. One that has lost its record still gives new replicas the old version.
    pub(crate) fn needs_coordinator(&self) -> bool {
        self.rollout.as_ref().is_some_and(Rollout::is_running)
            || self.is_rollout_lost && self.fallback.is_some()
    }

    /// Whether an update with gates has completed, and its status was cleared. If the spec's record is stored again, a no-op update
    /// must follow it, or the spec would count as an update in progress.
    pub(crate) fn has_cleared_rollout(&self) -> bool {
        self.body.gates.is_some() && self.rollout.is_none() && self.fallback.is_none()
    }

    /// Whether an update with a canary is in progress. A canary needs an old version, the fallback, to run beside.
    fn has_canary(&self) -> bool {
        self.body.gates.is_some()
            && self.fallback.is_some()
            && self.active().is_some_and(|spec| spec.canary().is_some())
    }

    /// Reads the last fully rolled out version, if an update is in progress.
    pub(super) fn load_fallback(&self, registers: &Registers) -> Option<Self> {
        let is_updating = match &self.rollout {
            Some(rollout) => rollout.is_pending_update(),
            // The rollout's record may not have arrived yet, unless a later update has cleared it.
            None => self.body.gates.is_some() && !self.is_repeated,
        };
        let spec = self.spec.as_ref().ok().filter(|spec| is_updating && !spec.mode.is_job())?;
        let (stable, auth) = self.body.stable_spec()?;
        let body = ServiceBody {
            registry_auth: auth.clone(),
            ..ServiceBody::new(self.created, stable.clone())
        };
        let mut fallback = Self {
            namespace: self.namespace.clone(),
            ..Self::of(self.id, body, None).with_volumes(registers).with_completions(registers)
        };
        fallback.spec.iter_mut().for_each(|old| old.priority = spec.priority);
        // Volumes are replicated as the current spec says, and work that runs once must not be repeated.
        let is_usable = |old: &ServiceSpec| {
            old.template != spec.template
                && (&old.local_volumes, &old.replication)
                    == (&spec.local_volumes, &spec.replication)
                && ![old, spec]
                    .iter()
                    .any(|version| version.restart.condition == RestartCondition::Never)
        };
        fallback.active().is_some_and(is_usable).then_some(fallback)
    }

    /// Builds a service that has no records of its own, and takes its credentials, hold and stamp from this one.
    fn derived(
        &self,
        kind: Derived,
        body: ServiceBody,
        replicas: Option<u32>,
        registers: &Registers,
    ) -> Self {
        let body = ServiceBody {
            registry_auth: self.body.registry_auth.clone(),
            hold: self.body.hold.clone(),
            ..body
        };
        let mut service = Self::of(kind.id(self.id), body, replicas).with_volumes(registers);
        if let (Ok(own), Ok(origin)) = (&mut service.spec, &self.spec) {
            kind.inherit(own, origin);
            if let (Derived::Run(_), Some(run)) = (kind, service.body.job) {
                // As in its origin, the id of an execution does not depend on the spec.
                own.template = ScheduleState::template_of(run.executed_ms);
                own.schedule = None;
            }
        }
        Self { stamp: self.stamp, origin: Some((self.id, kind)), ..service }
            .with_completions(registers)
    }
}

/// Returns the services that are derived from `origin`, and sets its predeploy state.
pub(super) fn derive(origin: &mut Service, registers: &Registers) -> Vec<Service> {
    if origin.active().is_none() {
        return Vec::new();
    }
    let job = origin.body.predeploy().map(|job| {
        let body = ServiceBody {
            job: Some(job.execution),
            ..ServiceBody::new(origin.created, job.spec.clone())
        };
        origin.derived(Derived::Predeploy, body, None, registers)
    });
    let is_required = origin.body.predeploy().is_some_and(|job| job.is_required);
    origin.predeploy = if is_required { job.as_ref().and_then(predeploy_state) } else { None };
    let mut services = Vec::from_iter(job.into_iter().chain(canary(origin, registers)));
    let overlaps = origin.schedule().map(ScheduleState::overlaps).unwrap_or_default();
    for (kind, run) in Derived::runs().zip(overlaps) {
        services.extend(run.map(|run| overlapping_run(origin, kind, run, registers)));
    }
    services
}

/// The job that executes one run of a CronJob while an earlier run is still active.
fn overlapping_run(
    origin: &Service,
    kind: Derived,
    run: Overlap,
    registers: &Registers,
) -> Service {
    let job = JobBody {
        // Iterations must increase, and no counter outlasts a run.
        iteration: run.tick_ms / 60_000,
        executed_ms: run.tick_ms,
        started_ms: Some(run.started_ms),
        ..JobBody::default()
    };
    let spec = renamed(origin.body.spec.parse(), kind.name(origin.name()));
    let body = ServiceBody {
        job: Some(job),
        document: origin.body.document.clone(),
        ..ServiceBody::new(origin.created, (&spec).into())
    };
    origin.derived(kind, body, None, registers)
}

/// `None` if the job has succeeded.
fn predeploy_state(job: &Service) -> Option<PredeployState> {
    let ended = job.ended();
    if ended.done.slots().next().is_some() {
        return None;
    }
    if ended.failed.slots().next().is_none() {
        return Some(PredeployState::Pending);
    }
    let error =
        ended.tasks.iter().find_map(|task| task.status.error.as_ref()).map(Reason::to_string);
    Some(PredeployState::Failed(format!(
        "{} failed: {}",
        job.name(),
        error.as_deref().unwrap_or("no reason was recorded")
    )))
}

/// The canary runs from the success of the predeploy job until all replicas are updated.
fn canary(origin: &Service, registers: &Registers) -> Option<Service> {
    if !origin.has_canary() || origin.predeploy.is_some() {
        return None;
    }
    let rollout = origin.rollout.as_ref()?;
    let spec = origin.active()?;
    let json = canary_spec(&origin.body.spec.parse(), spec);
    let replicas = spec.canary()?.replicas(spec.replicas);
    let mut canary = origin.derived(
        Derived::Canary,
        ServiceBody::new(origin.created, (&json).into()),
        Some(replicas),
        registers,
    );
    // A completed rollout permits all slots, so the tasks of a superseded release are replaced at once.
    let template = canary.active()?.template.0;
    canary.rollout = Some(Rollout {
        template,
        state: RolloutState::Completed,
        message: String::new(),
        permitted: Vec::new(),
        ..rollout.clone()
    });
    Some(canary)
}

/// The template that a record releases to all replicas without a canary: that of a new service, of a promotion or of a
/// rollback. Used by external invariant checks.
pub fn released_template(record: &Record) -> Option<TemplateId> {
    let body = record.body.as_deref()?;
    match record.key.kind {
        Kind::Service => {
            let body: ServiceBody = serde_json::from_slice(body).ok()?;
            body.stable_spec().is_none().then(|| template_id(&body.spec.parse()))
        }
        Kind::Rollout => {
            let rollout: Rollout = serde_json::from_slice(body).ok()?;
            (rollout.is_promoted || rollout.state.is_rollback())
                .then_some(TemplateId(rollout.template))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use membership::clock::Stamp;
    use membership::id::CellId;
    use membership::time::Wall;

    use super::*;
    use crate::desired::edits::predeploy_spec;
    use crate::desired::service_records::Gates;

    /// Members of all versions must derive the same specs and template ids, or they would replace each other's tasks.
    #[test]
    fn specs_and_template_ids_match_the_released_ones() {
        let mut golden = include_str!("derived_specs.txt").lines();
        let json: serde_json::Value = golden.next().unwrap().parse().unwrap();
        let service = |json: &serde_json::Value| {
            Service::of(ServiceId(1), ServiceBody::new(Stamp::default(), json.into()), Some(4))
        };
        let mut origin = service(&json);
        let spec = origin.spec.clone().unwrap();
        origin.body.gates = Some(Gates { predeploy: None });
        origin.fallback = Some(service(&json).into());
        origin.rollout = Some(Rollout::begin(spec.template, false, "", Wall(0)));
        let canary = canary(&origin, &Registers::new(CellId(0))).unwrap();
        let job = service(&predeploy_spec(&json, &spec, &[&"data".to_owned()]));
        let found = [origin, canary, job].map(|service| {
            format!("{} {}", service.spec.unwrap().template, service.api_spec.parse())
        });
        assert!(golden.eq(&found), "found:\n{}", found.join("\n"));
    }
}
