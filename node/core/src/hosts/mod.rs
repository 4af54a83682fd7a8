//! Host provisioning. Active only if some members are configured with a provisioning hook.
//!
//! One of those members is chosen by hash as the provisioner. It uses [what-if plans](crate::what_if) to find out
//! whether additional hosts would help and which host could be removed, and applies the [`policy`]. Each decision is
//! stored in a record first, so the next provisioner resumes from it and never requests a host twice. The driver then
//! calls the hook with the complete [lists](shoal_model::io::hosts::HostLists), and may repeat the call at any time.
//!
//! A requested host joins by itself. Once it is surplus it is drained (leaving), and the hook then deletes it (gone). A
//! host that has not joined, or has been down, for 15 minutes is deleted as well, unless that would destroy [`data`].

pub(crate) mod data;
mod inventory;
mod policy;
pub(crate) mod report;
mod revocation;
mod stored;

use std::collections::BTreeMap;
use std::sync::Arc;

use membership::id::{NodeId, ServiceId, TaskId};
use membership::member::MemberState;
use membership::message::Message;
use membership::record::{Key, Kind, Record};
use membership::time::{Instant, Millis, Now, Wall};
use rand::RngExt;
use shoal_model::io::answers::Availability;
use shoal_model::io::command::{Outcome, done};
use shoal_model::io::hosts::{CapacityQuery, CapacityReport, HostLists, LABEL, ProvisionResult};
use shoal_model::io::problem::{Problem, ProblemKind};
use shoal_model::io::{Effect, HostChange, MeasureRequest, Measured, Notice};
use shoal_model::reason::ProvisionReason;
use shoal_model::settings::HostPool;
use shoal_model::spec::files::RedactedBytes;

use crate::desired::edits;
use crate::env::Env;
use crate::peers::state::Peers;
use crate::records::Records;
use crate::tasks::Tasks;
use crate::view::View;
use crate::view::members::MemberEntry;
use policy::{PoolStatus, ProvisionDecision, ProvisionPolicy};
use report::problems;
use stored::{HostStage, HostsRecord, KEY};

/// The id that is hashed to choose the provisioner.
const PROVISIONER_SEED: ServiceId = ServiceId(0x686f_7374_7320_6b65_6570_6572);
/// How often the provisioner evaluates the policy. Hosts report their CPU usage every `REPORT_INTERVAL`.
const EVALUATE_INTERVAL: Millis = Millis(2_000);
const REPORT_INTERVAL: Millis = Millis(10_000);
/// How long a usage report stays valid.
const REPORT_TTL: Millis = Millis(35_000);
/// A host that has not joined, or has been down, for this long is abandoned.
const ABANDON_AFTER: Millis = Millis(900_000);
/// How long membership must be stable before deprovisioning is considered.
const STABLE_FOR: Millis = Millis(60_000);
/// Provisioned hosts are named with this prefix and eight random characters, which is valid in every cloud.
const PREFIX: &str = "shoal-";

/// In-memory provisioning state. Losing it only restarts the policy's timers.
#[derive(Debug, Default)]
pub(crate) struct ProvisionerState {
    /// The time of the next evaluation. `None` if no member can provision hosts.
    wake: Option<Instant>,
    /// The time of the last membership change, as of the last choice of provisioner.
    members_changed_at: Option<Instant>,
    policy: ProvisionPolicy,
    query_number: u64,
    capacity_report: CapacityReport,
    /// The last CPU time sample of each local task, with its time.
    used: BTreeMap<TaskId, (Instant, u64)>,
    report_at: Instant,
    /// The CPU usage reported by each member.
    reported_usage: BTreeMap<NodeId, (Instant, u64)>,
    last_emitted: Option<Arc<HostLists>>,
    /// The lists of the last successful hook call.
    last_call: HostLists,
    /// The unused join token that came with that call.
    next_token: Option<RedactedBytes>,
    /// The record as of the last emitted notices.
    last_notified: HostsRecord,
    /// The last message logged in dry-run mode.
    last_dry_run: Option<String>,
}

