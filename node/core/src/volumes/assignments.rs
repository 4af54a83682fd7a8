//! Keeps the replication state machine's assignments up to date with the records and this host's tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::id::NodeId;
use membership::member::MemberState;
use membership::time::Millis;
use shoal_model::io::Effect;
use shoal_model::io::volumes::{Labels, PromotionRequest, Takeover, VolumeAssignment, VolumeRole};
use shoal_model::slot::SlotId;

use super::roles::RoleInputs;
use super::{is_written_with, may_mount, names, recorded_bundle};
use crate::desired::services::Service;
use crate::desired::writer_terms::WriterTerm;
use crate::env::Env;
use crate::records::Records;
use crate::tasks::Tasks;
use crate::view::View;
use crate::volumes::copies::likely_former_standbys;
use crate::volumes::{Volumes, holds_best_claim};

/// A new process does not know the volumes of removed services. For this long, it assumes that their stopping tasks may
/// mount any volume.
const UNKNOWN_MOUNTS: Millis = Millis(120_000);

impl Volumes {
    /// Sends the assignments to the replication state machine if they have changed.
    pub(crate) fn advance(&mut self, env: &mut Env, tasks: &Tasks, store: &Records) {
        let outdated = store.outdated_volumes(env.view.registers(), env.handled);
        self.stale |= outdated != self.outdated;
        self.outdated = outdated;
        let moves = self.moves.len();
        self.moves.retain(|_, planned| env.handled < planned.expiry());
        self.stale |= self.moves.len() < moves;
        let changed_at = Some(env.view.member_state_changed_at());
        let stale = std::mem::take(&mut self.stale) || self.derived_for != changed_at;
        if !stale || env.view.is_shared_in_simulation() {
            return;
        }
        if self.derived_for != changed_at {
            // A standby may have left permanently, and a new member may be able to keep a copy.
            let own = tasks.slots().keys().map(|slot_id| slot_id.service);
            let written = own.filter(|id| {
                env.view.services().get(*id).is_some_and(|service| !service.writer_terms.is_empty())
            });
            env.agenda.mark_dirty(written);
        }
        self.derived_for = changed_at;
        let is_local =
            |slot_id: &SlotId| tasks.slots().contains_key(slot_id) || tasks.is_stopping(*slot_id);
        self.mounted.retain(|slot_id, _| is_local(slot_id));
        self.moves.retain(|slot_id, _| is_local(slot_id));
        self.awaits_majority
            .retain(|volume| self.mounted.values().flatten().any(|name| name == volume));
        self.cancel_outdated_takeovers(env, tasks);
        self.forget_ended_terms(env, tasks);
        let inputs = self.role_inputs(env, tasks);
        self.ready.retain(|task| {
            inputs.promotions.values().any(|promotion| promotion.task == Some(*task))
        });
        self.update_assignments(env, inputs);
        // A final round says what the standbys have only while this host is the writer and no task runs.
        let is_idle = |assignment: &VolumeAssignment| {
            matches!(assignment.role, VolumeRole::Primary { running: false, .. })
        };
        self.flushed.retain(|volume, _| self.assignments.get(volume).is_some_and(is_idle));
    }

    fn update_assignments(&mut self, env: &mut Env, inputs: RoleInputs) {
        let derive = || inputs.assignments(env.view.writer_terms(), env.view.services());
        if self.derived_from.as_ref() == Some(&inputs) {
            debug_assert_eq!(derive(), *self.assignments);
            return;
        }
        let assignments = derive();
        self.derived_from = Some(inputs);
        self.note_own_terms(env);
        if assignments != *self.assignments {
            self.assignments = Arc::new(assignments);
            env.out.push(Effect::Volumes(Arc::clone(&self.assignments)));
        }
    }

    fn role_inputs(&self, env: &Env, tasks: &Tasks) -> RoleInputs {
        let overwritten = self.overwritten_volumes(&env.view);
        let mut written = self.written_volumes(&env.view, tasks);
        written.extend(overwritten.iter().cloned());
        let for_tasks =
            tasks.slots().keys().flat_map(|slot_id| self.promotions_for(env, tasks, *slot_id));
        // A promotion chooses its data by the volume's record, so none runs while that is known to be wrong or
        // outdated.
        let promotions = for_tasks.chain(self.takeovers(env)).filter(|(volume, _)| {
            !overwritten.contains(volume) && !self.outdated.contains(&WriterTerm::key(volume))
        });
        let promotions = BTreeMap::from_iter(promotions);
        let mut live_members = BTreeSet::new();
        // A large cluster without volumes should not visit its members.
        if !promotions.is_empty() || env.view.writer_terms().with_removed().next().is_some() {
            let live = env.view.members().iter().filter(|(_, member)| member.state.holds_claims());
            live_members = live.map(|(id, _)| id).collect();
        }
        RoleInputs {
            terms_version: env.view.writer_terms().version(),
            bundles_version: env.view.services().bundles_version(),
            me: env.me,
            is_clone: self.is_clone,
            live_members,
            written,
            moving: self.moves.values().map(|planned| planned.volume.clone()).collect(),
            rechecks: self
                .rechecking
                .iter()
                .map(|volume| (volume.clone(), self.last_recheck))
                .collect(),
            promotions,
            suspects: self.suspects_before_lease(env, tasks),
        }
    }

