//! Keeps services on one host if they share something that only that host has: a network namespace, a volume that is not replicated,
//! or a directory for sockets. It uses three means that the cluster has for any service, in this order:
//!
//! 1. If one of them is pinned, all get its pin.
//! 2. The others follow one of them, the *anchor*, by an affinity.
//! 3. All mount an empty replicated volume, which makes them one bundle. This is for the cases that an affinity cannot express: a
//!    service with a replicated volume cannot follow another, and an anchor is placed without regard to its followers.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use shoal_model::spec::hardware::Hardware;
use shoal_model::spec::schema::{Mount, SubmittedSpec};
use shoal_model::spec::volumes::{COPIES, PER_HOST};
use shoal_model::spec::{Mode, member_group, sharing};

use crate::data::{is_below, is_replicated, pin_constraint, pinned_host};
use crate::directories::name_part;
use crate::json::push;
use crate::storage::has_several_replicas;
use crate::translator::Translator;
use crate::{Service, service_name};

/// Where the empty volume is mounted.
const TARGET: &str = "/.shoal-together";
/// The directories in which programs put their sockets and shared memory.
const RUNTIME_DIRECTORIES: [&str; 3] = ["/run/", "/var/run/", "/dev/shm/"];
/// The entries of `/run` that belong to the host's own daemons, which every host has.
const HOST_DAEMONS: [&str; 7] =
    ["avahi-daemon", "containerd", "dbus", "docker", "systemd", "udev", "user"];

/// Something that several services share.
pub(crate) struct Tie {
    /// Continues the words "because they".
    reason: String,
    /// The beginning of the empty volume's name.
    name: String,
    /// The keys of the services, without global ones, which are on every host.
    users: BTreeSet<String>,
    /// The file allows each host its own files, so it is not worth a pin, a restart or a refusal.
    is_optional: bool,
}