impl ProvisionerState {
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.wake
    }

    pub(crate) fn advance(
        &mut self,
        env: &mut Env,
        tasks: &Tasks,
        peers: &Peers,
        store: &mut Records,
        now: Now,
    ) {
        let changed = self.members_changed_at != Some(env.view.member_state_changed_at());
        if env.view.is_shared_in_simulation()
            || !(changed || self.wake.is_some_and(|at| now.at >= at))
        {
            return;
        }
        if self.members_changed_at.is_none() {
            // The record's problems may date from before this process started.
            self.last_notified = HostsRecord::read(env.view.registers());
            if problems(&self.last_notified) != problems(&HostsRecord::default()) {
                env.out.push(Effect::Notice(problems(&self.last_notified)));
            }
        }
        self.members_changed_at = Some(env.view.member_state_changed_at());
        let Some(provisioner) = provisioner(&env.view) else {
            self.emit_host_lists(env, None);
            // Keep polling: a capable member may still be in its initial sync.
            let capable = |known: &MemberEntry| {
                let profile = known.profile.as_ref();
                known.is_member() && profile.is_some_and(|p| p.labels.contains_key(LABEL))
            };
            let any = env.view.members().iter().any(|(_, known)| capable(known));
            self.wake = any.then(|| now.at + EVALUATE_INTERVAL);
            return;
        };
        let every = if provisioner == env.me { EVALUATE_INTERVAL } else { REPORT_INTERVAL };
        self.wake = Some(now.at + every);
        if now.at >= self.report_at {
            self.report_at = now.at + REPORT_INTERVAL;
            measure_host(env, tasks);
        }
        match env
            .settings
            .pool
            .clone()
            .filter(|_| provisioner == env.me && !peers.in_initial_sync())
        {
            Some(pool) => self.reconcile_hosts(env, peers, store, &pool, now),
            None => {
                (self.policy, self.capacity_report) = Default::default();
                self.emit_host_lists(env, None);
            }
        }
    }

    fn emit_host_lists(&mut self, env: &mut Env, lists: Option<HostLists>) {
        if lists.as_ref() != self.last_emitted.as_deref() {
            self.last_emitted = lists.map(Arc::new);
            env.out.push(Effect::Hosts(self.last_emitted.clone()));
        }
    }

    fn reconcile_hosts(
        &mut self,
        env: &mut Env,
        peers: &Peers,
        store: &mut Records,
        pool: &HostPool,
        now: Now,
    ) {
        let mut body = HostsRecord::read(env.view.registers());
        // Pass the hook only state that is already stored, not the decisions made below.
        self.emit_host_lists(env, (!pool.dry_run).then(|| body.lists()));
        // The other side of a partition may have a provisioner too, and a pending write may change the record.
        if !env.view.members().has_majority() || store.busy() || peers.is_leaving() {
            return;
        }
        let before = body.clone();
        let mut records = self.advance_host_stages(env, peers, store, &mut body, now);
        let status = self.pool_status(&env.view, &body, now);
        if let Some(decision) = self.policy.evaluate(pool, &status, now.at) {
            // Invalidate any query in flight, since it predates this decision.
            self.query_number += 1;
            self.capacity_report = CapacityReport::default();
            if pool.dry_run {
                self.log_dry_run(env, &decision);
            } else {
                records
                    .extend(apply_provision_decision(env, peers, store, decision, &mut body, now));
            }
        } else {
            self.query_capacity(env, pool, &body, &status, now);
        }
        if body != before {
            records.extend(hosts_record(env, peers, store, &body, now));
        }
        if !records.is_empty() {
            store.push_own(records);
        }
    }

    /// Advances each provisioned host to the stage that matches its membership state.
    fn advance_host_stages(
        &mut self,
        env: &Env,
        peers: &Peers,
        store: &mut Records,
        body: &mut HostsRecord,
        now: Now,
    ) -> Vec<Record> {
        let (mut records, mut deleted_hosts) = (Vec::new(), Vec::new());
        for (name, entry) in body.hosts.clone() {
            // A host that was renamed is still the same machine.
            let renamed = || Some((entry.node?, env.view.members().get(entry.node?)?));
            let found = member_named(&env.view, &name).or_else(renamed);
            if let Some(((id, _), stored)) = found.zip(body.hosts.get_mut(&name)) {
                stored.node = Some(id);
            }
            let is_removed = found.is_some_and(|(_, known)| known.is_removed());
            let age = now.wall.since(Wall(entry.since_ms));
            let state = found.map(|(id, known)| {
                let down = known.state == MemberState::Down;
                let is_abandoned = down && now.at.since(known.since) >= ABANDON_AFTER;
                (id, known.is_member(), down, is_abandoned, known.settings.availability)
            });
            // A host that would be deleted is kept if data would be lost with it. `state` is `None` if it has not
            // joined.
            let is_kept = match (entry.stage, state) {
                (HostStage::Desired, Some((id, true, _, true, _)))
                | (HostStage::Leaving, Some((id, true, true, ..))) => {
                    data::has_stranded_data(&env.view, id)
                }
                (HostStage::Desired | HostStage::Leaving, Some((id, false, ..))) => {
                    !is_removed && data::has_only_copy(&env.view, id)
                }
                _ => false,
            };
            // The tuple is (id, is a member, is down, is abandoned, availability). A reason results if the host is to
            // go.
            let deletion_reason = match (entry.stage, state) {
                _ if is_kept => {
                    if entry.reason != ProvisionReason::KeptForData {
                        body.set(&name, entry.stage, ProvisionReason::KeptForData, now.wall);
                    }
                    continue;
                }
                (HostStage::Desired, None) if age >= ABANDON_AFTER => ProvisionReason::NotJoined,
                (HostStage::Desired, Some((_, _, _, true, _))) => ProvisionReason::Down,
                (HostStage::Desired | HostStage::Leaving, Some((_, false, ..))) => {
                    ProvisionReason::Left
                }
                (HostStage::Leaving, None | Some((_, _, true, ..))) => {
                    ProvisionReason::DownWhileLeaving
                }
                (HostStage::Leaving, Some((.., availability)))
                    if availability != Availability::Drain =>
                {
                    body.set(&name, HostStage::Desired, ProvisionReason::DrainCancelled, now.wall);
                    continue;
                }
                // It needs time to set its last writes aside as a conflict copy, and seems to have no data until then.
                (HostStage::Leaving, Some((id, ..)))
                    if entry.reason == ProvisionReason::KeptForData =>
                {
                    records.extend(set_availability(env, peers, store, id, "active", now));
                    body.set(&name, HostStage::Desired, ProvisionReason::Returned, now.wall);
                    continue;
                }
                (HostStage::Leaving, Some((id, ..)))
                    if data::is_drained(&env.view, id, now.wall) =>
                {
                    if data::has_only_copy(&env.view, id) {
                        records.extend(set_availability(env, peers, store, id, "active", now));
                        let reason = ProvisionReason::HasOnlyCopy;
                        body.set(&name, HostStage::Desired, reason, now.wall);
                        continue;
                    }
                    ProvisionReason::Drained
                }
                (HostStage::Desired, Some((_, _, false, ..)))
                    if entry.reason == ProvisionReason::KeptForData =>
                {
                    body.set(&name, entry.stage, ProvisionReason::Returned, now.wall);
                    continue;
                }
                (HostStage::Desired | HostStage::Leaving, _) => continue,
                (HostStage::Gone, state) => {
                    let deleted = self.last_call.gone.contains(&name);
                    match state {
                        None | Some((_, false, ..) | (_, true, true, ..)) if deleted => {
                            deleted_hosts.push((name, found.map(|(id, _)| id)));
                        }
                        // The host joined after it was abandoned. Drain it so that nothing depends on it.
                        Some((id, true, false, _, Availability::Active)) => {
                            records.extend(set_availability(env, peers, store, id, "drain", now));
                        }
                        _ => {}
                    }
                    continue;
                }
            };
            body.set(&name, HostStage::Gone, deletion_reason, now.wall);
        }
        records.extend(self.revoke_deleted(env, peers, store, body, &deleted_hosts, now));
        records
    }

    fn pool_status(&self, view: &View, body: &HostsRecord, now: Now) -> PoolStatus {
        let leaves = |known: &MemberEntry| {
            let entry = body.hosts.get(&known.name());
            entry.is_some_and(|entry| entry.stage != HostStage::Desired)
        };
        let long_down = |known: &MemberEntry| {
            known.state == MemberState::Down && now.at.since(known.since) >= ABANDON_AFTER
        };
        let belong = view.members().iter().filter(|(_, known)| known.is_member());
        let existing: Vec<(NodeId, &MemberEntry)> =
            belong.filter(|(_, known)| !leaves(known) && !long_down(known)).collect();
        let desired = body.hosts.iter().filter(|(_, entry)| entry.stage == HostStage::Desired);
        let incoming = desired.filter(|(name, _)| member_named(view, name).is_none()).count();
        let all_alive = existing.iter().all(|(_, known)| known.state == MemberState::Alive);
        let reported_usage = &self.reported_usage;
        let fresh = |id: &NodeId| {
            let (at, used) = reported_usage.get(id)?;
            (now.at.since(*at) <= REPORT_TTL).then_some(*used)
        };
        let reports: Vec<u64> = existing.iter().filter_map(|(id, _)| fresh(id)).collect();
        let capacity =
            |known: &MemberEntry| known.profile.as_ref().map_or(0, |p| p.capacity.cpu_milli);
        let total_cpu = existing.iter().map(|(_, known)| capacity(known)).sum();
        // Assume that hosts without a report have the average usage.
        let used =
            reports.iter().sum::<u64>() * existing.len() as u64 / reports.len().max(1) as u64;
        PoolStatus {
            existing: existing.len(),
            incoming,
            capacity: self.capacity_report,
            used: (reports.len() * 2 > existing.len()).then_some((used, total_cpu)),
            stable: all_alive
                && body.hosts.values().all(|entry| entry.stage == HostStage::Desired)
                && now.at.since(view.member_state_changed_at()) >= STABLE_FOR,
        }
    }

    fn query_capacity(
        &mut self,
        env: &mut Env,
        pool: &HostPool,
        body: &HostsRecord,
        status: &PoolStatus,
        now: Now,
    ) {
        self.query_number += 1;
        let like = pool.like.as_ref().and_then(|name| member_named(&env.view, name));
        // Newest hosts first. The provisioner never removes itself.
        let mut joined: Vec<(u64, NodeId)> = Vec::new();
        if status.stable && status.existing > pool.min {
            let desired = body.hosts.iter().filter(|(_, entry)| entry.stage == HostStage::Desired);
            joined.extend(desired.filter_map(|(name, entry)| {
                let (id, known) = member_named(&env.view, name)?;
                let may_go = known.settings.availability == Availability::Active && id != env.me;
                let may_go = may_go
                    && !data::has_only_copy(&env.view, id)
                    && env.view.cut_off_without(id, now.at).is_empty();
                may_go.then_some((now.wall.0.saturating_sub(entry.since_ms), id))
            }));
            joined.sort_unstable();
        }
        env.out.push(Effect::AssessCapacity(CapacityQuery {
            number: self.query_number,
            incoming: status.incoming,
            max_hosts: pool.max.saturating_sub(status.existing + status.incoming),
            like: like.map(|(id, _)| id),
            removable: joined.into_iter().map(|(_, id)| id).collect(),
        }));
    }

    /// Accepts a capacity report if it answers the latest query.
    pub(crate) fn on_capacity_report(&mut self, capacity_report: CapacityReport) {
        if capacity_report.number == self.query_number {
            self.capacity_report = capacity_report;
        }
    }

    fn log_dry_run(&mut self, env: &mut Env, decision: &ProvisionDecision) {
        let text = match decision {
            ProvisionDecision::Provision { hosts: 1, reason } => {
                format!("one more host would be provisioned: {reason}")
            }
            ProvisionDecision::Provision { hosts, reason } => {
                format!("{hosts} more hosts would be provisioned: {reason}")
            }
            ProvisionDecision::Deprovision { host, reason } => {
                format!("{} would be deprovisioned: {reason}", env.view.node_name(*host))
            }
        };
        if self.last_dry_run.as_ref() != Some(&text) {
            self.last_dry_run = Some(text.clone());
            env.warn(text);
        }
    }

    pub(crate) fn host_measured(
        &mut self,
        env: &mut Env,
        peers: &Peers,
        store: &mut Records,
        measured: &Measured,
        now: Now,
    ) {
        if is_provisioned(env) {
            inventory::update(env, peers, store, measured.volumes.as_deref(), now);
        }
        let before = std::mem::take(&mut self.used);
        let mut sum = 0;
        for (task, total) in &measured.used {
            let grown = before
                .get(task)
                .and_then(|(at, before)| crate::scale::rate(*before, *total, now.at.since(*at)));
            // Convert microseconds per second to millicores.
            sum += grown.unwrap_or(0) / 1_000;
            self.used.insert(*task, (now.at, *total));
        }
        match provisioner(&env.view) {
            Some(provisioner) if provisioner == env.me => self.on_host_load(env.me, sum, now),
            Some(provisioner) => env.send(provisioner, Message::HostLoad(sum)),
            None => {}
        }
    }

    pub(crate) fn on_host_load(&mut self, host: NodeId, milli: u64, now: Now) {
        self.reported_usage.retain(|_, (at, _)| now.at.since(*at) <= REPORT_TTL);
        self.reported_usage.insert(host, (now.at, milli));
    }

    pub(crate) fn on_hook_result(
        &mut self,
        env: &Env,
        peers: &Peers,
        store: &mut Records,
        result: ProvisionResult,
        now: Now,
    ) -> Outcome {
        let mut body = HostsRecord::read(env.view.registers());
        if result.error.is_none() {
            self.last_call = result.lists;
            self.next_token = result.next_token;
        }
        if body.error == result.error {
            return Ok((Vec::new(), done()));
        }
        body.error = result.error;
        Ok((hosts_record(env, peers, store, &body, now).into_iter().collect(), done()))
    }

    /// Emits notices for changes to the record. Every node does this for its own clients.
    pub(crate) fn hosts_changed(&mut self, env: &mut Env) {
        let (before, after) = (&self.last_notified, HostsRecord::read(env.view.registers()));
        let mut notices = Vec::new();
        for (name, entry) in &after.hosts {
            let old = before.hosts.get(name).map(|entry| entry.stage);
            let change = match (old, entry.stage) {
                (old, new) if old == Some(new) => continue,
                (None | Some(HostStage::Gone), HostStage::Desired) => HostChange::Provisioned,
                (_, HostStage::Desired) => HostChange::Retained,
                (_, HostStage::Leaving) => HostChange::Draining,
                (_, HostStage::Gone) => HostChange::Gone,
            };
            if entry.reason == ProvisionReason::NotJoined {
                let text = format!("provisioned host {name} is deleted: {}", entry.reason);
                notices.push(Notice::Warning(Problem::of_cluster(ProblemKind::HostWarning, text)));
            }
            notices.push(Notice::Host {
                name: name.clone(),
                change,
                reason: entry.reason.to_string(),
            });
        }
        if problems(before) != problems(&after) {
            notices.push(problems(&after));
        }
        self.last_notified = after;
        env.out.extend(notices.into_iter().map(Effect::Notice));
    }
}

