//! Why a replica is where it is, or nowhere: who holds it, what a fresh placement would say, and what
//! follows from the difference.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use membership::id::{NodeId, ServiceId};
use placement::{
    Behind, Cluster, Holder, HostVerdict, Refusal, Verdict, behind, eligible, explain, misplaced,
    next_pull,
};

use crate::foresight::{Foresight, Holding, Role, ServiceSnapshot, Snapshot, Wants};
use crate::slot::{Phase, Slot};
use crate::spec::{Mode, Partition};

const UNSUITED: &str = "does not satisfy the constraints of a service that shares its volume";

/// The answer to "why is it there".
#[derive(Clone, Debug)]
pub struct Why {
    pub service: ServiceId,
    pub service_name: String,
    pub slot: Slot,
    /// Everybody who claims it, the one that counts first.
    pub holders: Vec<Holding>,
    pub fate: Fate,
    /// The fate in a sentence or two.
    pub text: String,
    /// Every host: candidates in rank order, then the others that could, then those that cannot.
    pub hosts: Vec<HostWhy>,
}

/// What becomes of it as things stand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// It stays, and a fresh placement would choose its host as well.
    StaysFirst,
    /// It stays, though a fresh placement would choose another host: what runs is not moved for that.
    StaysSticky,
    /// Its host must let go of it and another one can take it.
    Leaves { to: NodeId },
    /// Its host must let go of it and nobody can take it.
    Stuck,
    /// It stops there: a global service is not moved.
    Ends,
    /// Being handed over.
    HandedOver { to: NodeId },
    /// It will be pulled to even out load.
    Pulled { to: NodeId },
    /// Nobody holds it; this node's turn is first.
    Due { to: NodeId },
    /// Nobody holds it and nobody can.
    Waits,
    /// It has run to its end.
    Done,
    /// Of a job: it failed too often, and is not tried again.
    Failed,
    /// Of a job: its turn comes when others have ended.
    Later,
    /// Not wanted any more.
    Unwanted,
    /// Nothing of the service is run.
    Idle,
}

impl Fate {
    pub fn name(self) -> &'static str {
        match self {
            Self::StaysFirst => "stays, first choice",
            Self::StaysSticky => "stays, sticky",
            Self::Leaves { .. } => "leaves",
            Self::Stuck => "cannot leave",
            Self::Ends => "ends",
            Self::HandedOver { .. } => "being handed over",
            Self::Pulled { .. } => "will be pulled",
            Self::Due { .. } => "due",
            Self::Waits => "waits",
            Self::Done => "done",
            Self::Failed => "failed for good",
            Self::Later => "later",
            Self::Unwanted => "not wanted",
            Self::Idle => "not run",
        }
    }

    /// Where it goes, if it goes anywhere.
    pub fn to(self) -> Option<NodeId> {
        match self {
            Self::Leaves { to }
            | Self::HandedOver { to }
            | Self::Pulled { to }
            | Self::Due { to } => Some(to),
            _ => None,
        }
    }
}

/// One host's verdict, with the reason for its place in the order.
#[derive(Clone, Debug)]
pub struct HostWhy {
    pub node: NodeId,
    pub name: String,
    pub holds_it: bool,
    /// From 0, for candidates.
    pub rank: Option<u32>,
    /// Replicas of the service there and weight and so on; `None` for global services.
    pub figures: Option<HostVerdict>,
    /// Why it is behind the one before, or refused, or first.
    pub reason: String,
}

impl Snapshot {
    /// The slots of a service that are wanted or held, in order.
    pub fn slots(&self, service: ServiceId) -> Vec<Slot> {
        let Some(service) = self.services.get(&service) else { return Vec::new() };
        let mut slots: Vec<Slot> = service.claims.keys().copied().collect();
        if let Some(wants) = &service.wants {
            match wants.mode {
                Mode::Replicated => slots.extend((1..=wants.replicas).map(Slot::Index)),
                Mode::ReplicatedJob => slots.extend((0..wants.replicas).map(Slot::Index)),
                Mode::Global | Mode::GlobalJob => {
                    slots.extend(self.members.keys().copied().map(Slot::Node))
                }
            }
        }
        slots.sort_unstable();
        slots.dedup();
        slots
    }

