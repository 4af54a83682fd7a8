//! The simulated daemon loop: feeds inputs to the core one by one and executes its effects in order. Nothing that
//! depends on a write is sent before the write has reached the disk.

use membership::id::Incarnation;
use membership::member::{MemberState, Profile};
use membership::message::Message;
use membership::record::{Digest, Key, Kind, Record};
use membership::time::Wall;
use membership::wire;
use placement::PLACEMENT_VERSION;
use shoal_core::Node;
use shoal_core::desired::schedule::TickRecord;
use shoal_core::desired::writer_terms::WriterTerm;
use shoal_model::io::command::{Command, CommandError, CommandErrorKind, Reply};
use shoal_model::io::{CommandId, Effect, Input};

use super::acme::ACME_RESULT;
use super::backups::BACKUP_RESULT;
use super::commands::{PendingCommand, member_command, service_spec_of, subject_of};
use super::format::ShortInput;
use super::maintenance::PREPARE;
use super::notifications::STORE_LOG;
use super::provisioning::HOOK_RESULT;
use super::{Event, World};
use crate::kernel::time::{At, Span};
use crate::models::engine::Boot;
use crate::models::links::HostIx;
use crate::models::node_core::StartArgs;
use crate::world::host::{BACKLOG, PendingWrite, Process};
use crate::world::observation::{Lineage, Observation, RecordName, StoredRecord, VolumeChange};
use crate::world::{CommandNo, CommandReply};

/// The retry delay after a new incarnation could not be stored, as in the daemon.
const INCARNATION_RETRY: Span = Span::secs(3);
const OPERATOR_KINDS: [Kind; 5] =
    [Kind::Service, Kind::Scale, Kind::NodeSettings, Kind::Secret, Kind::Config];

impl World {
    /// Starts shoal on a host that is powered and does not run it.
    pub fn start_process(&mut self, ix: HostIx) {
        let seed = self.rngs.cores.next_u64();
        let host = &mut self.hosts[ix.i()];
        host.boots = Boot(host.boots.0 + 1);
        let boot = host.boots;
        let now = host.now(self.now);
        host.disk.reopen();
        let incarnation = host.disk.next_incarnation(Incarnation(0), now.wall);
        let args = StartArgs {
            host: ix,
            id: host.id,
            incarnation,
            profile: profile_of(host, now.wall),
            records: host.disk.content().records.values().cloned().collect(),
            has_seeds: Some(host.id) != self.founder,
            seed,
            now,
        };
        let id = args.id;
        self.log(format_args!("{ix} starts as {id} incarnation {}", incarnation.0));
        let (core, effects) = (self.factory)(args);
        let mut process = Process::new(boot, incarnation, core);
        process.volumes.begin_at(self.now);
        process.pools = gossip::PoolGate::new(self.hosts[ix.i()].pool().map(|_| self.hosts[0].id));
        process.join_policy =
            shoal_core::join_policy_of(self.hosts[ix.i()].disk.content().records.values());
        self.hosts[ix.i()].process = Some(process);
        self.observations.push(Observation::ProcessStarted { host: ix, id, incarnation });
        self.gossip_layer.start(self.now, ix, id, incarnation, &self.seeds);
        self.plan_gossip();
        self.reset_old_connections(ix);
        self.plan_dials(ix, Span::ms(5));
        let after = self.rngs.hosts.span(Span::ms(1), Span::ms(50));
        self.later(after, Event::Attach { host: ix, boot });
        self.take_effects(ix, effects);
        self.start_transport(ix);
        self.report_subnets(ix);
        self.report_clock_state(ix);
        self.connectivity_changed();
    }

    pub(super) fn attach(&mut self, ix: HostIx, boot: Boot) {
        if self.hosts[ix.i()].runs(boot) {
            self.with_engine(ix, |engine, _, out| engine.attach(boot, out));
        }
    }

