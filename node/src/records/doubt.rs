//! Whether records that others have may be missing here. Work that is to be done once waits while they may: one of them could say
//! that it has ended.

use std::collections::BTreeMap;

use membership::record::Record;
use membership::sync;
use membership::time::{Instant, Millis, Now};

use crate::desired::completions::recorded_ends;
use crate::node::Node;
use crate::slot::{Place, TemplateId};

/// After so long without everybody's records being equal a job goes on all the same: in a busy cluster
/// they may hardly ever be.
const DOUBT_AT_MOST: Millis = Millis(15_000);

/// How long a node that has a record of a later execution than the one it knows, and nobody to ask, waits for the
/// service's own record. It must end: the later execution may have been of an edit that lost, on a host that is gone.
const BEHIND_AT_MOST: Millis = Millis(600_000);

/// Whoever has a record offers it again within this.
pub(super) const OFFERED: Millis = Millis(60_000);

/// Whether what others have recorded may not have come yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Doubt {
    pub since: Instant,
    asked: Instant,
    /// When a record came that is about a later execution of a job than this node has heard of. The one that this
    /// node knows is over, and what was recorded of that may be gone: whether a slot of it has ended cannot be told.
    pub behind: Option<Instant>,
    /// When it was over. Turns are counted from here: nodes come out of it at about one time, and those
    /// that would have been due long before must not all begin the same slot.
    pub over: Option<Instant>,
}

impl Doubt {
    pub(crate) fn at(at: Instant) -> Self {
        Self { since: at, asked: at, behind: None, over: None }
    }

    /// Anew, and for no less.
    pub(crate) fn again(self, at: Instant) -> Self {
        Self { behind: self.behind.filter(|_| self.over.is_none()), ..Self::at(at) }
    }
}

/// Slots that have ended according to records which this host could not store. The service's own record may arrive before them.
#[derive(Debug, Default)]
pub(crate) struct Unread(BTreeMap<(Place, TemplateId), Instant>);

impl Unread {
    /// The record was invalid, or the disk refused it.
    pub(crate) fn refused(&mut self, record: &Record, at: Instant) {
        self.0.retain(|_, heard| at.since(*heard) < OFFERED);
        self.0.extend(recorded_ends(record).into_iter().map(|end| (end, at)));
    }

    /// The work of this template is done there.
    pub(crate) fn tells_of(&self, place: Place, template: TemplateId, at: Instant) -> bool {
        self.0.get(&(place, template)).is_some_and(|heard| at.since(*heard) < OFFERED)
    }
}

impl Node {
    /// Members came, went or were cut off, or this node was: it asks for records that it may have missed.
    pub(crate) fn doubt_records(&mut self, now: Now) {
        self.records.doubt = self.records.doubt.again(now.at);
        if self.has_jobs() {
            self.ask_for_records();
        }
    }

    /// A record came that is about a later execution of a job than this node has heard of: whoever wrote it has the
    /// service's record that is missing here.
    pub(crate) fn missed_an_execution(&mut self, now: Now) {
        self.doubt_records(now);
        self.records.doubt.behind = Some(now.at);
    }

    fn has_jobs(&self) -> bool {
        self.view.services().iter().any(|service| service.job.is_some())
    }

    fn ask_for_records(&mut self) {
        let root = sync::start(self.view.registers());
        for peer in self.audience(None) {
            self.send(peer, membership::message::Message::Sync(root.clone()));
        }
    }

    /// Whether others may know slots to have ended of which this node has not heard.
    pub(crate) fn doubts_what_ended(&self, at: Instant) -> bool {
        if self.records.doubt.over.is_some() {
            return false;
        }
        let doubted = at.since(self.records.doubt.since);
        let mine = self.view.registers().root();
        let differs =
            |k: &crate::view::members::Known| k.health.as_ref().is_none_or(|h| h.root != mine);
        let mut others = self
            .view
            .members()
            .iter()
            .filter(|(id, k)| *id != self.me && k.state.holds_claims())
            .peekable();
        let alone = others.peek().is_none();
        let differ = others.any(|(_, k)| differs(k));
        let behind = self.is_behind(at);
        doubted < self.settings.settle
            || (differ && doubted < DOUBT_AT_MOST)
            || (behind && (differ || alone) && self.view.misses_an_execution())
    }

    /// Whether the record of a job's next execution may be missing here.
    pub(crate) fn is_behind(&self, at: Instant) -> bool {
        self.records.doubt.behind.is_some_and(|since| at.since(since) < BEHIND_AT_MOST)
    }

    /// Whether it is known here what has ended. Asks, now and then, while it is not.
    pub(crate) fn knows_what_ended(&mut self, now: Now) -> bool {
        if !self.doubts_what_ended(now.at) {
            self.records.doubt.over.get_or_insert(now.at);
            return true;
        }
        if now.at.since(self.records.doubt.asked) >= self.settings.sync_interval {
            self.records.doubt.asked = now.at;
            self.ask_for_records();
        }
        false
    }

    /// The records that are here may be of a later execution than their service's own.
    pub(crate) fn look_for_missed_executions(&mut self, now: Now) {
        if self.view.misses_an_execution() {
            self.records.doubt.behind = Some(now.at);
        }
    }
}
