//! What must still happen before a host is rebooted or its shoal restarted, in an operator's words. Callers poll until nothing is left.

use membership::id::NodeId;
use membership::member::MemberState;

use crate::desired::tenures::Tenure;
use crate::io::answers::Availability;
use crate::io::command::Maintenance;
use crate::node::Node;
use crate::slot::{Phase, Place, Slot};
use crate::spec::{Partition, ServiceSpec};
use crate::view::standing::is_wanted;
use crate::view::to_placement::request;

impl Node {
    /// What the maintenance still waits for. Empty when it may go ahead.
    pub fn pending(&self, maintenance: Maintenance) -> Vec<String> {
        match maintenance {
            Maintenance::Drain(host) => self.pending_for_drain(host),
            Maintenance::Shutdown => self.pending_for_shutdown(),
            Maintenance::Restart => self.pending_for_restart(),
        }
    }

    /// `web.2`, or `agent` for a global service.
    pub(super) fn task_name(&self, place: Place) -> String {
        let service = self.view.services().get(place.service);
        let name = service.map_or("a task of a removed service", |service| service.name());
        match place.slot {
            Slot::Index(index) if service.is_some() => format!("{name}.{index}"),
            _ => name.to_owned(),
        }
    }

    pub(super) fn volumes_at(&self, place: Place) -> Vec<String> {
        let service = self.view.services().get(place.service);
        service.map(|service| service.volumes_of(place.slot)).unwrap_or_default()
    }

    fn pending_for_drain(&self, host: NodeId) -> Vec<String> {
        let name = self.node_name(host);
        let Some(known) = self.view.members().get(host) else { return Vec::new() };
        if known.settings.availability != Availability::Drain {
            return vec![format!("{name} is not drained: its availability was changed")];
        }
        if self.peers.is_settling() || known.is_settling() || known.state != MemberState::Draining {
            return vec![format!("it is not known what runs on {name}: {}", known.reason)];
        }
        let places = self.view.claims().places_of(host);
        let mut pending: Vec<String> = places.filter_map(|it| self.task_left(it, host)).collect();
        let (alive, all) = self.view.members().quorum();
        for service in self.view.services().iter() {
            let Some(spec) = service.active() else { continue };
            if spec.partition == Partition::Fenced
                && spec.replicas > 0
                && alive.saturating_sub(1) * 2 <= all
            {
                pending.push(format!(
                    "{} is fenced and would stop: without {name}, only {} of {all} members are up",
                    service.name(),
                    alive.saturating_sub(1)
                ));
            }
            for index in service.tenures.keys() {
                let place = Place { service: service.id, slot: Slot::Index(*index) };
                if is_wanted(spec, place.slot) && !service.finished.contains(place.slot) {
                    pending.extend(self.volume_left(place, host));
                }
            }
        }
        pending
    }

    /// Describes a task that the host still has, with the reason if it cannot move.
    fn task_left(&self, place: Place, host: NodeId) -> Option<String> {
        let claims = self.view.claims().on(place);
        claims.iter().find(|(id, claim)| *id == host && claim.phase != Phase::Complete)?;
        let task = self.task_name(place);
        let mut others = claims.iter().filter(|(id, _)| self.view.members().holds_claims(*id));
        if let Some((other, claim)) = others.find(|(id, _)| *id != host) {
            let why = claim.task.error.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
            return Some(format!("{task} is starting on {}{why}", self.node_name(*other)));
        }
        let spec = self.view.services().get(place.service).and_then(|service| service.active());
        Some(match spec.and_then(|spec| self.why_unmovable(place, spec)) {
            Some(why) => format!("{task} cannot move: {why}"),
            None => format!("{task} is still on {}", self.node_name(host)),
        })
    }

    fn why_unmovable(&self, place: Place, spec: &ServiceSpec) -> Option<String> {
        let Slot::Index(index) = place.slot else { return None };
        let standing = self.view.standing(place.service).filter(|_| !spec.runs_once())?;
        let request = &standing.wanted.request;
        let plan =
            placement::plan_orphans(self.view.cluster(), request, standing.roster(), &[index]);
        plan.pending.get(&index).map(ToString::to_string)
    }

    /// Describes a slot whose volumes the host wrote or keeps a copy of, until it runs elsewhere with its copies in sync.
    fn volume_left(&self, place: Place, host: NodeId) -> Option<String> {
        let claims = self.view.claims().on(place);
        if claims.iter().any(|(id, _)| *id == host) {
            return None;
        }
        let describe = |volume: String| {
            let tenure = Tenure::read(self.view.registers(), &volume)?;
            if tenure.writer == host {
                return Some(format!("volume {volume} has not been handed over yet"));
            }
            let writer = self.node_name(tenure.writer);
            let serves =
                claims.iter().any(|(id, it)| *id == tenure.writer && it.phase != Phase::Starting);
            if !serves && self.view.members().holds_claims(tenure.writer) {
                return Some(format!("{} is not running on {writer} yet", self.task_name(place)));
            }
            if !tenure.copies.contains(&host) {
                return None;
            }
            // The writer replaces the copy of a drained host where it can, and drops that one when the new one is in sync.
            let behind = tenure.copies.iter().find(|id| **id != host && !tenure.whole.contains(id));
            let behind = behind.copied().or_else(|| self.replacement_for(place, &tenure))?;
            Some(format!(
                "the copy of volume {volume} on {} is not in sync yet",
                self.node_name(behind)
            ))
        };
        self.volumes_at(place).into_iter().find_map(describe)
    }

    /// A host that could keep a standby copy, and has not been chosen for one yet.
    fn replacement_for(&self, place: Place, tenure: &Tenure) -> Option<NodeId> {
        let spec = self.view.services().get(place.service)?.active()?;
        let (cluster, request) = (self.view.cluster(), request(place.service, spec));
        cluster.hosts().map(|host| host.id).find(|id| {
            *id != tenure.writer
                && !tenure.copies.contains(id)
                && self.view.members().holds_claims(*id)
                && placement::misplaced(cluster, &request, *id).is_none()
        })
    }
}
