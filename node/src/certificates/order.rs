//! Whose turn it is: one node sees to each name, and the authority is sent to look when everybody can answer it.
//!
//! Of the members that can order (their label says so) the hash of the name chooses one; when it goes, the next one finds
//! in the records how far it came. Nothing new is begun while members come and go: two nodes would order the same.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use membership::id::{NodeId, ServiceId};
use membership::member::MemberState;
use membership::message::Message;
use membership::record::{Key, Record};
use membership::time::{Instant, Millis, Now, Wall};
use membership::wire;
use rand::RngExt;

use crate::certificates::due::{Renewal, Told, due, pause};
use crate::certificates::stored::{
    Body, CertificateRecords, Trouble, account_key, certificate_key, order_key,
};
use crate::io::certificates::{CertificateInfo, Certificates, Errand, LABEL, News, Order};
use crate::io::command::Refused;
use crate::io::command::{Outcome, done, refused};
use crate::io::{Effect, Notice};
use crate::node::Node;
use crate::records::queue::{Batch, Origin, RecordName, name_of};

/// Members of an older version cannot read records about certificates.
const SINCE_PROTOCOL: u16 = 4;
/// An answer is offered again to those that have not confirmed it after this, and no longer waited for after that: the
/// authority may ask another node.
const OFFER_AGAIN: Millis = Millis(500);
const WAITED_FOR: Millis = Millis(10_000);
/// An authority that has not finished with an order after so long never will.
const ORDER_LASTS: Millis = Millis(86_400_000);
/// The authority is asked about renewals no more and no less often than this, whatever it says.
const ASKED_AFTER: Millis = Millis(60_000);
const ASKED_BEFORE: Millis = Millis(86_400_000);
/// The longest explanation that is kept, in bytes.
const MAX_WHY: usize = 1_000;
/// A time that is far away is looked at again in between: wall clocks are set.
const LOOK: Millis = Millis(600_000);

/// What a node remembers about certificates. Losing it costs a moment.
#[derive(Debug)]
pub(crate) struct Issuing {
    stale: bool,
    wake: Option<Instant>,
    kept: CertificateRecords,
    told: Told,
    handed: Arc<Certificates>,
    /// Who has confirmed the answers of the orders that are this node's to finish.
    spread: BTreeMap<String, Spread>,
}

#[derive(Debug)]
struct Spread {
    record: RecordName,
    confirmed: BTreeSet<NodeId>,
    since: Instant,
    offer_at: Instant,
}

impl Default for Issuing {
    fn default() -> Self {
        Self {
            stale: true,
            wake: None,
            kept: CertificateRecords::default(),
            told: Told::default(),
            handed: Arc::default(),
            spread: BTreeMap::new(),
        }
    }
}

impl Issuing {
    /// A peer has these records on its disk.
    pub(crate) fn confirmed(&mut self, from: NodeId, names: &[RecordName]) {
        for spread in self.spread.values_mut().filter(|spread| names.contains(&spread.record)) {
            self.stale |= spread.confirmed.insert(from);
        }
    }

    /// Something that this room goes by may have changed.
    pub(crate) fn note_change(&mut self) {
        self.stale = true;
    }

    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.wake
    }
}

impl Node {
    /// Brings what is served, answered and ordered in step with what is asked for.
    pub(crate) fn advance_certificates(&mut self, now: Now) {
        let is_due = self.issuing.wake.is_some_and(|at| at <= now.at);
        if self.view.is_shared() || !(self.issuing.stale || is_due) {
            return;
        }
        self.issuing.stale = self.peers.is_settling();
        self.issuing.wake = None;
        self.issuing.kept = CertificateRecords::read(self.view.registers());
        let errand = self.next_errand(now);
        let kept = &self.issuing.kept;
        let orders = kept.orders.values().filter_map(|progress| progress.got.as_ref());
        // The authority does not always ask.
        let orders = orders.filter(|order| !order.token.is_empty());
        let answers = orders.map(|order| (order.token.clone(), order.answer.clone()));
        let certificates =
            Certificates { issued: kept.issued.clone(), answers: answers.collect(), errand };
        if certificates != *self.issuing.handed {
            self.issuing.handed = Arc::new(certificates);
            self.out.push(Effect::Certificates(Arc::clone(&self.issuing.handed)));
        }
    }

