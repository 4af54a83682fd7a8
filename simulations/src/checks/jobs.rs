//! A slot of a job or of a one-shot service that has ended is not run again, as long as one node lives that has it on its
//! disk.
//!
//! Who can talk to such a node is given the time that it takes to ask; who has it on its own disk is not. While a member
//! has a clone nothing is asked: the copy claims in the member's name what the member knows as ended.

use std::collections::BTreeMap;

use membership::record::Key;
use node::slot::{Place, TemplateId};

use super::{Check, Found, Truth};
use crate::links::HostIx;
use crate::seen::{Seen, Stored};
use crate::time::{At, Span};
use crate::world::tell::ShortPlace;

/// How long records may take to everybody who can be talked to: pushes may be lost, and the comparison
/// that finds it out goes to one peer at a time.
const NEWS: Span = Span::secs(15);
/// After a fault verdicts, moods and clocks need longer to come to rest than records.
const LONG: Span = Span::secs(90);
/// From the disk to what the node goes by.
const OWN_NEWS: Span = Span::secs(1);

#[derive(Debug, Default)]
pub(super) struct Jobs {
    /// On which disks it stands that a slot has ended, and since when.
    recorded: BTreeMap<(Place, TemplateId), BTreeMap<HostIx, At>>,
    /// What each record says of that: a later one may take it back, when the work is wanted anew.
    said: BTreeMap<(HostIx, Key), Vec<(Place, TemplateId)>>,
    /// Hosts whose loop is late with all that it hears: how many reasons there are for it, and since when.
    late: BTreeMap<HostIx, (u32, At)>,
}

impl Jobs {
    fn written(&mut self, at: At, host: HostIx, record: &Stored) {
        let key = (host, record.name.0);
        let before = self.said.remove(&key).unwrap_or_default();
        for end in before.iter().filter(|end| !record.ended.contains(end)) {
            if let Some(disks) = self.recorded.get_mut(end) {
                disks.remove(&host);
            }
        }
        for end in &record.ended {
            self.recorded.entry(*end).or_default().entry(host).or_insert(at);
        }
        if !record.ended.is_empty() {
            self.said.insert(key, record.ended.clone());
        }
    }

    /// In a cluster to which nothing has happened for long, nobody begins what another one is at. (What is only restarted
    /// on failure may serve for ever: it is moved like all that does, the new task first.)
    fn beside_another(
        &self,
        at: At,
        (host, place, template): (HostIx, Place, TemplateId),
        truth: &Truth,
        found: &mut Found,
    ) {
        let is_job = self.recorded.keys().any(|(other, _)| other.service == place.service);
        if !is_job || at.since(truth.disturbed.max(truth.parts_since)) <= LONG {
            return;
        }
        let mut others = truth
            .tasks
            .values()
            .filter(|task| task.place == place && task.template == Some(template) && task.running);
        if let Some(other) = others.find(|task| task.host != host) {
            let text = format!("{host} starts {} beside {}", ShortPlace(place), other.host);
            found.push(at, "jobs", text);
        }
    }
}

impl Check for Jobs {
    fn see(&mut self, at: At, seen: &Seen, truth: &Truth, found: &mut Found) {
        match seen {
            Seen::Written { host, records } => {
                records.iter().for_each(|record| self.written(at, *host, record));
            }
            Seen::DiskLost { host } => {
                self.said.retain(|(of, _), _| of != host);
                self.recorded.values_mut().for_each(|disks| _ = disks.remove(host));
            }
            Seen::Strained { host, strained } => {
                let (reasons, since) = self.late.entry(*host).or_default();
                *reasons = if *strained { *reasons + 1 } else { reasons.saturating_sub(1) };
                *since = at;
            }
            Seen::Start { host, place, template, view, .. } => {
                let late = self.late.get(host);
                if late.is_some_and(|(reasons, since)| *reasons > 0 || at.since(*since) <= NEWS)
                    || truth.any_clone(at)
                {
                    return;
                }
                if view.as_ref().is_some_and(|view| view.once) {
                    self.beside_another(at, (*host, *place, *template), truth, found);
                }
                let Some(disks) = self.recorded.get(&(*place, *template)) else { return };
                let part = truth.part.get(host);
                let calm = at.since(truth.disturbed.max(truth.parts_since)) > NEWS;
                let knew = disks.iter().find(|(other, since)| {
                    let lives = truth.processes.contains_key(other);
                    let together =
                        lives && calm && part.is_some_and(|p| truth.part.get(other) == Some(p));
                    let own = *other == host && at.since(**since) > OWN_NEWS;
                    own || (together && at.since(**since) > NEWS)
                });
                if let Some((other, since)) = knew {
                    let text = format!(
                        "{host} starts {} again, which {other} has had on its disk as ended for {}",
                        ShortPlace(*place),
                        at.since(*since)
                    );
                    found.push(at, "jobs", text);
                }
            }
            _ => {}
        }
    }
}
