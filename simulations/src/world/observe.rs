//! Translates a process's effects, and its own view at that time, into observations for the checks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use membership::fact::{FactKey, SignedFact};
use membership::id::ServiceId;
use membership::member::MemberState;
use membership::message::Message;
use membership::record::{Digest, Record};
use membership::wire;
use placement::host::{Accepts, Host};
use shoal_core::desired::schedule::TickRecord;
use shoal_core::view::networks::Blocks;
use shoal_model::io::answers::MemberInfo;
use shoal_model::io::runtime::RuntimeAction;
use shoal_model::io::{Effect, Notice};
use shoal_model::reason::{Reason, Stop};
use shoal_model::slot::{ClaimPart, Phase, SlotId, TaskState};
use shoal_model::spec::{ServiceSpec, start_order};

use super::World;
use super::format::{ShortAction, ShortNotice, ShortRecords, ShortSlot};
use super::inspect::{assets_in, leaks_content, networks_in};
use super::process::record_name;
use super::slow_hosts::SlowHostEvent;
use crate::models::links::HostIx;
use crate::models::volumes::mounted;
use crate::world::history::HistoryStep;
use crate::world::observation::{LATE_REPORTS, Observation, OwnView, VolumeChange};

impl World {
    /// Adds a line to the trace, which verbose runs print.
    pub(crate) fn log(&mut self, line: std::fmt::Arguments<'_>) {
        self.trace.record(self.now, true, line);
    }

    /// Reports a core's decisions to the checks, with its view at the time.
    pub(super) fn observe(&mut self, host: HostIx, effects: &[Effect]) {
        let affected = effects.iter().filter_map(|effect| self.affected_service(host, effect));
        let views = self.own_views(host, &affected.collect());
        self.observe_reason_forms(host, effects);
        // The reason for a stop may follow the stop.
        for effect in effects {
            if let Effect::Notice(Notice::Task {
                service,
                task,
                state: TaskState::Shutdown,
                text,
                ..
            }) = effect
            {
                self.observe_displacement(host, *service, *task, text);
                if matches!(text, Reason::Stopped(Stop::Replaced)) {
                    self.observe_replacement(host, *task);
                }
            }
        }
        for effect in effects {
            self.observe_routing(host, effect);
            self.observations.extend(
                HistoryStep::of(effect).map(|(task, step)| Observation::History {
                    host,
                    task,
                    step,
                }),
            );
            match effect {
                Effect::Send { message: Message::Records { records, confirm }, .. } => {
                    for pending in self
                        .commands
                        .values_mut()
                        .filter(|pending| *confirm && pending.host == host)
                    {
                        pending.offered.extend(records.iter().map(record_name));
                    }
                    self.observations.push(Observation::RecordsSent {
                        host,
                        records: records.iter().map(record_name).collect(),
                    });
                    if !records.is_empty() {
                        self.observations.push(Observation::Announced { host, subject: "records" });
                    }
                }
                Effect::Send { message: Message::Facts(facts), .. } => {
                    let late = |fact: &SignedFact| {
                        matches!(
                            fact.key,
                            FactKey::Edges | FactKey::History { .. } | FactKey::Pods { .. }
                        )
                    };
                    if !facts.is_empty() {
                        let subject = if facts.iter().all(late) { LATE_REPORTS } else { "facts" };
                        self.observations.push(Observation::Announced { host, subject });
                    }
                }
                Effect::Send { message: Message::Stored(records), .. } => {
                    self.observations
                        .push(Observation::RecordsSent { host, records: records.clone() });
                }
                Effect::Event { event, .. } => self.check_for_leaks(host, "an event", event),
                Effect::Send { .. } => {}
                Effect::Publish(fact) => {
                    self.trace.hash(self.now, ("publish", host, fact.key, fact.seq));
                    self.observe_fact(host, fact);
                }
                Effect::Runtime { id, action } => {
                    let printable = *action != RuntimeAction::List;
                    let short = ShortAction(action);
                    self.trace.record(
                        self.now,
                        printable,
                        format_args!("{host} -> {} {short}", id.0),
                    );
                    self.observe_action(host, action, &views);
                }
                Effect::Notice(notice) => {
                    self.log(format_args!("{host} notice: {}", ShortNotice(notice)));
                    self.check_for_leaks(host, "a notice", notice);
                    match notice {
                        Notice::Member { id, to, .. } => {
                            self.observations.push(Observation::Verdict {
                                host,
                                about: *id,
                                to: *to,
                            });
                        }
                        Notice::Task {
                            task,
                            state: TaskState::Failed | TaskState::Rejected,
                            ..
                        } => {
                            self.observe_slow_host(host, SlowHostEvent::FailureReported(*task));
                        }
                        Notice::Task { task, state: TaskState::Shutdown, .. } => {
                            let container = self.hosts[host.i()].engine.container_of(*task);
                            let view = container.and_then(|c| views.get(&c.service).cloned());
                            self.observations.push(Observation::Released {
                                host,
                                task: *task,
                                view,
                            });
                        }
                        _ => {}
                    }
                }
                Effect::Persist { id, records } => {
                    self.observe_releases(host, records);
                    self.log(format_args!("{host} persists {} {}", id.0, ShortRecords(records)));
                }
                Effect::Rewrite { id, records } => {
                    self.observe_releases(host, records);
                    let count = records.len();
                    self.log(format_args!("{host} rewrites {} with all {count} records", id.0));
                }
                other => self.trace.record(self.now, false, format_args!("{host} -> {other:?}")),
            }
        }
    }