impl Translator<'_> {
    fn tie(&self, reason: String, name: String, uses: impl Fn(&Service) -> bool) -> Tie {
        let users = self.stack.services.iter().filter(|service| uses(service));
        let users = users.filter(|service| !service.fields().mode.kind().is_global());
        let users = users.map(|service| service.key.clone()).collect();
        Tie { reason, name, users, is_optional: false }
    }

    pub(crate) fn tie_by_volume(&self, volume: &str) -> Tie {
        let uses = |service: &Service| crate::storage::mounts(service, volume);
        self.tie(format!("mount volume {volume}"), volume.to_owned(), uses)
    }

    fn users_of<'s>(&'s self, tie: &'s Tie) -> impl Iterator<Item = &'s Service> {
        self.stack.services.iter().filter(|service| tie.users.contains(&service.key))
    }

    fn users_mut<'s>(&'s mut self, tie: &'s Tie) -> impl Iterator<Item = &'s mut Service> {
        self.stack.services.iter_mut().filter(|service| tie.users.contains(&service.key))
    }

    /// Finds everything local that services share, apart from the volumes `to_replicate`.
    pub(crate) fn find_ties(&self, to_replicate: &BTreeSet<&str>) -> Vec<Tie> {
        let mut ties = Vec::new();
        for provider in self.stack.services.iter().filter(|service| service.provides_network) {
            let uses = |service: &Service| {
                service.name == provider.name || service.network_provider() == Some(&provider.name)
            };
            if !provider.fields().mode.kind().is_global() {
                let reason = format!("use the network of {}", provider.key);
                ties.push(self.tie(reason, provider.name.clone(), uses));
            }
        }
        let replicated = self.replicated_volumes();
        let specs = self.stack.services.iter().map(Service::fields);
        for writer in specs.filter(|spec| !spec.mode.kind().is_global()) {
            for mount in writer.container().mounts.iter().filter(|mount| !mount.read_only) {
                let source = mount.source.as_str();
                if !to_replicate.contains(source) && !replicated.contains(source) {
                    ties.extend(self.tie_by_mount(&writer, mount));
                }
            }
        }
        ties.retain(|tie| tie.users.len() > 1);
        ties
    }

    fn tie_by_mount(&self, writer: &SubmittedSpec, mount: &Mount) -> Option<Tie> {
        let source = &mount.source;
        if source.is_empty() || source.contains("{{") {
            return None;
        }
        let Some(path) = host_path(mount) else {
            // Without options, it has the label `shoal.copies: "0"`.
            let is_optional = mount.volume_options.driver_config.options.is_empty();
            let is_local = !self.stack.shared_sources.contains(source);
            return is_local.then(|| Tie { is_optional, ..self.tie_by_volume(source) });
        };
        let mut per_host = writer.label(PER_HOST).unwrap_or_default().split(',');
        let is_per_host = per_host.any(|listed| listed == path);
        if !(is_per_host || is_for_sockets(path)) || self.is_written_on_every_host(path) {
            return None;
        }
        let tie = self.tie_by_path(path);
        // Services that are meant to spread expect the socket of an agent on each host.
        Some(Tie { is_optional: is_per_host || self.is_spread(&tie), ..tie })
    }

    fn is_written_on_every_host(&self, path: &str) -> bool {
        let writes = |mount: &Mount| {
            !mount.read_only && host_path(mount).map(resolve_run) == Some(resolve_run(path))
        };
        let mut specs = self.stack.services.iter().map(Service::fields);
        specs.any(|spec| spec.mode.kind().is_global() && spec.container().mounts.iter().any(writes))
    }

    fn is_spread(&self, tie: &Tie) -> bool {
        self.users_of(tie).any(|user| has_several_replicas(&user.fields()))
            || self.find_conflict(tie).is_some()
    }

    fn tie_by_path(&self, path: &str) -> Tie {
        let overlaps = |other: &str| {
            let (own, theirs) = (resolve_run(path), resolve_run(other));
            // A monitoring agent mounts all of `/` or `/run` without needing any one service.
            let is_specific = is_for_sockets(other) || self.stack.shared_sources.contains(other);
            is_below(theirs, own) || is_specific && is_below(own, theirs)
        };
        let uses = |service: &Service| {
            service.fields().container().mounts.iter().filter_map(host_path).any(overlaps)
        };
        let name = format!("{}_{}", self.stack.name, name_part(path.trim_matches('/')));
        self.tie(format!("mount {path}"), name, uses)
    }

    fn replicated_volumes(&self) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for spec in self.stack.services.iter().map(Service::fields) {
            let volumes = spec.task_template.volume_names();
            names.extend(volumes.filter(|name| is_replicated(&spec, name)).map(str::to_owned));
        }
        names
    }

    /// Gives the pin of one user to the others. Returns whether it changed any.
    pub(crate) fn share_pin(&mut self, tie: &Tie) -> bool {
        let pinned = self
            .users_of(tie)
            .find_map(|user| Some((user.key.clone(), pin_constraint(&user.fields())?.to_owned())));
        let (Some((owner, constraint)), false) = (pinned, tie.is_optional) else { return false };
        let mut has_changed = false;
        for user in self.users_mut(tie) {
            if pin_constraint(&user.fields()).is_none() {
                user.add_constraint(&constraint);
                let reason = &tie.reason;
                user.notes.push(format!("runs only on the host of {owner}, because both {reason}"));
                has_changed = true;
            }
        }
        has_changed
    }

    /// Returns why the users cannot all run on one host.
    fn find_conflict(&self, tie: &Tie) -> Option<String> {
        let specs = Vec::from_iter(self.users_of(tie).map(|user| (&user.key, user.fields())));
        let pins = BTreeSet::from_iter(specs.iter().filter_map(|(_, spec)| pinned_host(spec)));
        if pins.len() > 1 {
            return Some(format!("they are pinned to {}", Vec::from_iter(pins).join(" and ")));
        }
        specs.iter().find_map(|(key, spec)| {
            let limit = u64::try_from(spec.task_template.placement.max_replicas).unwrap_or(0);
            let is_limited = limit > 0 && spec.mode.count().is_some_and(|count| count > limit);
            if member_group::is_declared(spec) || is_limited {
                return Some(format!("the replicas of {key} must be on different hosts"));
            }
            let mut others = specs.iter().filter(|(other, _)| other != key);
            let (other, _) = others.find(|(_, other)| sharing::avoids(spec, other))?;
            Some(format!("a constraint keeps {key} away from {other}"))
        })
    }

    /// Must follow the decisions about volumes and pins, and the sorting of the services.
    pub(crate) fn keep_together(&mut self, ties: Vec<Tie>) {
        let (optional, required): (Vec<_>, Vec<_>) =
            ties.into_iter().partition(|tie| tie.is_optional);
        let required = merge(required);
        for tie in &required {
            if let Some(conflict) = self.find_conflict(tie) {
                let users = Vec::from_iter(tie.users.iter().cloned()).join(", ");
                self.refusals.push(format!(
                    "services: {users} must run on one host, because they {}, but {conflict}",
                    tie.reason
                ));
            } else if self.count_pinned(tie) == 0 {
                match self.find_anchor(tie, &BTreeSet::new()) {
                    Some(anchor) => self.follow(tie, &anchor),
                    None => self.mount_empty_volume(tie),
                }
            }
        }
        let bound = BTreeSet::from_iter(required.iter().flat_map(|tie| tie.users.iter().cloned()));
        for tie in merge(optional) {
            if !required.iter().any(|other| tie.users.is_subset(&other.users)) {
                self.try_to_keep_together(&tie, &bound);
            }
        }
    }

    /// The services `bound` have other services to stay with.
    fn try_to_keep_together(&mut self, tie: &Tie, bound: &BTreeSet<String>) {
        let (pinned, is_spread) = (self.count_pinned(tie), self.is_spread(tie));
        if pinned == 0
            && !is_spread
            && let Some(anchor) = self.find_anchor(tie, bound)
        {
            self.follow(tie, &anchor);
        } else if pinned < tie.users.len() {
            let note = format!(
                "may run on another host than the other services that {}, and then does not see their files",
                tie.reason
            );
            self.users_mut(tie).for_each(|user| user.notes.push(note.clone()));
        }
    }

    fn count_pinned(&self, tie: &Tie) -> usize {
        self.users_of(tie).filter(|user| pin_constraint(&user.fields()).is_some()).count()
    }

    /// Returns the key of a user that all others can stay with. The services `bound` get no affinity.
    fn find_anchor(&self, tie: &Tie, bound: &BTreeSet<String>) -> Option<String> {
        let replicated = self.replicated_volumes();
        let users = Vec::from_iter(self.users_of(tie));
        // The anchor may be created only after a migration, which in turn waits for its dependencies.
        let precedes_job = |service: &Service| {
            let mut all = self.stack.services.iter();
            all.any(|job| {
                job.fields().mode.kind().is_job() && job.dependencies.contains(&service.key)
            })
        };
        let stays_with = |anchor: &Service, other: &Service| {
            let may_wait = !precedes_job(other) || other.dependencies.contains(&anchor.key);
            let may_follow = may_wait && !bound.contains(&other.key);
            (may_follow || has_any(other, &replicated)) && leads(anchor, other, &replicated)
        };
        let anchor = users.iter().find(|anchor| {
            users.iter().all(|other| other.key == anchor.key || stays_with(anchor, other))
        });
        anchor.map(|anchor| anchor.key.clone())
    }

    fn follow(&mut self, tie: &Tie, anchor: &str) {
        let replicated = self.replicated_volumes();
        // The full name also works for the job of `shoal run`, which is not in the stack.
        let constraint = format!("service.name=={}", service_name(&self.stack.name, anchor));
        for user in self.users_mut(tie) {
            if user.key != anchor && !has_any(user, &replicated) {
                user.add_constraint(&constraint);
                user.notes
                    .push(format!("runs on the host of {anchor}, because they {}", tie.reason));
            }
        }
    }

    fn mount_empty_volume(&mut self, tie: &Tie) {
        let volume = format!("{}.together", tie.name);
        let options = json!({"NoCopy": true, "Labels": self.labels(&Value::Null)});
        let mount = json!({
            "Type": "volume", "Source": volume, "Target": TARGET, "ReadOnly": true, "VolumeOptions": options,
        });
        for user in self.users_mut(tie) {
            push(&mut user.container()["Mounts"], mount.clone());
            user.set_label(&format!("{COPIES}.{volume}"), "1");
            user.notes.push(format!(
                "runs on one host with the other services that {}. The empty volume {volume} keeps them together",
                tie.reason
            ));
        }
    }
}

