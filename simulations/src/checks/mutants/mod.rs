//! Nodes with one deliberate bug each: a real node whose inputs or effects are tampered with. A test runs each mutant
//! and expects the corresponding check to fail, since a check that no mutant can trigger proves nothing.

mod admission;
mod alerts;
mod certificates;
mod deployments;
mod floating;
mod kubernetes;
mod members;
mod mutation;
mod routing;
mod sharing;
mod spurious;
mod volumes;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use membership::fact::{FactKey, SignedFact};
use membership::id::{Incarnation, NodeId, ServiceId, TaskId};
use membership::member::{EngineState, MemberState};
use membership::message::Message;
use membership::record::{Kind, Record};
use membership::time::{Instant, Millis, Now, Wall};
use membership::wire;
use serde_json::{Value, json};
use shoal_core::desired::schedule::TickRecord;
use shoal_core::images::backup::ImageCatalog;
use shoal_core::query::deploy::{DeployPreview, ServiceDraft};
use shoal_core::{Node, Settings};
use shoal_model::io::answers::{MemberInfo, ServiceInfo};
use shoal_model::io::backups::BackupSource;
use shoal_model::io::command::{Command, Maintenance};
use shoal_model::io::event::EventKind;
use shoal_model::io::network::config::{Absence, DesiredNetworkConfig};
use shoal_model::io::notifications::AlertSnapshot;
use shoal_model::io::releases::Release;
use shoal_model::io::runtime::{
    ActionResult, RuntimeAction, RuntimeEvent, StartFailure, StartTask,
};
use shoal_model::io::{Effect, Input, Notice};
use shoal_model::slot::{ClaimPart, Epoch, Phase, SlotId};
use shoal_model::spec::PARTITION_LABEL;

pub use self::mutation::Mutation;
use crate::models::node_core::{Core, CoreFactory, StartArgs};
use crate::models::node_factory;

/// `DropsProbeAcks` starts dropping acks after this delay, so that it first sees its peers alive.
const DROP_ACKS_AFTER: Millis = Millis(60_000);
/// `AssumesTurns` does not know which member a host has, and makes up the grants of this many.
const MAX_MEMBERS: u32 = 5;

#[derive(Debug)]
struct Mutant {
    core: Box<dyn Core>,
    mutation: Mutation,
    /// Decreases with every publication.
    epoch: u64,
    /// When it handled its first input.
    began: Option<Instant>,
    last_misbehaved: Instant,
    /// Fabricated inputs that are still to be fed to the core.
    injected: VecDeque<Input>,
    /// The parts removed from service specs, by service name. Shared by all mutants of a run.
    stripped: Rc<RefCell<BTreeMap<String, Value>>>,
    last_facts: Option<Effect>,
    /// The latest start of each service, and all slots that it has run.
    starts: BTreeMap<ServiceId, StartTask>,
    /// The first network config that it computed.
    first_network_config: RefCell<Option<Arc<DesiredNetworkConfig>>>,
    ran: BTreeSet<SlotId>,
    /// The epoch with which it first heard of each task.
    first_epochs: RefCell<BTreeMap<TaskId, Epoch>>,
    /// Whether it has stopped a task for a shutdown.
    has_retained_task: bool,
    backends: routing::KnownBackends,
}

