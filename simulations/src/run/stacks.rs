//! After healing, repeating a deploy completes the stack, whatever earlier deploys have left. The plan of a further edit
//! must then name exactly the tasks that are replaced with a new template.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::slot::{SlotId, TemplateId};

use super::Run;
use super::operators::releases::Request;
use super::operators::stacks::{PREFIX, StackPlan, StackService};
use super::releases::patient_request;
use crate::checks::Invariant;
use crate::kernel::time::Span;
use crate::models::engine::Container;

/// Twice the time that the cluster has to converge after healing, since a rollout may follow that.
const TIMEOUT: Span = Span::secs(600);
const RETRY_INTERVAL: Span = Span::secs(5);

impl Run {
    pub fn require_deploys(&mut self, file: &[StackService]) {
        let file = Vec::from_iter(file.iter().map(|entry| entry.without_defects()));
        let edited = edit(&file);
        let mut result = self.complete_deploy(&file).and_then(|()| self.compare_restarts(&edited));
        if result.is_ok() {
            let restored = self.check_going_back(&edited);
            result = self.complete_deploy(&restored);
        }
        self.verify(Invariant::StackDeploys, result);
        self.check_exclusive_releases();
    }

    /// Deploys until the stack runs. The remains of a fault may still fail a write or pause an update.
    fn complete_deploy(&mut self, file: &[StackService]) -> Result<(), String> {
        let began = self.world.now;
        while let Err(reason) = self.check_stack(file) {
            if self.world.now.since(began) > TIMEOUT {
                return Err(format!("repeated deploys do not complete the stack: {reason}"));
            }
            if let (Some(on), Ok(_)) = (self.first_active_host(), self.agreed()) {
                self.release_and_wait(&[on], patient_request(Some(file)));
            }
            self.pass(RETRY_INTERVAL);
        }
        Ok(())
    }

    /// The operator dies after the first write, and deploys again through another host.
    fn compare_restarts(&mut self, file: &[StackService]) -> Result<(), String> {
        let Some(on) = self.active_hosts().last() else { return Ok(()) };
        let before = self.running_templates();
        let mut plan = StackPlan::request(&self.world, on, file)?;
        if plan.changes().is_empty() {
            return Err("the plan of an edited stack is empty".to_owned());
        }
        self.release_and_wait(&[on], Request { max_writes: 1, ..patient_request(Some(file)) });
        self.complete_deploy(file)?;
        // A slot that an earlier deploy has emptied may still be claimed.
        plan.restarts.retain(|slot| before.contains_key(slot));
        let restarted: BTreeSet<SlotId> = self
            .running_templates()
            .into_iter()
            .filter(|(slot, new)| before.get(slot).is_some_and(|old| old != new))
            .map(|(slot, _)| slot)
            .collect();
        if plan.restarts == restarted {
            return Ok(());
        }
        Err(format!(
            "{on} planned to restart {:?}, but the deploy restarted {restarted:?}",
            plan.restarts
        ))
    }

    /// Checks that the engines run exactly the file's tasks, and that every node knows that and plans no further change.
    pub(super) fn check_stack(&self, file: &[StackService]) -> Result<(), String> {
        self.agreed()?;
        for on in self.active_hosts() {
            let plan = StackPlan::request(&self.world, on, file)?;
            let (changes, restarts) = (plan.changes(), &plan.restarts);
            if !changes.is_empty() || !restarts.is_empty() {
                return Err(format!("{on} plans a further change: {changes:?}, {restarts:?}"));
            }
            for service in self.core(on).services() {
                let (count, desired) = match service.job {
                    Some(_) => (service.completed, 1),
                    None => (service.running, service.desired),
                };
                if service.name.starts_with(PREFIX)
                    && service.shadowed_by.is_none()
                    && count != desired
                {
                    return Err(format!("{on} counts {count} tasks of {}", service.name));
                }
            }
        }
        let mut others: Vec<&Container> = self.stack_containers().collect();
        for (index, entry) in file.iter().enumerate() {
            let (name, environment) =
                (format!("{PREFIX}{index}"), format!("{:?}", entry.environment()));
            let mut slots = BTreeSet::new();
            others.retain(|container| {
                let is_current =
                    container.service_name == name && container.version.ends_with(&environment);
                !(is_current && slots.insert(container.slot))
            });
            if slots.len() as u64 != entry.replicas {
                return Err(format!("{name} runs {environment} in the slots {slots:?}"));
            }
        }
        others.first().map_or(Ok(()), |other| Err(format!("{} still runs", other.name)))
    }

    pub(super) fn stack_containers(&self) -> impl Iterator<Item = &Container> {
        let running = self.world.active_hosts().flat_map(|host| host.engine.running());
        running.filter(|container| container.service_name.starts_with(PREFIX))
    }

    /// Templates are compared instead of tasks, because rebalancing may replace a task at any time.
    fn running_templates(&self) -> BTreeMap<SlotId, TemplateId> {
        self.stack_containers()
            .map(|container| {
                (SlotId { service: container.service, slot: container.slot }, container.template)
            })
            .collect()
    }
}

/// Changes the first service without a restart, restarts and shrinks the second, and adds or removes the third.
fn edit(file: &[StackService]) -> Vec<StackService> {
    let mut edited = file.to_vec();
    edited.resize(
        if file.len() > 2 { 2 } else { 3 },
        StackService { replicas: 1, ..StackService::default() },
    );
    edited[0].label += 1;
    edited[0].replicas += 1;
    edited[1].variable += 1;
    edited[1].replicas = edited[1].replicas.div_ceil(2);
    edited
}
