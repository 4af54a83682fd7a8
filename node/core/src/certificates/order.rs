//! Drives the orders of this node's names, and requests validation once the challenge response is in place.
//!
//! If the node fails, the next one by hash resumes the order from the records. No action starts while membership is
//! changing, because two nodes could order the same certificate.
//!
//! The CA is asked to validate only when every live member has the challenge response, because it may contact any of
//! them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::id::NodeId;
use membership::member::MemberState;
use membership::message::Message;
use membership::record::{Key, Record};
use membership::time::{Instant, Millis, Now, Wall};
use membership::wire;
use rand::RngExt;
use shoal_model::io::Effect;
use shoal_model::io::certificates::{
    AcmeAction, AcmeEvent, AcmeOrder, Certificates, Challenge, LABEL,
};
use shoal_model::io::command::{Outcome, done, invalid};
use shoal_model::spec::routes::domains::is_wildcard;

use crate::certificates::dns::DnsChallenges;
use crate::certificates::due::{CaHints, Cause, RenewalWindow, backoff, due};
use crate::certificates::names::{
    Orderers, RequestedNames, excluded_from_wildcards, provided_certificates, served_certificates,
};
use crate::certificates::status::failure_warning;
use crate::certificates::stored::{
    AcmeFailure, CertificateBody, CertificateRecords, Change, StoredOrder, TxtState,
    certificate_key, order_key,
};
use crate::env::Env;
use crate::peers::state::Peers;
use crate::records::Records;
use crate::records::queue::{RecordName, name_of};
use crate::view::View;

/// Interval for resending a challenge response to members that have not confirmed it. After `CONFIRM_TIMEOUT` the order
/// proceeds without them, since the CA may contact another node.
const RESEND_INTERVAL: Millis = Millis(500);
const CONFIRM_TIMEOUT: Millis = Millis(10_000);
/// An order that the CA is still processing after this long counts as failed.
const ORDER_TIMEOUT: Millis = Millis(86_400_000);
/// Bounds on the interval for polling the renewal window, regardless of the CA's hint.
const MIN_POLL_INTERVAL: Millis = Millis(60_000);
const MAX_POLL_INTERVAL: Millis = Millis(86_400_000);
/// Upper bound on a timer, because the wall clock may be adjusted in the meantime.
const MAX_SLEEP: Millis = Millis(600_000);

/// In-memory certificate state. It is cheap to rebuild after a restart.
#[derive(Debug)]
pub(crate) struct CertificateState {
    /// Whether an input may have changed since the last `advance`.
    stale: bool,
    wake: Option<Instant>,
    stored: CertificateRecords,
    hints: CaHints,
    dns: DnsChallenges,
    last_emitted: Arc<Certificates>,
    /// Replication progress of the challenge responses of this node's orders, by name.
    pushes: BTreeMap<String, ChallengePush>,
}

#[derive(Debug)]
struct ChallengePush {
    /// The version of the order's record that is being pushed. Confirmations of other versions do not count.
    record: RecordName,
    /// The members that have stored it.
    confirmed: BTreeSet<NodeId>,
    since: Instant,
    resend_at: Instant,
}

impl Default for CertificateState {
    fn default() -> Self {
        Self {
            stale: true,
            wake: None,
            stored: CertificateRecords::default(),
            hints: CaHints::default(),
            dns: DnsChallenges::default(),
            last_emitted: Arc::default(),
            pushes: BTreeMap::new(),
        }
    }
}

impl CertificateState {
    /// Notes that a peer has persisted these records.
    pub(crate) fn confirmed(&mut self, from: NodeId, names: &[RecordName]) {
        for push in self.pushes.values_mut().filter(|push| names.contains(&push.record)) {
            self.stale |= push.confirmed.insert(from);
        }
    }

    /// Marks the state as stale because one of its inputs may have changed.
    pub(crate) fn note_change(&mut self) {
        self.stale = true;
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.wake
    }

