//! Which further hosts shall exist? Only where members have a program that orders hosts.
//!
//! The hash chooses one of these members, the keeper. It asks [foresight](crate::foresight) what further hosts would help and
//! which one could go, and goes by a [`law`]. What it decides is a record first, so whoever keeps next goes on with it, and
//! never orders a host twice. The [driver](crate::io::hosts::Lists) then calls the program with the whole list, as often as it likes.
//!
//! ```text
//! law ──> wanted ──> joins by itself ──> (one host less is enough) ──> leaving: drained ──> gone: the program deletes it
//!             └── has not joined, or has been down, for a quarter of an hour ──────────────────────^
//! ```

mod law;
mod stored;

use std::collections::BTreeMap;
use std::sync::Arc;

use membership::id::{NodeId, ServiceId, TaskId};
use membership::member::MemberState;
use membership::message::Message;
use membership::record::{Key, Kind, Record};
use membership::time::{Instant, Millis, Now, Wall};
use rand::RngExt;

use crate::io::answers::Availability;
use crate::io::command::{Outcome, done};
use crate::io::hosts::{Called, HostsInfo, LABEL, Lists, OrderedInfo, Question, Room};
use crate::io::{Effect, HostChange, Measured, Notice, ToMeasure};
use crate::node::Node;
use crate::records::queue::{Batch, Origin};
use crate::settings::Pool;
use crate::slot::Phase;
use crate::view::members::{Admission, Known};
use law::{Law, Seen, Want};
use stored::{Body, KEY, Stage};

/// Members of an older version cannot read the record.
const SINCE_PROTOCOL: u16 = 7;
/// The hash of this chooses the keeper.
const KEEPING: ServiceId = ServiceId(0x686f_7374_7320_6b65_6570_6572);
/// How often the keeper looks, and how often every host says what it uses.
const EVERY: Millis = Millis(2_000);
const TELL_EVERY: Millis = Millis(10_000);
/// What a member said of its use counts for so long.
const FRESH: Millis = Millis(35_000);
/// A host that has not joined, or has been down, for so long is given up.
const GIVEN_UP: Millis = Millis(900_000);
/// How long no member may have changed before it is thought of giving a host back.
const QUIET: Millis = Millis(60_000);
/// Ordered hosts are told by this and eight letters: a name that every cloud takes.
const PREFIX: &str = "shoal-";

/// What a node remembers of this. Losing it costs the time for which things must have been so.
#[derive(Debug, Default)]
pub(crate) struct Keeping {
    /// When to look again; never where no member can order hosts.
    wake: Option<Instant>,
    /// When members had changed last, when it was found out who keeps.
    seen: Option<Instant>,
    law: Law,
    asked: u64,
    room: Room,
    /// What the processor time of each task here was, and when.
    used: BTreeMap<TaskId, (Instant, u64)>,
    tell_at: Instant,
    /// What members said that they use.
    heard: BTreeMap<NodeId, (Instant, u64)>,
    handed: Option<Arc<Lists>>,
    /// The lists that the program was last called with, and took.
    called: Lists,
    /// The record, as it was last told of.
    told: Body,
    /// What a keeper that only says what it would do has said last.
    said: Option<String>,
}

impl Keeping {
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.wake
    }
}

impl Node {
    /// The member that orders hosts.
    fn keeper(&self) -> Option<NodeId> {
        let able = self.view.members().iter().filter(|(_, known)| {
            let profile = known.profile.as_ref();
            known.belongs()
                && known.state == MemberState::Alive
                && !known.is_settling()
                && profile.is_some_and(|profile| profile.labels.contains_key(LABEL))
        });
        placement::steward(KEEPING, able.map(|(id, _)| id))
    }