    /// Sends an operator's command to a node. Returns false if the host is not active.
    pub fn command(&mut self, ix: HostIx, number: CommandNo, command: Command) -> bool {
        if !self.hosts[ix.i()].is_active() {
            return false;
        }
        let subject = subject_of(&command);
        if let Some(spec) = service_spec_of(&command) {
            let image = &spec["TaskTemplate"]["ContainerSpec"]["Image"];
            self.build(ix, image.as_str().unwrap_or_default());
        }
        self.observations.push(Observation::CommandSent { host: ix, command: number });
        self.observations.extend(member_command(&command));
        let before = self.stored_about(ix, subject);
        self.commands
            .insert(number, PendingCommand { host: ix, subject, before, offered: Vec::new() });
        self.feed(ix, Input::Command { id: CommandId(number.0), command });
        true
    }

    pub(super) fn feed_boot(&mut self, ix: HostIx, boot: Boot, input: Input) {
        if self.hosts[ix.i()].runs(boot) {
            self.feed(ix, input);
        }
    }

    /// Delivers an input to a process. It is queued if the process is frozen, slow or has a backlog.
    pub fn feed(&mut self, ix: HostIx, input: Input) {
        let slow = self.hosts[ix.i()].slow.max(self.throttled_for(ix));
        let Some(process) = self.hosts[ix.i()].process.as_mut() else { return };
        if !process.frozen && slow == Span::ZERO && process.backlog.is_empty() {
            self.handle(ix, vec![input]);
            return;
        }
        let small = matches!(&input, Input::Message { message, .. } if !matches!(message, Message::Records { .. }));
        if process.backlog.len() >= BACKLOG && small {
            return;
        }
        process.backlog.push_back(input);
        self.plan_turn(ix, slow);
    }

    fn plan_turn(&mut self, ix: HostIx, after: Span) {
        let Some(process) = self.hosts[ix.i()].process.as_mut() else { return };
        if process.frozen || process.turn_due || process.backlog.is_empty() {
            return;
        }
        process.turn_due = true;
        let boot = process.boot;
        self.later(after, Event::Turn { host: ix, boot });
    }

    pub(super) fn turn(&mut self, ix: HostIx, boot: Boot) {
        let slow = self.hosts[ix.i()].slow;
        let Some(process) = self.hosts[ix.i()].process_of(boot) else { return };
        process.turn_due = false;
        if process.frozen {
            return;
        }
        // A slow process handles one input per turn.
        let max = if slow == Span::ZERO { Node::BURST } else { 1 };
        let probes = if slow == Span::ZERO { process.take_probes() } else { Vec::new() };
        for burst in [probes, process.next_burst(max)] {
            if !burst.is_empty() {
                self.handle(ix, burst);
            }
        }
        self.plan_turn(ix, slow.max(self.throttled_for(ix)));
    }

    /// Handles the process's entire backlog immediately.
    pub(super) fn catch_up(&mut self, ix: HostIx) {
        loop {
            let process = self.hosts[ix.i()].process.as_mut().filter(|process| !process.frozen);
            let burst = process.map(|process| process.next_burst(Node::BURST));
            let Some(burst) = burst.filter(|burst| !burst.is_empty()) else { return };
            self.handle(ix, burst);
        }
    }

    /// Freezes a process with its host's kernel, as a hypervisor does, or resumes it.
    pub fn freeze(&mut self, ix: HostIx, frozen: bool) {
        let Some(process) = self.hosts[ix.i()].process.as_mut() else { return };
        (process.frozen, process.stalled) = (frozen, false);
        process.turn_due = false;
        if !frozen {
            // The timer has long expired, and fires before the queued packets are read.
            process.wake_at = None;
            process.backlog.push_front(Input::Tick);
        }
        self.gossip_layer.freeze(self.now, ix, frozen);
        self.plan_gossip();
        self.plan_turn(ix, Span::us(10));
        self.connectivity_changed();
    }

    pub(super) fn wake(&mut self, ix: HostIx, boot: Boot, at: At) {
        let now = self.hosts[ix.i()].now(self.now).at;
        let is_throttled = self.throttled_for(ix) > Span::ZERO;
        let is_limited = self.hosts[ix.i()].cpu.is_some();
        let Some(process) = self.hosts[ix.i()].process.as_mut() else { return };
        if process.boot != boot || process.wake_at != Some(at) || process.frozen {
            return;
        }
        process.wake_at = None;
        // An expired timer fires once, however long the process takes to notice.
        let has_fired = process.backlog.iter().any(|input| matches!(input, Input::Tick));
        if process.core.next_wake() <= now && !is_throttled && (is_limited || !has_fired) {
            // The daemon's timer does not queue up behind other inputs.
            if is_limited { self.handle(ix, vec![Input::Tick]) } else { self.feed(ix, Input::Tick) }
        }
        self.plan_wake(ix);
    }