    /// Reconciles served certificates, challenge responses and orders with the requested names.
    pub(crate) fn advance(&mut self, env: &mut Env, peers: &Peers, store: &mut Records, now: Now) {
        let is_due = self.wake.is_some_and(|at| at <= now.at);
        if env.view.is_shared_in_simulation() || !(self.stale || is_due) {
            return;
        }
        // No action starts during the initial sync, so the state stays stale until that has ended.
        self.stale = peers.in_initial_sync();
        self.wake = None;
        self.stored = CertificateRecords::read(env.view.registers());
        self.dns.prune(&self.stored);
        let action = self.next_acme_action(env, peers, store, now);
        let stored = &self.stored;
        let orders = stored.orders.values().filter_map(|progress| progress.value.as_ref());
        // The CA does not always issue a challenge.
        let orders = orders.filter(|order| !order.token.is_empty());
        let answers = orders.map(|order| (order.token.clone(), order.answer.clone()));
        let provided = provided_certificates(&env.view);
        let certificates = Certificates {
            issued: served_certificates(&env.view, stored),
            excluded_from_wildcards: if stored.has_wildcard()
                || provided.keys().any(|name| is_wildcard(name))
            {
                excluded_from_wildcards(&env.view)
            } else {
                BTreeSet::new()
            },
            provided,
            answers: answers.collect(),
            action,
        };
        if certificates != *self.last_emitted {
            self.last_emitted = Arc::new(certificates);
            env.out.push(Effect::Certificates(Arc::clone(&self.last_emitted)));
        }
    }

    fn wake_at(&mut self, at: Instant) {
        self.wake = Some(self.wake.map_or(at, |wake| wake.min(at)));
    }

    /// Returns this node's next request to the CA or to the DNS hook, if one is due. A node whose profile names no CA
    /// never has one.
    fn next_acme_action(
        &mut self,
        env: &mut Env,
        peers: &Peers,
        store: &mut Records,
        now: Now,
    ) -> Option<AcmeAction> {
        let directory = peers.profile().labels.get(LABEL)?.clone();
        if peers.in_initial_sync() || peers.is_leaving() {
            return None;
        }
        // Names are assigned by a hash over the live members. Until all agree on those, two nodes could order one name.
        let stable_at = env.view.member_state_changed_at() + env.settings.takeover_delay * 2;
        if now.at < stable_at {
            self.wake_at(stable_at);
            return None;
        }
        let orderers = Orderers::of(&env.view);
        let requested = RequestedNames::of(&env.view, &orderers, &self.stored).ordered;
        let mine: BTreeMap<&str, Challenge> = requested
            .iter()
            .filter(|name| orderers.for_name(name) == Some(env.me))
            .map(|name| (name.as_str(), orderers.challenge(name)))
            .collect();
        let registers = !requested.is_empty() && orderers.for_account(&directory) == Some(env.me);
        // An order whose DNS hook is gone is replaced by one with HTTP-01.
        for (name, progress) in &mut self.stored.orders {
            if orderers.challenge(name) == Challenge::Http {
                progress.value.take_if(|order| order.txt_record.is_some());
            }
        }
        let dns = self.dns.due(
            &self.stored,
            |name| orderers.for_txt_record(name) == Some(env.me),
            now.wall,
        );
        self.drop_unrequested_certificates(env, peers, store, &requested, now);
        self.push_challenges(env, &mine, now);
        let ready = |name: &str, order: &AcmeOrder| match &order.txt_record {
            Some(_) => self.dns.is_ready(&self.stored, name, now.wall),
            None => self.is_challenge_replicated(env, name, now.at),
        };
        let due = due(&self.stored, &directory, &mine, registers, &self.hints, now.wall, ready);
        for next in due.next.into_iter().chain(dns.next) {
            self.wake_at(now.at + next.since(now.wall).min(MAX_SLEEP));
        }
        due.action.or(dns.action)
    }

