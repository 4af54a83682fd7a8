//! Nodes with one deliberate bug each: a real node whose inputs or effects are tampered with. A test runs each mutant
//! and expects the corresponding check to fail, since a check that no mutant can trigger proves nothing.

mod admission;
mod deployments;
mod kubernetes;
mod members;
mod mutation;
mod sharing;
mod spurious;
mod volumes;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;

use membership::fact::{FactKey, SignedFact};
use membership::id::{Incarnation, NodeId, ServiceId};
use membership::member::MemberState;
use membership::message::Message;
use membership::record::{Kind, Record};
use membership::time::{Instant, Millis, Now};
use membership::wire;
use serde_json::{Value, json};
use shoal_core::desired::schedule::TickRecord;
use shoal_core::images::backup::ImageCatalog;
use shoal_core::{Node, Settings};
use shoal_model::io::answers::ServiceInfo;
use shoal_model::io::command::{Command, Maintenance};
use shoal_model::io::hosts::HostLists;
use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::io::runtime::{ActionResult, RuntimeAction, StartTask};
use shoal_model::io::{Effect, Input, Notice};
use shoal_model::slot::{ClaimPart, Epoch, Phase, SlotId};
use shoal_model::spec::PARTITION_LABEL;

pub use self::mutation::Mutation;
use crate::models::node_core::{Core, CoreFactory, StartArgs};
use crate::models::node_factory;

/// `DropsProbeAcks` starts dropping acks after this delay, so that it first sees its peers alive.
const DROP_ACKS_AFTER: Millis = Millis(60_000);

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
            Mutation::OverstatesCapacity => args.profile.capacity.cpu_milli *= 2,
            _ => {}
        }
        let now = args.now;
        let args_now = now.at;
        let (core, effects) = real(args);
        let mut mutant = Mutant {
            core,
            mutation,
            epoch: u64::MAX / 2,
            began: None,
            last_misbehaved: args_now,
            injected: VecDeque::new(),
            stripped: stripped.clone(),
            last_facts: None,
            starts: BTreeMap::new(),
            ran: BTreeSet::new(),
            first_network_config: RefCell::new(None),
        };
        let effects = mutant.mutate_effects(now, effects);
        (Box::new(mutant) as Box<dyn Core>, effects)
    })
}

impl Mutant {
    /// Alters or drops an input.
    fn mutate_input(&self, input: Input, deaf: bool) -> Option<Input> {
        match (self.mutation, input) {
            (Mutation::DropsProbeAcks, input) if !deaf => Some(input),
            (_, Input::Fact(fact)) => self.mutate_fact(fact).map(Input::Fact),
            (_, Input::Message { from, message: Message::Facts(facts) }) => {
                let facts = facts.into_iter().filter_map(|fact| self.mutate_fact(fact)).collect();
                Some(Input::Message { from, message: Message::Facts(facts) })
            }
            (Mutation::AcksUnfinishedWrites, Input::Persisted { .. })
            | (Mutation::IgnoresPortChecks, Input::HostProbed { .. }) => None,
            (
                Mutation::IgnoresAdoptedGpus,
                Input::Done { id, result: ActionResult::Listed(mut all) },
            ) => {
                all.iter_mut().for_each(|container| container.generic_resources.clear());
                Some(Input::Done { id, result: ActionResult::Listed(all) })
            }
            (
                Mutation::TrustsExitCodes,
                Input::Done { id, result: ActionResult::Listed(mut all) },
            ) => {
                all.iter_mut().for_each(|container| container.interrupted = false);
                Some(Input::Done { id, result: ActionResult::Listed(all) })
            }
            (Mutation::ReportsZeroLoad, Input::Measured(mut measured)) => {
                measured.used.values_mut().for_each(|used| *used = 0);
                Some(Input::Measured(measured))
            }
            (Mutation::ListsNoContainers, Input::Done { id, result: ActionResult::Listed(_) }) => {
                Some(Input::Done { id, result: ActionResult::Listed(Vec::new()) })
            }
            (
                Mutation::DiscardsConflicts,
                Input::Message { from, message: Message::Records { mut records, confirm } },
            ) => {
                records.retain(|record| record.key.kind != Kind::Conflict);
                Some(Input::Message { from, message: Message::Records { records, confirm } })
            }
            (
                Mutation::DropsProbeAcks,
                Input::Message {
                    message: Message::Ack { .. } | Message::IndirectAck { .. }, ..
                },
            ) => None,
            (
                Mutation::DropsTombstones,
                Input::Message { from, message: Message::Records { mut records, confirm } },
            ) => {
                records.retain(|record| !record.is_tombstone());
                Some(Input::Message { from, message: Message::Records { records, confirm } })
            }
            (Mutation::TrustsRestrictedHosts, input) => Some(members::launder(&*self.core, input)),
            (Mutation::CountsLearners, input) => Some(members::promote_learners(input)),
            (Mutation::IgnoresOwnRemoval, input) => members::hide_own_removal(&*self.core, input),
            (_, input) => Some(input),
        }
    }