/// Returns a factory for nodes that all have the given bug.
pub fn mutant(mutation: Mutation, mut settings: Settings) -> CoreFactory {
    if mutation == Mutation::NeverRebalances {
        settings.rebalance_every = Millis::ZERO;
    }
    let real = node_factory::real(settings);
    let stripped: Rc<RefCell<BTreeMap<String, Value>>> = Rc::default();
    Box::new(move |mut args: StartArgs| {
        match mutation {
            Mutation::ResetsIncarnation => args.incarnation = Incarnation(1),
            Mutation::ForgetsTicks => {
                for record in &mut args.records {
                    let ticks = TickRecord::of(record).map(|ticks| TickRecord {
                        executed_ms: 0,
                        handled_ms: ticks.since_ms,
                        ..ticks
                    });
                    record.body = ticks.map(|ticks| ticks.stored()).or(record.body.take());
                }
            }
            Mutation::IgnoresHolds => admission::drop_holds(&mut args.records),
            Mutation::ForgetsFencing => admission::drop_fencing(&mut args.records),
            Mutation::OverstatesCapacity => args.profile.capacity.cpu_milli *= 2,
            _ => {}
        }
        let now = args.now;
        let (core, effects) = real(args);
        let mut mutant = Mutant {
            core,
            mutation,
            epoch: u64::MAX / 2,
            began: None,
            last_misbehaved: now.at,
            injected: VecDeque::new(),
            stripped: stripped.clone(),
            last_facts: None,
            starts: BTreeMap::new(),
            ran: BTreeSet::new(),
            first_epochs: RefCell::default(),
            has_retained_task: false,
            backends: routing::KnownBackends::default(),
            first_network_config: RefCell::new(None),
        };
        let effects = mutant.mutate_effects(now, effects);
        (Box::new(mutant) as Box<dyn Core>, effects)
    })
}

impl Mutant {
    /// Alters or drops an input.
    fn mutate_input(&self, mut input: Input, deaf: bool) -> Option<Input> {
        match (self.mutation, &mut input) {
            (Mutation::DropsProbeAcks, _) if !deaf => {}
            (_, Input::Fact(fact)) => return self.mutate_fact(fact).then_some(input),
            (_, Input::Message { message: Message::Facts(facts), .. }) => {
                facts.retain_mut(|fact| self.mutate_fact(fact));
            }
            (Mutation::TrustsRestrictedHosts, input) => members::launder(&*self.core, input),
            (Mutation::MisjudgesVolumeSizes, input) => volumes::invert_size(input),
            // While the cluster is founded, altered admissions would conflict with the real ones and break the larger side too.
            (Mutation::CountsLearners, input) if !self.core.services().is_empty() => {
                members::promote_learners(input)
            }
            (Mutation::IgnoresOwnRemoval, _) => {
                return members::hide_own_removal(&*self.core, input);
            }
            (Mutation::AcksUnfinishedWrites, Input::Persisted { .. })
            | (Mutation::IgnoresPortChecks, Input::HostProbed { .. }) => return None,
            (_, Input::Done { result: ActionResult::Listed(all), .. }) => match self.mutation {
                Mutation::IgnoresAdoptedGpus => {
                    all.iter_mut().for_each(|container| container.generic_resources.clear());
                }
                Mutation::TrustsExitCodes => {
                    all.iter_mut().for_each(|container| container.interrupted = false);
                }
                Mutation::ListsNoContainers => all.clear(),
                _ => {}
            },
            (
                Mutation::LosesSlowEngines,
                Input::Runtime(event @ RuntimeEvent::EngineSlow(true)),
            ) => {
                *event = RuntimeEvent::EngineLost { reason: "a ping was late".to_owned() };
            }
            (
                Mutation::FailsAbandonedStarts,
                Input::Done { result: ActionResult::StartFailed { reason, .. }, .. },
            ) => *reason = StartFailure::DidNotStart,
            (Mutation::ReportsZeroLoad, Input::Measured(measured)) => {
                measured.used.values_mut().for_each(|used| *used = 0);
            }
            (_, Input::Message { message, .. }) => match (self.mutation, message) {
                (Mutation::DiscardsConflicts, Message::Records { records, .. }) => {
                    records.retain(|record| record.key.kind != Kind::Conflict);
                }
                (Mutation::DropsTombstones, Message::Records { records, .. }) => {
                    records.retain(|record| !record.is_tombstone());
                }
                (Mutation::DropsProbeAcks, Message::Ack { .. } | Message::IndirectAck { .. }) => {
                    return None;
                }
                _ => {}
            },
            _ => {}
        }
        Some(input)
    }

    fn confirms_blindly(&self, records: &[Record]) -> bool {
        match self.mutation {
            Mutation::AcksUnstoredRecords => true,
            Mutation::DropsTombstones => records.iter().any(Record::is_tombstone),
            _ => false,
        }
    }