fn provisioner(view: &View) -> Option<NodeId> {
    let capable = view.members().iter().filter(|(_, known)| {
        let profile = known.profile.as_ref();
        known.is_member()
            && known.state == MemberState::Alive
            && !known.in_initial_sync()
            && profile.is_some_and(|profile| profile.labels.contains_key(LABEL))
    });
    placement::coordinator_for(PROVISIONER_SEED, capable.map(|(id, _)| id))
}

fn hosts_record(
    env: &Env,
    peers: &Peers,
    store: &mut Records,
    body: &HostsRecord,
    now: Now,
) -> Option<Record> {
    let (key, bytes) = KEY.write(&HostsRecord { v: 1, ..body.clone() }).ok()?;
    store.draft(env, peers, key.kind, key.id, bytes, now).ok().flatten()
}

/// Returns the member with this name, preferring a current member to one that has left.
fn member_named<'a>(view: &'a View, name: &str) -> Option<(NodeId, &'a MemberEntry)> {
    let named = view.members().iter().filter(|(_, known)| known.name() == name);
    named.max_by_key(|(id, known)| (known.is_member(), known.state == MemberState::Alive, *id))
}

/// Drafts the equivalent of `docker node update --availability`.
fn set_availability(
    env: &Env,
    peers: &Peers,
    store: &mut Records,
    id: NodeId,
    to: &str,
    now: Now,
) -> Option<Record> {
    let key = Key { kind: Kind::NodeSettings, id: id.0 };
    let body = env.view.registers().get(&key).and_then(|record| record.body.as_deref());
    let mut spec = body
        .and_then(|body| serde_json::from_slice::<serde_json::Value>(body).ok())
        .filter(serde_json::Value::is_object)
        .unwrap_or_else(|| serde_json::json!({ "Role": "manager" }));
    edits::set_availability(&mut spec, to);
    store.draft(env, peers, key.kind, key.id, serde_json::to_vec(&spec).ok(), now).ok().flatten()
}

