//! Adds a notification target. After healing, checks that an update causes no message, and that the loss of a host causes
//! one, and one on its return.

use std::collections::BTreeSet;

use serde_json::json;
use shoal_model::io::command::Command;
use shoal_model::io::notifications::{AlertKind, NotificationChange, NotificationSettings};
use shoal_model::spec::files::RedactedBytes;
use shoal_notifications::{Item, Transition};

use super::Run;
use super::announcements::DEADLINE;
use super::operators::service;
use crate::checks::Invariant;
use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;

const UNPLACEABLE: &str = "unplaceable";
const UPDATED: &str = "updated";
const SETTLE_TIMEOUT: Span = Span::secs(120);
/// Longer than the delay of an alert about a replica that is starting.
const QUIET_PERIOD: Span = Span::secs(90);
const FIRST_SENDER_DEADLINE: Span = Span::secs(45);
const FALLBACK_DEADLINE: Span = Span::secs(90);
/// A host that has failed repeatedly is readmitted slowly.
const RECOVERY_DEADLINE: Span = Span::secs(300);
/// The next sender would repeat a message within this time.
const DUPLICATE_WINDOW: Span = Span::secs(20);

impl Run {
    pub fn add_notification_target(&mut self, name: &str) {
        let settings =
            NotificationSettings { name: name.to_owned(), ..NotificationSettings::default() };
        let change = NotificationChange::Add {
            settings,
            origin: String::new(),
            url: RedactedBytes::default(),
            deploys: false,
        };
        self.world.receiver.is_enabled = true;
        if let Some(host) = self.first_active_host() {
            self.operators.command(&mut self.world, host, Command::Notification(change));
        }
    }

    /// Causes an outage that must be announced during the faults, because few of them last for two minutes. In half of the
    /// runs, one host cannot reach the receiver.
    pub fn begin_notifications(&mut self) {
        self.add_notification_target("faults");
        let offline = (self.seed / 2) % (2 * self.world.hosts.len() as u64);
        self.world.receiver.unreachable_from.insert(HostIx(offline as u32));
        let mut spec = service(UNPLACEABLE, "sim/web", 1);
        spec["TaskTemplate"]["Placement"] = json!({ "Constraints": ["node.labels.absent==true"] });
        if let Some(host) = self.first_active_host() {
            self.operators.create(&mut self.world, host, spec);
        }
    }

    /// Removes the targets afterwards, so that the cluster can go quiet.
    pub fn require_notifications(&mut self) {
        self.run_until(DEADLINE, |run| run.announcement_deadlines.values().all(Option::is_none));
        // The faults may have left alerts flapping, so the next checks use a new target.
        self.end_notifications();
        self.add_notification_target("healed");
        let Some(host) = self.first_active_host() else { return };
        let mut spec = service(UPDATED, "sim/web", 3);
        spec["UpdateConfig"] = json!({ "Parallelism": 1, "Delay": 20_000_000_000_u64 });
        let id = self.create_and_wait(host, spec);
        let is_ready = self.run_until(SETTLE_TIMEOUT, Self::is_ready_for_update).is_some();
        if let (true, Some(id)) = (is_ready, id) {
            self.operators.update(&mut self.world, host, id, |spec| {
                spec["TaskTemplate"]["ForceUpdate"] = json!(1)
            });
            let result = self.check_no_false_alarm();
            self.verify(Invariant::FalseAlarms, result);
            self.require_one_message_per_change();
        } else {
            self.checks.findings.applies(Invariant::FalseAlarms, false);
        }
        self.end_notifications();
    }

    fn end_notifications(&mut self) {
        for host in Vec::from_iter(self.active_hosts()) {
            let Some(core) = self.world.hosts[host.i()].core() else { continue };
            let (targets, services) = (core.node().notification_targets(), core.services());
            for (target, _) in targets {
                let change = NotificationChange::Remove { name: target.settings.name };
                self.operators.command(&mut self.world, host, Command::Notification(change));
            }
            for own in
                services.iter().filter(|own| [UNPLACEABLE, UPDATED].contains(&own.name.as_str()))
            {
                self.operators.remove(&mut self.world, host, own.id);
            }
            self.pass(Span::secs(2));
        }
        self.world.receiver = Default::default();
        self.announcement_deadlines.clear();
    }

