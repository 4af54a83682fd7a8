//! The step of a promotion that chooses the data: gathers the inputs of an [`Election`], and acts on its [`Choice`].

use std::collections::BTreeSet;

use membership::id::NodeId;
use membership::time::Millis;
use shoal_model::io::volumes::{Origin, PromotionRequest, Takeover};

use super::{FETCH_INTERVAL, POLL_TIMEOUT, Poll, Promotion, PromotionStep};
use crate::bundle::Bundle;
use crate::disk::Inspection;
use crate::election::{Choice, Election, Responses};
use crate::job::Job;
use crate::message::Request;
use crate::silence::SUSPECT_TIMEOUT;
use crate::{Context, Owner, QUICK_RETRY, RETRY};

/// The longest poll timeout for any host but the writer, without whose response a planned move cannot complete.
const MAX_POLL_TIMEOUT: Millis = Millis(120_000);

fn live_writer(params: &PromotionRequest) -> Option<NodeId> {
    if params.writer_alive { params.last } else { None }
}

impl Promotion {
    /// Whether a poll is still in progress. A host that has gone down during a long one is not waited for.
    fn awaits_responses(&mut self, params: &PromotionRequest, context: &mut Context) -> bool {
        let PromotionStep::Electing { poll: Some(Poll { pending, .. }), .. } = &mut self.step
        else {
            return false;
        };
        if !pending.is_empty() && context.is_due(self.polled_at + POLL_TIMEOUT) {
            pending
                .retain(|host| params.peers.contains(host) || live_writer(params) == Some(*host));
        }
        !pending.is_empty()
    }

    /// `None` if this election has not asked the other hosts.
    fn responses(&self) -> Option<&Responses> {
        let PromotionStep::Electing { poll: Some(poll), .. } = &self.step else { return None };
        Some(&poll.responses)
    }

    /// The job that puts an operator's data in place, if there is such data and that has not been done.
    fn pending_restore(&self) -> Option<Job> {
        match &self.request.takeover {
            Some(Takeover::Restore { volume, from }) if self.restored.is_none() => {
                Some(Job::Restore { volume: volume.clone(), from: from.clone() })
            }
            _ => None,
        }
    }
}

impl Bundle {
    /// Advances a promotion in [`PromotionStep::Electing`] whose inspection has arrived. It stays in that step while it waits for a poll or
    /// for the disk.
    pub(super) fn elect(
        &mut self,
        promotion: &mut Promotion,
        params: &PromotionRequest,
        inspection: &Inspection,
        context: &mut Context,
    ) {
        if promotion.awaits_responses(params, context) {
            return;
        }
        // No task may start while a container from outside the cluster writes the volume.
        if params.task.is_some()
            && let Some(writer) = inspection.second_writer()
        {
            // The timeouts for the other hosts must not expire before they have been asked.
            promotion.since = context.now.at;
            return self.wait(promotion, Some(writer.describe().into()), RETRY, context);
        }
        if let Some(reason) = self.clear_old_data(params, inspection, context) {
            return self.wait(promotion, Some(reason.into()), QUICK_RETRY, context);
        }
        match self.choose(promotion, params, inspection, context) {
            Choice::Poll => {
                let has_asked_anyone = self.begin_poll(promotion, params, context);
                if !has_asked_anyone {
                    self.elect(promotion, params, inspection, context);
                }
            }
            Choice::Fetch(source) => self.fetch(promotion, source, context),
            Choice::Wait(reason) => {
                promotion.source = None;
                self.wait(promotion, Some(reason), FETCH_INTERVAL, context);
            }
            Choice::Start { origin, create } => {
                let origin =
                    Origin { is_empty: !inspection.any(|volume| volume.has_files), ..origin };
                self.start_from_local_data(promotion, inspection, origin, create, context);
            }
        }
    }

    /// Starts to dispose of local data that the task must not start from. Returns the reason for waiting while there is any.
    fn clear_old_data(
        &mut self,
        params: &PromotionRequest,
        inspection: &Inspection,
        context: &mut Context,
    ) -> Option<String> {
        let (job, goal) = match params.takeover {
            // A volume that is used again soon after its removal, or on a host that missed that, must start empty.
            None if inspection.any(|volume| self.is_removed(volume) && !volume.external) => {
                let goal = format!("the removed volume {} is deleted from this host", self.name());
                (self.next_removal(inspection, context.me), goal)
            }
            Some(Takeover::Empty) => {
                let mut local = inspection.volumes.iter().zip(&self.volumes);
                let (_, name) = local.find(|(state, _)| state.has_files && !state.external)?;
                let goal = format!("the old data of volume {name} is a conflict copy");
                (Job::KeepAsConflict { volume: name.clone() }, goal)
            }
            _ => return None,
        };
        if !inspection.any(|volume| volume.in_use) {
            self.start_on_disk(job, context);
        }
        Some(format!("waiting until {goal}{}", inspection.describe_obstacle()))
    }

