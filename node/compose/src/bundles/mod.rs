//! Decides which services of a stack keep their replicated volumes in one bundle, so that a crash leaves them all at one moment,
//! as it does under Compose.
//!
//! The decision never moves data unless the file asks for it, and never makes a deploy fail: a service that might not run beside
//! the others stays out. A service that is in the bundle is judged again only when its own placement changes, so a change of the
//! hosts splits nothing.

mod hosts;
mod obstacle;
mod units;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::volume_policy::WITH;

pub use self::hosts::{Amounts, Host};
pub use self::obstacle::Obstacle;
use self::units::{Candidate, Policy, Unit};
use crate::Stack;

/// What the decision needs to know of the cluster.
#[derive(Clone, Debug, Default)]
pub struct Situation {
    /// The specs of the stack's services by name, without those that the deploy removes.
    pub stored: BTreeMap<String, Value>,
    /// Their names, from the oldest to the newest.
    pub by_age: Vec<String>,
    /// The services of other stacks.
    pub others: Vec<SubmittedSpec>,
    /// The hosts that have the current data of each volume.
    pub data_hosts: BTreeMap<String, BTreeSet<String>>,
    /// `None` if the node has not described them. Then only unchanged services stay in the bundle.
    pub hosts: Option<Vec<Host>>,
    /// The members that keep a service out of its bundle if it has only the volumes of its image.
    pub members_without_image_volumes: Vec<String>,
    /// The node has refused an earlier decision. It checks each service against the present specs of the others.
    pub was_refused: bool,
    /// A rollback begins no bundle that its release lacks.
    pub is_rollback: bool,
}

/// Services are named by their keys in the file, unless a field says otherwise.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// The value of `shoal.copies.with` for each service that gets the label without the file, by its name in the cluster.
    pub labels: BTreeMap<String, String>,
    /// The services in the bundle.
    pub services: Vec<String>,
    /// Whether the deploy joins volumes that no service mounts together.
    pub joins: bool,
    /// The data that has to move for that.
    pub moves: Vec<Move>,
    /// The services of the bundle that have declined backups of their volumes, although others have not.
    pub without_backups: Vec<String>,
    /// Set if the plan has to say that the stack's data is not one state.
    pub separation: Option<Separation>,
    /// Whether more knowledge of the cluster could change the decision.
    pub is_open: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Move {
    /// The names in the cluster of the services that move with the volumes.
    pub services: Vec<String>,
    pub volumes: BTreeSet<String>,
    pub from: BTreeSet<String>,
    /// `None` if no host that has a part of the data is known to take the whole bundle.
    pub to: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Separation {
    /// The services that write data.
    pub services: Vec<String>,
    /// The services that stay out of the bundle, each with its reason.
    pub obstacles: Vec<(String, Obstacle)>,
    /// The services that `x-shoal.bundle` would join, if that is more than now.
    pub offer: Vec<String>,
}

impl Stack {
    pub fn decide_bundle(&self, situation: &Situation) -> Decision {
        let candidates = Candidate::list(self, situation);
        let key = choose_key(&self.name, &candidates);
        let units = Unit::list(&candidates, key, situation);
        let judge = Judge { stack: self, situation, key, candidates: &candidates, units: &units };
        let selection = judge.select(self.bundle == Some(true));
        let inside = Vec::from_iter(selection.inside.iter().map(|index| &units[*index]));
        let is_growing = inside.iter().any(|unit| !unit.has_stored_key(key));
        let joins = is_growing && inside.len() > 1;
        let is_undecided = |unit: &Unit<'_>| {
            (!unit.has_stored_key(key) || unit.has_changed())
                && (judge.must_stay(unit) || judge.rule_out(unit).is_none())
        };
        Decision {
            labels: judge.labels(&selection),
            services: keys_of(inside.iter().copied()),
            joins,
            moves: if joins { list_moves(&inside, situation) } else { Vec::new() },
            without_backups: if inside.iter().any(|unit| unit.wants_backups()) {
                keys_of(inside.iter().copied().filter(|unit| !unit.wants_backups()))
            } else {
                Vec::new()
            },
            separation: judge.describe_separation(&selection),
            is_open: units.iter().any(is_undecided),
        }
    }

    pub fn apply_bundle(&mut self, decision: &Decision) {
        for service in &mut self.services {
            if let Some(value) = decision.labels.get(&service.name) {
                service.set_label(WITH, value);
            }
        }
    }
}

