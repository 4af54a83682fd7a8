//! Decides which volumes the restore of one volume replaces, and which services it affects. This module does no IO.

use std::collections::BTreeSet;

use membership::time::Wall;
use shoal_backups::{Listing, Manifest, StreamKind};
use shoal_compose::data::pinned_host;
use shoal_model::io::restore::RestoreProgress;
use shoal_model::rfc3339::with_seconds;
use shoal_model::spec::backup::{BackupPolicy, is_directory};
use shoal_model::spec::bundle;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::written_data::{self, Storage, WrittenData};
use shoal_model::units::format_size;
use shoal_wire::v1::Volume;

use crate::backup::source::{self, describe_backup};
use crate::client::docker::Node;
use crate::exit::{Failure, Outcome};

/// A volume is compared with the names of at least this many slots.
const MIN_SEARCHED_SLOTS: u64 = 64;

/// A volume, and a backup that has its whole bundle.
pub(super) struct Request<'a> {
    volume: &'a str,
    at: Option<Wall>,
    listing: &'a Listing,
    backup: &'a Manifest,
    /// The volumes in the backup.
    pub(super) saved: BTreeSet<String>,
    /// The volumes that must be restored together with this one, including itself.
    pub(super) bundle: BTreeSet<String>,
    /// The other volumes of its bundle, which only a label joins to those.
    rest: BTreeSet<String>,
    /// The volumes that may lack their data after the restore of the cluster.
    pending: &'a BTreeSet<String>,
}

#[derive(Default)]
pub(super) struct Cluster {
    pub(super) volumes: Vec<Volume>,
    pub(super) specs: Vec<SubmittedSpec>,
    /// They are needed only if there is a [shared writer](find_shared_writer).
    pub(super) nodes: Vec<Node>,
}

pub(super) struct Plan<'a> {
    /// The backup and the index of each stream to import.
    pub(super) streams: Vec<(&'a Manifest, usize)>,
    /// The services that use these volumes.
    pub(super) services: BTreeSet<String>,
    /// The host of the service that backs the volume up as pinned data.
    pub(super) pinned_host: Option<String>,
}

impl<'a> Request<'a> {
    pub(super) fn new(
        volume: &'a str,
        at: Option<Wall>,
        listing: &'a Listing,
        backup: &'a Manifest,
        progress: &'a RestoreProgress,
        specs: &[SubmittedSpec],
    ) -> Result<Self, Failure> {
        let names = backup.streams.iter().map(|stream| stream.name.clone());
        let saved = BTreeSet::from_iter(names.filter(|name| !is_directory(name)));
        // Pinned data is no bundle, so a backup from before a volume was added to it is still usable.
        let is_pinned = find_owner(specs, volume).is_some();
        let whole = match progress.bundles.get(volume) {
            Some(bundle) if is_pinned => &(bundle & &saved),
            bundle => bundle.unwrap_or(&saved),
        };
        let bundle = select_tied(volume, whole, specs, &progress.pending);
        let rest = whole - &bundle;
        if let Some(other) = bundle.difference(&saved).next() {
            return Err(Failure::failed(format!(
                "volume {volume} is backed up together with {other}, which {} lacks. Nothing was changed. To restore {volume} alone, pipe `shoal backup fetch {volume}` into `shoal volume import {volume}`. `shoal restore --stack` takes each volume from its latest backup",
                describe_backup(backup)
            )));
        }
        Ok(Self { volume, at, listing, backup, saved, bundle, rest, pending: &progress.pending })
    }
}

/// Returns the volumes of a bundle that services mount together with `volume`, directly or through other volumes. Those
/// that are `lost` count too, because the first import would give them empty directories.
fn select_tied(
    volume: &str,
    bundle: &BTreeSet<String>,
    specs: &[SubmittedSpec],
    lost: &BTreeSet<String>,
) -> BTreeSet<String> {
    let mounted_by = |spec: &SubmittedSpec| {
        let names = spec.task_template.volume_names().filter(|name| bundle.contains(*name));
        BTreeSet::from_iter(names.map(str::to_owned))
    };
    let is_joined = |spec: &SubmittedSpec| {
        bundle::label(spec).is_some_and(|key| !key.is_empty()) && !mounted_by(spec).is_empty()
    };
    if !specs.iter().any(is_joined) {
        return bundle.clone();
    }
    let mut tied = bundle & lost;
    tied.insert(volume.to_owned());
    let mut others = Vec::from_iter(specs.iter().map(mounted_by));
    while let Some(index) = others.iter().position(|names| !names.is_disjoint(&tied)) {
        tied.extend(others.swap_remove(index));
    }
    tied
}

