//! Hypothetical changes for a what-if plan: lost, drained or added hosts, changed labels and replica counts. Each turns
//! a snapshot into the one that every node would have just after the real change.

use std::collections::BTreeMap;

use membership::id::{NodeId, ServiceId};
use membership::member::{MemberState, Resources};
use placement::host::DISK_FULL;
use placement::{Accepts, Closed, Host};
use shoal_model::io::answers::Availability;
use shoal_model::spec::{MAX_JOB_SLOTS, MAX_REPLICAS};

use crate::view::quorum::Suffrage;
use crate::what_if::{MemberSnapshot, Snapshot};

/// Maximum number of hosts that a plan can add.
pub const MAX_ADDED: usize = 1_000;

/// A hypothetical change to the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlanChange {
    /// The host fails, along with all its tasks.
    Kill(NodeId),
    Drain(NodeId),
    Pause(NodeId),
    /// A drained or paused host becomes active again.
    Activate(NodeId),
    /// A new member. It gets a placeholder id, because the real id is unknown until the host exists.
    Add(Box<NewHost>),
    SetLabel {
        node: NodeId,
        key: String,
        value: String,
    },
    RemoveLabel {
        node: NodeId,
        key: String,
    },
    Scale {
        service: ServiceId,
        replicas: u64,
    },
}

/// A hypothetical host. Fields that are `None` are copied from the template host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewHost {
    /// The member to use as a template, including its labels. If `None`, the host has no node labels, and the capacity
    /// and zone of some member that accepts new replicas.
    pub like: Option<NodeId>,
    pub name: String,
    pub zone: Option<String>,
    pub cpu_milli: Option<u64>,
    pub memory_bytes: Option<u64>,
    /// Labels to add to the template's, as both `node.labels.*` and `engine.labels.*`.
    pub labels: Vec<(String, String)>,
}

/// A hypothetical change that is invalid for this snapshot.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    #[error("node {0} is not a member")]
    UnknownNode(NodeId),
    #[error("service {0} not found")]
    UnknownService(ServiceId),
    #[error("node {name} {reason}")]
    Node { name: String, reason: &'static str },
    #[error("service {name} {reason}")]
    Service { name: String, reason: String },
    #[error("a service can have at most {MAX_REPLICAS} replicas: {name}={replicas}")]
    TooManyReplicas { name: String, replicas: u64 },
    #[error("a plan can add at most {MAX_ADDED} hosts")]
    TooManyHosts,
    #[error("no member has reported its resources yet: specify the new host's CPU and memory")]
    NoTemplateHost,
}

impl Snapshot {
    /// Returns the snapshot just after all `changes` have happened simultaneously.
    ///
    /// # Errors
    /// Returns a [`ChangeError`] for the first invalid change.
    pub fn after(&self, changes: &[PlanChange]) -> Result<Self, ChangeError> {
        let mut after = self.clone();
        let mut added = 0;
        for change in changes {
            match change {
                PlanChange::Kill(node) => after.kill(*node)?,
                PlanChange::Drain(node) => after.set_availability(*node, Availability::Drain)?,
                PlanChange::Pause(node) => after.set_availability(*node, Availability::Pause)?,
                PlanChange::Activate(node) => {
                    after.set_availability(*node, Availability::Active)?
                }
                PlanChange::Add(new) => {
                    added += 1;
                    if added > MAX_ADDED {
                        return Err(ChangeError::TooManyHosts);
                    }
                    // Take the template from the original snapshot, before any other change.
                    let like = self.template_for(new)?;
                    after.add(new, like, added);
                }
                PlanChange::SetLabel { node, key, value } => {
                    after.host_mut(*node)?.node_labels.insert(key.clone(), value.clone());
                }
                PlanChange::RemoveLabel { node, key } => after.remove_label(*node, key)?,
                PlanChange::Scale { service, replicas } => after.scale(*service, *replicas)?,
            }
        }
        // Members that lose their only relay are as good as lost to the rest of the cluster.
        for node in self.cut_off_by(changes) {
            after.kill(node)?;
        }
        Ok(after)
    }

    fn member_mut(&mut self, node: NodeId) -> Result<&mut MemberSnapshot, ChangeError> {
        self.members.get_mut(&node).ok_or(ChangeError::UnknownNode(node))
    }

    fn host_mut(&mut self, node: NodeId) -> Result<&mut Host, ChangeError> {
        let member = self.member_mut(node)?;
        let name = member.name.clone();
        let reason = "has not reported its resources and labels yet: only its name is known";
        member.host.as_mut().ok_or(ChangeError::Node { name, reason })
    }