/// Joins the ties that have a user in common. The result is named after the first of them.
fn merge(mut ties: Vec<Tie>) -> Vec<Tie> {
    let mut merged = Vec::new();
    while !ties.is_empty() {
        let mut tie = ties.remove(0);
        while let Some(next) = ties.iter().position(|other| !other.users.is_disjoint(&tie.users)) {
            let other = ties.remove(next);
            if !other.users.is_subset(&tie.users) {
                tie.reason = format!("{} or {}", tie.reason, other.reason);
            }
            tie.users.extend(other.users);
        }
        merged.push(tie);
    }
    merged
}

fn has_any(service: &Service, volumes: &BTreeSet<String>) -> bool {
    service.fields().task_template.volume_names().any(|name| volumes.contains(name))
}

/// Whether `other` stays with `anchor`, through a replicated volume that both mount or else through an affinity.
fn leads(anchor: &Service, other: &Service, replicated: &BTreeSet<String>) -> bool {
    let (own, theirs) = (anchor.fields(), other.fields());
    if own.mode.kind() != Mode::Replicated
        || own.mode.count() == Some(0)
        || has_several_replicas(&own)
    {
        return false;
    }
    let volumes = Vec::from_iter(own.task_template.volume_names());
    if has_any(other, replicated) {
        let mut common = theirs.task_template.volume_names().filter(|name| volumes.contains(name));
        return common.any(|name| replicated.contains(name) && !name.contains("{{"));
    }
    // An adoption pins the services that have volumes, and a deploy waits for a dependency before it creates its dependent.
    let is_held_alone = other.can_move_data() && volumes.is_empty();
    !is_held_alone && !anchor.dependencies.contains(&other.key) && accepts_hosts_of(&theirs, &own)
}

