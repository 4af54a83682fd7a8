//! Postpones a move that stops a ready task first, until the destination has [loaded its images](crate::images::preload).
//!
//! The wait only shortens the downtime. It therefore also ends if the destination fails to get an image, stops responding, or
//! takes too long.
//!
//! The limit is ten minutes, and the task's status shows the wait. A shutdown, a job, a move for lack of capacity, and
//! a move that involves a restricted host do not wait.

use std::collections::BTreeSet;

use membership::id::{NodeId, ServiceId};
use membership::message::Message;
use membership::time::{Instant, Millis};
use placement::plan;
use shoal_model::slot::{Slot, SlotId, TemplateId};

use crate::env::Env;
use crate::slots::context::ServicePass;
use crate::slots::{Reconciler, Slots};
use crate::tasks::own_slot::OwnSlot;

const MAX_WAIT: Millis = Millis::from_secs(600);
const REQUEST_INTERVAL: Millis = Millis::from_secs(1);
/// The number of consecutive requests without a response after which the move proceeds.
const MAX_UNANSWERED: u32 = 5;
/// A move that was not evaluated for this long has been cancelled.
const WAIT_EXPIRY: Millis = Millis::from_secs(20);

#[derive(Debug)]
pub(super) struct ImageWait {
    destination: NodeId,
    template: TemplateId,
    /// The services whose images the destination may still lack.
    pending: BTreeSet<ServiceId>,
    /// Kept when the destination or the template changes, so that the wait is bounded.
    since: Instant,
    checked_at: Instant,
    next_request: Instant,
    unanswered: u32,
}

impl Slots {
    /// Handles [`Message::ImageStatus`].
    pub(crate) fn on_image_status(
        &mut self,
        env: &mut Env,
        from: NodeId,
        service: ServiceId,
        is_fetching: bool,
    ) {
        for (slot_id, wait) in &mut self.image_waits {
            if wait.destination != from || !wait.pending.contains(&service) {
                continue;
            }
            wait.unanswered = 0;
            if !is_fetching {
                wait.pending.remove(&service);
                env.agenda.mark_dirty([slot_id.service]);
            }
        }
    }
}

fn can_preload(env: &Env, host: NodeId) -> bool {
    // Restricted hosts neither send nor receive the request.
    env.view.members().profile(host).is_some()
        && env.view.pool_of(host).is_none()
        && env.view.own_pool().is_none()
}

impl Reconciler<'_> {
    /// Like [`Self::preload_on`], for the host that would take the slot if this one released it.
    pub(super) fn preload_on_successor(&mut self, pass: ServicePass, slot_id: SlotId) -> bool {
        let successor = self.find_successor(pass, slot_id);
        self.preload_on(successor, pass, slot_id)
    }

    /// The first host other than this one that placement would choose for the slot.
    fn find_successor(&self, pass: ServicePass, slot_id: SlotId) -> Option<NodeId> {
        let Slot::Index(index) = slot_id.slot else { return None };
        let occupancy = self.env.view.occupancy(slot_id.service)?;
        let mut request = occupancy.desired.request.clone();
        request.passed_over.insert((index, self.env.me));
        let mut holders = self.slots.holders(slot_id.service, occupancy, pass.now);
        holders.remove(&index);
        let placement = plan(self.env.view.cluster(), &request, &holders, &[index]);
        placement.choices.get(&index)?.iter().copied().find(|host| *host != self.env.me)
    }

    /// Asks the destination of a move to load the slot's images. Returns whether the task may be stopped. The caller must repeat
    /// the call every few seconds.
    pub(super) fn preload_on(
        &mut self,
        destination: Option<NodeId>,
        pass: ServicePass,
        slot_id: SlotId,
    ) -> bool {
        let at = pass.now.at;
        let template = pass.spec.template;
        let is_ready = self.tasks.slots().get(&slot_id).is_some_and(OwnSlot::is_ready);
        let can_wait = is_ready && self.tasks.engine_ok() && !self.peers.is_leaving();
        let Some(destination) = destination.filter(|host| can_wait && can_preload(self.env, *host))
        else {
            self.tasks.show_image_wait(slot_id, None);
            return true;
        };
        let earlier_wait = self.slots.image_waits.remove(&slot_id);
        // A new destination or template needs new confirmations, but does not restart the time limit.
        let mut wait = match earlier_wait {
            Some(wait) if (wait.destination, wait.template) == (destination, template) => wait,
            _ => ImageWait {
                destination,
                template,
                pending: self.services_moving_with(slot_id),
                since: earlier_wait.map_or(at, |wait| wait.since),
                checked_at: at,
                next_request: at,
                unanswered: 0,
            },
        };
        wait.checked_at = at;
        // The image of a service that was removed meanwhile would never be confirmed.
        wait.pending.retain(|id| self.env.view.services().get(*id).is_some());
        let host = self.env.view.node_name(destination);
        if !wait.pending.is_empty() && at >= wait.next_request {
            let has_timed_out = wait.unanswered >= MAX_UNANSWERED || at >= wait.since + MAX_WAIT;
            if has_timed_out {
                wait.pending.clear();
                self.env.warn(format!(
                    "{host} has not confirmed in time that it has the image of {}, so the move no longer waits for it",
                    pass.service.name()
                ));
            }
            for id in &wait.pending {
                if let Some(stamp) = self.env.view.services().get(*id).map(|service| service.stamp)
                {
                    self.env.send(destination, Message::FetchImages { service: *id, stamp });
                }
            }
            wait.unanswered += 1;
            wait.next_request = at + REQUEST_INTERVAL;
        }
        let is_over = wait.pending.is_empty();
        // An image that is already there is confirmed at once, which is not worth publishing.
        let is_shown = !is_over && at >= wait.since + REQUEST_INTERVAL;
        self.tasks.show_image_wait(slot_id, is_shown.then_some(host));
        let recheck_at = if is_over { at + WAIT_EXPIRY } else { wait.next_request };
        self.env.agenda.at(slot_id.service, recheck_at);
        self.slots.image_waits.insert(slot_id, wait);
        is_over
    }

    /// The slot's service, and those whose local tasks follow its volume.
    fn services_moving_with(&self, slot_id: SlotId) -> BTreeSet<ServiceId> {
        let is_companion = |other: &&SlotId| {
            let service = self.env.view.services().get(other.service);
            let bundle = service.and_then(|service| service.bundle_of(other.slot));
            bundle.is_some_and(|bundle| bundle.owner == Some(slot_id))
        };
        let companions = self.tasks.slots().keys().filter(is_companion).map(|other| other.service);
        companions.chain([slot_id.service]).collect()
    }

    /// Forgets the waits of a service's moves that are complete or cancelled.
    pub(super) fn expire_image_waits(&mut self, id: ServiceId, at: Instant) {
        self.slots.image_waits.retain(|slot_id, wait| {
            if slot_id.service != id {
                return true;
            }
            let expiry = wait.checked_at + WAIT_EXPIRY;
            let is_current = at < expiry && self.tasks.slots().contains_key(slot_id);
            if is_current {
                self.env.agenda.at(id, expiry);
            } else {
                self.tasks.show_image_wait(*slot_id, None);
            }
            is_current
        });
    }
}