    /// For explaining slots: counts the loads once, for all of them.
    pub fn explainer(&self) -> Explainer<'_> {
        Explainer { snapshot: self, cluster: self.cluster(), plan: OnceCell::new() }
    }
}

/// Explains slots of one snapshot.
#[derive(Debug)]
pub struct Explainer<'p> {
    snapshot: &'p Snapshot,
    cluster: Cluster,
    /// The plan for the unchanged cluster, computed when it is first needed.
    plan: OnceCell<Option<Foresight>>,
}

impl Explainer<'_> {
    /// Explains one slot; `None` if there is no such service. A slot that the service does not have is
    /// explained as not wanted. Costs one step for each host and each replica of the service.
    pub fn why(&self, service: ServiceId, slot: Slot) -> Option<Why> {
        let believed = self.snapshot.services.get(&service)?;
        let mut why = Why {
            service,
            service_name: believed.name.clone(),
            slot,
            holders: believed.claims.get(&slot).cloned().unwrap_or_default(),
            fate: Fate::Idle,
            text: believed.idle.clone().unwrap_or_default(),
            hosts: Vec::new(),
        };
        let Some(wants) = &believed.wants else { return Some(why) };
        let (snapshot, cluster) = (self.snapshot, &self.cluster);
        let mut narrowed = wants.clone();
        snapshot.prefer_companions(cluster, wants, &mut narrowed.request);
        let asking =
            Asking { snapshot, service: believed, wants: &narrowed, cluster, plan: &self.plan };
        match slot {
            Slot::Index(index) => asking.replica(index, &mut why),
            Slot::Node(node) => asking.on_host(node, &mut why),
        }
        Some(why)
    }
}

/// One question about one service.
struct Asking<'p> {
    snapshot: &'p Snapshot,
    service: &'p ServiceSnapshot,
    wants: &'p Wants,
    cluster: &'p Cluster,
    plan: &'p OnceCell<Option<Foresight>>,
}