/// Whether `follower` may run on every host that suits `anchor`, as far as the file shows.
fn accepts_hosts_of(follower: &SubmittedSpec, anchor: &SubmittedSpec) -> bool {
    let (own, theirs) = (&follower.task_template.placement, &anchor.task_template.placement);
    let hardware = Hardware::of(&follower.container().labels).unwrap_or_default();
    let mut on_hosts = own.constraints.iter().filter(|text| !text.trim().starts_with("service."));
    on_hosts.all(|constraint| theirs.constraints.contains(constraint))
        && (own.platforms.is_empty() || own.platforms == theirs.platforms)
        && hardware.constraints().is_empty()
        && follower.task_template.resources.reservations.generic_resources.is_empty()
}

/// The path of a bind mount, or of a volume whose device is a path.
fn host_path(mount: &Mount) -> Option<&str> {
    let device = mount.volume_options.driver_config.options.get("device");
    let path = if mount.kind == "bind" { &mount.source } else { device? };
    path.starts_with('/').then_some(path.as_str())
}

/// `/var/run` is a link to `/run`.
fn resolve_run(path: &str) -> &str {
    if is_below(path, "/var/run") { &path["/var".len()..] } else { path }
}

/// A socket that is mounted by itself exists before the container does, so it belongs to the host.
fn is_for_sockets(path: &str) -> bool {
    let path = path.trim_end_matches('/');
    let Some(rest) = RUNTIME_DIRECTORIES.iter().find_map(|start| path.strip_prefix(start)) else {
        return false;
    };
    let first = rest.split('/').next().unwrap_or_default();
    !HOST_DAEMONS.contains(&first) && !path.ends_with(".sock") && !path.ends_with(".socket")
}
