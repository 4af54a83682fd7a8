//! Liveness of a shared cluster: after healing the ranks decide what runs, affinities hold, a dedicated host is emptied, and
//! queued hosts drain one at a time.

use std::collections::{BTreeMap, BTreeSet};

use placement::host::DEDICATED;
use shoal_core::view::drain_turns::DRAIN_LABEL;
use shoal_model::access::AccessChange;
use shoal_model::access::namespace::Share;
use shoal_model::io::answers::{Availability, MemberInfo, ServiceInfo};
use shoal_model::io::command::Command;
use shoal_model::slot::{Slot, SlotId};
use shoal_model::spec::ServiceSpec;

use super::Run;
use crate::checks::Invariant;
use crate::kernel::time::Span;
use crate::models::links::HostIx;
use crate::world::observation::Observation;
use crate::world::sharing::has_affinity;

/// Longer than two hosts need to notice that they began together.
const TURN: Span = Span::secs(25);

impl Run {
    pub fn require_sharing(&mut self) {
        self.dequeue_hosts();
        self.require(Invariant::Affinity, Self::check_followers);
        self.remove_idle_reservations();
        self.require(Invariant::FairShares, Self::check_shares);
        // The remaining checks need free capacity, and services that can run on any host.
        let Some(on) = self.active_hosts().next() else { return };
        let shares = self.shares();
        for service in self.services() {
            if shares.contains_key(&service.name)
                || self.active_hosts().count() >= 4 && !self.can_start_anywhere(&service)
                || parse(&service)
                    .is_some_and(|spec| spec.reservation.cpu_milli > 0 && spec.priority.is_none())
            {
                self.operators.remove(&mut self.world, on, service.id);
            }
        }
        for name in shares.into_keys() {
            self.operators.command(
                &mut self.world,
                on,
                Command::Access(AccessChange::RemoveNamespace { name }),
            );
        }
        self.require(Invariant::ExactlyOnce, Self::check_converged);
        if self.active_hosts().count() >= 4 {
            self.require_dedication(on);
            self.require_turns(on);
            self.require_turn_behind_pinned_host(on);
        }
    }

    /// Removes the services with a reservation that can never be used. They are still owed that capacity, and the weights
    /// do not apply to the replicas that borrow it.
    fn remove_idle_reservations(&mut self) {
        let Some(on) = self.active_hosts().next() else { return };
        for service in self.services() {
            let spec = service.spec.to_string();
            let lacks_data = self.slots_of(service.id, service.desired).into_iter().any(|index| {
                self.waits_for_data(&spec, SlotId { service: service.id, slot: Slot::Index(index) })
            });
            let reserves = parse(&service).is_some_and(|spec| spec.reservation.cpu_milli > 0);
            if reserves && (lacks_data || self.lacks_anchor(&spec)) {
                self.operators.remove(&mut self.world, on, service.id);
            }
        }
    }

    fn can_start_anywhere(&self, service: &ServiceInfo) -> bool {
        let spec = service.spec.to_string();
        parse(service)
            .is_none_or(|spec| spec.constraints.is_empty() && spec.replicas_per_host().is_none())
            && !self.agreed_assets().is_ok_and(|assets| Self::waits_for_files(&spec, &assets))
            && !self.agreed_networks().is_ok_and(|all| Self::waits_for_networks(&spec, &all))
    }

    fn require(&mut self, check: Invariant, condition: impl Fn(&Self) -> Result<(), String>) {
        let result = self.wait_for(condition);
        self.verify(check, result);
    }