    fn confirms_blindly(&self, records: &[Record]) -> bool {
        match self.mutation {
            Mutation::AcksUnstoredRecords => true,
            Mutation::DropsTombstones => records.iter().any(Record::is_tombstone),
            _ => false,
        }
    }

    fn mutate_fact(&self, mut fact: SignedFact) -> Option<SignedFact> {
        let claims = matches!(fact.key, FactKey::Claims { .. });
        match self.mutation {
            Mutation::IgnoresClaims if claims => None,
            Mutation::DropsProbeAcks if fact.key == FactKey::Edges => None,
            Mutation::DropsAddressBlocks if matches!(fact.key, FactKey::Blocks { .. }) => None,
            Mutation::TreatsClaimsAsReady if claims => {
                rewrite(&mut fact, |part| {
                    part.claims.iter_mut().for_each(|claim| claim.phase = Phase::Ready)
                });
                Some(fact)
            }
            _ => Some(fact),
        }
    }

    /// Applies the mutation to the effects, including those caused by fabricated inputs.
    fn mutate_effects(&mut self, now: Now, effects: Vec<Effect>) -> Vec<Effect> {
        let mut mutated = Vec::new();
        let mut waiting: VecDeque<Effect> = effects.into();
        loop {
            while let Some(effect) = waiting.pop_front() {
                mutated.extend(self.mutate_effect(effect));
            }
            let Some(input) = self.injected.pop_front() else { return mutated };
            waiting.extend(self.core.handle(now, input));
        }
    }