    fn plan_wake(&mut self, ix: HostIx) {
        let Some(process) = self.hosts[ix.i()].process.as_ref() else { return };
        let deadline = self.hosts[ix.i()].time_of(process.core.next_wake());
        // An overdue core is woken one millisecond later, because time must pass between two ticks.
        let at = deadline.max(self.now + self.throttled_for(ix).max(Span::ms(1)));
        if process.wake_at.is_none_or(|wake| at < wake) {
            let boot = process.boot;
            if let Some(process) = self.hosts[ix.i()].process.as_mut() {
                process.wake_at = Some(at);
            }
            self.queue.push(at, Event::Wake { host: ix, boot, at });
        }
    }

    fn handle(&mut self, ix: HostIx, mut inputs: Vec<Input>) {
        let now = self.hosts[ix.i()].now(self.now);
        inputs.iter().for_each(|input| self.charge_input(ix, input));
        let Some(process) = self.hosts[ix.i()].process.as_mut() else { return };
        for input in &inputs {
            match input {
                Input::Tick => self.trace.hash(self.now, ("tick", ix)),
                Input::Message { from, .. } => self.trace.hash(self.now, ("receive", ix, from)),
                Input::Fact(fact) => self.trace.hash(self.now, ("fact", ix, fact.owner, fact.seq)),
                other => {
                    self.trace.record(self.now, true, format_args!("{ix} <- {}", ShortInput(other)))
                }
            }
        }
        let is_tick = matches!(inputs[..], [Input::Tick]);
        let effects = match inputs.pop() {
            Some(only) if inputs.is_empty() => process.core.handle(now, only),
            last => {
                inputs.extend(last);
                process.core.handle_all(now, inputs)
            }
        };
        if is_tick && effects.is_empty() {
            self.count_idle_tick(ix);
        }
        self.take_effects(ix, effects);
    }

    fn take_effects(&mut self, ix: HostIx, effects: Vec<Effect>) {
        self.observe(ix, &effects);
        effects.iter().for_each(|effect| self.charge_effect(ix, effect));
        if let Some(process) = self.hosts[ix.i()].process.as_mut() {
            process.outbox.extend(effects);
        }
        self.drain(ix);
        self.plan_wake(ix);
    }