    fn kill(&mut self, node: NodeId) -> Result<(), ChangeError> {
        let member = self.member_mut(node)?;
        if !member.belongs {
            let name = member.name.clone();
            return Err(ChangeError::Node {
                name,
                reason: "has left the cluster: it runs nothing",
            });
        }
        (member.state, member.counted, member.syncing) = (MemberState::Down, false, false);
        if let Some(host) = &mut member.host {
            host.accepts = Accepts::No(Closed::Down);
        }
        for claims in self.services.values_mut().flat_map(|service| service.claims.values_mut()) {
            claims.iter_mut().filter(|claim| claim.node == node).for_each(|gone| gone.live = false);
            // The first claim on a slot is taken as its holder, so the live ones must come first.
            claims.sort_by_key(|claim| !claim.live);
        }
        Ok(())
    }

    fn set_availability(
        &mut self,
        node: NodeId,
        availability: Availability,
    ) -> Result<(), ChangeError> {
        let member = self.member_mut(node)?;
        let refuse = |reason| Err(ChangeError::Node { name: member.name.clone(), reason });
        let by_operator = member.availability != Availability::Active;
        match member.state {
            MemberState::Left => return refuse("has left the cluster: it runs nothing"),
            MemberState::Down => return refuse("is down: it runs nothing"),
            MemberState::Unstable => {
                return refuse("is unstable: no replica moves off it until it is reachable again");
            }
            MemberState::Draining if !by_operator => {
                return refuse("is draining itself, regardless of its availability");
            }
            MemberState::Alive | MemberState::Draining => {}
        }
        let has_full_disk = |host: &Host| host.engine_labels.contains_key(DISK_FULL);
        let (state, accepts) = match availability {
            Availability::Drain => (MemberState::Draining, Accepts::No(Closed::Draining)),
            Availability::Pause => (MemberState::Alive, Accepts::No(Closed::Paused)),
            Availability::Active if member.syncing => {
                (MemberState::Alive, Accepts::No(Closed::Settling))
            }
            Availability::Active if member.host.as_ref().is_some_and(has_full_disk) => {
                (MemberState::Alive, Accepts::No(Closed::disk_full()))
            }
            Availability::Active => (MemberState::Alive, Accepts::Yes),
        };
        (member.state, member.availability) = (state, availability);
        if let Some(host) = &mut member.host {
            host.accepts = accepts;
        }
        Ok(())
    }

    fn remove_label(&mut self, node: NodeId, key: &str) -> Result<(), ChangeError> {
        let name = self.name(node);
        if self.host_mut(node)?.node_labels.remove(key).is_some() {
            return Ok(());
        }
        let reason =
            "has no such label (labels that are set on the host itself cannot be removed here)";
        Err(ChangeError::Node { name, reason })
    }

    fn scale(&mut self, service: ServiceId, replicas: u64) -> Result<(), ChangeError> {
        let service =
            self.services.get_mut(&service).ok_or(ChangeError::UnknownService(service))?;
        let name = service.name.clone();
        let Some(desired) = &mut service.desired else {
            let reason = service.idle.clone().unwrap_or_else(|| "does not run".to_owned());
            return Err(ChangeError::Service {
                name,
                reason: format!("cannot be planned: {reason}"),
            });
        };
        if desired.mode.is_global() {
            let reason =
                "is global: it runs once on every eligible node and has no replica count".into();
            return Err(ChangeError::Service { name, reason });
        }
        if let Some(job) = &mut desired.job {
            if replicas > MAX_JOB_SLOTS {
                let reason = format!("is a job and can have at most {MAX_JOB_SLOTS} slots");
                return Err(ChangeError::Service { name, reason });
            }
            // An update that changes nothing does not rerun the job.
            if replicas != u64::from(desired.replicas) {
                desired.replicas = u32::try_from(replicas).unwrap_or(u32::MAX);
                job.rerun(desired.replicas);
                service.claims.clear();
                service.pending = Default::default();
            }
            return Ok(());
        }
        match u32::try_from(replicas).ok().filter(|count| u64::from(*count) <= MAX_REPLICAS) {
            Some(replicas) => {
                desired.gaps = desired.gaps.resized(desired.replicas, replicas);
                desired.replicas = replicas;
            }
            None => return Err(ChangeError::TooManyReplicas { name, replicas }),
        }
        Ok(())
    }

