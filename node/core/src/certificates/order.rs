//! Assigns each name to one node, which requests validation once every member can answer the challenge.
//!
//! The node is chosen by hashing the name over the members that carry the ACME label. If it fails, the next one resumes
//! the order from the records. No action starts while membership is changing, because two nodes could order the same
//! certificate.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::id::{NodeId, ServiceId};
use membership::member::MemberState;
use membership::message::Message;
use membership::record::{Key, Record};
use membership::time::{Instant, Millis, Now, Wall};
use membership::wire;
use rand::RngExt;
use shoal_model::io::Effect;
use shoal_model::io::certificates::{
    AcmeAction, AcmeEvent, AcmeOrder, CertificateInfo, Certificates, LABEL, is_near_expiry,
};
use shoal_model::io::command::{Outcome, done, invalid};
use shoal_model::spec::document::StoredContent;

use crate::certificates::due::{CaHints, RenewalWindow, backoff, due};
use crate::certificates::stored::{
    AcmeFailure, CertificateBody, CertificateRecords, account_key, certificate_key, order_key,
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
/// Maximum length of a stored error message, in bytes.
const MAX_ERROR_BYTES: usize = 1_000;
/// Upper bound on a timer, because the wall clock may be adjusted in the meantime.
const MAX_SLEEP: Millis = Millis(600_000);

/// In-memory certificate state. It is cheap to rebuild after a restart.
#[derive(Debug)]
pub(crate) struct CertificateState {
    stale: bool,
    wake: Option<Instant>,
    stored: CertificateRecords,
    hints: CaHints,
    last_emitted: Arc<Certificates>,
    /// Replication progress of the challenge responses of this node's orders, by name.
    pushes: BTreeMap<String, ChallengePush>,
}

#[derive(Debug)]
struct ChallengePush {
    record: RecordName,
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
        if env.view.is_shared() || !(self.stale || is_due) {
            return;
        }
        self.stale = peers.in_initial_sync();
        self.wake = None;
        self.stored = CertificateRecords::read(env.view.registers());
        let action = self.next_acme_action(env, peers, store, now);
        let stored = &self.stored;
        let orders = stored.orders.values().filter_map(|progress| progress.value.as_ref());
        // The CA does not always issue a challenge.
        let orders = orders.filter(|order| !order.token.is_empty());
        let answers = orders.map(|order| (order.token.clone(), order.answer.clone()));
        let certificates = Certificates {
            issued: stored.issued.clone(),
            provided: provided_certificates(&env.view),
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
        let stable_at = env.view.member_state_changed_at() + env.settings.takeover_delay * 2;
        if now.at < stable_at {
            self.wake_at(stable_at);
            return None;
        }
        let requested = requested_certificate_names(&env.view);
        let mine: BTreeSet<&str> = requested
            .iter()
            .filter(|name| orderer(&env.view, order_key(name)) == Some(env.me))
            .map(String::as_str)
            .collect();
        self.drop_unrequested_certificates(env, peers, store, &requested, now);
        self.push_challenges(env, &mine, now);
        let registers =
            !requested.is_empty() && orderer(&env.view, account_key(&directory)) == Some(env.me);
        let ready = |name: &str, _: &AcmeOrder| self.is_challenge_replicated(env, name, now.at);
        let due = due(&self.stored, &directory, &mine, registers, &self.hints, now.wall, ready);
        if let Some(next) = due.next {
            self.wake_at(now.at + next.since(now.wall).min(MAX_SLEEP));
        }
        due.action
    }

    /// Sends the challenge responses of this node's orders to every live member until each has confirmed them.
    fn push_challenges(&mut self, env: &mut Env, mine: &BTreeSet<&str>, now: Now) {
        let others: Vec<NodeId> = env.view.members().other_live(env.me).collect();
        let begun = |name: &str| {
            let progress = self.stored.orders.get(name)?;
            progress.value.as_ref()?;
            env.view.registers().get(&order_key(name)).cloned()
        };
        let records: BTreeMap<String, Record> =
            mine.iter().filter_map(|name| Some(((*name).to_owned(), begun(name)?))).collect();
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
        let mine = unused.filter(|(name, _)| orderer(&env.view, order_key(name)) == Some(env.me));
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
        let stored = CertificateRecords::read(env.view.registers());
        let mut records = Vec::new();
        let Some(event) = self.take_renewal_times(&env.view, peers, event, now) else {
            return Ok((records, done()));
        };
        let body = match event {
            AcmeEvent::Processing { .. } | AcmeEvent::Renewal { .. } => {
                return Ok((records, done()));
            }
            AcmeEvent::Registered { directory, account } => {
                if stored.accounts.get(&directory).is_some_and(|account| account.value.is_some()) {
                    // Keep the first account: orders may already refer to it.
                    return Ok((records, done()));
                }
                let credentials = Some(account.bytes().to_vec());
                CertificateBody::Account { directory, credentials, failure: None }
            }
            AcmeEvent::Opened { name, order } => {
                let failure = stored.orders.get(&name).and_then(|order| order.failure.clone());
                CertificateBody::Order { name, order: Some((&order).into()), failure }
            }
            AcmeEvent::Issued { name, issued } => {
                let order = order_key(&name);
                if stored.orders.contains_key(&name) {
                    records.extend(store.draft(env, peers, order.kind, order.id, None, now)?);
                }
                let key = issued.key.bytes().to_vec();
                let (directory, chain) = (issued.directory, issued.chain);
                let (from, until) = (issued.from, issued.until);
                CertificateBody::Certificate { name, directory, chain, key, from, until }
            }
            AcmeEvent::Failed { directory, name, mut reason, wait } => {
                let end = (0..=MAX_ERROR_BYTES.min(reason.len()))
                    .rev()
                    .find(|end| reason.is_char_boundary(*end));
                reason.truncate(end.unwrap_or_default());
                let tries = match &name {
                    Some(name) => stored.orders.get(name).map_or(0, |order| order.tries()),
                    None => stored.accounts.get(&directory).map_or(0, |account| account.tries()),
                };
                let tries = tries.saturating_add(1);
                let retry_at = Wall(now.wall.0 + backoff(tries, wait, env.rng.random()).0);
                let failure = Some(AcmeFailure { tries, error: reason, retry_at });
                match name {
                    Some(name) => CertificateBody::Order { name, order: None, failure },
                    None => CertificateBody::Account { directory, credentials: None, failure },
                }
            }
        };
        let bytes = wire::encode(&body).map_err(|e| invalid(e.to_string()))?;
        let key = body.key();
        records.extend(store.draft(env, peers, key.kind, key.id, Some(bytes), now)?);
        if let Some(text) = failure_warning(&body, &stored, now.wall) {
            env.warn(text);
        }
        Ok((records, done()))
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
        let requested = requested_certificate_names(view);
        self.hints.unfinished.retain(|name, _| requested.contains(name));
        self.hints.renewals.retain(|name, _| requested.contains(name));
        self.stale = true;
        None
    }
}

/// Returns the names for which routes request a certificate.
fn requested_certificate_names(view: &View) -> BTreeSet<String> {
    let routed = view.attached().routed.iter().filter_map(|id| view.services().get(*id));
    let routes = routed.filter_map(|service| service.active()).flat_map(|spec| &spec.routes);
    let routes =
        routes.chain(view.documents().routing().flat_map(|(document, _)| &document.routes));
    routes.filter(|route| route.certificate).flat_map(|route| route.rule.names()).collect()
}

/// The certificates that the routes of documents name. The oldest route wins a host name.
fn provided_certificates(view: &View) -> BTreeMap<String, (String, StoredContent)> {
    let mut all = BTreeMap::new();
    for (host, name) in view.documents().routing().flat_map(|(_, routes)| &routes.certificates) {
        if let Some(document) = view.documents().get(name) {
            all.entry(host.clone()).or_insert_with(|| (name.clone(), document.content.clone()));
        }
    }
    all
}

/// Returns the member responsible for a register, or `None` if no member can order certificates.
fn orderer(view: &View, key: Key) -> Option<NodeId> {
    let capable = view.members().iter().filter(|(_, known)| {
        let profile = known.profile.as_ref();
        known.is_member()
            && matches!(known.state, MemberState::Alive | MemberState::Draining)
            && profile.is_some_and(|profile| profile.labels.contains_key(LABEL))
    });
    // Any id can be hashed, and a register's id is unique.
    placement::coordinator_for(ServiceId(key.id), capable.map(|(id, _)| id))
}

/// Returns the status of every name that has or requests a certificate.
pub(crate) fn list_certificates(view: &View, wall: Wall) -> Vec<CertificateInfo> {
    let stored = CertificateRecords::read(view.registers());
    // If no member can order, the labels are meant for a Traefik that runs alongside shoal.
    let requested = requested_certificate_names(view);
    let mut names: BTreeSet<String> =
        requested.iter().filter(|name| orderer(view, order_key(name)).is_some()).cloned().collect();
    let account = stored.accounts.values().find(|account| account.value.is_none());
    let account = account.and_then(|account| account.failure.as_ref());
    names.extend(stored.issued.keys().cloned());
    let info = |name: String| {
        let order = stored.orders.get(&name);
        let until = stored.issued.get(&name).map(|issued| issued.until);
        let failure = order.and_then(|order| order.failure.as_ref());
        let is_overdue = requested.contains(&name)
            && stored
                .issued
                .get(&name)
                .is_some_and(|issued| is_near_expiry(issued.from, issued.until, wall));
        let failure = if until.is_none() || is_overdue { failure.or(account) } else { failure };
        let error = match (failure, until) {
            (Some(failure), _) => Some(describe_failure(&name, failure, until, wall)),
            (None, Some(until)) if is_overdue => Some(format!(
                "the certificate for {name} has not been renewed, and has {} h left. Check that a member runs with --acme, and read its log",
                until.since(wall).0 / 3_600_000
            )),
            (None, _) => None,
        };
        CertificateInfo {
            until,
            orderer: orderer(view, order_key(&name)),
            in_progress: order.is_some_and(|order| order.value.is_some()),
            error,
            name,
        }
    };
    names.into_iter().map(info).collect()
}

fn failure_warning(
    body: &CertificateBody,
    stored: &CertificateRecords,
    wall: Wall,
) -> Option<String> {
    match body {
        CertificateBody::Account { directory, failure: Some(failure), .. } => {
            let retry_at = failure.retry_at.since(wall);
            Some(format!(
                "cannot create an account with the certificate authority {directory}: {}. Retrying in {} min",
                failure.error,
                minutes(retry_at)
            ))
        }
        CertificateBody::Order { name, order: None, failure: Some(failure) } => {
            let until = stored.issued.get(name).map(|issued| issued.until);
            Some(describe_failure(name, failure, until, wall))
        }
        _ => None,
    }
}

fn minutes(span: Millis) -> u64 {
    span.0.div_ceil(60_000)
}

/// Formats an order failure: the cause, the next retry, and the certificate served in the meantime.
fn describe_failure(name: &str, failure: &AcmeFailure, until: Option<Wall>, wall: Wall) -> String {
    let serves = match until {
        None => "HTTPS is unavailable for this name until then".to_owned(),
        Some(until) if until <= wall => {
            "the expired certificate is still served, and clients will reject it".to_owned()
        }
        Some(until) => {
            format!(
                "the current certificate is valid for another {} h",
                until.since(wall).0 / 3_600_000
            )
        }
    };
    format!(
        "cannot obtain a certificate for {name} (tried {} times): {}. Retrying in {} min; {serves}. The CA must be able to reach \
         port 80 over HTTP on every host that the name resolves to",
        failure.tries,
        failure.error,
        minutes(failure.retry_at.since(wall)),
    )
}