    /// Executes effects in order. Writes are asynchronous and complete with an input; the core itself withholds
    /// anything that depends on them.
    fn drain(&mut self, ix: HostIx) {
        loop {
            let Some(process) = self.hosts[ix.i()].process.as_mut() else { return };
            let Some(effect) = process.outbox.pop_front() else { return };
            let boot = process.boot;
            match effect {
                Effect::Send { to, message } => self.send(ix, to, message),
                Effect::Publish(fact) => {
                    if let Some(watched) = self.watched.as_mut()
                        && (watched.owner, watched.key) == (ix, fact.key)
                    {
                        watched.order.get_or_insert((fact.owner, fact.incarnation, fact.seq));
                    }
                    self.gossip_layer.publish(self.now, ix, fact);
                    // A new fact may bring the next round forward.
                    self.plan_gossip();
                }
                Effect::Persist { id, records } => {
                    self.queue_write(ix, PendingWrite { id, records, rewrite: false });
                }
                Effect::Rewrite { id, records } => {
                    self.queue_write(ix, PendingWrite { id, records, rewrite: true });
                }
                Effect::Forget(records) => self.hosts[ix.i()].disk.forget(&records),
                Effect::Peers(peers) => {
                    process.desired_peers = peers;
                    self.update_desired_peers(ix);
                    self.plan_dials(ix, Span::ms(1));
                }
                Effect::Refuse(nodes) => {
                    process.refused = nodes.iter().copied().collect();
                    self.close_to_removed(ix, &nodes);
                }
                Effect::Runtime { id, action } => {
                    self.with_engine(ix, |engine, rng, out| engine.act(boot, id, action, rng, out));
                }
                Effect::Reply { id: ACME_RESULT, .. } => self.on_acme_result_ack(ix),
                Effect::Reply { id: HOOK_RESULT | BACKUP_RESULT | STORE_LOG, .. } => {}
                Effect::Reply { id: PREPARE, .. } => self.on_prepare_reply(ix, boot),
                Effect::Reply { id, result } if Self::is_volume_report(id) => {
                    self.on_volume_reply(ix, id, &result);
                }
                Effect::Reply { id, result } => self.reply(ix, CommandNo(id.0), result),
                Effect::ProbeHost { target } => self.probe_host(ix, target),
                Effect::RaiseIncarnation { above } => {
                    let after = self.hosts[ix.i()].disk.write_time(&mut self.rngs.disks);
                    self.later(after, Event::Incarnation { host: ix, boot, above });
                }
                Effect::Certificates(latest) => self.set_certificates(ix, latest),
                Effect::Measure(request) => self.measure(ix, &request),
                Effect::Hosts(lists) => self.set_desired_hosts(ix, lists),
                Effect::Volumes(assignments) => self.set_volume_assignments(ix, assignments),
                Effect::Leases(leases) => self.set_leases(ix, &leases),
                Effect::AssessCapacity(question) => self.plan_capacity(ix, &question),
                Effect::JoinPolicy(policy) => self.set_join_policy(ix, policy),
                Effect::Pools(policy) => process.pools.set(policy.restricted, policy.members),
                Effect::ListBusyReplicas => self.list_busy_replicas(ix, boot),
                Effect::CountRequests => self.count_requests(ix, boot),
                Effect::Address { address, action } => self.act_on_address(ix, &address, action),
                Effect::Backup(jobs) => self.set_backup_jobs(ix, boot, jobs),
                Effect::Network(_) | Effect::Notice(_) | Effect::Event { .. } => {}
                Effect::Exit => {
                    self.hosts[ix.i()].left = true;
                    self.close_connections(ix);
                    self.end_process(ix);
                    return;
                }
            }
        }
    }

    fn queue_write(&mut self, ix: HostIx, write: PendingWrite) {
        let Some(process) = self.hosts[ix.i()].process.as_mut() else { return };
        process.writing.push_back(write);
        if process.writing.len() == 1 {
            self.begin_write(ix);
        }
    }

    fn begin_write(&mut self, ix: HostIx) {
        let boot = self.hosts[ix.i()].boots;
        let after = self.hosts[ix.i()].disk.write_time(&mut self.rngs.disks);
        self.later(after, Event::Written { host: ix, boot });
    }

    /// Completes the write at the head of the queue.
    pub(super) fn written(&mut self, ix: HostIx, boot: Boot) {
        let host = &mut self.hosts[ix.i()];
        let Some(process) = host.process.as_mut().filter(|process| process.boot == boot) else {
            return;
        };
        if let Some((back, damaged)) = host.torn.take() {
            self.tear_write(ix, back, damaged);
            return;
        }
        let Some(write) = process.writing.pop_front() else { return };
        let more = !process.writing.is_empty();
        let result = self.write(ix, &write);
        self.feed(ix, Input::Persisted { id: write.id, result });
        if more {
            self.begin_write(ix);
        }
    }

    fn write(&mut self, ix: HostIx, write: &PendingWrite) -> Result<(), String> {
        let disk = &mut self.hosts[ix.i()].disk;
        if write.rewrite {
            disk.rewrite(&write.records)?;
            self.observe_ticks(ix, &write.records);
            let records = write.records.iter().map(stored).collect();
            self.observations.push(Observation::Rewritten { host: ix, records });
        } else {
            disk.write(&write.records)?;
            // A write that is acknowledged but not durable is not reported to the checks.
            if disk.is_synced() {
                self.note_write(ix, &write.records);
            }
        }
        Ok(())
    }

