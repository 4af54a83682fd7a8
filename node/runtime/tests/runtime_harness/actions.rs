//! The harness methods that are the same for both runtimes. Each of the two test binaries includes this file.

use std::sync::Arc;

use membership::id::{ServiceId, TaskId};
use membership::time::Wall;
use serde_json::Value;
use shoal_engine::logs::LogOptions;
use shoal_model::io::runtime::{
    ActionId, ActionResult, ContainerHealth, ContainerState, ObservedContainer, RuntimeAction,
    RuntimeEvent, StartFailure, StartTask,
};
use shoal_model::slot::{Epoch, Slot, TemplateId};
use shoal_model::spec::schema::TaskTemplate;
use shoal_runtime::{Report, Runtime};

use super::{Harness, TIMEOUT};

pub(crate) const RUNNING: ContainerState =
    ContainerState::Running { health: ContainerHealth::None };
pub(crate) const FOLLOW_ALL: LogOptions =
    LogOptions { stdout: true, stderr: true, follow: true, since: None, until: None, tail: None };

pub(crate) fn task_of(template: Value) -> StartTask {
    let task = TaskId(rand::random());
    StartTask {
        task,
        service: ServiceId(rand::random()),
        service_name: "web".into(),
        slot: Slot::Index(1),
        epoch: Epoch(7),
        template: TemplateId(8),
        created: Wall(1_700_000_000_000),
        name: format!("web.1.{task}"),
        labels: [("team".to_owned(), "a".to_owned())].into(),
        task_template: Arc::new(TaskTemplate::of(&template)),
        registry_auth: None,
        ports: Vec::new(),
        files: Arc::default(),
        networks: Vec::new(),
        local_networks: Vec::new(),
        name_servers: Vec::new(),
        confined_in: None,
        awaits_policies: false,
        awaits_closed_ports: false,
        is_new_version: false,
        priority: 0,
    }
}

impl Harness {
    pub(crate) fn act(&mut self, action: RuntimeAction) -> ActionId {
        self.next_action += 1;
        let id = ActionId(self.next_action);
        self.runtime.act(id, action);
        id
    }

    /// Returns the first buffered or future report that `pick` accepts.
    pub(crate) async fn expect<T>(
        &mut self,
        description: &str,
        pick: impl Fn(&Report) -> Option<T>,
    ) -> T {
        if let Some(at) = self.buffered.iter().position(|report| pick(report).is_some()) {
            return pick(&self.buffered.remove(at)).unwrap();
        }
        let wait = async {
            loop {
                let report = self.reports.recv().await.expect("the runtime stopped");
                if let Some(picked) = pick(&report) {
                    return picked;
                }
                self.buffered.push(report);
            }
        };
        let picked = tokio::time::timeout(TIMEOUT, wait).await.ok();
        picked.unwrap_or_else(|| panic!("no {description}; received reports: {:#?}", self.buffered))
    }

    pub(crate) async fn done(&mut self, action: ActionId) -> ActionResult {
        self.expect("result", |report| match report {
            Report::Done { id, result } if *id == action => Some(result.clone()),
            _ => None,
        })
        .await
    }

    pub(crate) async fn event(
        &mut self,
        description: &str,
        pick: impl Fn(&RuntimeEvent) -> bool,
    ) -> RuntimeEvent {
        self.expect(description, |report| match report {
            Report::Event(event) if pick(event) => Some(event.clone()),
            _ => None,
        })
        .await
    }

    /// Waits until a container of this task is in a state that `matches` accepts.
    pub(crate) async fn state(
        &mut self,
        task: TaskId,
        matches: impl Fn(ContainerState) -> bool,
    ) -> ContainerState {
        let event = self
            .event("matching state", |event| match event {
                RuntimeEvent::Container(found) => found.task == task && matches(found.state),
                _ => false,
            })
            .await;
        let RuntimeEvent::Container(found) = event else { unreachable!() };
        found.state
    }

    pub(crate) async fn start(&mut self, task: &StartTask) -> ObservedContainer {
        let id = self.act(RuntimeAction::Start(Box::new(task.clone())));
        match self.done(id).await {
            ActionResult::Started(found) => *found,
            other => panic!("not started: {other:?}"),
        }
    }

    pub(crate) async fn start_fails(&mut self, task: &StartTask) -> (StartFailure, String) {
        let id = self.act(RuntimeAction::Start(Box::new(task.clone())));
        match self.done(id).await {
            ActionResult::StartFailed { reason, message } => (reason, message.to_string()),
            other => panic!("should have failed: {other:?}"),
        }
    }

    pub(crate) async fn list(&mut self) -> Vec<ObservedContainer> {
        let id = self.act(RuntimeAction::List);
        match self.done(id).await {
            ActionResult::Listed(found) => found,
            other => panic!("not listed: {other:?}"),
        }
    }
}
