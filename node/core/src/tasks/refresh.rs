//! Applies configs that were replaced in place: tasks that mount them get the new content and the configured signal.
//!
//! This is level-triggered: each pass compares a task's files with the desired ones. A task started by an earlier
//! process is refreshed once more; the runtime compares the files and neither writes nor signals if they are unchanged.

use std::sync::Arc;

use membership::id::TaskId;
use membership::time::{Millis, Now};
use shoal_model::io::runtime::RuntimeAction;
use shoal_model::reason::Remark;
use shoal_model::slot::{SlotId, TemplateId, short_reason};
use shoal_model::spec::schema::{SubmittedSpec, TaskTemplate};
use shoal_model::spec::{ServiceSpec, template_id};

use crate::desired::services::Service;
use crate::env::Env;
use crate::tasks::files::{ConfigDigests, config_digests};
use crate::tasks::own_slot::{Stage, TaskRun};
use crate::tasks::start::expanded_template;
use crate::tasks::{PendingAction, Tasks};

/// Delay before a failed refresh is retried.
const RETRY_DELAY: Millis = Millis(5_000);

/// The template that a task was started with, as far as the records still have it.
type StartedTemplate = (TemplateId, Arc<TaskTemplate>);

/// The fallback's template, and the previous one, which differs after two updates that both paused. The running tasks of a job
/// always have the current one.
fn earlier_templates(service: &Service) -> impl Iterator<Item = StartedTemplate> {
    let fallback = service
        .fallback
        .iter()
        .filter_map(|old| Some((old.active()?.template, Arc::clone(&old.task_template))));
    let previous = if service.job.is_none() { service.body.previous.as_ref() } else { None };
    let previous = previous.map(|text| text.parse());
    fallback
        .chain(previous.map(|json| (template_id(&json), SubmittedSpec::of(&json).task_template)))
}

impl Tasks {
    /// Handles the result of replacing a task's files. `failed` is the error, if there was one.
    pub(crate) fn on_refreshed(
        &mut self,
        slot_id: SlotId,
        task: TaskId,
        digests: ConfigDigests,
        failed: Option<&str>,
        now: Now,
    ) {
        let Some(run) = self.run_mut(slot_id, task) else { return };
        match failed {
            None => {
                run.config_digests = Some(digests);
                run.status.error = run.note();
            }
            Some(reason) => {
                // The files may have been written, so even a return to the earlier content needs a refresh.
                run.config_digests = None;
                run.refresh_at = now.at + RETRY_DELAY;
                run.status.error =
                    Some(short_reason(Remark::StaleFiles { error: reason.to_owned() }));
            }
        }
        // The config may have changed again in the meantime.
        self.changed.insert(slot_id.service);
    }

    /// Brings the files of this service's running tasks up to date.
    pub(crate) fn refresh_files(
        &mut self,
        env: &mut Env,
        service: &Service,
        spec: &ServiceSpec,
        now: Now,
    ) {
        self.refresh_tasks_of(env, service, &(spec.template, service.task_template.clone()), now);
        // During a running or paused update, tasks of the previous template are refreshed too. Older tasks stay
        // unchanged until they are replaced, because their template is no longer known.
        let slot_ids = self.slot_ids(service.id);
        let others = slot_ids.iter().filter_map(|slot_id| self.slots.get(slot_id));
        if others.flat_map(|own| own.runs()).any(|run| run.status.template != spec.template) {
            earlier_templates(service)
                .for_each(|earlier| self.refresh_tasks_of(env, service, &earlier, now));
        }
    }

    /// Refreshes the running tasks that have the template `started` and outdated files.
    fn refresh_tasks_of(
        &mut self,
        env: &mut Env,
        service: &Service,
        started: &StartedTemplate,
        now: Now,
    ) {
        let (id, template) = started;
        let desired = config_digests(template, env.view.assets());
        if desired.is_empty() {
            return;
        }
        for slot_id in self.slot_ids(service.id) {
            let Some(own) = self.slots.get(&slot_id) else { continue };
            let behind: Vec<TaskId> = own
                .runs()
                .filter(|run| matches!(run.stage, Stage::AwaitingHealth | Stage::Ready))
                .filter(|run| run.status.template == *id)
                .filter(|run| run.config_digests.as_ref() != Some(&desired))
                .map(TaskRun::id)
                .collect();
            for task in behind {
                self.refresh_task(env, (slot_id, task), service, template, &desired, now);
            }
        }
    }

    fn refresh_task(
        &mut self,
        env: &mut Env,
        (slot_id, task): (SlotId, TaskId),
        service: &Service,
        template: &TaskTemplate,
        desired: &ConfigDigests,
        now: Now,
    ) {
        let is_its_refresh =
            |d: &PendingAction| matches!(d, PendingAction::Refresh { task: t, .. } if *t == task);
        if self.in_flight.values().any(is_its_refresh) || !self.engine_ok() {
            return;
        }
        let Some(run) = self.run_mut(slot_id, task) else { return };
        if now.at < run.refresh_at {
            let at = run.refresh_at;
            env.agenda.at(service.id, at);
            return;
        }
        let container = run.status.container.clone().unwrap_or_default();
        let Ok(files) = env.view.assets().files_to_refresh(template) else {
            return;
        };
        let address = run.addresses.first().map(|(_, address)| *address);
        let files = match expanded_template(
            &self.local_node,
            service,
            (slot_id, task),
            address,
            template,
            files,
        ) {
            Ok(filled) => Arc::new(filled.files),
            Err(error) => {
                return self.on_refreshed(
                    slot_id,
                    task,
                    desired.clone(),
                    Some(&error.to_string()),
                    now,
                );
            }
        };
        let pending = PendingAction::Refresh { slot_id, task, digests: desired.clone() };
        self.send_action(pending, RuntimeAction::Refresh { task, container, files });
    }
}