    /// Returns whether the fact is delivered.
    fn mutate_fact(&self, fact: &mut SignedFact) -> bool {
        match (self.mutation, fact.key) {
            (Mutation::IgnoresClaims, FactKey::Claims { .. })
            | (Mutation::DropsProbeAcks, FactKey::Edges)
            | (Mutation::DropsHostSubnets, FactKey::Subnets)
            | (Mutation::DropsAddressBlocks, FactKey::Blocks { .. }) => return false,
            (Mutation::IgnoresStandIns, FactKey::Edges) => {
                members::drop_stand_in_edges(&*self.core, fact)
            }
            (Mutation::IgnoresRaisedEpochs, FactKey::Claims { .. }) => rewrite(fact, |part| {
                let mut first_epochs = self.first_epochs.borrow_mut();
                for claim in part.claims.iter_mut().filter(|claim| claim.phase == Phase::Ready) {
                    claim.epoch = *first_epochs.entry(claim.task.id).or_insert(claim.epoch);
                }
            }),
            (Mutation::TreatsClaimsAsReady, FactKey::Claims { .. }) => rewrite(fact, |part| {
                part.claims.iter_mut().for_each(|claim| claim.phase = Phase::Ready)
            }),
            _ => {}
        }
        true
    }

    /// Applies the mutation to the effects, including those caused by fabricated inputs.
    fn mutate_effects(&mut self, now: Now, effects: Vec<Effect>) -> Vec<Effect> {
        let mut mutated = Vec::new();
        let mut waiting: VecDeque<Effect> = effects.into();
        loop {
            while let Some(effect) = waiting.pop_front() {
                if self.mutation == Mutation::AsksAllToProbe {
                    mutated.extend(members::ask_all_to_probe(&*self.core, &effect));
                }
                mutated.extend(self.mutate_effect(effect));
            }
            let Some(input) = self.injected.pop_front() else { return mutated };
            waiting.extend(self.core.handle(now, input));
        }
    }

