//! The stack file of random runs, and the plan that a node makes of it.
//!
//! The first service follows the migration job, and the second follows the first. Both start their new tasks first. The third is
//! an independent worker, which stops first.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use shoal_core::query::deploy::ServiceDraft;
use shoal_model::io::answers::ServiceInfo;
use shoal_model::slot::SlotId;
use shoal_model::spec::is_equivalent;
use shoal_model::spec::schema::STACK_LABEL;
use shoal_model::spec::update::WATCH_LABEL;
use shoal_release::{Change, DeployStep};

use super::service;
use crate::models::links::HostIx;
use crate::world::World;

pub(crate) const STACK: &str = "stack";
/// The stack's services are named with this prefix and their position in the file.
pub(crate) const PREFIX: &str = "stack_";
pub(crate) const MIGRATION: &str = "stack_migrate";
/// Each service with the one that it follows.
const DEPENDENCIES: [(&str, &str); 2] = [("stack_0", MIGRATION), ("stack_1", "stack_0")];

/// One service of a stack file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StackService {
    pub replicas: u64,
    /// The value of a variable. A change restarts the tasks.
    pub variable: u64,
    /// The value of a service label. A change restarts nothing.
    pub label: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub defect: Option<Defect>,
    /// The stack's migration job. Only that of the first service counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<Migration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Defect {
    /// Its tasks exit, until healing.
    Crash,
    /// Its tasks do not get ready until healing.
    Unready,
    /// Its tasks never get ready.
    Stuck,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Migration {
    /// A change runs the job again.
    pub version: u64,
    /// Every attempt fails, until healing.
    pub fails: bool,
}

impl StackService {
    pub(crate) fn environment(self) -> [String; 1] {
        [format!("V={}", self.variable)]
    }

    pub(crate) fn without_defects(self) -> Self {
        let migration = self.migration.map(|migration| Migration { fails: false, ..migration });
        Self { defect: None, migration, ..self }
    }

    fn spec(self, index: usize) -> Value {
        let image = match self.defect {
            None => "sim/web",
            Some(Defect::Crash) => "sim/crash",
            Some(Defect::Unready) => "sim/unready",
            Some(Defect::Stuck) => "sim/stuck",
        };
        let mut spec = service(&format!("{PREFIX}{index}"), image, self.replicas);
        let container = &mut spec["TaskTemplate"]["ContainerSpec"];
        container["Env"] = json!(self.environment());
        if matches!(self.defect, Some(Defect::Unready | Defect::Stuck)) {
            container["Healthcheck"] = json!({ "Test": ["CMD", "true"] });
        }
        spec["Labels"] =
            json!({ STACK_LABEL: STACK, WATCH_LABEL: "true", "note": self.label.to_string() });
        if index < 2 {
            spec["UpdateConfig"] = json!({ "Order": "start-first", "Parallelism": 1 });
            spec["RollbackConfig"] = spec["UpdateConfig"].clone();
        }
        spec
    }
}

impl Migration {
    fn spec(self) -> Value {
        let mut spec =
            service(MIGRATION, if self.fails { "sim/failing-job" } else { "sim/job" }, 1);
        spec["Mode"] = json!({ "ReplicatedJob": { "TotalCompletions": 1, "MaxConcurrent": 1 } });
        spec["TaskTemplate"]["ContainerSpec"]["Env"] = json!([format!("V={}", self.version)]);
        spec["Labels"] = json!({ STACK_LABEL: STACK });
        spec
    }
}

#[derive(Debug, Default)]
pub(crate) struct StackPlan {
    pub(super) steps: Vec<DeployStep>,
    pub(super) specs: BTreeMap<String, Value>,
    /// The services that exist.
    pub(super) stored: BTreeMap<String, ServiceInfo>,
    pub(crate) restarts: BTreeSet<SlotId>,
}

impl StackPlan {
    /// Asks a host's node for the plan of a file.
    pub(crate) fn request(
        world: &World,
        on: HostIx,
        file: &[StackService],
    ) -> Result<Self, String> {
        let migration = file.first().and_then(|first| first.migration).map(Migration::spec);
        let services = file.iter().enumerate().map(|(index, entry)| entry.spec(index));
        Self::of_specs(world, on, migration.into_iter().chain(services).collect(), false)
    }

    /// Plans the return to the specs of a release. The job is neither run nor removed.
    pub(super) fn of_rollback(
        world: &World,
        on: HostIx,
        mut specs: Vec<Value>,
    ) -> Result<Self, String> {
        specs.retain(|spec| spec["Name"] != MIGRATION);
        specs.sort_by_key(|spec| spec["Name"].to_string());
        Self::of_specs(world, on, specs, true)
    }

    fn of_specs(
        world: &World,
        on: HostIx,
        specs: Vec<Value>,
        ignores_job: bool,
    ) -> Result<Self, String> {
        let host = &world.hosts[on.i()];
        let core = host.core().ok_or_else(|| format!("{on} is not running"))?;
        let mut stored = core.services();
        stored.retain(|service| service.name.starts_with(PREFIX) && service.shadowed_by.is_none());
        stored.retain(|service| !ignores_job || service.name != MIGRATION);
        let orphans = Vec::from_iter(
            stored
                .iter()
                .filter(|service| specs.iter().all(|spec| spec["Name"] != service.name.as_str())),
        );
        let removed = Vec::from_iter(orphans.iter().map(|service| service.id));
        let drafts =
            specs.iter().map(|spec| ServiceDraft { spec: spec.clone(), admissible: spec.clone() });
        let previews = core.preview_deploy(drafts.collect(), &removed, host.now(world.now).wall);
        let mut plan = Self::default();
        plan.stored.extend(stored.iter().map(|service| (service.name.clone(), service.clone())));
        for (spec, preview) in specs.into_iter().zip(previews.services) {
            let preview = preview.map_err(|error| format!("{on} refuses the stack: {error}"))?;
            let id = preview.id;
            let change = match stored.iter().find(|service| service.id == id) {
                None => Change::Create,
                Some(old) if preview.is_paused || !is_equivalent(&old.spec, &preview.after) => {
                    Change::Update
                }
                Some(_) => Change::Keep,
            };
            let starts_tasks = change == Change::Create || !preview.outdated.is_empty();
            let mut step = DeployStep::new(
                &preview.spec.submitted,
                change,
                starts_tasks,
                preview.runs_predeploy,
            );
            let dependency = DEPENDENCIES.into_iter().find(|(name, _)| *name == step.name);
            step.after.extend(dependency.map(|(_, after)| after.to_owned()));
            plan.specs.insert(step.name.clone(), spec);
            plan.steps.push(step);
            plan.restarts
                .extend(preview.outdated.iter().map(|slot| SlotId { service: id, slot: *slot }));
        }
        plan.steps.extend(orphans.into_iter().map(|service| DeployStep {
            name: service.name.clone(),
            change: Change::Remove,
            ..DeployStep::default()
        }));
        Ok(plan)
    }

    pub(crate) fn changes(&self) -> Vec<(&str, Change)> {
        let changed = self.steps.iter().filter(|step| step.change != Change::Keep);
        changed.map(|step| (step.name.as_str(), step.change)).collect()
    }
}