    pub(crate) fn advance_hosts(&mut self, now: Now) {
        let changed = self.keeping.seen != Some(self.view.members_turned());
        if self.view.is_shared() || !(changed || self.keeping.wake.is_some_and(|at| now.at >= at)) {
            return;
        }
        self.keeping.seen = Some(self.view.members_turned());
        let all_know = self.view.members().older_than(SINCE_PROTOCOL).is_empty();
        let keeper = self.keeper().filter(|_| all_know);
        let Some(keeper) = keeper else {
            self.hand_hosts(None);
            // One that can order them may still ask its peers, or others may have to be upgraded.
            let able = |known: &Known| {
                let profile = known.profile.as_ref();
                known.belongs() && profile.is_some_and(|p| p.labels.contains_key(LABEL))
            };
            let any = self.view.members().iter().any(|(_, known)| able(known));
            self.keeping.wake = any.then(|| now.at + EVERY);
            return;
        };
        let every = if keeper == self.me { EVERY } else { TELL_EVERY };
        self.keeping.wake = Some(now.at + every);
        if now.at >= self.keeping.tell_at {
            self.keeping.tell_at = now.at + TELL_EVERY;
            self.measure_host();
        }
        match self.settings.pool.clone().filter(|_| keeper == self.me && !self.peers.is_settling())
        {
            Some(pool) => self.keep_hosts(&pool, now),
            None => {
                (self.keeping.law, self.keeping.room) = Default::default();
                self.hand_hosts(None);
            }
        }
    }

    fn hand_hosts(&mut self, lists: Option<Lists>) {
        if lists.as_ref() != self.keeping.handed.as_deref() {
            self.keeping.handed = lists.map(Arc::new);
            self.out.push(Effect::Hosts(self.keeping.handed.clone()));
        }
    }

    fn keep_hosts(&mut self, pool: &Pool, now: Now) {
        let mut body = Body::read(self.view.registers());
        // The program is told of what is on the disks already, whatever comes next.
        self.hand_hosts(Some(body.lists()).filter(|_| !pool.only_says));
        if !self.view.members().has_majority() || self.records.busy() || self.peers.is_leaving() {
            return;
        }
        let before = body.clone();
        let mut records = self.follow_up(&mut body, now);
        let seen = self.look_at_hosts(&body, now);
        if let Some(want) = self.keeping.law.look(pool, &seen, now.at) {
            // An answer that is on its way does not know of this.
            self.keeping.asked += 1;
            self.keeping.room = Room::default();
            if pool.only_says {
                self.only_say(&want);
            } else {
                records.extend(self.carry_out(want, &mut body, now));
            }
        } else {
            self.ask_for_room(pool, &body, &seen, now);
        }
        if body != before {
            records.extend(self.hosts_record(&body, now));
        }
        if !records.is_empty() {
            self.records.push(Batch { records, origin: Origin::Own });
        }
    }

    fn hosts_record(&mut self, body: &Body, now: Now) -> Option<Record> {
        let bytes = serde_json::to_vec(&Body { v: 1, ..body.clone() }).ok()?;
        self.draft(KEY.kind, KEY.id, Some(bytes), now).ok().flatten()
    }

    /// The member with such a name; one that belongs before one that has left.
    fn member_named(&self, name: &str) -> Option<(NodeId, &Known)> {
        let named = self.view.members().iter().filter(|(_, known)| known.name() == name);
        named.max_by_key(|(id, known)| (known.belongs(), known.state == MemberState::Alive, *id))
    }

    /// Nothing runs there, or only what has done its work.
    fn is_empty(&self, id: NodeId) -> bool {
        let mut places = self.view.claims().places_of(id);
        !places.any(|place| {
            let mut holders = self.view.claims().on(place).iter();
            holders.any(|(node, claim)| *node == id && claim.phase != Phase::Complete)
        })
    }