    fn mutate_effect(&mut self, mut effect: Effect) -> Option<Effect> {
        match (self.mutation, &mut effect) {
            (Mutation::AcksUnfinishedWrites, Effect::Persist { id, .. }) => {
                self.injected.push_back(Input::Persisted { id: *id, result: Ok(()) });
            }
            (Mutation::IgnoresWriteErrors, Effect::Rewrite { id, .. }) => {
                self.injected.push_back(Input::Persisted { id: *id, result: Ok(()) });
                return None;
            }
            (Mutation::DeprovisionsWithoutDraining, Effect::Hosts(Some(lists))) => {
                let lists = Arc::make_mut(lists);
                // With three hosts requested, at least one has joined.
                if lists.exist.len() > 2 {
                    lists.gone.append(&mut lists.exist);
                }
            }
            (Mutation::StopsSilently, Effect::Event { event, .. })
                if event.kind == EventKind::TaskStopped =>
            {
                return None;
            }
            (
                Mutation::SkipsPreloads,
                Effect::Runtime { id, action: RuntimeAction::Prepare { task, .. } },
            ) if task.0 == 0 => {
                self.injected.push_back(Input::Done { id: *id, result: ActionResult::Prepared });
                return None;
            }
            (Mutation::KeepsOneBackup, Effect::Backup(jobs)) => {
                let rules = jobs.iter_mut().filter_map(|job| Arc::make_mut(job).rules.as_mut());
                rules.flatten().for_each(|rule| rule.keep = 1);
            }
            (Mutation::SkipsPinnedData, Effect::Backup(jobs)) => {
                for job in jobs.iter_mut().filter(|job| job.series.starts_with("pinned/")) {
                    Arc::make_mut(job).source = BackupSource::ClusterState;
                }
            }
            (Mutation::SkipsPinnedVolumes, Effect::Backup(jobs)) => {
                for job in jobs.iter_mut() {
                    if let BackupSource::Pinned(data) = &mut Arc::make_mut(job).source {
                        data.sources.retain(|source| source.starts_with('/'));
                    }
                }
            }
            (Mutation::IgnoresPreviousRelease, Effect::Publish(fact)) => rewrite(fact, |_| {}),
            (Mutation::SharesAllSecrets, effect) => members::add_secrets(&*self.core, effect),
            (Mutation::RevivesLostTasks, Effect::Network(config)) => {
                self.backends.revive(&*self.core, Arc::make_mut(config))
            }
            (Mutation::ResetsAtVerdict, Effect::Network(config)) => {
                routing::set_absences(config, Absence::Lost)
            }
            (Mutation::NeverResets, Effect::Network(config)) => {
                routing::set_absences(config, Absence::Awaited)
            }
            (Mutation::NeverResponds, Effect::Reply { .. })
            | (Mutation::SkipsRecheck, Effect::Reply { id: volumes::FAKE_REPORT, .. })
            | (Mutation::DropsBackupJobs, Effect::Backup(_))
            | (Mutation::IgnoresTokenRotation, Effect::JoinPolicy(_)) => return None,
            (mutation, Effect::Address { action, .. }) => floating::mutate_action(mutation, action),
            (mutation, Effect::Volumes(assignments)) => {
                self.injected.extend(volumes::fake_rechecks(mutation, assignments));
                *assignments = volumes::mutate_assignments(mutation, assignments);
            }
            (Mutation::AcceptsRemovedNodes, Effect::Refuse(nodes)) => nodes.clear(),
            (Mutation::DiscardsConflicts, Effect::Persist { records, .. }) => {
                records.retain(|record| record.key.kind != Kind::Conflict);
            }
            (
                Mutation::AssumesTurns,
                Effect::Send { to, message: Message::RequestTurn { service, round, .. } },
            ) => {
                for slot in 1..=MAX_MEMBERS {
                    let message = Message::GrantTurn { service: *service, slot, round: *round };
                    self.injected.push_back(Input::Message { from: *to, message });
                }
                return None;
            }
            (_, Effect::Send { message, .. }) => match (self.mutation, message) {
                // Do not send the discarded conflicts either: that would be a different bug.
                (Mutation::DiscardsConflicts, Message::Records { records, .. }) => {
                    records.retain(|record| record.key.kind != Kind::Conflict);
                    return (!records.is_empty()).then_some(effect);
                }
                (Mutation::ResendsFacts, Message::Facts(_)) => {
                    self.last_facts = Some(effect.clone())
                }
                (Mutation::OmitsLingeringClaim, Message::Facts(facts)) => {
                    facts.iter_mut().for_each(drop_lingering_claims);
                }
                _ => {}
            },
            (_, Effect::Runtime { action: RuntimeAction::Start(start), .. }) => match self.mutation
            {
                Mutation::MovesHealthySlots | Mutation::RepeatsJobs => {
                    self.ran.insert(SlotId { service: start.service, slot: start.slot });
                    self.starts.insert(start.service, (**start).clone());
                }
                Mutation::OmitsFiles => start.files = Arc::default(),
                Mutation::OmitsAddresses => start.networks.clear(),
                Mutation::SkipsProbes | Mutation::SkipsInitContainers => {
                    deployments::strip_lifecycle(self.mutation, start);
                }
                Mutation::ReplacesPods | Mutation::StartsSidecarsLast => {
                    deployments::change_layout(self.mutation, start)
                }
                Mutation::LeaksHeldUpdates => deployments::use_latest_template(&*self.core, start),
                Mutation::NeverStarts => return None,
                _ => {}
            },
            (
                Mutation::StopsOneMember,
                Effect::Runtime { action: RuntimeAction::Stop { retain: true, .. }, .. },
            ) => return (!std::mem::replace(&mut self.has_retained_task, true)).then_some(effect),
            (Mutation::NeverStops, Effect::Runtime { id, action: RuntimeAction::Stop { .. } }) => {
                self.injected.push_back(Input::Done { id: *id, result: ActionResult::Stopped });
                return None;
            }
            (Mutation::DecreasesEpochs, Effect::Publish(fact))
                if matches!(fact.key, FactKey::Claims { .. }) =>
            {
                self.epoch -= 1;
                let epoch = Epoch(self.epoch);
                rewrite(fact, |part| part.claims.iter_mut().for_each(|claim| claim.epoch = epoch));
            }
            (Mutation::OmitsLingeringClaim, Effect::Publish(fact)) => drop_lingering_claims(fact),
            _ => {}
        }
        Some(effect)
    }