    /// Reports a leak if user-visible output contains the content of a secret or config.
    pub(crate) fn check_for_leaks(
        &mut self,
        host: HostIx,
        by: &'static str,
        shown: &dyn std::fmt::Debug,
    ) {
        if leaks_content(&format!("{shown:?}")) {
            self.observations.push(Observation::Leaked { host, by });
        }
    }

    fn observe_fact(&mut self, host: HostIx, fact: &SignedFact) {
        let id = fact.owner;
        self.observations.push(Observation::Published {
            id,
            incarnation: fact.incarnation,
            seq: fact.seq,
        });
        if let FactKey::Blocks { network } = fact.key {
            let published =
                fact.value.as_ref().and_then(|value| wire::decode::<Blocks>(value).ok());
            let blocks = published.unwrap_or_default().blocks.into_iter();
            let used = blocks.filter(|block| block.since.is_some()).map(|block| block.index);
            self.observations.push(Observation::Blocks { host, network, blocks: used.collect() });
        }
        if let FactKey::Claims { service, .. } = fact.key {
            let part = fact.value.as_ref().and_then(|value| wire::decode::<ClaimPart>(value).ok());
            let claims = part.map(|part| part.claims).unwrap_or_default();
            let held: BTreeSet<_> = claims.iter().map(|claim| claim.slot).collect();
            for slot in
                self.held_slots.remove(&(host, fact.key)).unwrap_or_default().difference(&held)
            {
                let slot_id = SlotId { service, slot: *slot };
                self.observations.push(Observation::ClaimWithdrawn { host, slot_id });
            }
            self.held_slots.insert((host, fact.key), held);
            for claim in claims {
                let slot_id = SlotId { service, slot: claim.slot };
                let changed = self.claims.insert((host, slot_id), (claim.epoch, claim.phase))
                    != Some((claim.epoch, claim.phase));
                self.trace.record(
                    self.now,
                    changed,
                    format_args!(
                        "{host} claims {} epoch {} {:?} {:?}",
                        ShortSlot(slot_id),
                        claim.epoch.0,
                        claim.phase,
                        claim.task.state
                    ),
                );
                if changed && claim.phase == Phase::Ready {
                    self.observe_ready_claim(host, claim.task.id);
                }
                if claim.phase == Phase::Complete {
                    self.observations.push(Observation::Completed { host, task: claim.task.id });
                }
                self.observations.push(Observation::Claim {
                    host,
                    id,
                    slot_id,
                    epoch: claim.epoch,
                    phase: claim.phase,
                });
            }
        }
    }