fn apply_provision_decision(
    env: &mut Env,
    peers: &Peers,
    store: &mut Records,
    decision: ProvisionDecision,
    body: &mut HostsRecord,
    now: Now,
) -> Vec<Record> {
    match decision {
        ProvisionDecision::Provision { mut hosts, reason } => {
            let reason = ProvisionReason::Demand { text: reason };
            let mut records = Vec::new();
            // Reactivate leaving hosts before provisioning new ones.
            let leaving = body.hosts.iter().filter(|(_, entry)| entry.stage == HostStage::Leaving);
            let leaving: Vec<String> = leaving.map(|(name, _)| name.clone()).collect();
            for name in leaving.into_iter().take(hosts) {
                let Some((id, _)) = member_named(&env.view, &name) else { continue };
                records.extend(set_availability(env, peers, store, id, "active", now));
                body.set(&name, HostStage::Desired, reason.clone(), now.wall);
                hosts -= 1;
            }
            for _ in 0..hosts {
                body.set(&new_host_name(env), HostStage::Desired, reason.clone(), now.wall);
            }
            records
        }
        ProvisionDecision::Deprovision { host, reason } => {
            let Some(known) = env.view.members().get(host) else { return Vec::new() };
            body.set(
                &known.name(),
                HostStage::Leaving,
                ProvisionReason::Demand { text: reason },
                now.wall,
            );
            set_availability(env, peers, store, host, "drain", now).into_iter().collect()
        }
    }
}

fn new_host_name(env: &mut Env) -> String {
    const LETTERS: &[u8] = b"abcdefghijkmnpqrstuvwxyz23456789";
    let letters = (0..8).map(|_| char::from(LETTERS[env.rng.random_range(0..LETTERS.len())]));
    PREFIX.chars().chain(letters).collect()
}

fn is_provisioned(env: &Env) -> bool {
    let hosts = HostsRecord::read(env.view.registers()).hosts;
    hosts.values().any(|entry| entry.node == Some(env.me) && entry.stage != HostStage::Gone)
}

fn measure_host(env: &mut Env, own_tasks: &Tasks) {
    let runs = own_tasks.slots().values().filter_map(|held| held.run.as_ref());
    let ready = runs.filter(|run| run.is_ready());
    let task = |run: &crate::tasks::own_slot::TaskRun| {
        (run.id(), run.status.container.clone(), run.status.pid)
    };
    let (measured, lists_volumes) = (ready.map(task).collect(), is_provisioned(env));
    env.out.push(Effect::Measure(MeasureRequest {
        host: true,
        tasks: measured,
        lists_volumes,
        ..MeasureRequest::default()
    }));
}