    /// Reports newly stored records and their lineage to the checks.
    fn note_write(&mut self, ix: HostIx, records: &[Record]) {
        let own = self.hosts[ix.i()].id;
        for record in
            records.iter().filter(|record| record.writer == own && is_operator_record(record))
        {
            let lineage = Lineage {
                digest: record.digest(),
                ancestors: record.ancestors.clone(),
                body: Digest::of_bytes(record.body.as_deref().unwrap_or_default()),
            };
            self.observations.push(Observation::Authored { record: record_name(record), lineage });
        }
        self.observe_ticks(ix, records);
        for term in records.iter().filter_map(writer_term).filter(|term| term.removed) {
            let change = VolumeChange::Removed { epoch: term.epoch };
            self.observations.push(Observation::Volume { host: ix, volume: term.volume, change });
        }
        let records = records.iter().map(stored).collect();
        self.observations.push(Observation::Written { host: ix, records });
    }

    /// Simulates a power failure during a write. Transactions are atomic, so the write is lost entirely.
    fn tear_write(&mut self, ix: HostIx, back: Span, damaged: bool) {
        if let Some(process) = self.hosts[ix.i()].process.as_mut() {
            process.writing.clear();
        }
        self.log(format_args!("{ix} loses power during a write"));
        self.power_off(ix);
        self.hosts[ix.i()].disk.damaged = damaged;
        self.later(back, Event::PowerBack { host: ix });
        self.observations.push(Observation::Disturbed);
    }

    /// Restores power. A corrupt store would be rejected, so the operator replaces the disk first.
    pub(super) fn power_back(&mut self, ix: HostIx) {
        if self.hosts[ix.i()].powered {
            return;
        }
        if self.hosts[ix.i()].disk.damaged {
            self.replace_disk(ix);
        }
        self.power_on(ix);
        self.observations.push(Observation::Disturbed);
    }

    pub(super) fn incarnation_drawn(&mut self, ix: HostIx, boot: Boot, above: Incarnation) {
        let host = &mut self.hosts[ix.i()];
        if host.runs(boot) && !host.disk.is_synced() {
            self.later(INCARNATION_RETRY, Event::Incarnation { host: ix, boot, above });
            return;
        }
        if host.runs(boot) {
            let wall = host.now(self.now).wall;
            let incarnation = host.disk.next_incarnation(above, wall);
            if let Some(process) = host.process.as_mut() {
                process.incarnation = incarnation;
            }
            self.feed(ix, Input::Incarnation(incarnation));
        }
    }

    fn reply(&mut self, ix: HostIx, command: CommandNo, result: Result<Reply, CommandError>) {
        let records = self.acknowledged(ix, command, &result);
        self.log(format_args!("{ix} replies {} {result:?}", command.0));
        self.check_for_leaks(ix, "a reply", &result);
        let refused = result.as_ref().err().map(|error| error.kind);
        let stored = !matches!(refused, Some(CommandErrorKind::NotStored | CommandErrorKind::Busy));
        self.observations.push(Observation::Replied { host: ix, command, stored });
        if result.is_ok() {
            let alive = self.alive_as_seen_by(ix);
            self.observations.push(Observation::Acked { host: ix, command, records, alive });
        }
        self.replies.push(CommandReply { host: ix, command, result });
    }

    pub(super) fn alive_as_seen_by(&self, ix: HostIx) -> usize {
        let members = self.hosts[ix.i()].core().into_iter().flat_map(|core| core.members());
        members.filter(|member| member.state == MemberState::Alive && member.pool.is_none()).count()
    }

    /// Returns the records that a reply acknowledges: the subject's new records on the node's disk, or all of them if
    /// the command changed nothing. Returns none if another command on the same subject is in progress, since their
    /// records cannot be distinguished.
    fn acknowledged(
        &mut self,
        ix: HostIx,
        command: CommandNo,
        result: &Result<Reply, CommandError>,
    ) -> Vec<RecordName> {
        let Some(pending) = self.commands.remove(&command) else { return Vec::new() };
        let subject = match result {
            Ok(Reply::Created { id, .. }) => id.0,
            Ok(Reply::AssetCreated { id }) => id.0,
            _ => pending.subject,
        };
        if self.commands.values().any(|other| other.host == ix && other.subject == subject) {
            return Vec::new();
        }
        let current = self.stored_about(ix, subject);
        let PendingCommand { mut before, offered, .. } = pending;
        // After the command was executed, another node's edit may have arrived, or this node may have scaled the service.
        let written = offered.iter().filter(|name| name.0.id == subject && !before.contains(name));
        let written_ms = written.map(|name| name.1.ms).max().unwrap_or(u64::MAX);
        let is_own = |name: &RecordName| {
            name.2 == self.hosts[ix.i()].id && name.1.ms <= written_ms || offered.contains(name)
        };
        let new = current.iter().filter(|name| !before.contains(name) && is_own(name));
        let new: Vec<RecordName> = new.copied().collect();
        before.retain(|old| current.iter().any(|name| name.0 == old.0));
        if new.is_empty() { before } else { new }
    }