/// The stack's name, unless its bundle already has another key, or the file chooses one for every service.
fn choose_key<'a>(stack: &'a str, candidates: &'a [Candidate]) -> &'a str {
    let writers = || candidates.iter().filter(|service| service.is_writer());
    let is_chosen = writers().all(|writer| writer.declared.is_some());
    let keys = writers().filter_map(|writer| match &writer.declared {
        Some(key) => (is_chosen && !key.is_empty()).then_some(key.as_str()),
        None => writer.stored_key(),
    });
    keys.min_by_key(|key| *key != stack).unwrap_or(stack)
}

/// The nodes bring the volumes of a bundle to the host of its oldest service that has data, if that host can take them all.
fn list_moves(inside: &[&Unit<'_>], situation: &Situation) -> Vec<Move> {
    let age_rank = |writer: &Candidate| {
        situation.by_age.iter().position(|name| *name == writer.spec.name).unwrap_or(usize::MAX)
    };
    let with_data = || inside.iter().filter(|unit| !unit.data_hosts.is_empty());
    let oldest = with_data().min_by_key(|unit| unit.writers().map(age_rank).min());
    let hosts = situation.hosts.as_deref().unwrap_or_default();
    let to = oldest.and_then(|unit| unit.data_hosts.first());
    let to = to.filter(|name| hosts::can_take(hosts, name, inside));
    let moving = with_data().filter(|unit| unit.data_hosts.iter().any(|host| Some(host) != to));
    let describe = |unit: &&Unit<'_>| {
        let running = unit.services.iter().filter(|service| !service.spec.mode.is_job());
        Move {
            services: running.map(|service| service.spec.name.clone()).collect(),
            volumes: unit.volumes().cloned().collect(),
            from: unit.data_hosts.clone(),
            to: to.cloned(),
        }
    };
    moving.map(describe).collect()
}

fn keys_of<'u>(units: impl Iterator<Item = &'u Unit<'u>>) -> Vec<String> {
    let writers = units.flat_map(|unit| unit.writers());
    Vec::from_iter(writers.map(|writer| writer.key.clone()).collect::<BTreeSet<_>>())
}

/// The units by their indices. One that is in neither list waits for `x-shoal.bundle`.
#[derive(Default)]
struct Selection {
    inside: BTreeSet<usize>,
    obstacles: BTreeMap<usize, Obstacle>,
}

struct Judge<'a> {
    stack: &'a Stack,
    situation: &'a Situation,
    key: &'a str,
    candidates: &'a [Candidate],
    units: &'a [Unit<'a>],
}