    fn wake_for_certificates(&mut self, at: Instant) {
        self.issuing.wake = Some(self.issuing.wake.map_or(at, |wake| wake.min(at)));
    }

    /// The names that routes ask certificates for.
    fn asked_names(&self) -> BTreeSet<String> {
        let routed =
            self.view.attached().routed.iter().filter_map(|id| self.view.services().get(*id));
        let routes = routed.filter_map(|service| service.active()).flat_map(|spec| &spec.routes);
        routes.filter(|route| route.certificate).flat_map(|route| route.rule.names()).collect()
    }

    /// Which member sees to what a register is about; none where nobody can order.
    fn orderer(&self, key: Key) -> Option<NodeId> {
        let able = self.view.members().iter().filter(|(_, known)| {
            let profile = known.profile.as_ref();
            known.belongs()
                && matches!(known.state, MemberState::Alive | MemberState::Draining)
                && profile.is_some_and(|profile| profile.labels.contains_key(LABEL))
        });
        // Any id may be hashed; that of a register is nobody else's.
        placement::steward(ServiceId(key.id), able.map(|(id, _)| id))
    }

    fn next_errand(&mut self, now: Now) -> Option<Errand> {
        let directory = self.peers.profile().labels.get(LABEL)?.clone();
        if self.peers.is_settling() || self.peers.is_leaving() || !self.all_understand() {
            return None;
        }
        let calm = self.view.members_turned() + self.settings.stagger * 2;
        if now.at < calm {
            self.wake_for_certificates(calm);
            return None;
        }
        let asked = self.asked_names();
        let mine: BTreeSet<&str> = asked
            .iter()
            .filter(|name| self.orderer(order_key(name)) == Some(self.me))
            .map(String::as_str)
            .collect();
        self.drop_unasked(&asked, now);
        self.spread_answers(&mine, now);
        let registers = !asked.is_empty() && self.orderer(account_key(&directory)) == Some(self.me);
        let ready = |name: &str, _: &Order| self.is_spread(name, now.at);
        let Issuing { kept, told, .. } = &self.issuing;
        let due = due(kept, &directory, &mine, registers, told, now.wall, ready);
        if let Some(next) = due.next {
            self.wake_for_certificates(now.at + next.since(now.wall).min(LOOK));
        }
        due.errand
    }

    fn all_understand(&self) -> bool {
        let mut profiles = self.view.members().iter().filter(|(_, known)| known.belongs());
        profiles.all(|(_, known)| {
            known.profile.as_ref().is_none_or(|profile| profile.protocol_version >= SINCE_PROTOCOL)
        })
    }

    /// Offers the answers of this node's orders to every live member until each has confirmed them.
    fn spread_answers(&mut self, mine: &BTreeSet<&str>, now: Now) {
        let others: Vec<NodeId> = self.view.members().other_live(self.me).collect();
        let begun = |name: &str| {
            let progress = self.issuing.kept.orders.get(name)?;
            progress.got.as_ref()?;
            self.view.registers().get(&order_key(name)).cloned()
        };
        let records: BTreeMap<String, Record> =
            mine.iter().filter_map(|name| Some(((*name).to_owned(), begun(name)?))).collect();
        self.issuing.spread.retain(|name, _| records.contains_key(name));
        for (name, record) in records {
            let fresh = || Spread {
                record: name_of(&record),
                confirmed: BTreeSet::new(),
                since: now.at,
                offer_at: now.at,
            };
            let spread = self.issuing.spread.entry(name).or_insert_with(fresh);
            if spread.record != name_of(&record) {
                *spread = fresh();
            }
            let missing: Vec<NodeId> =
                others.iter().copied().filter(|id| !spread.confirmed.contains(id)).collect();
            if missing.is_empty() || now.at.since(spread.since) >= WAITED_FOR {
                continue;
            }
            let offers = now.at >= spread.offer_at;
            if offers {
                spread.offer_at = now.at + OFFER_AGAIN;
            }
            let again = spread.offer_at;
            self.wake_for_certificates(again);
            for peer in missing.into_iter().filter(|_| offers) {
                let records = vec![record.clone()];
                self.send(peer, Message::Records { records, confirm: true });
            }
        }
    }