impl Cluster {
    fn services_of(&self, name: &str) -> BTreeSet<String> {
        match self.volumes.iter().find(|listed| listed.name == name) {
            Some(listed) => listed.services.iter().cloned().collect(),
            None if find_owner(&self.specs, name).is_none() => BTreeSet::new(),
            None => mounting(&self.specs, name).map(|spec| spec.name.clone()).collect(),
        }
    }

    fn check_writer_responds(&self, volume: &str) -> Outcome {
        let Some(host) = find_shared_writer(volume, &self.volumes, &self.specs) else {
            return Ok(());
        };
        if !self.nodes.iter().any(|node| node.description.hostname == host && node.is_down()) {
            return Ok(());
        }
        Err(Failure::failed(format!(
            "the service's volumes are on {host}, which is down. Start it, or if it is gone for good, remove it with `shoal node rm {host}`. Nothing was changed"
        )))
    }
}

impl<'a> Plan<'a> {
    /// Selects the streams of the requested backup, and returns a note about each other one. [`Self::complete`] must follow.
    pub(super) fn select(request: &Request<'a>, cluster: &Cluster) -> (Self, Vec<String>) {
        let Request { volume, backup, .. } = *request;
        let (mut streams, mut services, mut notes) = (Vec::new(), BTreeSet::new(), Vec::new());
        for (index, stream) in backup.streams.iter().enumerate() {
            let (name, users) = (&stream.name, cluster.services_of(&stream.name));
            if is_directory(name) {
                notes.push(format!(
                    "directory {name} is in the same backup, and is not restored: get it with `shoal backup fetch {name}`"
                ));
            } else if request.rest.contains(name) {
                continue;
            } else if !request.bundle.contains(name)
                && !users.is_empty()
                && users.is_disjoint(&cluster.services_of(volume))
            {
                notes.push(format!(
                    "volume {name} no longer belongs to the services of {volume}, and is not restored"
                ));
            } else {
                streams.push((backup, index));
                services.extend(users);
            }
        }
        if !request.rest.is_empty() {
            // The node replaces a volume only while its whole bundle is stopped.
            services.extend(request.rest.iter().flat_map(|name| cluster.services_of(name)));
            notes.push(format!(
                "warning: the other volumes of the bundle keep their data, which may not match: {}. `shoal restore --stack` restores all of them to one moment",
                Vec::from_iter(request.rest.iter().map(String::as_str)).join(", ")
            ));
        }
        let pinned_host = find_owner(&cluster.specs, volume).and_then(pinned_host);
        (Self { streams, services, pinned_host }, notes)
    }

    /// Adds the service's other volumes that lack their data, and checks the plan. Adds to `notes` which of them are restored, even
    /// if it then refuses the restore.
    pub(super) fn complete(
        self,
        request: &Request<'a>,
        cluster: &Cluster,
        stops_services: bool,
        notes: &mut Vec<String>,
    ) -> Result<Self, Failure> {
        let Request { volume, at, listing, .. } = *request;
        let Self { mut streams, mut services, pinned_host } = self;
        cluster.check_writer_responds(volume)?;
        let owner = find_owner(&cluster.specs, volume);
        for name in owner.map(pinned_volumes).unwrap_or_default().difference(&request.saved) {
            // The first import would give such a volume an empty directory, which would become its latest backup.
            if request.pending.contains(name)
                && let Ok(stream) = source::select(listing, StreamKind::Volume, name, at)
            {
                notes.push(format!(
                    "volume {name} of the same service has lost its host, and is restored too"
                ));
                streams.push(stream);
                services.extend(cluster.services_of(name));
            } else {
                notes.push(format!(
                    "volume {name} of the same service is not in this backup, and is not restored"
                ));
            }
        }
        for &(backup, index) in &streams {
            check_one_host(&cluster.specs, &backup.streams[index].name)?;
        }
        if stops_services {
            check_no_one_offs(&cluster.specs, &services)?;
        }
        Ok(Self { streams, services, pinned_host })
    }
}