    /// The hosts that can be asked while a task waits for its lease. Their silence means nothing if this node may be cut off.
    fn suspects_before_lease(
        &self,
        env: &Env,
        tasks: &Tasks,
    ) -> BTreeMap<String, BTreeSet<NodeId>> {
        let mut suspects = BTreeMap::new();
        if !self.leases.waits_with_majority {
            return suspects;
        }
        for (slot_id, own) in tasks.slots() {
            let Some(service) = env.view.services().get(slot_id.service) else { continue };
            if !own.run.as_ref().is_some_and(|run| run.is_unstarted()) {
                continue;
            }
            for volume in service.volumes_of(slot_id.slot) {
                let bundle = recorded_bundle(&env.view, &volume);
                if let Some(first) = names(&bundle).into_iter().next()
                    && self.has_lease(&env.view, &volume, env.handled) == Some(false)
                {
                    suspects.insert(first, suspects_of(env, &bundle));
                }
            }
        }
        suspects
    }

    /// The volumes that a container on this host mounts, or may mount at any moment.
    pub(super) fn written_volumes(&self, view: &View, tasks: &Tasks) -> BTreeSet<String> {
        let running = tasks.slots().iter().filter(|(_, own)| {
            own.waits_for.is_some()
                || own.runs().any(|run| !run.is_unstarted())
                || !own.awaits_volume
        });
        let stopping = tasks.stopping().values().map(|task| task.slot_id);
        let slot_ids = running.map(|(slot_id, _)| *slot_id).chain(stopping);
        let volumes = |slot_id: SlotId| match view.services().get(slot_id.service) {
            Some(service) => service.volumes_of(slot_id.slot),
            None => self.mounted.get(&slot_id).cloned().unwrap_or_default(),
        };
        slot_ids.flat_map(volumes).collect()
    }

    /// Whether a task of a removed service that may mount the volume is still stopping here.
    pub(super) fn is_used_by_removed_service(
        &self,
        env: &Env,
        tasks: &Tasks,
        volume: &str,
    ) -> bool {
        let unknown = env.handled < env.started.at + UNKNOWN_MOUNTS;
        tasks.stopping().values().any(|task| {
            let mounted = self.mounted.get(&task.slot_id);
            env.view.services().get(task.slot_id.service).is_none()
                && mounted
                    .map_or(unknown, |volumes| volumes.iter().any(|mounted| mounted == volume))
        })
    }

