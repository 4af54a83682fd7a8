//! Explains the placement of one slot by giving a verdict for every host.

use std::collections::BTreeMap;
use std::fmt;

use membership::id::{NodeId, ServiceId};

use crate::batch::{Batch, BatchStep};
use crate::cluster::{Cluster, HostIndex, add_scaled, add_scaled_amount};
use crate::eligible::{check_host, reserved};
use crate::hash::race;
use crate::plan::Holder;
use crate::refusal::Refusal;
use crate::request::Request;
use crate::roster::Roster;

/// The verdicts of all hosts for one slot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    pub service: ServiceId,
    pub slot: u32,
    /// The current holder. The slot stays there regardless of the verdicts: a running replica does not move merely
    /// because another host would rank higher.
    pub holder: Option<Holder>,
    /// The candidates in rank order, then the other eligible hosts in rendezvous order, then the refused hosts.
    pub hosts: Vec<HostVerdict>,
}

/// One host's verdict, assuming that this slot is unassigned and all others are unchanged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostVerdict {
    pub node: NodeId,
    pub name: String,
    pub zone: String,
    /// Replicas of the service on suitable hosts in this zone, and (`replicas`) on this host. Both exclude this slot.
    pub zone_replicas: u64,
    pub replicas: u32,
    pub weight: u32,
    /// The host's zero-based position among all hosts in this slot's rendezvous order.
    pub race_place: u32,
    /// The tasks of all services that the host would run, including this replica.
    pub tasks: u64,
    /// The percentage that would be reserved with this replica, or `None` if the capacity is unknown.
    pub cpu_percent: Option<u64>,
    pub memory_percent: Option<u64>,
    /// One more replica would put the host more than 25% above its fair share, so it ranks after others on its level.
    pub above_fair_share: bool,
    pub verdict: Verdict,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A candidate. Rank 0 is the planned owner.
    Candidate {
        rank: u32,
    },
    /// Eligible, but not among the candidates.
    Later,
    Refused(Refusal),
}

/// Explains the placement of `slot`. `held` and `orphans` are as for [`crate::plan()`]. A claimed slot is explained as
/// if its holder had released it.
pub fn explain(
    cluster: &Cluster,
    request: &Request,
    held: &BTreeMap<u32, Holder>,
    orphans: &[u32],
    slot: u32,
) -> Explanation {
    let mut others = held.clone();
    let holder = others.remove(&slot);
    let mut free = cluster.clone();
    if let Some(holder) = holder {
        free.remove_load(holder.node, request);
    }
    let mut to_plan = orphans.to_vec();
    to_plan.push(slot);
    to_plan.retain(|slot| !others.get(slot).is_some_and(|held| held.settled));
    let roster = Roster::of(&free, &others);
    let mut batch = Batch::new_dense(&free, request, &roster, &to_plan);
    let earlier: Vec<(u32, BatchStep)> = batch.steps.range(..slot).map(|(s, t)| (*s, *t)).collect();
    for (slot, step) in earlier {
        let owner = match step {
            BatchStep::Holder(idx) => Some(idx),
            BatchStep::Orphan => batch.choose(slot).ok().map(|candidates| candidates[0]),
        };
        if let Some(idx) = owner {
            batch.count_replica(idx);
        }
    }
    let ranks = batch.choose(slot).unwrap_or_default();
    let mut order: Vec<HostIndex> = free.indexes().collect();
    order.sort_by_key(|idx| (race(request.service, slot, free.id(*idx), free.weight(*idx)), *idx));
    let mut hosts: Vec<HostVerdict> = order
        .iter()
        .enumerate()
        .map(|(position, idx)| host_verdict(&batch, *idx, slot, position as u32, &ranks))
        .collect();
    hosts.sort_by_key(|host| match &host.verdict {
        Verdict::Candidate { rank } => (0, *rank),
        Verdict::Later => (1, host.race_place),
        Verdict::Refused(_) => (2, host.race_place),
    });
    Explanation { service: request.service, slot, holder, hosts }
}

fn host_verdict(
    batch: &Batch<'_>,
    idx: HostIndex,
    slot: u32,
    race_place: u32,
    ranks: &[HostIndex],
) -> HostVerdict {
    let (cluster, request) = (batch.cluster, batch.request);
    let (host, usage) = (cluster.host_at(idx), batch.usage(idx));
    let verdict = match check_host(cluster, request, idx, usage) {
        Err(refusal) => Verdict::Refused(refusal),
        Ok(()) if request.passed_over.contains(&(slot, host.id)) => {
            Verdict::Refused(request.exclusion_reason())
        }
        Ok(()) => match ranks.iter().position(|other| *other == idx) {
            Some(rank) => Verdict::Candidate { rank: rank as u32 },
            None => Verdict::Later,
        },
    };
    let after = add_scaled(reserved(cluster, request, idx, usage), request.resources, 1);
    let tasks = add_scaled_amount(u64::from(cluster.load_at(idx).tasks), 1, usage.shift + 1);
    HostVerdict {
        node: host.id,
        name: host.name.clone(),
        zone: host.zone.clone(),
        zone_replicas: batch.spread.leaf_of(idx).map_or(0, |leaf| batch.spread.replicas(leaf)),
        replicas: usage.count,
        weight: cluster.weight(idx),
        race_place,
        tasks,
        cpu_percent: percent(after.cpu_milli, host.capacity.cpu_milli),
        memory_percent: percent(after.memory_bytes, host.capacity.memory_bytes),
        above_fair_share: batch.fair.is_over(cluster, request, idx, usage),
        verdict,
    }
}

fn percent(part: u64, total: u64) -> Option<u64> {
    let percent = (u128::from(part) * 100).checked_div(u128::from(total))?;
    u64::try_from(percent).ok()
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |node: NodeId| {
            let host = self.hosts.iter().find(|host| host.node == node);
            host.map_or_else(|| node.to_string(), |host| host.name.clone())
        };
        match self.holder {
            Some(Holder { node, settled: true }) => {
                writeln!(f, "slot {} runs on {} and stays there", self.slot, name(node))?;
                writeln!(f, "if it had to be placed now:")?;
            }
            Some(Holder { node, settled: false }) => {
                writeln!(f, "slot {} is being started by {}", self.slot, name(node))?;
                writeln!(f, "if that fails:")?;
            }
            None => writeln!(f, "slot {} is not assigned to any node", self.slot)?,
        }
        for host in &self.hosts {
            writeln!(f, "  {host}")?;
        }
        Ok(())
    }
}

impl fmt::Display for HostVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.verdict {
            Verdict::Candidate { rank: 0 } => write!(f, "{} is first", self.name)?,
            Verdict::Candidate { rank } => write!(f, "{} is backup {rank}", self.name)?,
            Verdict::Later => write!(f, "{} is eligible but ranks lower", self.name)?,
            Verdict::Refused(refusal) => return write!(f, "{} {refusal}", self.name),
        }
        write!(f, ": runs {} of this service", self.replicas)?;
        if !self.zone.is_empty() {
            write!(f, ", its zone {} runs {}", self.zone, self.zone_replicas)?;
        }
        let tasks = if self.tasks == 1 { "task" } else { "tasks" };
        write!(f, ", would run {} {tasks}", self.tasks)?;
        for (percent, resource) in [(self.cpu_percent, "cores"), (self.memory_percent, "memory")] {
            if let Some(percent) = percent {
                write!(f, ", {percent}% of its {resource} reserved")?;
            }
        }
        if self.above_fair_share {
            f.write_str(" (above its fair share)")?;
        }
        write!(f, ", hash rank {}", self.race_place + 1)
    }
}