    fn is_spread(&self, name: &str, at: Instant) -> bool {
        self.issuing.spread.get(name).is_some_and(|spread| {
            let mut others = self.view.members().other_live(self.me);
            others.all(|id| spread.confirmed.contains(&id)) || at.since(spread.since) >= WAITED_FOR
        })
    }

    /// Forgets orders, and what went wrong with them, for names that nobody asks for any more, and their certificates once
    /// they are of no use.
    fn drop_unasked(&mut self, asked: &BTreeSet<String>, now: Now) {
        let kept = &self.issuing.kept;
        let orders = kept.orders.keys().map(|name| (name, order_key(name)));
        let over = kept.issued.iter().filter(|(_, issued)| issued.until <= now.wall);
        let over = over.map(|(name, _)| (name, certificate_key(name)));
        let unasked = orders.chain(over).filter(|(name, _)| !asked.contains(*name));
        let mine = unasked.filter(|(name, _)| self.orderer(order_key(name)) == Some(self.me));
        let keys: Vec<Key> = mine.map(|(_, key)| key).collect();
        if !keys.is_empty() && self.records.busy() {
            // What is being written may be about them.
            self.wake_for_certificates(now.at + OFFER_AGAIN);
            return;
        }
        for key in keys {
            if let Ok(Some(record)) = self.draft(key.kind, key.id, None, now) {
                self.records.push(Batch { records: vec![record], origin: Origin::Own });
            }
        }
    }

    /// What came of an errand, as records.
    pub(crate) fn certificate_news(&mut self, news: News, now: Now) -> Outcome {
        let kept = CertificateRecords::read(self.view.registers());
        let mut records = Vec::new();
        let Some(news) = self.take_renewal_times(news, now) else { return Ok((records, done())) };
        let body = match news {
            News::Unfinished { .. } | News::Renewal { .. } => return Ok((records, done())),
            News::Registered { directory, account } => {
                if kept.accounts.get(&directory).is_some_and(|account| account.got.is_some()) {
                    // Orders were made with it: the first one stays.
                    return Ok((records, done()));
                }
                let credentials = Some(account.bytes().to_vec());
                Body::Account { directory, credentials, trouble: None }
            }
            News::Opened { name, order } => {
                let trouble = kept.orders.get(&name).and_then(|order| order.trouble.clone());
                Body::Order { name, order: Some((&order).into()), trouble }
            }
            News::Issued { name, issued } => {
                let order = order_key(&name);
                if kept.orders.contains_key(&name) {
                    records.extend(self.draft(order.kind, order.id, None, now)?);
                }
                let key = issued.key.bytes().to_vec();
                let (directory, chain) = (issued.directory, issued.chain);
                let (from, until) = (issued.from, issued.until);
                Body::Certificate { name, directory, chain, key, from, until }
            }
            News::Failed { directory, name, mut why, wait } => {
                let end = (0..=MAX_WHY.min(why.len())).rev().find(|end| why.is_char_boundary(*end));
                why.truncate(end.unwrap_or_default());
                let tries = match &name {
                    Some(name) => kept.orders.get(name).map_or(0, |order| order.tries()),
                    None => kept.accounts.get(&directory).map_or(0, |account| account.tries()),
                };
                let tries = tries.saturating_add(1);
                let again = Wall(now.wall.0 + pause(tries, wait, self.rng.random()).0);
                let trouble = Some(Trouble { tries, why, again });
                match name {
                    Some(name) => Body::Order { name, order: None, trouble },
                    None => Body::Account { directory, credentials: None, trouble },
                }
            }
        };
        let bytes = wire::encode(&body).map_err(|e| refused(Refused::Invalid, e.to_string()))?;
        let key = body.key();
        records.extend(self.draft(key.kind, key.id, Some(bytes), now)?);
        if let Some(text) = told(&body, &kept, now.wall) {
            self.out.push(Effect::Notice(Notice::Warning { text }));
        }
        Ok((records, done()))
    }