    /// The promotions that a slot's task needs, by the first volume of each recorded bundle. Volumes with different histories are
    /// fetched separately.
    fn promotions_for(
        &self,
        env: &Env,
        tasks: &Tasks,
        slot_id: SlotId,
    ) -> BTreeMap<String, PromotionRequest> {
        let mut promotions = BTreeMap::new();
        let service = env.view.services().get(slot_id.service);
        // A companion only shares the volumes of another slot, their owner, which is the one that is promoted.
        let Some(service) = service.filter(|service| !service.is_companion_slot(slot_id.slot))
        else {
            return promotions;
        };
        let (Some(spec), Some(own)) = (service.active(), tasks.slots().get(&slot_id)) else {
            return promotions;
        };
        let stopping = own.waits_for.is_some() || tasks.is_stopping(slot_id);
        let Some(run) = own.run.as_ref().filter(|_| !stopping) else { return promotions };
        let (epoch, task) = (own.epoch.0, run.id());
        for volume in service.volumes_of(slot_id.slot) {
            let record = env.view.writer_terms().get(&volume);
            let needed = if run.is_unstarted() {
                !self.is_confirmed_for(&volume, epoch, task)
            } else {
                // A volume that has joined the bundle of a running task, for a companion or for the next task.
                let is_mine = |term: &WriterTerm| (term.writer, term.epoch) == (env.me, epoch);
                !record.is_some_and(is_mine)
                    && !is_written_with(env, run, &volume)
                    && holds_best_claim(env, slot_id)
            };
            // A fenced volume is promoted only with its lease, so that nothing newer can be written elsewhere. A claim
            // whose epoch is below the recorded one must not become the writer.
            if !needed
                || !self.may_write(&env.view, &volume, spec, env.handled)
                || record.is_some_and(|record| record.epoch > epoch)
                || self.is_used_by_removed_service(env, tasks, &volume)
            {
                continue;
            }
            let bundle = recorded_bundle(&env.view, &volume);
            let labels = mount_labels(&env.view, service, &volume);
            let starts_empty =
                record.is_some_and(|term| term.starts_empty && term.writer == env.me);
            let mut promotion = PromotionRequest {
                task: Some(task),
                labels,
                takeover: starts_empty.then_some(Takeover::Empty),
                ..promotion_params(env, &bundle, Some(slot_id), epoch)
            };
            // The volume joins while a companion writes it. Nothing is replicated during a wait for a possible successor.
            if promotion.last == Some(env.me) && !run.is_unstarted() && is_mounted(tasks, &bundle) {
                promotion.peers.clear();
            }
            promotions.insert(names(&bundle).into_iter().next().unwrap_or(volume), promotion);
        }
        promotions
    }
}

/// Whether a task that has started on this host mounts one of the volumes.
fn is_mounted(tasks: &Tasks, bundle: &[&WriterTerm]) -> bool {
    let runs = tasks.slots().values().filter_map(|own| own.run.as_ref());
    let mut started = runs.filter(|run| !run.is_unstarted());
    started.any(|run| bundle.iter().any(|term| may_mount(run, &term.volume)))
}

/// Builds the parameters of a promotion. `bundle` is empty for a volume without a record, in which case any member
/// may have data.
pub(super) fn promotion_params(
    env: &Env,
    bundle: &[&WriterTerm],
    slot_id: Option<SlotId>,
    epoch: u64,
) -> PromotionRequest {
    let members = env.view.members();
    // The recorded writer. If there is one, a task asks only the hosts that have or had a standby copy.
    let last = bundle.first().map(|term| term.writer);
    let reached = |id: &NodeId| *id != env.me && members.holds_claims(*id);
    let mut ask: BTreeSet<NodeId> =
        bundle.iter().flat_map(|term| &term.copies | &term.in_sync).collect();
    match slot_id.filter(|_| last.is_some()) {
        Some(slot_id) => ask.extend(likely_former_standbys(env, slot_id, &ask)),
        None => ask.extend(members.other_live(env.me)),
    }
    let has_engine = |id: &NodeId| {
        let profile = members.profile(*id);
        profile.is_some_and(|profile| profile.runtime == "docker")
    };
    ask.retain(|id| reached(id) && has_engine(id));
    let writer_alive = last.as_ref().is_some_and(reached);
    PromotionRequest {
        epoch,
        task: None,
        last,
        writer_alive,
        writer_left: last.is_some_and(|id| members.state(id) == Some(MemberState::Left)),
        peers: ask,
        suspects: suspects_of(env, bundle),
        in_sync: WriterTerm::in_sync_for_all(bundle.iter().copied()),
        takeover: None,
        labels: Labels::new(),
    }
}

/// The bundle's writer and standbys that this node believes to be down.
fn suspects_of(env: &Env, bundle: &[&WriterTerm]) -> BTreeSet<NodeId> {
    let members = env.view.members();
    let is_down = |id: &NodeId| {
        *id != env.me
            && !members.holds_claims(*id)
            && members.get(*id).is_some_and(|member| member.is_member())
    };
    let standbys = bundle.iter().flat_map(|term| &term.copies | &term.in_sync);
    standbys.chain(bundle.first().map(|term| term.writer)).filter(is_down).collect()
}

/// The labels that the engine would give the volume if a task created it: one of `owner`, or else one of a companion.
fn mount_labels(view: &View, owner: &Service, volume: &str) -> Labels {
    let ids = owner.bundles.values().flat_map(|bundle| &bundle.services);
    let services = [owner].into_iter().chain(ids.filter_map(|id| view.services().get(*id)));
    let mount = services
        .flat_map(|service| &service.task_template.container().mounts)
        .find(|mount| super::may_expand_to(&mount.source, volume));
    [(
        volume.to_owned(),
        mount.map(|mount| mount.volume_options.labels.clone()).unwrap_or_default(),
    )]
    .into()
}