    fn observe_action(
        &mut self,
        host: HostIx,
        action: &RuntimeAction,
        views: &BTreeMap<ServiceId, OwnView>,
    ) {
        match action {
            RuntimeAction::Start(start) => {
                let slot_id = SlotId { service: start.service, slot: start.slot };
                let view = views.get(&start.service).cloned();
                let (task, epoch, template) = (start.task, start.epoch, start.template);
                self.observations.push(Observation::Start {
                    host,
                    slot_id,
                    task,
                    epoch,
                    template,
                    view,
                });
                self.observe_start_order(host, slot_id);
                self.observe_gated_start(host, start);
                self.observe_avoided(host, start.service);
                for volume in mounted(&start.task_template) {
                    self.writes.any = true;
                    if self.is_shared(host, start.service) {
                        let (volume, change) = (volume.clone(), VolumeChange::Shared);
                        self.observations.push(Observation::Volume { host, volume, change });
                    }
                    self.observe_bundled_start(host, &volume);
                    let change =
                        VolumeChange::Starts { epoch: epoch.0, alive: self.alive_as_seen_by(host) };
                    self.observations.push(Observation::Volume { host, volume, change });
                }
                let resources = start.generic_resources();
                let named = placement::generic::pairs(&resources)
                    .filter(|(_, value)| value.parse::<u64>().is_err());
                let named: Vec<String> =
                    named.map(|(kind, name)| format!("{kind}={name}")).collect();
                if !named.is_empty() {
                    self.observations.push(Observation::NamedResources { host, task, named });
                }
                let required = assets_in(&start.task_template);
                if !required.is_empty() {
                    let files = start.files.files.iter();
                    let has = files.map(|f| (f.id, Digest::of_bytes(f.content.bytes()))).collect();
                    self.observations.push(Observation::Files {
                        host,
                        task,
                        slot_id,
                        required,
                        has,
                    });
                }
                let required = networks_in(&start.task_template);
                if !required.is_empty() || !start.networks.is_empty() {
                    let has = start.networks.iter().map(|on| {
                        let block = on.network.subnet.block_of(on.address);
                        (on.network.id, on.address, block.unwrap_or(0))
                    });
                    let has = has.collect();
                    self.observations.push(Observation::Addressed {
                        host,
                        task,
                        slot_id,
                        required,
                        has,
                    });
                }
            }
            RuntimeAction::Stop { task, .. } | RuntimeAction::Remove { task, .. } => {
                let container = self.hosts[host.i()].engine.container_of(*task);
                let Some(slot_id) = container.map(|container| container.slot_id()) else {
                    self.observations.push(Observation::StartCancelled { task: *task });
                    return;
                };
                let view = views.get(&slot_id.service).cloned();
                self.observations.push(Observation::Stop { host, slot_id, task: *task, view });
            }
            RuntimeAction::Prepare { .. }
            | RuntimeAction::Refresh { .. }
            | RuntimeAction::Check { .. }
            | RuntimeAction::Networks { .. }
            | RuntimeAction::List => {}
        }
    }

    fn observe_start_order(&mut self, host: HostIx, slot_id: SlotId) {
        let Some(process) = &self.hosts[host.i()].process else { return };
        let services = process.core.services();
        let Some(own) = services.iter().find(|service| service.id == slot_id.service) else {
            return;
        };
        let label = |name| own.spec.fields().label(name).unwrap_or_default();
        self.started_services.insert(own.name.clone(), (own.id, own.job.is_some()));
        let named = |name: &str| self.started_services.get(name).copied();
        for name in label(start_order::LABEL).split_terminator(',').map(str::to_owned) {
            let in_stack = named(&format!("{}_{name}", label("com.docker.stack.namespace")));
            let dependency = in_stack.or(named(&name));
            self.observations.push(Observation::StartsAfter { host, slot_id, name, dependency });
        }
    }