    /// Moves each host that was ordered on to where it is.
    fn follow_up(&mut self, body: &mut Body, now: Now) -> Vec<Record> {
        let mut records = Vec::new();
        for (name, entry) in body.hosts.clone() {
            let found = self.member_named(&name);
            let lasts = now.wall.since(Wall(entry.since_ms));
            let state = found.map(|(id, known)| {
                let down = known.state == MemberState::Down;
                let long = down && now.at.since(known.since) >= GIVEN_UP;
                (id, known.belongs(), down, long, known.settings.availability)
            });
            let gone = match (entry.stage, state) {
                (Stage::Wanted, None) if lasts >= GIVEN_UP => "it has not joined for 15 minutes",
                (Stage::Wanted, Some((_, _, _, true, _))) => "it has been down for 15 minutes",
                (Stage::Wanted | Stage::Leaving, Some((_, false, ..))) => "it has left the cluster",
                (Stage::Leaving, None | Some((_, _, true, ..))) => "it went down while it left",
                (Stage::Leaving, Some((.., availability)))
                    if availability != Availability::Drain =>
                {
                    body.set(&name, Stage::Wanted, "an operator keeps it", now.wall);
                    continue;
                }
                (Stage::Leaving, Some((id, ..))) if self.is_empty(id) => "it has nothing to do",
                (Stage::Wanted | Stage::Leaving, _) => continue,
                (Stage::Gone, state) => {
                    let deleted = self.keeping.called.gone.contains(&name);
                    match state {
                        // It would count for the majority for ever.
                        Some((id, true, true, ..)) if deleted => {
                            records.extend(self.write_admission(id, Admission::Removed, now));
                        }
                        None | Some((_, false, ..)) if deleted => drop(body.hosts.remove(&name)),
                        // It came after all, and nothing may depend on it.
                        Some((id, true, false, _, Availability::Active)) => {
                            records.extend(self.set_availability(id, "drain", now));
                        }
                        _ => {}
                    }
                    continue;
                }
            };
            body.set(&name, Stage::Gone, gone, now.wall);
        }
        records
    }

    /// As `docker node update --availability` does.
    fn set_availability(&mut self, id: NodeId, to: &str, now: Now) -> Option<Record> {
        let key = Key { kind: Kind::NodeSettings, id: id.0 };
        let body = self.view.registers().get(&key).and_then(|record| record.body.as_deref());
        let mut spec = body
            .and_then(|body| serde_json::from_slice::<serde_json::Value>(body).ok())
            .filter(serde_json::Value::is_object)
            .unwrap_or_else(|| serde_json::json!({ "Role": "manager" }));
        spec["Availability"] = to.into();
        self.draft(key.kind, key.id, serde_json::to_vec(&spec).ok(), now).ok().flatten()
    }

    fn look_at_hosts(&mut self, body: &Body, now: Now) -> Seen {
        let leaves = |known: &Known| {
            let entry = body.hosts.get(&known.name());
            entry.is_some_and(|entry| entry.stage != Stage::Wanted)
        };
        let long_down = |known: &Known| {
            known.state == MemberState::Down && now.at.since(known.since) >= GIVEN_UP
        };
        let belong = self.view.members().iter().filter(|(_, known)| known.belongs());
        let here: Vec<(NodeId, &Known)> =
            belong.filter(|(_, known)| !leaves(known) && !long_down(known)).collect();
        let wanted = body.hosts.iter().filter(|(_, entry)| entry.stage == Stage::Wanted);
        let coming = wanted.filter(|(name, _)| self.member_named(name).is_none()).count();
        let all_well = here.iter().all(|(_, known)| known.state == MemberState::Alive);
        let heard = &self.keeping.heard;
        let fresh = |id: &NodeId| {
            let (at, used) = heard.get(id)?;
            (now.at.since(*at) <= FRESH).then_some(*used)
        };
        let said: Vec<u64> = here.iter().filter_map(|(id, _)| fresh(id)).collect();
        let capacity = |known: &Known| known.profile.as_ref().map_or(0, |p| p.capacity.cpu_milli);
        let whole = here.iter().map(|(_, known)| capacity(known)).sum();
        // Those that say nothing use what the others do.
        let used = said.iter().sum::<u64>() * here.len() as u64 / said.len().max(1) as u64;
        Seen {
            here: here.len(),
            coming,
            room: self.keeping.room,
            used: (said.len() * 2 > here.len()).then_some((used, whole)),
            calm: all_well
                && body.hosts.values().all(|entry| entry.stage == Stage::Wanted)
                && now.at.since(self.view.members_turned()) >= QUIET,
        }
    }

