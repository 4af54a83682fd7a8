//! Loads the images of tasks that this host may have to start, so that the download is not part of their downtime.
//!
//! A host does so at the request of a member that plans to move a task here, and for the services of whose volumes it has a
//! standby copy.
//!
//! A standby host does not if its disk is full. It notices a prune within about a minute, or ten for a name without a
//! digest.

use std::collections::{BTreeMap, BTreeSet};

use membership::clock::Stamp;
use membership::id::{NodeId, ServiceId, TaskId};
use membership::member::MemberState;
use membership::message::Message;
use membership::time::{Instant, Millis};
use shoal_model::io::runtime::{ActionId, ActionResult, RuntimeAction};
use shoal_model::slot::TemplateId;

use super::ImageDigest;
use crate::desired::services::Service;
use crate::env::Env;
use crate::tasks::{PendingAction, Tasks};

/// How long a result answers repeated requests.
const RESULT_TTL: Millis = Millis::from_secs(5);
/// How soon a standby notices that an image was pruned.
const RECHECK_INTERVAL: Millis = Millis::from_secs(60);
/// The delay after a failure, which doubles with each further one.
const MIN_RETRY_DELAY: Millis = Millis::from_secs(10);
/// Also the interval for a name without a digest, because each check may ask its registry.
const MAX_RETRY_DELAY: Millis = Millis::from_secs(600);

#[derive(Debug)]
struct Preload {
    template: TemplateId,
    state: State,
    /// The delay after the next failure.
    retry_delay: Millis,
}

#[derive(Debug)]
enum State {
    /// The runtime is loading the images. `requesters` are told when it has ended.
    Fetching { action: ActionId, requesters: BTreeSet<NodeId> },
    /// The load has succeeded or failed. A standby host repeats it at `recheck_at`.
    Ended { at: Instant, recheck_at: Instant },
}

#[derive(Debug, Default)]
pub(crate) struct Preloads(BTreeMap<ServiceId, Preload>);

impl Preloads {
    /// Handles [`Message::FetchImages`]. A request for a version that this node lacks gets no response, and is repeated.
    pub(crate) fn on_request(
        &mut self,
        env: &mut Env,
        tasks: &mut Tasks,
        from: NodeId,
        (id, stamp): (ServiceId, Stamp),
        at: Instant,
    ) {
        let Some(service) = env.view.services().get(id).filter(|known| known.stamp >= stamp) else {
            return;
        };
        let is_current = |state: &State| match state {
            State::Fetching { .. } => true,
            State::Ended { at: ended_at, .. } => at < *ended_at + RESULT_TTL,
        };
        if !self.state_of(service).is_some_and(is_current) {
            self.begin(tasks, service);
        }
        let is_fetching = match self.0.get_mut(&id).map(|preload| &mut preload.state) {
            Some(State::Fetching { requesters, .. }) => {
                requesters.insert(from);
                true
            }
            _ => false,
        };
        env.send(from, Message::ImageStatus { service: id, is_fetching });
    }

    /// Loads the images of the next service for which this host is a standby. Loading one at a time leaves room for the pulls of
    /// starting tasks.
    pub(crate) fn load_for_standbys(&mut self, env: &Env, tasks: &mut Tasks, at: Instant) {
        let services = env.view.services();
        self.0.retain(|id, _| services.get(*id).is_some());
        let has_room = env.view.members().get(env.me).is_some_and(|me| {
            me.state == MemberState::Alive && !me.has_full_disk() && !me.in_initial_sync()
        });
        let is_busy =
            self.0.values().any(|preload| matches!(preload.state, State::Fetching { .. }));
        // A term is the record of a replicated volume's writer, and lists the hosts with standby copies.
        let has_copies = env.view.writer_terms().iter().any(|term| term.copies.contains(&env.me));
        if !has_copies || !has_room || is_busy || !tasks.engine_ok() {
            return;
        }
        let is_standby = |service: &&Service| {
            let mut terms = service.bundles.values().flat_map(|bundle| bundle.terms.iter());
            service.active().is_some() && terms.any(|term| term.copies.contains(&env.me))
        };
        let due_at = |service: &Service| match self.state_of(service) {
            Some(State::Ended { recheck_at, .. }) => *recheck_at,
            _ => Instant::default(),
        };
        let next = services.iter().filter(is_standby).min_by_key(|service| due_at(service));
        if let Some(service) = next.filter(|service| due_at(service) <= at) {
            self.begin(tasks, service);
        }
    }

    /// Handles the result of a runtime action, if it is that of a preload.
    pub(crate) fn on_result(
        &mut self,
        env: &mut Env,
        id: ActionId,
        result: &ActionResult,
        at: Instant,
    ) {
        let found = self.0.iter_mut().find(
            |(_, preload)| matches!(preload.state, State::Fetching { action, .. } if action == id),
        );
        let Some((service_id, preload)) = found else { return };
        let service = env.view.services().get(*service_id);
        let is_pinned = service.is_some_and(|service| {
            service.task_template.images().all(|image| ImageDigest::pinned(image).is_some())
        });
        let delay = if let ActionResult::StartFailed { message, .. } = result {
            let name = service.map(|service| service.name().to_owned()).unwrap_or_default();
            env.warn(format!(
                "cannot load the image of {name} in advance, so a move to this host would be slow or fail: {message}"
            ));
            let delay = preload.retry_delay;
            preload.retry_delay = MAX_RETRY_DELAY.min(delay * 2);
            delay
        } else {
            preload.retry_delay = MIN_RETRY_DELAY;
            if is_pinned { RECHECK_INTERVAL } else { MAX_RETRY_DELAY }
        };
        let ended = State::Ended { at, recheck_at: at + delay };
        if let State::Fetching { requesters, .. } = std::mem::replace(&mut preload.state, ended) {
            for requester in requesters {
                env.send(
                    requester,
                    Message::ImageStatus { service: *service_id, is_fetching: false },
                );
            }
        }
    }

    /// The state of the preload of the service's current template.
    fn state_of(&self, service: &Service) -> Option<&State> {
        let preload = self.0.get(&service.id)?;
        (preload.template == service.active()?.template).then_some(&preload.state)
    }

    fn begin(&mut self, tasks: &mut Tasks, service: &Service) {
        let Some(spec) = service.active() else { return };
        let prepare = RuntimeAction::Prepare {
            // No task has this id, so the runtime's progress reports are ignored.
            task: TaskId(0),
            task_template: service.task_template.clone(),
            registry_auth: service.body.registry_auth.clone(),
        };
        let action = tasks.send_action(PendingAction::Preload, prepare);
        let earlier = self.0.get(&service.id).filter(|preload| preload.template == spec.template);
        let retry_delay = earlier.map_or(MIN_RETRY_DELAY, |preload| preload.retry_delay);
        let state = State::Fetching { action, requesters: BTreeSet::new() };
        self.0.insert(service.id, Preload { template: spec.template, state, retry_delay });
    }
}