    fn stored_about(&self, ix: HostIx, subject: u128) -> Vec<RecordName> {
        let disk = &self.hosts[ix.i()].disk;
        let keys = OPERATOR_KINDS.map(|kind| Key { kind, id: subject });
        let current = keys.into_iter().filter_map(|key| {
            let (stamp, writer) = disk.holds(&key)?;
            Some((key, stamp, writer))
        });
        current.collect()
    }

    /// Ends the process abruptly. A write in progress may have reached the disk.
    pub fn end_process(&mut self, ix: HostIx) {
        let host = &mut self.hosts[ix.i()];
        let Some(process) = host.process.take() else { return };
        if let Some(write) = process.writing.into_iter().next()
            && self.rngs.disks.per_mille(500)
        {
            // No process is left to receive the result.
            let _ = self.write(ix, &write);
        }
        self.hosts[ix.i()].engine.detach(&mut self.rngs.engines);
        self.commands.retain(|_, pending| pending.host != ix);
        self.gossip_layer.stop(ix);
        self.log(format_args!("{ix} process exits"));
        self.observations.push(Observation::ProcessExited { host: ix });
        self.connectivity_changed();
    }
}

/// Whether the record is of a kind that operators write.
fn is_operator_record(record: &Record) -> bool {
    OPERATOR_KINDS.contains(&record.key.kind) && TickRecord::of(record).is_none()
}

pub(super) fn record_name(record: &Record) -> RecordName {
    (record.key, record.stamp, record.writer)
}

fn writer_term(record: &Record) -> Option<WriterTerm> {
    if record.key.kind != Kind::Volume {
        return None;
    }
    serde_json::from_slice(record.body.as_deref()?).ok()
}

pub(super) fn stored(record: &Record) -> StoredRecord {
    let body = if record.key.kind == Kind::Conflict { record.body.as_deref() } else { None };
    let loser = body.and_then(|body| wire::decode::<Record>(body).ok());
    StoredRecord {
        name: record_name(record),
        tombstone: record.is_tombstone(),
        keeps: loser.as_ref().map(record_name),
        keeps_tombstone: loser.is_some_and(|loser| loser.is_tombstone()),
        ended: shoal_core::recorded_completions(record),
        writer_term: writer_term(record).map(|term| (term.volume, term.writer, term.epoch)),
    }
}

fn profile_of(host: &crate::world::host::Host, started: Wall) -> Profile {
    Profile {
        name: host.spec.name.clone(),
        addr: host.addr,
        zone: host.spec.zone.clone(),
        labels: host.spec.labels.clone(),
        capacity: host.spec.capacity,
        os: "linux".to_owned(),
        arch: "x86_64".to_owned(),
        runtime: "docker".to_owned(),
        engine_version: "28.0.0".to_owned(),
        shoal_version: if host.older { OLDER } else { env!("CARGO_PKG_VERSION") }.to_owned(),
        protocol_version: if host.older {
            wire::MIN_PROTOCOL_VERSION
        } else {
            wire::PROTOCOL_VERSION
        },
        placement_version: if host.older { PLACEMENT_VERSION - 1 } else { PLACEMENT_VERSION },
        started,
    }
}

/// The version that a rolling upgrade starts from. Only one release's code is available here, so such a node differs
/// only in its profile: it reports an older placement version, and must receive no new replicas. A different protocol
/// version cannot be simulated, because the handshake rejects it before any core sees the node.
const OLDER: &str = "0.0.9";