    fn ask_for_room(&mut self, pool: &Pool, body: &Body, seen: &Seen, now: Now) {
        self.keeping.asked += 1;
        let like = pool.like.as_ref().and_then(|name| self.member_named(name));
        // The youngest first. Whoever keeps does not send itself away.
        let mut joined: Vec<(u64, NodeId)> = Vec::new();
        if seen.calm && seen.here > pool.least {
            let wanted = body.hosts.iter().filter(|(_, entry)| entry.stage == Stage::Wanted);
            joined.extend(wanted.filter_map(|(name, entry)| {
                let (id, known) = self.member_named(name)?;
                let goes = known.settings.availability == Availability::Active && id != self.me;
                goes.then_some((now.wall.0.saturating_sub(entry.since_ms), id))
            }));
            joined.sort_unstable();
        }
        self.out.push(Effect::LookForRoom(Question {
            number: self.keeping.asked,
            coming: seen.coming,
            most: pool.most.saturating_sub(seen.here + seen.coming),
            like: like.map(|(id, _)| id),
            may_go: joined.into_iter().map(|(_, id)| id).collect(),
        }));
    }

    /// What foresight says to the latest question.
    pub(crate) fn room_found(&mut self, room: Room) {
        if room.number == self.keeping.asked {
            self.keeping.room = room;
        }
    }

    fn carry_out(&mut self, want: Want, body: &mut Body, now: Now) -> Vec<Record> {
        match want {
            Want::More { mut hosts, why } => {
                let mut records = Vec::new();
                // One that is about to leave is here already.
                let leaving = body.hosts.iter().filter(|(_, entry)| entry.stage == Stage::Leaving);
                let leaving: Vec<String> = leaving.map(|(name, _)| name.clone()).collect();
                for name in leaving.into_iter().take(hosts) {
                    let Some((id, _)) = self.member_named(&name) else { continue };
                    records.extend(self.set_availability(id, "active", now));
                    body.set(&name, Stage::Wanted, why.clone(), now.wall);
                    hosts -= 1;
                }
                for _ in 0..hosts {
                    body.set(&self.new_name(), Stage::Wanted, why.clone(), now.wall);
                }
                records
            }
            Want::Fewer { host, why } => {
                let Some(known) = self.view.members().get(host) else { return Vec::new() };
                body.set(&known.name(), Stage::Leaving, why, now.wall);
                self.set_availability(host, "drain", now).into_iter().collect()
            }
        }
    }

    fn new_name(&mut self) -> String {
        const LETTERS: &[u8] = b"abcdefghijkmnpqrstuvwxyz23456789";
        let letters = (0..8).map(|_| char::from(LETTERS[self.rng.random_range(0..LETTERS.len())]));
        PREFIX.chars().chain(letters).collect()
    }

    fn only_say(&mut self, want: &Want) {
        let text = match want {
            Want::More { hosts: 1, why } => format!("one more host would be ordered: {why}"),
            Want::More { hosts, why } => format!("{hosts} more hosts would be ordered: {why}"),
            Want::Fewer { host, why } => {
                format!("{} would be given back: {why}", self.node_name(*host))
            }
        };
        if self.keeping.said.as_ref() != Some(&text) {
            self.keeping.said = Some(text.clone());
            self.out.push(Effect::Notice(Notice::Warning { text }));
        }
    }