    /// Reports the executions of scheduled jobs among records that were written to a disk.
    pub(super) fn observe_ticks(&mut self, host: HostIx, records: &[Record]) {
        for record in records {
            let Some(ticks) = TickRecord::of(record) else { continue };
            self.observations.push(Observation::TickStored {
                host,
                service: ServiceId(record.key.id),
                iteration: ticks.iteration,
                tick_ms: ticks.executed_ms,
                is_own: record.writer == self.hosts[host.i()].id,
            });
        }
    }

    /// The service of the task that an effect starts, stops or releases.
    fn affected_service(&self, host: HostIx, effect: &Effect) -> Option<ServiceId> {
        let task = match effect {
            Effect::Runtime { action: RuntimeAction::Start(start), .. } => {
                return Some(start.service);
            }
            Effect::Runtime {
                action: RuntimeAction::Stop { task, .. } | RuntimeAction::Remove { task, .. },
                ..
            }
            | Effect::Notice(Notice::Task { task, state: TaskState::Shutdown, .. }) => task,
            _ => return None,
        };
        self.hosts[host.i()].engine.container_of(*task).map(|container| container.service)
    }

    fn own_views(&self, ix: HostIx, ids: &BTreeSet<ServiceId>) -> BTreeMap<ServiceId, OwnView> {
        let process = if ids.is_empty() { None } else { self.hosts[ix.i()].process.as_ref() };
        let Some(process) = process else { return BTreeMap::new() };
        let services = process.core.services();
        let members = process.core.members();
        let me = members.iter().find(|member| member.is_me);
        // A removed node must run nothing.
        let is_removed = me.is_some_and(|me| me.state == MemberState::Left);
        let draining = is_removed || me.is_some_and(|me| me.state == MemberState::Draining);
        let hosts: Vec<Host> = members.iter().filter_map(|member| self.as_host(member)).collect();
        let own = me.and_then(|me| hosts.iter().find(|host| host.id == me.id));
        services
            .into_iter()
            .filter(|view| ids.contains(&view.id))
            .filter_map(|view| {
                let spec = ServiceSpec::parse(&view.spec).ok()?;
                let broken = |host: &Host| spec.constraints.iter().find(|c| !c.holds(host));
                let own = OwnView {
                    draining,
                    // An older service has the same name, so no replicas are desired for now.
                    desired: if view.shadowed_by.is_some() || is_removed {
                        0
                    } else {
                        view.desired
                    },
                    gaps: view.gaps,
                    global: spec.mode.is_global(),
                    partition: spec.partition,
                    has_tie_breaker: spec.has_tie_breaker,
                    stop_first: !spec.update.start_first || !spec.host_ports.is_empty(),
                    // Two tasks would write the same volume, or break the promise of the partition policy.
                    once: spec.runs_once()
                        || spec.replication.is_some()
                        || spec.is_member_group
                        || spec.partition == shoal_model::spec::Partition::Fenced
                            && !spec.mode.is_global(),
                    has_replicated_volume: spec.replication.is_some(),
                    is_member_group: spec.is_member_group,
                    reservation: spec.reservation,
                    forbidden: own.and_then(broken).map(|constraint| format!("{constraint:?}")),
                    barred: hosts
                        .iter()
                        .filter(|host| broken(host).is_some())
                        .map(|host| host.id)
                        .collect(),
                    members: members.iter().map(|member| member.id).collect(),
                    per_node: spec.max_per_node,
                    template: spec.template,
                };
                Some((view.id, own))
            })
            .collect()
    }

    /// The member as placement would see it.
    fn as_host(&self, member: &MemberInfo) -> Option<Host> {
        placement_host(member, self.hosts[self.host_of(member.id)?.i()].addr.ip())
    }
}

/// The member as placement would see it, if it accepted replicas.
pub(crate) fn placement_host(member: &MemberInfo, ip: IpAddr) -> Option<Host> {
    let profile = member.profile.as_ref()?;
    Some(Host {
        id: member.id,
        name: member.name.clone(),
        zone: profile.zone.clone(),
        node_labels: member.labels.clone(),
        engine_labels: profile.labels.clone(),
        role: member.role.clone(),
        os: profile.os.clone(),
        arch: profile.arch.clone(),
        ip,
        capacity: profile.capacity,
        accepts: Accepts::Yes,
    })
}