    /// Sends the challenge responses of this node's orders to every live member until each has confirmed them.
    fn push_challenges(&mut self, env: &mut Env, mine: &BTreeMap<&str, Challenge>, now: Now) {
        let others: Vec<NodeId> = env.view.members().other_live(env.me).collect();
        // The record of a name's open HTTP-01 order, which contains the challenge response.
        let begun = |name: &str| {
            let progress = self.stored.orders.get(name)?;
            progress.value.as_ref().filter(|order| order.txt_record.is_none())?;
            env.view.registers().get(&order_key(name)).cloned()
        };
        let records: BTreeMap<String, Record> =
            mine.keys().filter_map(|name| Some(((*name).to_owned(), begun(name)?))).collect();
        self.pushes.retain(|name, _| records.contains_key(name));
        for (name, record) in records {
            let fresh = || ChallengePush {
                record: name_of(&record),
                confirmed: BTreeSet::new(),
                since: now.at,
                resend_at: now.at,
            };
            let push = self.pushes.entry(name).or_insert_with(fresh);
            if push.record != name_of(&record) {
                *push = fresh();
            }
            let missing: Vec<NodeId> =
                others.iter().copied().filter(|id| !push.confirmed.contains(id)).collect();
            if missing.is_empty() || now.at.since(push.since) >= CONFIRM_TIMEOUT {
                continue;
            }
            let resend = now.at >= push.resend_at;
            if resend {
                push.resend_at = now.at + RESEND_INTERVAL;
            }
            let retry_at = push.resend_at;
            self.wake_at(retry_at);
            for peer in missing.into_iter().filter(|_| resend) {
                let records = vec![record.clone()];
                env.send(peer, Message::Records { records, confirm: true });
            }
        }
    }

    /// Whether every live member can answer the CA's HTTP-01 request, or the wait for that has timed out.
    fn is_challenge_replicated(&self, env: &Env, name: &str, at: Instant) -> bool {
        self.pushes.get(name).is_some_and(|push| {
            let mut others = env.view.members().other_live(env.me);
            others.all(|id| push.confirmed.contains(&id)) || at.since(push.since) >= CONFIRM_TIMEOUT
        })
    }

    /// Deletes the orders, stored errors and expired certificates of names that are no longer requested.
    fn drop_unrequested_certificates(
        &mut self,
        env: &Env,
        peers: &Peers,
        store: &mut Records,
        requested: &BTreeSet<String>,
        now: Now,
    ) {
        let stored = &self.stored;
        let orders = stored.orders.keys().map(|name| (name, order_key(name)));
        let expired = stored.issued.iter().filter(|(_, issued)| issued.until <= now.wall);
        let expired = expired.map(|(name, _)| (name, certificate_key(name)));
        let unused = orders.chain(expired).filter(|(name, _)| !requested.contains(*name));
        let orderers = Orderers::of(&env.view);
        let mine = unused.filter(|(name, _)| orderers.for_name(name) == Some(env.me));
        let keys: Vec<Key> = mine.map(|(_, key)| key).collect();
        if !keys.is_empty() && store.busy() {
            // A write in progress may affect these keys.
            self.wake_at(now.at + RESEND_INTERVAL);
            return;
        }
        for key in keys {
            if let Ok(Some(record)) = store.draft(env, peers, key.kind, key.id, None, now) {
                store.push_own(vec![record]);
            }
        }
    }

    /// Converts the result of an ACME action into records.
    pub(crate) fn on_acme_event(
        &mut self,
        env: &mut Env,
        peers: &Peers,
        store: &mut Records,
        event: AcmeEvent,
        now: Now,
    ) -> Outcome {
        let mut records = Vec::new();
        let Some(event) = self.take_renewal_times(&env.view, peers, event, now) else {
            return Ok((records, done()));
        };
        for change in self.changes_for(env, event, now.wall) {
            let (key, bytes) = match change {
                Change::Delete(key) => (key, None),
                Change::Write(body) => {
                    if let Some(text) = failure_warning(&env.view, &body, now.wall) {
                        env.warn(text);
                    }
                    (
                        body.key(),
                        Some(wire::encode(&body).map_err(|error| invalid(error.to_string()))?),
                    )
                }
            };
            records.extend(store.draft(env, peers, key.kind, key.id, bytes, now)?);
        }
        Ok((records, done()))
    }