    /// Runs the election, unless an operator's data replaces all that it could choose.
    fn choose(
        &self,
        promotion: &Promotion,
        params: &PromotionRequest,
        inspection: &Inspection,
        context: &Context,
    ) -> Choice {
        if let Some(origin) = promotion.restored {
            return Choice::Start { origin, create: true };
        }
        let is_current = params.last == Some(context.me)
            && !self.is_fetched_copy(params, inspection)
            && self.is_current(inspection);
        // A single volume is replaced as a whole, so its previous data need not be here.
        if promotion.pending_restore().is_some() && self.volumes.len() == 1 && !is_current {
            let origin = Origin { base: inspection.position(), ..Origin::default() };
            return Choice::Start { origin, create: true };
        }
        let earlier = self.before_empty_volumes_joined(params, inspection, context.me);
        let inspection = earlier.as_ref().unwrap_or(inspection);
        // No task has started on them, because the record that joins them to their bundle would have come first.
        if inspection.volumes.is_empty() && (params.writer_left || !self.policy().waits_for_host) {
            return Choice::Start { origin: Origin::default(), create: true };
        }
        let copy = inspection.position().or(inspection.written());
        let age = |(last, copy)| self.standby.age(copy, Some(last), promotion.polled_at);
        let election = Election {
            me: context.me,
            volume: &self.name_for_advice(inspection),
            epoch: self.epoch(),
            promotion: params,
            inspection,
            is_current,
            is_superseded: self.is_superseded(inspection),
            has_data: self.has_adoptable_data(inspection),
            lost: params.last.zip(copy).and_then(age),
            lag: copy.and_then(|copy| self.standby.lag(copy)),
            policy: self.policy(),
            received: self.standby.final_position(),
            responses: promotion.responses(),
            has_slow_peer: !promotion.slow.is_disjoint(&params.peers),
            waited: context.now.at.since(promotion.since),
            uptime: context.uptime(),
        };
        match election.choose() {
            Choice::Start { origin, .. } if earlier.is_some() => {
                Choice::Start { origin, create: true }
            }
            choice => choice,
        }
    }

    /// In a failover: the local copies without the volumes that have joined the bundle empty and have not arrived here. `None` if
    /// there are no such volumes.
    fn before_empty_volumes_joined(
        &self,
        params: &PromotionRequest,
        inspection: &Inspection,
        me: NodeId,
    ) -> Option<Inspection> {
        if params.writer_alive || params.last == Some(me) || params.takeover.is_some() {
            return None;
        }
        let members = inspection.volumes.iter().zip(&self.assignment.as_ref()?.volumes);
        let earlier = members.filter(|(state, member)| {
            !member.history.joined_empty || state.has_files || state.position().is_some()
        });
        let volumes = Vec::from_iter(earlier.map(|(state, _)| *state));
        (volumes.len() < inspection.volumes.len())
            .then(|| Inspection { volumes, ..inspection.clone() })
    }

    /// Whether the recorded writer has another host's copy in place of its own last writes, so that its start is a failover. It has
    /// lost its data and fetched a standby's, or has a successor's because the records were restored to a time when it was the writer.
    fn is_fetched_copy(&self, params: &PromotionRequest, inspection: &Inspection) -> bool {
        let lacks_writes =
            |epoch| epoch == self.epoch() || epoch > self.epoch() && params.takeover.is_none();
        inspection.position().is_some_and(|copy| lacks_writes(copy.epoch))
            && inspection.any(|volume| !volume.own)
    }

    /// The volume that the election's messages name. The advice to restore a volume must not name an intact volume of the bundle.
    fn name_for_advice(&self, inspection: &Inspection) -> String {
        let absent = inspection.volumes.iter().position(|volume| !volume.exists);
        let lost = absent.or(inspection.volumes.iter().position(|volume| !volume.has_files));
        lost.and_then(|index| self.volumes.get(index).cloned()).unwrap_or_else(|| self.name())
    }