    /// What the authority says of times concerns this node alone. What else there is to say is left, also where the
    /// authority has had time enough.
    fn take_renewal_times(&mut self, news: News, now: Now) -> Option<News> {
        match news {
            News::Unfinished { name, order, wait } => {
                let record = self.view.registers().get(&order_key(&name));
                let since = record.map_or(now.wall, |record| Wall(record.stamp.ms));
                if now.wall.since(since) >= ORDER_LASTS {
                    let directory =
                        self.peers.profile().labels.get(LABEL).cloned().unwrap_or_default();
                    let why = "the authority has not finished with the order for a day".to_owned();
                    return Some(News::Failed { directory, name: Some(name), why, wait: None });
                }
                let again = Wall(now.wall.0.saturating_add(wait.0));
                self.issuing.told.unfinished.insert(name, (order.url, again));
            }
            News::Renewal { name, until, between, wait } => {
                let wait = wait.clamp(ASKED_AFTER, ASKED_BEFORE);
                let again = Wall(now.wall.0.saturating_add(wait.0));
                self.issuing.told.renewals.insert(name, Renewal { until, between, again });
            }
            other => return Some(other),
        }
        // What was said of names that nobody asks for any more is of no use.
        let asked = self.asked_names();
        self.issuing.told.unfinished.retain(|name, _| asked.contains(name));
        self.issuing.told.renewals.retain(|name, _| asked.contains(name));
        self.issuing.stale = true;
        None
    }

    /// How it stands with each name that has a certificate or is to get one.
    pub fn certificates(&self, wall: Wall) -> Vec<CertificateInfo> {
        let kept = CertificateRecords::read(self.view.registers());
        // Where nobody orders the labels are for a Traefik beside shoal.
        let asked = self.asked_names().into_iter();
        let mut names: BTreeSet<String> =
            asked.filter(|name| self.orderer(order_key(name)).is_some()).collect();
        let account = kept.accounts.values().find(|account| account.got.is_none());
        let account = account.and_then(|account| account.trouble.as_ref());
        names.extend(kept.issued.keys().cloned());
        let view = |name: String| {
            let order = kept.orders.get(&name);
            let until = kept.issued.get(&name).map(|issued| issued.until);
            let trouble = order.and_then(|order| order.trouble.as_ref());
            let trouble = trouble.or(account.filter(|_| until.is_none()));
            CertificateInfo {
                until,
                orders: self.orderer(order_key(&name)),
                under_way: order.is_some_and(|order| order.got.is_some()),
                trouble: trouble.map(|trouble| explained(&name, trouble, until, wall)),
                name,
            }
        };
        names.into_iter().map(view).collect()
    }
}

fn told(body: &Body, kept: &CertificateRecords, wall: Wall) -> Option<String> {
    match body {
        Body::Account { directory, trouble: Some(trouble), .. } => {
            let again = trouble.again.since(wall);
            Some(format!(
                "there is no account with the certificate authority {directory} yet: {}. It is tried again in {} min",
                trouble.why,
                minutes(again)
            ))
        }
        Body::Order { name, order: None, trouble: Some(trouble) } => {
            let until = kept.issued.get(name).map(|issued| issued.until);
            Some(explained(name, trouble, until, wall))
        }
        _ => None,
    }
}

fn minutes(span: Millis) -> u64 {
    span.0.div_ceil(60_000)
}

/// Why a name has no new certificate, what happens next, and what still serves.
fn explained(name: &str, trouble: &Trouble, until: Option<Wall>, wall: Wall) -> String {
    let serves = match until {
        None => "until then HTTPS does not work under this name".to_owned(),
        Some(until) if until <= wall => {
            "the old one has expired and is still shown to clients, who will refuse it".to_owned()
        }
        Some(until) => {
            format!("the present one serves for another {} h", until.since(wall).0 / 3_600_000)
        }
    };
    format!(
        "no new certificate for {name} (tried {} times): {}. It is tried again in {} min; {serves}. The authority has to reach \
         the name by HTTP at port 80 of every host that it leads to",
        trouble.tries,
        trouble.why,
        minutes(trouble.again.since(wall)),
    )
}