    fn is_ready_for_update(&self) -> bool {
        let count = self.active_hosts().count();
        self.agreed().is_ok()
            && self.active_hosts().map(|host| self.core(host).node()).all(|node| {
                node.notification_targets().len() == 1
                    && node.quorum() == (count, count)
                    && node.healthy_hosts().len() == count
                    && node.find_service(UPDATED).is_some_and(|updated| updated.running == 3)
            })
    }

    /// The run's other services and volumes may have real problems. The hosts and the updated service have none.
    fn check_no_false_alarm(&mut self) -> Result<(), String> {
        let (since, mut troubled) = (self.world.now, BTreeSet::new());
        self.run_until(QUIET_PERIOD, |run| {
            troubled.extend(run.troubled_objects());
            false
        });
        troubled.remove(UPDATED);
        let is_false = |item: &&Item| match item.key.kind {
            _ if !item.transition.is_alarm() => false,
            AlertKind::Host | AlertKind::Engine => true,
            // The failover was during the faults.
            AlertKind::DataLoss => false,
            _ => !troubled.contains(&item.key.subject),
        };
        match self.items_since(since).find(is_false) {
            Some(item) => Err(format!("a false alarm: {item:?}")),
            None => Ok(()),
        }
    }

    fn troubled_objects(&self) -> Vec<String> {
        let mut names = Vec::new();
        for host in self.world.active_hosts() {
            let node = self.core(host.ix).node();
            names.extend(
                node.outages(host.now(self.world.now).wall)
                    .into_iter()
                    .map(|outage| outage.subject.name().to_owned()),
            );
            let volumes = node.replicated_volumes().into_iter();
            names.extend(volumes.filter(|term| term.usable.is_empty()).map(|term| term.volume));
        }
        // The status does not list a job that is retrying.
        let jobs = self.services().into_iter().filter(|service| service.job.is_some());
        names.extend(jobs.map(|job| job.name));
        names
    }

    /// Crashes a host. With an odd seed, the first sender among the others cannot reach the receiver.
    fn require_one_message_per_change(&mut self) {
        let mut hosts = Vec::from_iter(self.active_hosts());
        if hosts.len() < 2 {
            return;
        }
        hosts.sort_by_key(|host| self.world.hosts[host.i()].id);
        let mut index = (self.seed / 2) as usize % hosts.len();
        // The loss of the only relay is a partition, and each side reports it.
        if self.world.is_only_relay(hosts[index]) {
            index = (index + 1) % hosts.len();
        }
        let victim = hosts.remove(index);
        let mut deadline = FIRST_SENDER_DEADLINE;
        if self.seed % 2 == 1 && hosts.len() > 1 {
            self.world.receiver.unreachable_from.insert(hosts[0]);
            deadline = FALLBACK_DEADLINE;
        }
        let since = self.world.now;
        self.crash(victim);
        self.require_one_message(victim, Transition::Firing, since, deadline);
        self.heal();
        self.require_one_message(victim, Transition::Resolved, since, RECOVERY_DEADLINE);
    }

    fn require_one_message(
        &mut self,
        host: HostIx,
        transition: Transition,
        since: At,
        deadline: Span,
    ) {
        let id = self.world.hosts[host.i()].id.to_string();
        let count = |run: &Self| {
            let about_host = run
                .items_since(since)
                .filter(|item| item.key.kind == AlertKind::Host && item.key.instance == id);
            about_host.filter(|item| item.transition == transition).count()
        };
        if self.run_until(deadline, |run| count(run) > 0).is_some() {
            self.pass(DUPLICATE_WINDOW);
        }
        let result = match count(self) {
            0 => {
                Err(format!("no message reports {host} as {} within {deadline}", transition.name()))
            }
            1 => Ok(()),
            count => Err(format!("{count} messages report {host} as {}", transition.name())),
        };
        self.verify(Invariant::SingleMessage, result);
    }

    fn items_since(&self, since: At) -> impl Iterator<Item = &Item> {
        let recent = self.world.receiver.messages.iter().filter(move |(at, _)| *at > since);
        recent.flat_map(|(_, message)| &message.items)
    }
}