    /// Removes a part from a client's service spec and saves it.
    fn strip_spec(&mut self, command: &mut Command) {
        let (Command::CreateService { spec, .. } | Command::UpdateService { spec, .. }) = command
        else {
            return;
        };
        let name = spec["Name"].as_str().unwrap_or_default().to_owned();
        let part = match self.mutation {
            Mutation::IgnoresPlacement => spec["TaskTemplate"]["Placement"].take(),
            Mutation::IgnoresSharedVolumes => {
                let mounts = spec["TaskTemplate"]["ContainerSpec"]["Mounts"].as_array_mut();
                let is_labelled = |mount: &Value| !mount["VolumeOptions"]["Labels"].is_null();
                return mounts.into_iter().for_each(|mounts| mounts.retain(is_labelled));
            }
            Mutation::IgnoresBundles => {
                let labels = spec["Labels"].clone();
                spec["Labels"][shoal_model::spec::volume_policy::WITH] = json!("");
                labels
            }
            Mutation::ForgetsFencing => spec["Labels"].clone(),
            Mutation::IgnoresDeployLabels => spec["Labels"].take(),
            Mutation::RebalancesEverything => {
                std::mem::replace(&mut spec["Labels"], json!({ "shoal.rebalance": "true" }))
            }
            Mutation::InvertsPriorities => sharing::invert_priority(spec),
            Mutation::SkipsWarmUp => return spec["Labels"]["shoal.scale.warmup"] = json!("1s"),
            // An unset policy may be chosen automatically, so force `available`.
            Mutation::IgnoresPartitionPolicy => {
                std::mem::replace(&mut spec["Labels"], json!({ PARTITION_LABEL: "available" }))
            }
            _ => return,
        };
        self.stripped.borrow_mut().insert(name, part);
    }
}

fn rewrite(fact: &mut SignedFact, change: impl FnOnce(&mut ClaimPart)) {
    if let Some(mut part) =
        fact.value.as_ref().and_then(|value| wire::decode::<ClaimPart>(value).ok())
    {
        change(&mut part);
        fact.value = wire::encode(&part).ok();
    }
}

fn drop_lingering_claims(fact: &mut SignedFact) {
    if matches!(fact.key, FactKey::Claims { .. }) {
        rewrite(fact, |part| part.claims.retain(|claim| !claim.is_lingering()));
    }
}

impl Core for Mutant {
    fn handle(&mut self, now: Now, mut input: Input) -> Vec<Effect> {
        if let Input::Command { command, .. } = &mut input {
            self.strip_spec(command);
            if self.mutation == Mutation::RollsBackUnchecked {
                admission::skip_rollback_checks(self.core.node(), command);
            }
            if self.mutation == Mutation::IgnoresRollbacks {
                admission::skip_rollback(self.core.node(), command);
            }
            if self.mutation == Mutation::ForcesUpdates
                && let Command::UpdateService { spec, .. } = command
            {
                spec["TaskTemplate"]["ForceUpdate"] = json!(1);
            }
            certificates::mutate_command(self.mutation, command);
            members::mutate_access(self.mutation, command);
            if self.mutation == Mutation::SleepsThroughUpdates {
                deployments::skip_sleeping_update(&*self.core, command);
            }
            sharing::mutate_command(self.mutation, self.core.node(), command);
            kubernetes::mutate_command(self.mutation, self.core.node(), command);
        }
        floating::mutate_event(self.mutation, &mut input);
        deployments::mutate_counters(self.mutation, &mut input);
        deployments::mutate_roles(self.mutation, &mut input);
        if self.mutation == Mutation::AcceptsFutureStamps
            && let Input::Message { message: Message::Records { records, .. }, .. } = &mut input
        {
            for record in records {
                record.stamp.ms = record.stamp.ms.min(now.wall.0);
            }
        }
        let mut effects = Vec::new();
        let began = *self.began.get_or_insert(now.at);
        let deaf = now.at.since(began) > DROP_ACKS_AFTER;
        if let Input::Message { from, message: Message::Records { records, confirm: true } } =
            &input
            && self.confirms_blindly(records)
        {
            let names =
                records.iter().map(|record| (record.key, record.stamp, record.writer)).collect();
            effects.push(Effect::Send { to: *from, message: Message::Stored(names) });
        } else if let Some(answer) = volumes::swallow_report(self.mutation, &input) {
            effects.push(answer);
        } else if let Some(input) = self.mutate_input(input, deaf) {
            effects = self.core.handle(now, input);
        }
        // Capture the first network config.
        drop(self.network_config());
        effects.extend(self.spurious_stop(now));
        if self.mutation == Mutation::RepeatsJobs {
            effects.extend(self.repeat(now));
        }
        if self.mutation == Mutation::ResendsFacts {
            effects.extend(self.resend_facts(now));
        }
        let down = |effect: &Effect| {
            matches!(effect, Effect::Notice(Notice::Member { to: MemberState::Down, .. }))
        };
        if self.mutation == Mutation::MovesHealthySlots && effects.iter().any(down) {
            effects.extend(self.move_healthy_slot(now));
        }
        self.mutate_effects(now, effects)
    }