    /// Asks what the replicas here use.
    fn measure_host(&mut self) {
        let runs = self.tasks.slots().values().filter_map(|held| held.run.as_ref());
        let ready = runs.filter(|run| run.is_ready());
        let task = |run: &crate::tasks::own_slot::Run| {
            (run.id(), run.status.container.clone(), run.status.pid)
        };
        let tasks = ready.map(task).collect();
        self.out.push(Effect::Measure(ToMeasure { host: true, tasks, ..ToMeasure::default() }));
    }

    pub(crate) fn host_measured(&mut self, measured: &Measured, now: Now) {
        let before = std::mem::take(&mut self.keeping.used);
        let mut sum = 0;
        for (task, total) in &measured.used {
            let grown = before
                .get(task)
                .and_then(|(at, before)| crate::scale::rate(*before, *total, now.at.since(*at)));
            // Microseconds in a second are thousandths of a thousandth.
            sum += grown.unwrap_or(0) / 1_000;
            self.keeping.used.insert(*task, (now.at, *total));
        }
        match self.keeper() {
            Some(keeper) if keeper == self.me => self.host_uses(self.me, sum, now),
            Some(keeper) => self.send(keeper, Message::HostLoad(sum)),
            None => {}
        }
    }

    pub(crate) fn host_uses(&mut self, host: NodeId, milli: u64, now: Now) {
        self.keeping.heard.retain(|_, (at, _)| now.at.since(*at) <= FRESH);
        self.keeping.heard.insert(host, (now.at, milli));
    }

    /// What came of a call of the operator's program.
    pub(crate) fn hosts_called(&mut self, called: Called, now: Now) -> Outcome {
        let mut body = Body::read(self.view.registers());
        if called.trouble.is_none() {
            self.keeping.called = called.lists;
        }
        if body.trouble == called.trouble {
            return Ok((Vec::new(), done()));
        }
        body.trouble = called.trouble;
        Ok((self.hosts_record(&body, now).into_iter().collect(), done()))
    }

    /// Every node tells of what has changed, for its own readers.
    pub(crate) fn hosts_changed(&mut self) {
        let (before, after) = (&self.keeping.told, Body::read(self.view.registers()));
        let mut notices = Vec::new();
        for (name, entry) in &after.hosts {
            let old = before.hosts.get(name).map(|entry| entry.stage);
            let what = match (old, entry.stage) {
                (old, new) if old == Some(new) => continue,
                (None | Some(Stage::Gone), Stage::Wanted) => HostChange::Ordered,
                (_, Stage::Wanted) => HostChange::Stays,
                (_, Stage::Leaving) => HostChange::Leaves,
                (_, Stage::Gone) => HostChange::Gone,
            };
            notices.push(Notice::Host { name: name.clone(), what, why: entry.why.clone() });
        }
        if before.trouble != after.trouble {
            let say = |why: &String| format!("hosts cannot be ordered: {why}. It is tried again");
            let texts = after.trouble.iter().map(say).collect();
            notices.push(Notice::Trouble { about: "the program that orders hosts".into(), texts });
        }
        self.keeping.told = after;
        self.out.extend(notices.into_iter().map(Effect::Notice));
    }

    /// How it stands with ordering hosts, for operators.
    pub fn ordered_hosts(&self) -> HostsInfo {
        let body = Body::read(self.view.registers());
        let keeper = self.keeper();
        let known = keeper.and_then(|id| self.view.members().get(id));
        let label = known.and_then(|known| known.profile.as_ref()?.labels.get(LABEL).cloned());
        let view = |(name, entry): (&String, &stored::Entry)| OrderedInfo {
            name: name.clone(),
            state: match entry.stage {
                Stage::Wanted if self.member_named(name).is_some() => "here",
                Stage::Wanted => "ordered",
                Stage::Leaving => "leaving",
                Stage::Gone => "gone",
            },
            since: Wall(entry.since_ms),
            why: entry.why.clone(),
        };
        let hosts = body.hosts.iter().map(view).collect();
        HostsInfo { keeper, range: label, hosts, trouble: body.trouble }
    }
}