    /// Returns the records to write and to delete for the result of an action.
    fn changes_for(&mut self, env: &mut Env, event: AcmeEvent, wall: Wall) -> Vec<Change> {
        let stored = CertificateRecords::read(env.view.registers());
        let mut changes = Vec::new();
        let body = match event {
            AcmeEvent::Processing { .. } | AcmeEvent::Renewal { .. } => return changes,
            AcmeEvent::Dns { name, record, result } => {
                self.stale = true;
                return Vec::from_iter(
                    self.dns.on_result(env, &stored, name, record, result, wall),
                );
            }
            AcmeEvent::Registered { directory, account } => {
                if stored.accounts.get(&directory).is_some_and(|account| account.value.is_some()) {
                    // Keep the first account: orders may already refer to it.
                    return changes;
                }
                let credentials = Some(account.bytes().to_vec());
                CertificateBody::Account { directory, credentials, failure: None }
            }
            AcmeEvent::Opened { name, order: opened } => {
                let failure = stored.orders.get(&name).and_then(|order| order.failure.clone());
                let order = StoredOrder::from(&opened);
                if let Some(record) = opened.txt_record {
                    let state = TxtState { name: name.clone(), deadline: None, failure: None };
                    changes.push(Change::Write(CertificateBody::TxtRecord {
                        record: record.clone(),
                        state,
                    }));
                    CertificateBody::DnsOrder { name, order, record, failure }
                } else {
                    CertificateBody::Order { name, order: Some(order), failure }
                }
            }
            AcmeEvent::Issued { name, issued } => {
                if stored.orders.contains_key(&name) {
                    changes.push(Change::Delete(order_key(&name)));
                }
                let key = issued.key.bytes().to_vec();
                let (directory, chain) = (issued.directory, issued.chain);
                let (from, until) = (issued.from, issued.until);
                CertificateBody::Certificate { name, directory, chain, key, from, until }
            }
            // Without a name, it is the creation of the account that has failed.
            AcmeEvent::Failed { directory, name, mut reason, wait } => {
                let record = name.as_ref().and_then(|name| stored.txt_record_of(name));
                if let Some(problem) = record.and_then(|record| self.dns.problem(record)) {
                    reason = format!("{reason}; after --acme-dns-timeout, {problem}");
                }
                let tries = match &name {
                    Some(name) => stored.orders.get(name).map_or(0, |order| order.tries()),
                    None => stored.accounts.get(&directory).map_or(0, |account| account.tries()),
                };
                let tries = tries.saturating_add(1);
                let cause =
                    name.as_ref().map_or(Cause::Unknown, |name| find_cause(&env.view, name));
                let retry_at = Wall(wall.0 + backoff(tries, cause, wait, env.rng.random()).0);
                let failure = Some(AcmeFailure::new(tries, reason, retry_at));
                match name {
                    Some(name) => CertificateBody::Order { name, order: None, failure },
                    None => CertificateBody::Account { directory, credentials: None, failure },
                }
            }
        };
        changes.push(Change::Write(body));
        changes
    }

    /// Consumes the CA's timing hints, which are local to this node, and returns any other event. An order that has
    /// timed out is returned as a failure.
    fn take_renewal_times(
        &mut self,
        view: &View,
        peers: &Peers,
        event: AcmeEvent,
        now: Now,
    ) -> Option<AcmeEvent> {
        match event {
            AcmeEvent::Processing { name, order, wait } => {
                let record = view.registers().get(&order_key(&name));
                let since = record.map_or(now.wall, |record| Wall(record.stamp.ms));
                if now.wall.since(since) >= ORDER_TIMEOUT {
                    let directory = peers.profile().labels.get(LABEL).cloned().unwrap_or_default();
                    let reason = "the CA did not complete the order within a day".to_owned();
                    return Some(AcmeEvent::Failed {
                        directory,
                        name: Some(name),
                        reason,
                        wait: None,
                    });
                }
                let retry_at = Wall(now.wall.0.saturating_add(wait.0));
                self.hints.unfinished.insert(name, (order.url, retry_at));
            }
            AcmeEvent::Renewal { name, until, window: between, wait } => {
                let wait = wait.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
                let retry_at = Wall(now.wall.0.saturating_add(wait.0));
                self.hints
                    .renewals
                    .insert(name, RenewalWindow { until, window: between, retry_at });
            }
            other => return Some(other),
        }
        // Drop the hints for names that are no longer requested.
        let requested = RequestedNames::of(view, &Orderers::of(view), &self.stored).ordered;
        self.hints.unfinished.retain(|name, _| requested.contains(name));
        self.hints.renewals.retain(|name, _| requested.contains(name));
        self.stale = true;
        None
    }
}

/// Guesses why the order of a name has failed. A node does not know at which hosts the name points, so any member counts.
fn find_cause(view: &View, name: &str) -> Cause {
    let mut members = view.members().iter().map(|(_, member)| member);
    if Orderers::of(view).challenge(name) == Challenge::Http
        && members.any(|member| member.is_member() && member.state == MemberState::Down)
    {
        Cause::HostDown
    } else {
        Cause::Unknown
    }
}