impl Asking<'_> {
    fn name(&self, node: NodeId) -> String {
        self.snapshot.name(node)
    }

    /// Wanted slots that are in good hands, and those that are not.
    fn split(&self) -> (BTreeMap<u32, Holder>, Vec<u32>) {
        let mut held = BTreeMap::new();
        let claims = self.service.claimants();
        let mut open = Vec::new();
        for slot in self.wants.numbered() {
            let best = claims.get(&slot).and_then(|claims| claims.first());
            match best.filter(|b| misplaced(self.cluster, &self.wants.request, b.node).is_none()) {
                Some(best) => _ = held.insert(slot, *best),
                None => open.push(slot),
            }
        }
        (held, open)
    }

    fn replica(&self, index: u32, why: &mut Why) {
        if !self.wants.has(Slot::Index(index)) {
            (why.fate, why.text) = self.not_due(Slot::Index(index));
            return;
        }
        let request = &self.wants.request;
        let (held, open) = self.split();
        let found = explain(self.cluster, request, &held, &open, index);
        let first = found.hosts.first().filter(|h| matches!(h.verdict, Verdict::Candidate { .. }));
        let first = first.map(|host| host.node);
        let holder = self.service.holder(Slot::Index(index));
        (why.fate, why.text) = match holder {
            Some(holder) => self
                .of_shared(index, holder, first)
                .unwrap_or_else(|| self.of_held(index, holder, first, &held)),
            None => self.of_orphan(index, first),
        };
        if let Some(said) = holder.filter(|h| h.serves()).and_then(|h| h.error.as_ref()) {
            why.text += &format!("; {said}");
        }
        let stays = self.wants.stays();
        if let Some(holder) = holder.filter(|_| !stays.is_empty()) {
            let (volumes, here) = (stays.join(", "), self.name(holder.node));
            why.text +=
                &format!("; the data of volume {volumes} stays on {here}, wherever it goes");
        }
        let holds = |node: NodeId| holder.is_some_and(|holder| holder.node == node);
        for (place, host) in found.hosts.iter().enumerate() {
            let before = place.checked_sub(1).and_then(|place| found.hosts.get(place));
            why.hosts.push(HostWhy {
                node: host.node,
                name: host.name.clone(),
                holds_it: holds(host.node),
                rank: if let Verdict::Candidate { rank } = host.verdict {
                    Some(rank)
                } else {
                    None
                },
                reason: self
                    .reason_of_volume(index, host, before)
                    .unwrap_or_else(|| self.reason(host, before)),
                figures: Some(host.clone()),
            });
        }
    }

    /// Of a slot that nobody should run now.
    fn not_due(&self, slot: Slot) -> (Fate, String) {
        if let Some(job) = &self.wants.job {
            return job.explain(slot, self.wants, self.snapshot);
        }
        if self.wants.finished.contains(&slot) {
            let text =
                "its work is done, and by the service's restart policy it is not begun again";
            return (Fate::Done, text.to_owned());
        }
        let text = match (self.wants.mode.is_global(), slot) {
            (true, _) => "the service is global: its slots are the nodes".to_owned(),
            (false, Slot::Node(_)) => "the service is replicated: its slots are numbers".to_owned(),
            (false, Slot::Index(_)) => {
                let slots = self.wants.replicas;
                format!("the service has {slots} replicas, so there is no such slot (any more)")
            }
        };
        (Fate::Unwanted, text)
    }

    /// The fate of a held slot, where a shared volume decides it.
    fn of_shared(
        &self,
        index: u32,
        holder: &Holding,
        first: Option<NodeId>,
    ) -> Option<(Fate, String)> {
        let here = self.name(holder.node);
        let Role::Companion { volume, owner, .. } = self.wants.sharing.roles.get(&index)? else {
            let joins = self.snapshot.must_join(&self.wants.request, index, holder.node);
            let to = first.filter(|_| joins)?;
            let text = format!("{here} {UNSUITED}, so it moves to {}", self.name(to));
            return Some((Fate::Leaves { to }, text));
        };
        let refusal = misplaced(self.cluster, &self.wants.request, holder.node);
        if !holder.serves() || refusal.is_some_and(|it| self.wants.stops_anyway(&it)) {
            return None;
        }
        let text = match self.snapshot.owner_name(*owner) {
            Some(owner) => {
                format!(
                    "it shares volume {volume} with {owner}: it runs where {owner} runs, and moves with it"
                )
            }
            None => format!("it runs on {here}, the last writer of volume {volume}"),
        };
        Some((Fate::StaysFirst, text))
    }

    /// The reason for a host's place in the order, where replicated volumes decide it.
    fn reason_of_volume(
        &self,
        index: u32,
        host: &HostVerdict,
        before: Option<&HostVerdict>,
    ) -> Option<String> {
        let request = &self.wants.request;
        match (&host.verdict, self.wants.sharing.roles.get(&index)) {
            (Verdict::Refused(Refusal::PassedOver | Refusal::Data(_)), Some(role)) => match role {
                Role::Companion { volume, .. } => Some(format!("does not write volume {volume}")),
                Role::Owner { .. } => {
                    self.snapshot.must_join(request, index, host.node).then(|| UNSUITED.to_owned())
                }
            },
            (Verdict::Candidate { .. }, _) if request.volume.is_some() => {
                let holder = self.service.holder(Slot::Index(index)).map(|claim| claim.node);
                let others = |node| {
                    self.cluster.stateful(node).saturating_sub((holder == Some(node)).into())
                };
                let (more, fewer) = (others(host.node), others(before?.node));
                (more > fewer).then(|| {
                    format!(
                        "runs more other replicas with replicated volumes ({more} against {fewer})"
                    )
                })
            }
            _ => None,
        }
    }

    fn reason(&self, host: &HostVerdict, before: Option<&HostVerdict>) -> String {
        match (&host.verdict, before) {
            (Verdict::Refused(refusal), _) => refusal.to_string(),
            (_, None) => "is first".to_owned(),
            (Verdict::Candidate { .. }, Some(before)) => {
                behind(self.cluster, &self.wants.request, before, host).to_string()
            }
            // Beyond the candidates hosts are listed by the race alone.
            (Verdict::Later, Some(_)) => match self.behind_the_last(host, before) {
                Some(behind) => behind.to_string(),
                None => "could take it, but enough others come first".to_owned(),
            },
        }
    }

    fn behind_the_last(&self, host: &HostVerdict, before: Option<&HostVerdict>) -> Option<Behind> {
        let last = before.filter(|b| matches!(b.verdict, Verdict::Candidate { .. }))?;
        Some(behind(self.cluster, &self.wants.request, last, host))
    }

    fn of_held(
        &self,
        index: u32,
        holder: &Holding,
        first: Option<NodeId>,
        held: &BTreeMap<u32, Holder>,
    ) -> (Fate, String) {
        let here = self.name(holder.node);
        let others: Vec<&Holding> =
            self.service.claims.get(&Slot::Index(index)).map_or_else(Vec::new, |claims| {
                claims.iter().skip(1).filter(|claim| claim.live).collect()
            });
        let leaves = misplaced(self.cluster, &self.wants.request, holder.node);
        if let Some(other) = others.first() {
            let to = if leaves.is_some() || !holder.serves() { other.node } else { holder.node };
            let text = format!(
                "{here} and {} both run it: one of them stops as soon as the other is ready",
                self.name(other.node)
            );
            return (Fate::HandedOver { to }, text);
        }
        if let Some(refusal) = leaves {
            return match first {
                Some(to) if self.wants.once => (
                    Fate::Leaves { to },
                    format!(
                        "{here} {refusal}, so it stops there, and {} begins it from the start",
                        self.name(to)
                    ),
                ),
                None if self.wants.stops_anyway(&refusal) => (
                    Fate::Waits,
                    format!("{here} {refusal}, so it stops there, and no other node can take it"),
                ),
                Some(to) => (
                    Fate::Leaves { to },
                    format!(
                        "{here} {refusal}, so it leaves: {} starts it first, then it stops here",
                        self.name(to)
                    ),
                ),
                None => (
                    Fate::Stuck,
                    format!("{here} {refusal}, so it should leave, but no other node can take it"),
                ),
            };
        }
        if !holder.serves() {
            // Such as that its data is not there yet.
            let waits = holder.error.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
            return (Fate::StaysSticky, format!("{here} has claimed it and is starting it{waits}"));
        }
        if let Some(to) = self.pulled(index, held) {
            let text = format!(
                "{} has less load and will take this replica over once no member has changed state for a while",
                self.name(to)
            );
            return (Fate::Pulled { to }, text);
        }
        match first {
            Some(node) if node == holder.node => {
                let text = "a fresh placement would put it there as well".to_owned();
                (Fate::StaysFirst, text)
            }
            Some(node) => {
                let text = format!(
                    "a fresh placement would put it on {}; it stays because a running replica is not moved for that",
                    self.name(node)
                );
                (Fate::StaysSticky, text)
            }
            None => {
                let text = "it stays there; a fresh placement would find no node for it".to_owned();
                (Fate::StaysSticky, text)
            }
        }
    }

    /// Who would pull this slot next, of all that would be evened out of this service.
    fn pulled(&self, index: u32, held: &BTreeMap<u32, Holder>) -> Option<NodeId> {
        let whole = held.len() == self.wants.replicas as usize && held.values().all(|h| h.settled);
        if !self.wants.follows.is_empty() {
            let plan = self.plan.get_or_init(|| self.snapshot.foresee(&[]).ok()).as_ref()?;
            let service = plan.services.iter().find(|it| it.id == self.wants.request.service)?;
            return service.later.iter().rfind(|it| it.slot == Slot::Index(index)).map(|it| it.to);
        }
        if self.wants.once
            || !self.wants.left_behind.is_empty()
            || !whole
            || self.wants.rolling
            || self.snapshot.patience.even_after.is_none()
        {
            return None;
        }
        let (mut cluster, mut held) = (self.cluster.clone(), held.clone());
        // Each move makes the service more even: there are no more of them than it has replicas.
        for _ in 0..held.len() {
            let (to, pull) = next_pull(&cluster, &self.wants.request, &held)?;
            if pull.slot == index {
                return Some(to);
            }
            cluster.add_load(to, &self.wants.request);
            cluster.remove_load(pull.from, &self.wants.request);
            held.insert(pull.slot, Holder { node: to, settled: true });
        }
        None
    }

    fn of_orphan(&self, index: u32, first: Option<NodeId>) -> (Fate, String) {
        let told = self.service.pending.get(&Slot::Index(index)).cloned();
        let no_majority =
            self.wants.partition != Partition::Available && !self.snapshot.has_majority();
        match first {
            Some(_) if no_majority => (Fate::Waits, told.unwrap_or_default()),
            Some(to) => {
                let text = told.unwrap_or_else(|| {
                    format!(
                        "nobody runs it; {} is first in line, and each next host waits {} longer before it steps in",
                        self.name(to),
                        self.snapshot.patience.stagger
                    )
                });
                (Fate::Due { to }, text)
            }
            None => (Fate::Waits, told.unwrap_or_else(|| "no node can take it".to_owned())),
        }
    }

    fn on_host(&self, node: NodeId, why: &mut Why) {
        if !self.wants.has(Slot::Node(node)) {
            (why.fate, why.text) = self.not_due(Slot::Node(node));
            return;
        }
        let request = &self.wants.request;
        let holds = |node: NodeId| {
            self.service.holder(Slot::Node(node)).is_some_and(|holder| holder.node == node)
        };
        let refusal = |node: NodeId| {
            if holds(node) {
                misplaced(self.cluster, request, node)
            } else {
                eligible(self.cluster, request, node).err()
            }
        };
        let name = self.name(node);
        let told = self.service.pending.get(&Slot::Node(node)).cloned();
        (why.fate, why.text) = match (holds(node), refusal(node)) {
            (true, None) => (
                Fate::StaysFirst,
                format!("it runs once on every node that suits, and {name} does"),
            ),
            (true, Some(refusal)) => (
                Fate::Ends,
                format!("{name} {refusal}: it ends here, and a global service is not moved"),
            ),
            (false, Some(refusal)) => (Fate::Waits, format!("{name} {refusal}")),
            (false, None) => {
                let text = told.unwrap_or_else(|| format!("{name} suits and is about to start it"));
                (Fate::Due { to: node }, text)
            }
        };
        why.hosts = self
            .snapshot
            .members
            .iter()
            .filter(|(_, member)| member.belongs)
            .map(|(id, member)| HostWhy {
                node: *id,
                name: member.name.clone(),
                holds_it: holds(*id),
                rank: None,
                figures: None,
                reason: refusal(*id).map_or_else(|| "suits".to_owned(), |why| why.to_string()),
            })
            .collect();
    }
}

/// A phase in a word.
pub fn phase_name(phase: Phase) -> &'static str {
    match phase {
        Phase::Starting => "starting",
        Phase::Ready => "ready",
        Phase::Complete => "complete",
    }
}