    fn node(&self) -> &Node {
        self.core.node()
    }

    fn next_wake(&self) -> Instant {
        let lacks_engine = |member: &MemberInfo| {
            member.is_me
                && member.health.as_ref().is_some_and(|health| health.engine != EngineState::Ok)
        };
        if self.mutation == Mutation::SpinsWithoutEngine
            && self.core.members().iter().any(lacks_engine)
        {
            return Instant(0);
        }
        self.core.next_wake()
    }

    fn services(&self) -> Vec<ServiceInfo> {
        let mut services = self.core.services();
        for view in &mut services {
            let stripped = self.stripped.borrow();
            let Some(part) = stripped.get(&view.name) else { continue };
            let mut spec = (*view.spec).clone();
            match self.mutation {
                Mutation::IgnoresPlacement => spec["TaskTemplate"]["Placement"] = part.clone(),
                _ => spec["Labels"] = part.clone(),
            }
            view.spec = spec.into();
        }
        services
    }

    fn network_config(&self) -> Arc<DesiredNetworkConfig> {
        let config = self.core.network_config();
        if self.mutation == Mutation::IsolatesOnlyReadyTasks {
            return routing::open_unready_tasks(config);
        }
        if self.mutation == Mutation::ExposesPrivatePorts {
            return routing::expose_private_ports(config);
        }
        if self.mutation == Mutation::IgnoresZonePreference {
            return routing::ignore_zones(config);
        }
        if self.mutation == Mutation::TruncatesEndpoints {
            return deployments::truncate_endpoints(config);
        }
        if self.mutation != Mutation::KeepsStaleNetworkConfig || config.networks.is_empty() {
            return config;
        }
        Arc::clone(self.first_network_config.borrow_mut().get_or_insert(config))
    }

    fn pending(&self, maintenance: Maintenance) -> Vec<String> {
        if self.mutation == Mutation::ExitsImmediately {
            Vec::new()
        } else {
            self.core.pending(maintenance)
        }
    }

    fn preview_deploy(
        &self,
        drafts: Vec<ServiceDraft>,
        removed: &[ServiceId],
        wall: Wall,
    ) -> DeployPreview {
        let mut preview = self.core.preview_deploy(drafts, removed, wall);
        if self.mutation == Mutation::UnderstatesRestarts {
            for service in preview.services.iter_mut().flatten() {
                service.outdated.pop();
            }
        }
        preview
    }

    fn releases(&self, stack: &str) -> Vec<Release> {
        if self.mutation == Mutation::HidesReleases {
            Vec::new()
        } else {
            self.core.releases(stack)
        }
    }

    fn image_catalog(&self) -> Option<ImageCatalog> {
        let mut catalog = self.core.image_catalog()?;
        if self.mutation == Mutation::KeepsOneImageBackup {
            catalog.hosts = catalog.hosts.into_iter().take(1).collect();
        }
        Some(catalog)
    }

    fn alert_snapshot(&self, now: Now) -> Option<AlertSnapshot> {
        alerts::mutate_snapshot(self.mutation, &*self.core, now)
    }

    fn image_sources(&self) -> Vec<NodeId> {
        if self.mutation == Mutation::NeverRequestsImages {
            Vec::new()
        } else {
            self.core.image_sources()
        }
    }
}
