//! A member of a group starts on all the data that it has written. It starts empty only once for each replacement, after which
//! its old data does not come back.
//!
//! The old host of a replaced member may run it until it hears of the replacement, so a volume can have several histories.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, TaskId};
use shoal_model::slot::SlotId;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;
use crate::models::volumes::{Entry, NOTHING};
use crate::world::observation::{Observation, VolumeChange};

/// In a healed cluster, the old host stops a replaced member within this time.
const PROPAGATION: Span = Span::secs(90);

#[derive(Debug, Default)]
pub(super) struct MemberData {
    volumes: BTreeMap<String, Histories>,
    /// The tasks of members. The ground truth forgets a task with its container.
    members: BTreeMap<TaskId, SlotId>,
    replacements: BTreeMap<SlotId, u32>,
    /// The writers that each host's present disk has recorded, by volume.
    known_writers: BTreeMap<HostIx, BTreeSet<(String, NodeId)>>,
    /// The hosts that have kept their volumes, but whose records have gone back in time.
    rolled_back: BTreeSet<HostIx>,
    /// Two machines have had the same volumes and the same identity.
    has_had_clone: bool,
}

#[derive(Debug, Default)]
struct Histories {
    /// The last entry of each history, in the order in which they began.
    ends: Vec<Entry>,
    /// The tasks that have written.
    writers: BTreeSet<TaskId>,
    empty_starts: u32,
    /// When a replacement first started.
    replaced_at: Option<At>,
}

/// One write of a container.
#[derive(Clone, Copy, Debug)]
struct Write<'a> {
    host: HostIx,
    volume: &'a str,
    task: TaskId,
    entry: Entry,
    after: Entry,
}

impl MemberData {
    /// Whether lost disks may have kept the host from knowing where the member's data is.
    fn may_be_unaware(&self, Write { host, volume, .. }: Write, truth: &GroundTruth) -> bool {
        let own = truth.processes.get(&host);
        let mut known = self.known_writers.get(&host).into_iter().flatten();
        let knows_other = known.any(|(name, writer)| name == volume && Some(writer) != own);
        self.has_had_clone
            || self.rolled_back.contains(&host)
            || !truth.lost_disks.is_empty() && !knows_other
    }

    fn on_write(&mut self, at: At, write: Write, truth: &GroundTruth, findings: &mut Findings) {
        let Write { host, volume, task, entry, after } = write;
        let Some(slot_id) = self.members.get(&task) else {
            // The service may become a group later.
            self.volumes.entry(volume.to_owned()).or_default().ends = vec![entry];
            return;
        };
        let is_judged = !self.may_be_unaware(write, truth);
        let data = self.volumes.entry(volume.to_owned()).or_default();
        let history = data.ends.iter().position(|end| *end == after);
        let replacements = self.replacements.get(slot_id).copied().unwrap_or(0);
        let is_replacement =
            after == NOTHING && !data.ends.is_empty() && data.empty_starts < replacements;
        let is_allowed = history.is_some() || data.ends.is_empty() || is_replacement;
        if data.writers.insert(task)
            && findings.applies(Invariant::MemberData, is_judged)
            && !is_allowed
        {
            let text = format!(
                "{host} starts a member on entry {after} of {volume}, which ends with {:?}",
                data.ends
            );
            findings.push(at, Invariant::MemberData, text);
        }
        if is_replacement {
            data.empty_starts += 1;
            data.replaced_at.get_or_insert(at);
        }
        match history {
            Some(index) => data.ends[index] = entry,
            None => data.ends.push(entry),
        }
        let is_calm = truth.healed.is_some() && truth.lost_disks.is_empty();
        let is_late = |since: &mut At| at.since((*since).max(truth.stable_since())) > PROPAGATION;
        if history == Some(0) && is_calm && data.replaced_at.take_if(is_late).is_some() {
            let text = format!("{host} runs a member on the data of {volume} that was replaced");
            findings.push(at, Invariant::MemberData, text);
        }
    }
}

impl Check for MemberData {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        match observation {
            Observation::Start { slot_id, task, view: Some(view), .. } if view.is_member_group => {
                self.members.insert(*task, *slot_id);
            }
            Observation::MemberCommand { slot_id, is_replacement: true } => {
                *self.replacements.entry(*slot_id).or_default() += 1;
            }
            Observation::Written { host, records } | Observation::Rewritten { host, records } => {
                for (volume, writer, _) in
                    records.iter().filter_map(|record| record.writer_term.as_ref())
                {
                    self.known_writers.entry(*host).or_default().insert((volume.clone(), *writer));
                }
            }
            Observation::DiskLost { host } => {
                self.known_writers.remove(host);
                self.rolled_back.insert(*host);
            }
            Observation::VolumesLost { host } => _ = self.rolled_back.remove(host),
            Observation::Cloned { .. } => self.has_had_clone = true,
            Observation::Volume {
                host,
                volume,
                change: VolumeChange::Wrote { task, entry, after, .. },
            } => {
                let write =
                    Write { host: *host, volume, task: *task, entry: *entry, after: *after };
                self.on_write(at, write, truth, findings);
            }
            _ => {}
        }
    }
}