    fn mutate_effect(&mut self, effect: Effect) -> Option<Effect> {
        match (self.mutation, effect) {
            (Mutation::AcksUnfinishedWrites, Effect::Persist { id, records }) => {
                self.injected.push_back(Input::Persisted { id, result: Ok(()) });
                Some(Effect::Persist { id, records })
            }
            (Mutation::IgnoresWriteErrors, Effect::Rewrite { id, .. }) => {
                self.injected.push_back(Input::Persisted { id, result: Ok(()) });
                None
            }
            (Mutation::DeprovisionsWithoutDraining, Effect::Hosts(Some(lists))) => {
                let mut lists = HostLists::clone(&lists);
                // With three hosts requested, at least one has joined.
                if lists.exist.len() > 2 {
                    lists.gone.append(&mut lists.exist);
                }
                Some(Effect::Hosts(Some(Arc::new(lists))))
            }
            (Mutation::SharesAllSecrets, effect) => Some(members::add_secrets(&*self.core, effect)),
            (Mutation::NeverResponds, Effect::Reply { .. }) => None,
            (Mutation::SkipsRecheck, Effect::Reply { id: volumes::FAKE_REPORT, .. }) => None,
            (mutation, Effect::Volumes(assignments)) => {
                self.injected.extend(volumes::fake_rechecks(mutation, &assignments));
                Some(Effect::Volumes(volumes::mutate_assignments(mutation, &assignments)))
            }
            (Mutation::IgnoresTokenRotation, Effect::JoinPolicy(_)) => None,
            (Mutation::AcceptsRemovedNodes, Effect::Refuse(_)) => Some(Effect::Refuse(Vec::new())),
            (Mutation::DiscardsConflicts, Effect::Persist { id, mut records }) => {
                records.retain(|record| record.key.kind != Kind::Conflict);
                Some(Effect::Persist { id, records })
            }
            // Do not send the discarded conflicts either: that would be a different bug.
            (
                Mutation::DiscardsConflicts,
                Effect::Send { to, message: Message::Records { mut records, confirm } },
            ) => {
                records.retain(|record| record.key.kind != Kind::Conflict);
                (!records.is_empty())
                    .then_some(Effect::Send { to, message: Message::Records { records, confirm } })
            }
            (Mutation::ResendsFacts, Effect::Send { to, message: Message::Facts(facts) }) => {
                let mutated = Effect::Send { to, message: Message::Facts(facts) };
                self.last_facts = Some(mutated.clone());
                Some(mutated)
            }
            (
                Mutation::MovesHealthySlots | Mutation::RepeatsJobs,
                Effect::Runtime { id, action },
            ) => {
                if let RuntimeAction::Start(start) = &action {
                    self.ran.insert(SlotId { service: start.service, slot: start.slot });
                    self.starts.insert(start.service, (**start).clone());
                }
                Some(Effect::Runtime { id, action })
            }
            (
                Mutation::OmitsFiles,
                Effect::Runtime { id, action: RuntimeAction::Start(mut start) },
            ) => {
                start.files = Arc::default();
                Some(Effect::Runtime { id, action: RuntimeAction::Start(start) })
            }
            (
                Mutation::OmitsAddresses,
                Effect::Runtime { id, action: RuntimeAction::Start(mut start) },
            ) => {
                start.networks.clear();
                Some(Effect::Runtime { id, action: RuntimeAction::Start(start) })
            }
            (
                Mutation::SkipsProbes | Mutation::SkipsInitContainers,
                Effect::Runtime { id, action: RuntimeAction::Start(mut start) },
            ) => {
                deployments::strip_lifecycle(self.mutation, &mut start);
                Some(Effect::Runtime { id, action: RuntimeAction::Start(start) })
            }
            (
                Mutation::LeaksHeldUpdates,
                Effect::Runtime { id, action: RuntimeAction::Start(mut start) },
            ) => {
                deployments::use_latest_template(&*self.core, &mut start);
                Some(Effect::Runtime { id, action: RuntimeAction::Start(start) })
            }
            (Mutation::NeverStarts, Effect::Runtime { action: RuntimeAction::Start(_), .. }) => {
                None
            }
            (Mutation::NeverStops, Effect::Runtime { id, action: RuntimeAction::Stop { .. } }) => {
                self.injected.push_back(Input::Done { id, result: ActionResult::Stopped });
                None
            }
            (Mutation::DecreasesEpochs, Effect::Publish(mut fact))
                if matches!(fact.key, FactKey::Claims { .. }) =>
            {
                self.epoch -= 1;
                let epoch = Epoch(self.epoch);
                rewrite(&mut fact, |part| {
                    part.claims.iter_mut().for_each(|claim| claim.epoch = epoch)
                });
                Some(Effect::Publish(fact))
            }
            (Mutation::OmitsLingeringClaim, Effect::Publish(mut fact)) => {
                drop_lingering_claims(&mut fact);
                Some(Effect::Publish(fact))
            }
            (
                Mutation::OmitsLingeringClaim,
                Effect::Send { to, message: Message::Facts(mut facts) },
            ) => {
                facts.iter_mut().for_each(drop_lingering_claims);
                Some(Effect::Send { to, message: Message::Facts(facts) })
            }
            (_, effect) => Some(effect),
        }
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
            members::mutate_access(self.mutation, command);
            sharing::mutate_command(self.mutation, command);
            kubernetes::mutate_command(self.mutation, self.core.node(), command);
        }
        deployments::mutate_counters(self.mutation, &mut input);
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

    fn image_catalog(&self) -> Option<ImageCatalog> {
        let mut catalog = self.core.image_catalog()?;
        if self.mutation == Mutation::KeepsOneImageBackup {
            catalog.hosts = catalog.hosts.into_iter().take(1).collect();
        }
        Some(catalog)
    }

    fn image_sources(&self) -> Vec<NodeId> {
        if self.mutation == Mutation::NeverRequestsImages {
            Vec::new()
        } else {
            self.core.image_sources()
        }
    }
}
