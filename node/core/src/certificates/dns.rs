//! Manages the TXT records of DNS-01 challenges: presents them, waits for their propagation, and cleans them up.
//!
//! Each TXT record has a register of its own, which is written before the hook is called and deleted after the cleanup. A
//! record that no open order uses is cleaned up. That one rule covers success, failure, the removal of the route, the loss
//! of the ordering node, and an order that was overwritten after a partition.
//!
//! If the record is not seen in time, the CA is asked nevertheless: a firewall or split-horizon DNS may hide it from this
//! node alone.

use std::collections::BTreeMap;

use membership::time::{Millis, Wall};
use rand::RngExt;
use shoal_model::io::certificates::{AcmeAction, DnsResult, DnsStep, TxtRecord};
use shoal_model::spec::routes::domains::base_domain;

use crate::certificates::due::{Cause, DueAction, backoff};
use crate::certificates::stored::{
    AcmeFailure, CertificateBody, CertificateRecords, Change, TxtState, txt_key,
};
use crate::env::Env;

/// Interval between propagation checks. It also passes between the last check and validation, because an anycast name
/// server has instances that this node cannot see.
const CHECK_INTERVAL: Millis = Millis(3_000);
/// A cleanup is abandoned after this many failures, which take about a day.
const MAX_CLEANUP_TRIES: u32 = 8;

/// This node's propagation checks. They are not persisted: a successor checks again.
#[derive(Debug, Default)]
pub(super) struct DnsChallenges {
    checks: BTreeMap<TxtRecord, Check>,
}

#[derive(Debug, Default)]
struct Check {
    count: u32,
    /// The time of the next check, or of validation if the wait is over.
    next: Wall,
    /// Whether the wait for propagation has ended, because the record was found or the deadline has passed.
    is_over: bool,
    /// Why the last check did not find the record.
    problem: Option<String>,
}

impl DnsChallenges {
    /// Whether the CA may be asked to validate a name. A domain and its wildcard wait for each other, because the CA's
    /// resolver caches the values that it finds under their common TXT name.
    pub(super) fn is_ready(&self, stored: &CertificateRecords, name: &str, wall: Wall) -> bool {
        let sharing = stored.orders.keys().filter(|other| base_domain(other) == base_domain(name));
        sharing
            .filter_map(|other| stored.txt_record_of(other))
            .all(|record| self.has_propagated(record, wall))
    }

    fn has_propagated(&self, record: &TxtRecord, wall: Wall) -> bool {
        self.checks.get(record).is_some_and(|check| check.is_over && check.next <= wall)
    }

    pub(super) fn problem(&self, record: &TxtRecord) -> Option<&str> {
        self.checks.get(record)?.problem.as_deref()
    }

    /// Forgets the checks of records that have been cleaned up, or must be presented again.
    pub(super) fn prune(&mut self, stored: &CertificateRecords) {
        self.checks.retain(|record, _| stored.propagation_deadline(record).is_some());
    }

    /// Returns the next step for the names that `is_mine` accepts.
    pub(super) fn due(
        &self,
        stored: &CertificateRecords,
        is_mine: impl Fn(&str) -> bool,
        wall: Wall,
    ) -> DueAction {
        // Each entry is (step, when it is due, attempts so far, name, record). `Wall(0)` means at once.
        let mut steps = Vec::new();
        for name in stored.orders.keys().filter(|name| is_mine(name)) {
            let Some(record) = stored.txt_record_of(name) else { continue };
            if stored.propagation_deadline(record).is_none() {
                steps.push((DnsStep::Present, Wall(0), 0, name, record));
            } else if !self.has_propagated(record, wall) {
                let (at, count) =
                    self.checks.get(record).map_or((Wall(0), 0), |check| (check.next, check.count));
                steps.push((DnsStep::Check, at, count, name, record));
            }
        }
        // A record that no open order uses any more is removed from the DNS.
        for (record, state) in &stored.txt_records {
            if is_mine(&state.name) && stored.txt_record_of(&state.name) != Some(record) {
                let (at, tries) = state
                    .failure
                    .as_ref()
                    .map_or((Wall(0), 0), |failure| (failure.retry_at, failure.tries));
                steps.push((DnsStep::CleanUp, at, tries, &state.name, record));
            }
        }
        steps.sort();
        let mut due = DueAction::default();
        for (step, at, tries, name, record) in steps {
            if at > wall {
                due.wake_at(at);
            } else if due.action.is_none() {
                due.action = Some(AcmeAction::Dns {
                    step,
                    name: name.clone(),
                    record: record.clone(),
                    tries,
                });
            }
        }
        due
    }

    /// Applies the result of a step, and returns the change to the record's register.
    pub(super) fn on_result(
        &mut self,
        env: &mut Env,
        stored: &CertificateRecords,
        name: String,
        record: TxtRecord,
        result: DnsResult,
        wall: Wall,
    ) -> Option<Change> {
        let state = match result {
            DnsResult::Presented { timeout } => {
                self.checks.remove(&record);
                TxtState {
                    name,
                    deadline: Some(Wall(wall.0.saturating_add(timeout.0))),
                    failure: None,
                }
            }
            DnsResult::Checked { problem } => {
                let is_late = stored.propagation_deadline(&record)? <= wall;
                if is_late && let Some(problem) = &problem {
                    env.warn(format!(
                        "asking the CA to validate {name} although {problem}. If this host sees a private copy of the zone, set --acme-dns-resolvers"
                    ));
                }
                let check = self.checks.entry(record).or_default();
                *check = Check {
                    count: check.count.saturating_add(1),
                    next: Wall(wall.0 + CHECK_INTERVAL.0),
                    is_over: is_late || problem.is_none(),
                    problem,
                };
                return None;
            }
            DnsResult::CleanedUp => return Some(Change::Delete(txt_key(&record))),
            DnsResult::CleanupFailed { reason } => {
                let previous = stored.txt_records.get(&record)?.failure.as_ref();
                let tries = previous.map_or(1, |failure| failure.tries.saturating_add(1));
                if tries >= MAX_CLEANUP_TRIES {
                    env.warn(format!(
                        "cannot remove {record} (tried {tries} times): {reason}. Remove it by hand"
                    ));
                    return Some(Change::Delete(txt_key(&record)));
                }
                let retry_at =
                    Wall(wall.0 + backoff(tries, Cause::Unknown, None, env.rng.random()).0);
                TxtState {
                    name,
                    deadline: None,
                    failure: Some(AcmeFailure::new(tries, reason, retry_at)),
                }
            }
        };
        Some(Change::Write(CertificateBody::TxtRecord { record, state }))
    }
}
