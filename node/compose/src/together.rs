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

use crate::Service;
use crate::data::{is_below, is_replicated, pin_constraint, pinned_host};
use crate::directories::name_part;
use crate::json::push;
use crate::storage::has_several_replicas;
use crate::translator::Translator;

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
}

impl Translator<'_> {
    fn tie(&self, reason: String, name: String, uses: impl Fn(&Service) -> bool) -> Tie {
        let users = self.stack.services.iter().filter(|service| uses(service));
        let users = users.filter(|service| !service.fields().mode.kind().is_global());
        Tie { reason, name, users: users.map(|service| service.key.clone()).collect() }
    }

    pub(crate) fn tie_by_volume(&self, volume: &str) -> Tie {
        let uses = |service: &Service| crate::storage::mounts(service, volume);
        self.tie(format!("mount volume {volume}"), volume.to_owned(), uses)
    }

    fn users_of<'s>(&'s self, tie: &'s Tie) -> impl Iterator<Item = &'s Service> {
        self.stack.services.iter().filter(|service| tie.users.contains(&service.key))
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
        let (tie, may_be_per_host) = match host_path(mount) {
            Some(path) => {
                let mut per_host = writer.label(PER_HOST).unwrap_or_default().split(',');
                let is_per_host = per_host.any(|listed| listed == path);
                if !is_per_host && !is_for_sockets(path) {
                    return None;
                }
                (self.tie_by_path(path), is_per_host)
            }
            None if source.is_empty() || self.stack.shared_sources.contains(source) => return None,
            None => {
                let has_options = !mount.volume_options.driver_config.options.is_empty();
                (self.tie_by_volume(source), !has_options)
            }
        };
        // `per_host` and `shoal.copies: "0"` are also how a file lets services spread, each host with its own files.
        let is_spread = self.users_of(&tie).any(|user| has_several_replicas(&user.fields()))
            || self.find_conflict(&tie).is_some();
        (!(source.contains("{{") || may_be_per_host && is_spread)).then_some(tie)
    }

    fn tie_by_path(&self, path: &str) -> Tie {
        let is_inside = |other: &str| is_below(resolve_run(other), resolve_run(path));
        let uses = |service: &Service| {
            service.fields().container().mounts.iter().filter_map(host_path).any(is_inside)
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
        let Some((owner, constraint)) = pinned else { return false };
        let mut has_changed = false;
        for user in self.stack.services.iter_mut().filter(|user| tie.users.contains(&user.key)) {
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
        for tie in merge(ties) {
            if let Some(conflict) = self.find_conflict(&tie) {
                let users = Vec::from_iter(tie.users).join(", ");
                self.refusals.push(format!(
                    "services: {users} must run on one host, because they {}, but {conflict}",
                    tie.reason
                ));
            } else if self.users_of(&tie).all(|user| pin_constraint(&user.fields()).is_none()) {
                self.bind(&tie);
            }
        }
    }

    fn bind(&mut self, tie: &Tie) {
        let replicated = self.replicated_volumes();
        let users = Vec::from_iter(self.users_of(tie));
        let anchor = users.iter().find(|anchor| {
            users.iter().all(|other| other.key == anchor.key || leads(anchor, other, &replicated))
        });
        let anchor = anchor.map(|anchor| (anchor.key.clone(), anchor.name.clone()));
        let (labels, reason) = (self.labels(&Value::Null), &tie.reason);
        for user in self.stack.services.iter_mut().filter(|user| tie.users.contains(&user.key)) {
            match &anchor {
                Some((key, _)) if *key == user.key || has_any(user, &replicated) => {}
                Some((key, name)) => {
                    // The full name also works for the job of `shoal run`, which is not in the stack.
                    user.add_constraint(&format!("service.name=={name}"));
                    user.notes.push(format!("runs on the host of {key}, because they {reason}"));
                }
                None => {
                    let volume = format!("{}.together", tie.name);
                    let options = json!({"NoCopy": true, "Labels": labels});
                    let mount = json!({
                        "Type": "volume", "Source": volume, "Target": TARGET, "ReadOnly": true, "VolumeOptions": options,
                    });
                    push(&mut user.container()["Mounts"], mount);
                    user.set_label(&format!("{COPIES}.{volume}"), "1");
                    user.notes.push(format!(
                        "runs on one host with the other services that {reason}. The empty volume {volume} keeps them together"
                    ));
                }
            }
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