    /// Asks the other hosts to describe their data. Returns `false` if there is none to ask, so that the poll is complete.
    fn begin_poll(
        &mut self,
        promotion: &mut Promotion,
        params: &PromotionRequest,
        context: &mut Context,
    ) -> bool {
        let at = context.now.at;
        // These hosts are believed to be down, and have just let several requests in a row time out.
        let silent = &self.silence.take(at) & &params.suspects;
        let started = self.poll(params, &silent, at.since(promotion.since), context);
        let has_asked_anyone = !started.pending.is_empty();
        promotion.slow.extend(silent);
        promotion.polled_at = at;
        if let PromotionStep::Electing { poll, .. } = &mut promotion.step {
            *poll = Some(started);
        }
        has_asked_anyone
    }

    /// Points the incoming stream at `source`, and schedules the next election.
    fn fetch(&self, promotion: &mut Promotion, source: NodeId, context: &mut Context) {
        promotion.source = Some(source);
        let pause = if self.standby.final_position().is_some() {
            // The source needs a moment to seal its side. Poll less often the longer it takes.
            Millis(context.now.at.since(promotion.since).0 / 10).clamp(Millis(20), FETCH_INTERVAL)
        } else {
            FETCH_INTERVAL
        };
        self.wait(promotion, None, pause, context);
    }

    /// The election has chosen the data on this host. Goes on to restore or mark it, once nothing else writes it and it is verified.
    fn start_from_local_data(
        &mut self,
        promotion: &mut Promotion,
        inspection: &Inspection,
        origin: Origin,
        create: bool,
        context: &mut Context,
    ) {
        let PromotionRequest { last, task, .. } = promotion.request;
        // A task may start on a former standby copy beside other containers only if they are labelled as sharing it.
        let is_standby_copy = last.is_some_and(|last| last != context.me);
        let may_share = task.is_some() && inspection.has_only_declared_writers();
        if is_standby_copy && inspection.any(|volume| volume.in_use) && !may_share {
            let (writer, volume) = (inspection.name_writer(), self.name());
            let reason = format!("{writer} on this host is writing volume {volume}").into();
            return self.wait(promotion, Some(reason), FETCH_INTERVAL, context);
        }
        // The final round comes first, so that nothing is lost if the source shuts down during the comparison.
        if origin.source.is_some() && self.standby.is_unverified(context.now.at) {
            self.standby.compare_content(context);
            return self.wait(promotion, None, FETCH_INTERVAL, context);
        }
        promotion.source = None;
        self.standby.disconnect(context);
        let Some(restore) = promotion.pending_restore() else {
            promotion.step = PromotionStep::Marking { origin, create, started: false };
            return;
        };
        self.close_senders(context);
        if self.start_on_disk(restore, context) {
            promotion.step =
                PromotionStep::Restoring(Origin { replaced: true, lost: None, ..origin });
        }
    }

    /// Sends the requests to describe the data. Those to the `silent` hosts have just timed out, so they are not
    /// repeated. The timeouts grow with `waited`, the age of the promotion.
    fn poll(
        &self,
        params: &PromotionRequest,
        silent: &BTreeSet<NodeId>,
        waited: Millis,
        context: &mut Context,
    ) -> Poll {
        let writer = live_writer(params);
        // With the writer's final round here, only the writer's confirmation is missing.
        let handover = writer.is_some()
            && params.takeover.is_none()
            && self.standby.final_position().is_some()
            && self.standby.is_from(writer);
        let mut pending: BTreeSet<NodeId> = writer.into_iter().collect();
        if !handover {
            pending.extend(params.peers.iter().chain(params.suspects.difference(silent)));
        }
        let number = context.next_id();
        for &to in &pending {
            let request = Request::Describe { volume: self.name() };
            let timeout = if params.suspects.contains(&to) {
                SUSPECT_TIMEOUT
            } else if writer == Some(to) {
                waited.max(POLL_TIMEOUT)
            } else {
                waited.clamp(POLL_TIMEOUT, MAX_POLL_TIMEOUT)
            };
            let ask = Job::Ask { to, request, timeout };
            context.start(&self.volumes, Owner::Poll(number, to), ask);
        }
        Poll { number, pending, responses: silent.iter().map(|host| (*host, None)).collect() }
    }
}