/// Returns the host of a service's pinned volumes, if several were imported before. They then form a bundle, and the import of one
/// would wait for the others on that host.
pub(super) fn find_shared_writer<'a>(
    volume: &str,
    volumes: &'a [Volume],
    specs: &[SubmittedSpec],
) -> Option<&'a str> {
    let names = pinned_volumes(find_owner(specs, volume)?);
    Some(&volumes.iter().filter(|listed| names.contains(&listed.name)).nth(1)?.host)
}

/// A service that backs a volume up as pinned data.
pub(in crate::backup) fn find_owner<'a>(
    specs: &'a [SubmittedSpec],
    volume: &'a str,
) -> Option<&'a SubmittedSpec> {
    let users = mounting(specs, volume);
    let pinned = users.filter(|spec| pinned_host(spec).is_some() && !is_replicated(spec, volume));
    // Another host may have a volume of the same name that is left out.
    pinned.min_by_key(|spec| !pinned_volumes(spec).contains(volume))
}

pub(in crate::backup) fn pinned_volumes(spec: &SubmittedSpec) -> BTreeSet<String> {
    let policy = BackupPolicy::parse(spec).unwrap_or_default();
    let mut volumes = BTreeSet::from_iter(policy.pinned_sources().cloned());
    volumes.retain(|source| !is_directory(source));
    if policy.skips_volumes || policy.opts_out() {
        return volumes;
    }
    for WrittenData { source, target, storage } in written_data::list(spec) {
        if storage == Storage::Volume
            && !policy.excluded.contains(&target)
            && !is_replicated(spec, &source)
        {
            volumes.insert(source);
        }
    }
    volumes
}

/// The sources of a service's mounts that name a volume, also in a slot that is scaled away.
fn find_sources<'s>(spec: &'s SubmittedSpec, volume: &'s str) -> impl Iterator<Item = &'s str> {
    let slots = spec.mode.count().unwrap_or(0).max(MIN_SEARCHED_SLOTS);
    spec.task_template.volume_names().filter(move |source| {
        written_data::expand_source(spec, source, slots).iter().any(|name| name == volume)
    })
}

fn is_replicated(spec: &SubmittedSpec, volume: &str) -> bool {
    find_sources(spec, volume).any(|source| shoal_compose::data::is_replicated(spec, source))
}

fn mounting<'a>(
    specs: &'a [SubmittedSpec],
    volume: &'a str,
) -> impl Iterator<Item = &'a SubmittedSpec> {
    specs.iter().filter(move |spec| find_sources(spec, volume).next().is_some())
}

/// After an import the cluster has one volume of that name, which would replace the local volumes of other hosts.
pub(in crate::backup) fn check_one_host(specs: &[SubmittedSpec], volume: &str) -> Outcome {
    let Some(host) = find_owner(specs, volume).and_then(pinned_host) else { return Ok(()) };
    let is_elsewhere = |spec: &&SubmittedSpec| pinned_host(spec).is_some_and(|other| other != host);
    let Some(other) = mounting(specs, volume).find(is_elsewhere) else { return Ok(()) };
    Err(Failure::failed(format!(
        "service {} has its own volume {volume} on another host, which a restore would replace. Nothing was changed. Unpack the archive from `shoal backup fetch {volume}` on {host} yourself",
        other.name
    )))
}

/// The import would otherwise fail only after the services have been stopped. As on the node, `host` is a name, the start of an id,
/// or `self`.
pub(in crate::backup) fn check_host_is_up(nodes: &[Node], host: &str, volume: &str) -> Outcome {
    let mut matching =
        Vec::from_iter(nodes.iter().filter(|node| node.description.hostname == host));
    if matching.is_empty() {
        matching.extend(nodes.iter().filter(|node| node.id.starts_with(host)));
    }
    // A reinstalled host has the name of its predecessor.
    if host == "self" || matching.iter().any(|node| !node.is_down()) {
        return Ok(());
    }
    let state = if matching.is_empty() { "is not a member" } else { "is down" };
    Err(Failure::failed(format!(
        "volume {volume} would be restored on {host}, which {state}. Start that host, or choose another with --node or in the constraint that pins the service. Nothing was changed"
    )))
}