impl Judge<'_> {
    /// Returns the obstacle that keeps a unit out whatever the hosts and the other units are.
    fn rule_out(&self, unit: &Unit<'_>) -> Option<Obstacle> {
        if unit.declared().any(|key| !key.is_empty()) {
            return Some(Obstacle::OwnKey);
        }
        if self.stack.bundle == Some(false) || unit.declared().next().is_some() {
            return Some(Obstacle::OptedOut);
        }
        let is_member = unit.has_stored_key(self.key);
        if is_member && !unit.has_changed() {
            return self.find_avoider(unit, &[]);
        }
        let obstacle = unit.exclusion().or_else(|| self.find_avoider(unit, &self.situation.others));
        if obstacle.is_some() || is_member {
            obstacle
        } else if self.stack.bundle.is_none() && unit.stored_keys().next().is_some() {
            Some(Obstacle::OwnKey)
        } else {
            (!unit.writers().any(|writer| writer.is_deployed)).then_some(Obstacle::NotDeployed)
        }
    }

    /// Finds a service that must not run beside the unit. Only the first service of a bundle is placed with regard to that. For a unit
    /// that is in the bundle already, only a changed service counts.
    fn find_avoider(&self, unit: &Unit<'_>, others: &[SubmittedSpec]) -> Option<Obstacle> {
        let is_settled = unit.has_stored_key(self.key) && !unit.has_changed();
        let own = self.candidates.iter().filter(|other| !is_settled || other.has_changed());
        let mut all = own.map(|other| &*other.spec.submitted).chain(others);
        all.find(|other| unit.is_avoided_by(other))
            .map(|other| Obstacle::AvoidedBy(other.name.clone()))
    }

    /// Fills the bundle: first with the units that it has, and then with those that most hosts can run. `may_move`: the file asks
    /// for the bundle.
    fn select(&self, may_move: bool) -> Selection {
        let hosts = self.situation.hosts.as_deref().unwrap_or_default();
        let mut order = Vec::from_iter(self.units.iter().enumerate());
        order.sort_by_cached_key(|(_, unit)| {
            let has_policy = unit.policy() != Policy::default();
            let choice = Reverse(hosts::count_admitting(hosts, unit));
            (!self.must_stay(unit), !unit.has_stored_key(self.key), has_policy, choice)
        });
        let mut selection = Selection::default();
        for (index, unit) in order {
            let inside = Vec::from_iter(selection.inside.iter().map(|index| &self.units[*index]));
            if self.must_stay(unit) {
                selection.inside.insert(index);
            } else if let Some(obstacle) = self.rule_out(unit).or_else(|| self.fit(unit, &inside)) {
                selection.obstacles.insert(index, obstacle);
            } else if may_move || unit.has_stored_key(self.key) || self.may_join(unit, &inside) {
                selection.inside.insert(index);
            }
        }
        selection
    }

    /// Whether the unit is in the bundle without a check: the file says so, this deploy cannot take it out, or nothing has changed.
    fn must_stay(&self, unit: &Unit<'_>) -> bool {
        let is_out_of_reach =
            |service: &&Candidate| !service.is_deployed && service.stored_key() == Some(self.key);
        unit.declared().any(|key| key == self.key)
            || unit.services.iter().any(is_out_of_reach)
            || unit.has_stored_key(self.key) && !unit.has_changed() && self.rule_out(unit).is_none()
    }

    fn fit(&self, unit: &Unit<'_>, inside: &[&Unit<'_>]) -> Option<Obstacle> {
        let Situation { hosts, was_refused, .. } = self.situation;
        let older_members = self.older_members(&unit.services);
        let Some(hosts) = hosts else { return Some(Obstacle::OlderNode) };
        let obstacle = hosts::find_obstacle(hosts, unit, inside);
        if unit.has_stored_key(self.key) {
            obstacle.filter(|obstacle| *obstacle != Obstacle::Unavailable)
        } else if !older_members.is_empty() {
            Some(Obstacle::OlderMembers(older_members.to_vec()))
        } else {
            obstacle.or(was_refused.then_some(Obstacle::Refused))
        }
    }

    /// The members that would keep one of these services out of the bundle.
    fn older_members(&self, services: &[&Candidate]) -> &[String] {
        let has_any = services.iter().any(|service| service.spec.has_only_image_volumes());
        if has_any { &self.situation.members_without_image_volumes } else { &[] }
    }

    /// Whether the unit joins by default, which moves no running service, gathers no data from several hosts, and changes no
    /// policy.
    fn may_join(&self, unit: &Unit<'_>, inside: &[&Unit<'_>]) -> bool {
        let hosts = BTreeSet::from_iter(inside.iter().flat_map(|other| &other.data_hosts));
        let all_hosts = self.situation.hosts.as_deref().unwrap_or_default();
        let joined = [inside, &[unit]].concat();
        let is_running = inside.iter().any(|other| other.has_stored_key(self.key));
        let keeps_host = |name: &&String| hosts::can_take(all_hosts, name, &joined);
        !unit.is_settled()
            && (!is_running || hosts.iter().all(keeps_host))
            && !(self.situation.is_rollback && inside.is_empty())
            && (hosts.is_empty() || unit.data_hosts.iter().all(|host| hosts.contains(host)))
            && (inside.is_empty() || inside.iter().any(|other| other.policy() == unit.policy()))
    }

    fn labels(&self, selection: &Selection) -> BTreeMap<String, String> {
        let undeclared = self.candidates.iter().filter(|service| service.declared.is_none());
        let labelled = undeclared.filter(|service| service.is_deployed).filter_map(|service| {
            Some((service.spec.name.clone(), self.label_of(service, selection)?))
        });
        labelled.collect()
    }

    /// A job gets no label, because a change of it would run the job again. It follows the volumes that it mounts, as a reader does.
    fn label_of(&self, service: &Candidate, selection: &Selection) -> Option<String> {
        let index = self.units.iter().position(|unit| unit.contains(service));
        let is_inside = index.is_some_and(|index| selection.inside.contains(&index));
        let has_own_key = index.and_then(|index| selection.obstacles.get(&index))
            == Some(&Obstacle::OwnKey)
            && service.stored_key() != Some(self.key);
        let is_excluded = service.exclusion().is_some();
        let Situation { hosts, was_refused, .. } = self.situation;
        let is_supported =
            hosts.is_some() && self.older_members(&[service]).is_empty() && !was_refused;
        if !(is_inside || has_own_key) || is_excluded && service.has_changed() {
            // A spec without the label would keep the stored one.
            service.stored_label.as_ref().map(|_key| String::new())
        } else if is_inside && is_supported && service.is_writer() && !is_excluded {
            Some(self.key.to_owned())
        } else {
            service.stored_label.clone()
        }
    }

    /// What the file itself keeps apart is reported only when it is new, and everything else until the file opts out.
    fn describe_separation(&self, selection: &Selection) -> Option<Separation> {
        let outside = Vec::from_iter(
            self.units.iter().enumerate().filter(|(index, _)| !selection.inside.contains(index)),
        );
        if outside.is_empty() || self.units.len() < 2 || !self.units.iter().any(Unit::fails_over) {
            return None;
        }
        let joined = self.select(true);
        let is_offered = self.stack.bundle.is_none()
            && !self.situation.is_rollback
            && joined.inside.len() > 1
            && !joined.inside.is_subset(&selection.inside);
        let mut obstacles = Vec::new();
        for (index, unit) in &outside {
            let found = selection.obstacles.get(index).or(joined.obstacles.get(index));
            obstacles.extend(found.map(|obstacle| (unit.name(), obstacle.clone())));
        }
        let is_leaving = |unit: &Unit<'_>| unit.has_stored_key(self.key);
        let is_news =
            self.units.iter().any(Unit::is_new) || outside.iter().any(|(_, unit)| is_leaving(unit));
        let is_unexpected = |(_, obstacle): &(String, Obstacle)| match obstacle {
            Obstacle::OptedOut | Obstacle::OwnKey => false,
            _ => self.stack.bundle == Some(true) || obstacle.depends_on_cluster(),
        };
        if !is_news && !is_offered && !obstacles.iter().any(is_unexpected) {
            return None;
        }
        let offered = joined.inside.iter().map(|index| &self.units[*index]);
        let offer = if is_offered { keys_of(offered) } else { Vec::new() };
        Some(Separation { services: keys_of(self.units.iter()), obstacles, offer })
    }
}