    pub(super) fn active_hosts(&self) -> impl Iterator<Item = HostIx> + '_ {
        self.world.active_hosts().map(|host| host.ix)
    }

    fn known_members(&self) -> Vec<MemberInfo> {
        self.first_active_host().map(|host| self.core(host).members()).unwrap_or_default()
    }

    fn hosts_of(&self, service: &ServiceInfo) -> BTreeSet<HostIx> {
        self.active_hosts()
            .filter(|ix| self.world.hosts[ix.i()].engine.running_of(service.id) > 0)
            .collect()
    }

    fn count_running(&self, service: &ServiceInfo) -> u64 {
        self.world.hosts.iter().map(|host| host.engine.running_of(service.id) as u64).sum()
    }

    /// The namespaces that exist, with the shares that operators set. A fault may have undone that.
    fn shares(&self) -> BTreeMap<String, Share> {
        let Some(host) = self.first_active_host() else { return BTreeMap::new() };
        let known = self.core(host).node().namespace_usage();
        let intended = |name: &String| {
            if self.metrics.faults == 0 { self.operators.shares.get(name).copied() } else { None }
        };
        known
            .into_iter()
            .map(|usage| (usage.name.clone(), intended(&usage.name).unwrap_or(usage.share)))
            .collect()
    }

    fn dequeue_hosts(&mut self) {
        for _ in 0..2 {
            let Some(on) = self.active_hosts().next() else { return };
            for member in self
                .known_members()
                .into_iter()
                .filter(|member| member.labels.contains_key(DRAIN_LABEL))
            {
                let spec = serde_json::json!({ "Role": member.role, "Labels": BTreeMap::from_iter(member.labels.iter().filter(|(name, _)| *name != DRAIN_LABEL)) });
                self.operators.update_node(&mut self.world, on, member.id, spec);
            }
            self.pass(TURN);
        }
    }

    /// Numbered replicas reserve one core each. A namespace must be within its quota, and no other may have more than
    /// one replica beyond what the weights give it while it waits.
    fn check_shares(&self) -> Result<(), String> {
        self.agreed()?;
        let (services, shares) = (self.services(), self.shares());
        let mut teams = Vec::new();
        for service in
            services.iter().filter(|service| service.job.is_none() && service.shadowed_by.is_none())
        {
            let (name, running) = (&service.name, self.count_running(service));
            let outranks_all = parse(service).is_some_and(|spec| {
                spec.priority.is_some() && spec.affinities.is_empty() && spec.replication.is_none()
            });
            if outranks_all && running < service.desired {
                return Err(format!(
                    "{name} has the highest priority, but only {running} of {} replicas",
                    service.desired
                ));
            }
            let Some(share) = shares.get(name) else { continue };
            if let Some(spec) = parse(service).filter(|spec| spec.mode.is_global()) {
                let quota = share.max_memory_bytes / spec.reservation.memory_bytes.max(1);
                if quota > 0 && running != quota.min(self.active_hosts().count() as u64) {
                    return Err(format!(
                        "the global service {name} runs on {running} hosts, but its quota covers {quota}"
                    ));
                }
                continue;
            }
            let quota =
                if share.max_cpu_milli == 0 { u64::MAX } else { share.max_cpu_milli / 1_000 };
            if running > quota {
                return Err(format!("{name} runs {running} replicas, beyond its quota of {quota}"));
            }
            teams.push((
                name,
                u64::from(share.weight.max(1)),
                running,
                running < service.desired.min(quota),
            ));
        }
        for (name, weight, running, _) in teams
            .iter()
            .filter(|(.., waits)| *waits && shares.values().any(|share| share.weight > 0))
        {
            if let Some((other, _, more, _)) = teams.iter().find(|(_, other_weight, more, _)| {
                more.saturating_sub(1) * weight > (running + 1) * other_weight
            }) {
                return Err(format!(
                    "{name} waits with {running} replicas, less than its fair share, while {other} has {more}"
                ));
            }
        }
        Ok(())
    }

    fn check_followers(&self) -> Result<(), String> {
        let services = self.services();
        let pairs = services.iter().flat_map(|one| services.iter().map(move |other| (one, other)));
        let mut apart = pairs.filter(|(follower, anchor)| {
            has_affinity(follower, "==", anchor)
                && !self.hosts_of(follower).is_subset(&self.hosts_of(anchor))
        });
        apart.next().map_or(Ok(()), |(follower, anchor)| {
            Err(format!("{} runs on a host without {}", follower.name, anchor.name))
        })
    }

    /// Whether a service follows one whose creation a fault has prevented or undone.
    pub(super) fn lacks_anchor(&self, spec: &str) -> bool {
        spec.contains("service.name==")
            && !self
                .services()
                .iter()
                .any(|other| spec.contains(&format!("service.name=={}\"", other.name)))
    }

    fn require_dedication(&mut self, on: HostIx) {
        let busiest =
            self.active_hosts().max_by_key(|ix| self.world.hosts[ix.i()].ready()).unwrap_or(on);
        self.operators.set_label(&mut self.world, on, busiest, (DEDICATED, Some("gpu")));
        self.require(Invariant::Affinity, |run| {
            let is_left = |service: &ServiceInfo| {
                parse(service).is_some_and(|spec| !spec.mode.is_global())
                    && run.hosts_of(service).contains(&busiest)
            };
            run.services().into_iter().find(is_left).map_or(Ok(()), |service| {
                Err(format!("{} runs on the dedicated host {busiest}", service.name))
            })
        });
        self.pass(Span::secs(1));
        self.operators.set_label(&mut self.world, on, busiest, (DEDICATED, None));
        self.pass(Span::secs(1));
    }

    /// Pins a service to the first of two queued hosts. The second must get its turn.
    fn require_turn_behind_pinned_host(&mut self, on: HostIx) {
        let mut hosts =
            Vec::from_iter(self.world.active_hosts().take(2).map(|host| (host.id, host.ix)));
        hosts.sort();
        let [(pinned_id, pinned), (next_id, next)] = hosts[..] else { return };
        let mut spec = super::operators::service("pinned", "sim/web", 1);
        spec["TaskTemplate"]["Placement"]["Constraints"] = [format!("node.id=={pinned_id}")].into();
        let Some(service) = self.create_and_wait(on, spec) else { return };
        let is_running = self
            .run_until(TURN, |run| run.world.hosts[pinned.i()].engine.running_of(service) > 0)
            .is_some();
        if self.checks.findings.applies(Invariant::QueuedDrains, is_running) {
            for host in [pinned, next] {
                self.operators.set_label(&mut self.world, on, host, (DRAIN_LABEL, Some("queued")));
            }
            self.require(Invariant::QueuedDrains, |run| {
                let has_begun = |member: &MemberInfo| {
                    member.id == next_id && member.availability == Availability::Drain
                };
                if run.known_members().iter().any(has_begun) {
                    return Ok(());
                }
                Err(format!("{next} waits for {pinned}, which cannot drain"))
            });
            self.operators.set_label(&mut self.world, on, pinned, (DRAIN_LABEL, None));
            self.pass(TURN);
            self.operators.availability(&mut self.world, on, next_id, "active");
        }
        self.operators.remove(&mut self.world, on, service);
        self.pass(TURN);
        self.note(Observation::Disturbed);
    }

    fn require_turns(&mut self, on: HostIx) {
        for host in Vec::from_iter(self.active_hosts().take(2)) {
            self.operators.set_label(&mut self.world, on, host, (DRAIN_LABEL, Some("queued")));
        }
        let drained = |run: &Self| {
            Vec::from_iter(run.known_members().into_iter().filter(|member| {
                member.availability == Availability::Drain
                    && run.world.hosts.iter().any(|host| host.id == member.id)
            }))
        };
        for _ in 0..2 {
            self.require(Invariant::QueuedDrains, |run| {
                drained(run)
                    .first()
                    .map(drop)
                    .ok_or_else(|| "no queued host begins its turn".to_owned())
            });
            self.pass(TURN);
            let all = drained(self);
            if all.len() > 1 {
                let text = format!("{} hosts are drained at once", all.len());
                self.checks.findings.push(self.world.now, Invariant::QueuedDrains, text);
            }
            all.iter().for_each(|member| {
                _ = self.operators.availability(&mut self.world, on, member.id, "active")
            });
            self.pass(Span::secs(1));
        }
        self.pass(TURN);
        self.note(Observation::Disturbed);
    }
}

fn parse(service: &ServiceInfo) -> Option<ServiceSpec> {
    ServiceSpec::parse(&service.spec).ok()
}