/// It would keep the volume in use after the services have been stopped.
pub(in crate::backup) fn check_no_one_offs(
    specs: &[SubmittedSpec],
    users: &BTreeSet<String>,
) -> Outcome {
    match specs.iter().find(|spec| spec.one_off_origin().is_some() && users.contains(&spec.name)) {
        Some(job) => Err(Failure::failed(format!(
            "a one-off container uses the volume: wait for it, or end it with `shoal service rm {}`. Nothing was changed",
            job.name
        ))),
        None => Ok(()),
    }
}

/// After a volume was wiped, its latest backup is of the wiped volume.
pub(super) fn check_not_empty(listing: &Listing, backup: &Manifest, volume: &str) -> Outcome {
    let Some(other) = source::find_nonempty_alternative(listing, backup) else { return Ok(()) };
    Err(Failure::failed(format!(
        "volume {volume} was empty in {}. Nothing was changed. To restore the latest backup with data, use --at {}. To empty the volume, add --allow-empty",
        describe_backup(backup),
        with_seconds(other.taken)
    )))
}

pub(in crate::backup) fn check_not_shrunk(listing: &Listing, backup: &Manifest) -> Outcome {
    let Some(larger) = source::find_larger_predecessor(listing, backup) else { return Ok(()) };
    let [small, large] = [backup, larger].map(|choice| {
        format!("--at {} ({})", with_seconds(choice.taken), format_size(choice.bytes()))
    });
    Err(Failure::failed(format!(
        "the latest backup is much smaller than an earlier one, so it may be from after a loss. Nothing was changed. Choose {large} or {small}"
    )))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::client::docker::parse;

    #[test]
    fn a_restore_is_refused_if_another_host_has_a_volume_of_the_same_name() {
        let spec = |host: &str, labels| {
            let mounts = json!([{ "Type": "volume", "Source": "data", "Target": "/data" }]);
            let placement = json!({ "Constraints": [format!("node.hostname=={host}")] });
            let task = json!({ "ContainerSpec": { "Mounts": mounts }, "Placement": placement });
            SubmittedSpec::of(&json!({ "Name": host, "Labels": labels, "TaskTemplate": task }))
        };
        for (other, is_allowed) in [("h0", true), ("h1", false)] {
            let specs =
                [spec("h0", json!({ "shoal.backup.paths": "/data" })), spec(other, json!({}))];
            assert_eq!(check_one_host(&specs, "data").is_ok(), is_allowed);
        }
    }

    fn listing(names: &[&str]) -> Listing {
        let stream = |name| json!({"kind": "volume", "name": name, "bytes": 1, "parts": [1]});
        let manifest = json!({
            "id": {"series": 1, "sequence": 1, "attempt": 1},
            "series": "volume/data",
            "tick": 1,
            "taken": 1,
            "is_empty": false,
            "streams": Vec::from_iter(names.iter().map(stream)),
        });
        Listing { backups: vec![serde_json::from_value(manifest).unwrap()], ..Listing::default() }
    }

    fn volume(name: &str, service: &str) -> Volume {
        Volume {
            name: name.to_owned(),
            host: "h1".to_owned(),
            services: vec![service.to_owned()],
            ..Volume::default()
        }
    }

    /// Returns the volumes and the services of a restore of `data` from one backup of the volumes `saved`.
    fn restore(saved: &[&str], bundle: &[&str], cluster: &Cluster) -> Result<String, Failure> {
        let listing = listing(saved);
        let bundles =
            [("data".to_owned(), bundle.iter().map(ToString::to_string).collect())].into();
        let progress = RestoreProgress { bundles, ..RestoreProgress::default() };
        let request =
            Request::new("data", None, &listing, &listing.backups[0], &progress, &cluster.specs)?;
        let (plan, mut notes) = Plan::select(&request, cluster);
        let plan = plan.complete(&request, cluster, true, &mut notes)?;
        let names = plan.streams.iter().map(|(backup, index)| &backup.streams[*index].name);
        Ok(format!("{:?} {:?}", Vec::from_iter(names), plan.services))
    }

    #[test]
    fn a_backup_that_lacks_a_volume_of_the_bundle_is_refused() {
        let failure = restore(&["data"], &["data", "wal"], &Cluster::default()).unwrap_err();
        assert!(failure.message.contains("is backed up together with wal"), "{failure}");
    }

    #[test]
    fn a_volume_that_a_label_has_joined_to_others_is_restored_without_them() {
        let spec = |name: &str, volumes: &[&str]| {
            let mount = |name| json!({"Type": "volume", "Source": name, "Target": name});
            let task =
                json!({"ContainerSpec": {"Mounts": Vec::from_iter(volumes.iter().map(mount))}});
            let labels = json!({"shoal.copies.with": "shop"});
            SubmittedSpec::of(&json!({"Name": name, "Labels": labels, "TaskTemplate": task}))
        };
        let cluster = Cluster {
            volumes: vec![volume("data", "db"), volume("wal", "db"), volume("media", "web")],
            specs: vec![spec("db", &["data", "wal"]), spec("web", &["media"])],
            ..Cluster::default()
        };
        let bundle = ["data", "media", "wal"];
        // The second backup is from before the join.
        for saved in [&bundle[..], &["data", "wal"]] {
            let plan = restore(saved, &bundle, &cluster);
            assert_eq!(plan.unwrap(), r#"["data", "wal"] {"db", "web"}"#);
        }
        assert!(restore(&["data", "media"], &bundle, &cluster).is_err());
        let (bundle, lost) = (bundle.map(String::from).into(), ["media".to_owned()].into());
        assert_eq!(select_tied("data", &bundle, &cluster.specs, &lost), bundle);
    }

    #[test]
    fn a_volume_that_another_service_has_taken_over_is_not_restored() {
        let volumes = vec![volume("data", "db"), volume("wal", "db"), volume("media", "web")];
        let cluster = Cluster { volumes, ..Cluster::default() };
        let plan = restore(&["data", "wal", "media", "/etc/db"], &["data"], &cluster);
        assert_eq!(plan.unwrap(), r#"["data", "wal"] {"db"}"#);
    }

    #[test]
    fn a_pinned_volume_is_restored_from_before_its_service_had_another() {
        let mounts = ["data", "cache"].map(|name| json!({"Type": "volume", "Source": name}));
        let task = json!({"ContainerSpec": {"Mounts": mounts}, "Placement": {"Constraints": ["node.hostname==h1"]}});
        let specs = vec![SubmittedSpec::of(&json!({"Name": "db", "TaskTemplate": task}))];
        let plan = restore(&["data"], &["cache", "data"], &Cluster { specs, ..Cluster::default() });
        assert_eq!(plan.unwrap(), r#"["data"] {"db"}"#);
    }

    #[test]
    fn the_pinned_volumes_of_a_host_that_is_down_are_not_restored() {
        let mount =
            |name: &str| json!({"Type": "volume", "Source": name, "Target": format!("/{name}")});
        let spec = json!({
            "Name": "db",
            "Labels": {"shoal.backup.paths": "/data,/wal"},
            "TaskTemplate": {
                "ContainerSpec": {"Mounts": [mount("data"), mount("wal")]},
                "Placement": {"Constraints": ["node.hostname==h1"]},
            },
        });
        for (state, is_allowed) in [("ready", true), ("down", false)] {
            let cluster = Cluster {
                volumes: vec![volume("data", "db"), volume("wal", "db")],
                specs: vec![SubmittedSpec::of(&spec)],
                nodes: parse(
                    &json!([{"Description": {"Hostname": "h1"}, "Status": {"State": state}}]),
                ),
            };
            assert_eq!(restore(&["data", "wal"], &["data", "wal"], &cluster).is_ok(), is_allowed);
        }
    }
}