    /// Returns the template for a new host.
    fn template_for(&self, new: &NewHost) -> Result<Option<Host>, ChangeError> {
        if let Some(like) = new.like {
            let member = self.members.get(&like).ok_or(ChangeError::UnknownNode(like))?;
            let name = member.name.clone();
            let reason =
                "has not reported its resources and labels yet: it cannot be used as a template";
            return member.host.clone().map(Some).ok_or(ChangeError::Node { name, reason });
        }
        let open = |host: &&Host| host.accepts == Accepts::Yes;
        let hosts = || self.members.values().filter_map(|member| member.host.as_ref());
        let host = hosts().find(open).or_else(|| hosts().next());
        if host.is_none() && (new.cpu_milli.is_none() || new.memory_bytes.is_none()) {
            return Err(ChangeError::NoTemplateHost);
        }
        Ok(host.cloned().map(|host| Host { node_labels: BTreeMap::new(), ..host }))
    }

    /// Adds a member modelled on `like`. `number` counts the hosts that the plan has added, and determines the id.
    fn add(&mut self, new: &NewHost, like: Option<Host>, number: usize) {
        let mut number = number as u128;
        // Spread the ids over the whole range, like real ones, and avoid those of existing members.
        let id = loop {
            let id = NodeId(number.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835));
            if !self.members.contains_key(&id) {
                break id;
            }
            number += MAX_ADDED as u128;
        };
        let mut host = like.unwrap_or_else(|| Host::new(id));
        host.id = id;
        host.name.clone_from(&new.name);
        if let Some(zone) = &new.zone {
            host.zone.clone_from(zone);
        }
        host.capacity = Resources {
            cpu_milli: new.cpu_milli.unwrap_or(host.capacity.cpu_milli),
            memory_bytes: new.memory_bytes.unwrap_or(host.capacity.memory_bytes),
        };
        for (key, value) in &new.labels {
            host.node_labels.insert(key.clone(), value.clone());
            host.engine_labels.insert(key.clone(), value.clone());
        }
        host.engine_labels.remove(DISK_FULL);
        host.accepts = Accepts::Yes;
        let member = MemberSnapshot {
            name: new.name.clone(),
            state: MemberState::Alive,
            reason: "added by this plan".to_owned(),
            availability: Availability::Active,
            belongs: true,
            is_restricted: false,
            // It becomes a voter only if there is a majority already.
            suffrage: Suffrage::Learner,
            admitted_ms: u64::MAX,
            counted: true,
            syncing: false,
            host: Some(host),
        };
        self.members.insert(id, member);
    }
}

/// Describes the changes for a plan's heading, using node and service names.
pub fn describe(snapshot: &Snapshot, changes: &[PlanChange]) -> String {
    let mut parts: Vec<String> = Vec::new();
    let mut group = |verb: &str, names: Vec<String>| {
        if !names.is_empty() {
            parts.push(format!("{verb} {}", names.join(", ")));
        }
    };
    let nodes = |of: fn(&PlanChange) -> Option<NodeId>| -> Vec<String> {
        changes.iter().filter_map(of).map(|node| snapshot.name(node)).collect()
    };
    group("lose", nodes(|c| if let PlanChange::Kill(node) = c { Some(*node) } else { None }));
    group("drain", nodes(|c| if let PlanChange::Drain(node) = c { Some(*node) } else { None }));
    group("pause", nodes(|c| if let PlanChange::Pause(node) = c { Some(*node) } else { None }));
    group(
        "activate",
        nodes(|c| if let PlanChange::Activate(node) = c { Some(*node) } else { None }),
    );
    let texts = |of: &dyn Fn(&PlanChange) -> Option<String>| -> Vec<String> {
        changes.iter().filter_map(of).collect()
    };
    group(
        "add",
        texts(&|c| if let PlanChange::Add(new) = c { Some(new.name.clone()) } else { None }),
    );
    group(
        "label",
        texts(&|change| match change {
            PlanChange::SetLabel { node, key, value } => {
                Some(format!("{} with {key}={value}", snapshot.name(*node)))
            }
            PlanChange::RemoveLabel { node, key } => {
                Some(format!("{} without {key}", snapshot.name(*node)))
            }
            _ => None,
        }),
    );
    group(
        "scale",
        texts(&|change| {
            let PlanChange::Scale { service, replicas } = change else { return None };
            let name = snapshot.services.get(service).map_or("", |service| &service.name);
            Some(format!("{name} to {replicas}"))
        }),
    );
    parts.join("; ")
}
