//! Decides which volumes return to Compose, from where, and to which place. This module does no IO.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde_json::{Value, json};
use shoal_compose::data::{is_replicated, pinned_host, written_mounts};
use shoal_compose::{Directory, service_name};
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::stack_record::{ImageMount, Ownership};
use shoal_wire::v1::{HostVolumeUsage, LocalVolume, Member, Volume};

use crate::json::{items, text};

/// Where Compose expects the data of a volume.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Place {
    Directory(Directory),
    /// The engine's volume of the same name, with the labels that Compose would give it.
    Named(Value),
    /// The anonymous volume of a container of the service with this key.
    Anonymous(String, ImageMount),
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Return {
    pub(super) volume: String,
    pub(super) place: Place,
    /// The host with the latest data. There is none if an earlier run has deleted the cluster's volume.
    pub(super) source: Option<String>,
    pub(super) warning: Option<String>,
}

pub(super) struct Facts<'a> {
    /// Compose's description of the project, with all profiles.
    pub(super) model: &'a Value,
    pub(super) here: &'a Member,
    pub(super) ownership: &'a Ownership,
    /// See [`list_directories`].
    pub(super) directories: &'a [Directory],
    /// Those of the directories that a marker has replaced.
    pub(super) moved: &'a [Directory],
    /// An earlier run has begun to move the data.
    pub(super) has_moved: bool,
    pub(super) services: &'a [SubmittedSpec],
    pub(super) replicated: &'a [Volume],
    pub(super) hosts: &'a [HostVolumeUsage],
    /// Why something outside the stack needs a volume.
    pub(super) claims: &'a BTreeMap<String, String>,
}

pub(super) fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

/// The directories that a volume may have replaced: those that the project mounts, and their parents.
pub(super) fn list_directories(model: &Value, root: &str) -> Vec<Directory> {
    let mounts = entries(&model["services"]).flat_map(|(_, service)| items(&service["volumes"]));
    let sources =
        mounts.filter(|mount| mount["type"] == "bind").map(|mount| text(&mount["source"]));
    let paths = sources.flat_map(|source| Path::new(source.trim_end_matches('/')).ancestors());
    let paths = BTreeSet::from_iter(paths.filter(|path| !Path::new(root).starts_with(path)));
    let project = text(&model["name"]);
    paths.iter().map(|path| Directory::new(project, root, &path.to_string_lossy())).collect()
}

/// The names of the project's volumes, and of those that its directories would have.
pub(super) fn list_volumes(model: &Value, directories: &[Directory]) -> BTreeSet<String> {
    let named = entries(&model["volumes"]).map(|(_, volume)| text(&volume["name"]).to_owned());
    named.chain(directories.iter().map(|directory| directory.volume.clone())).collect()
}

impl Facts<'_> {
    /// Returns the volumes in the order in which they are put in place, or all obstacles.
    pub(super) fn decide(&self) -> Result<Vec<Return>, Vec<String>> {
        let (mut returns, mut obstacles) = (Vec::new(), self.find_stranded());
        for volume in self.ownership.list_all() {
            match self.decide_on(&volume) {
                Ok(next) => returns.push(next),
                Err(obstacle) => obstacles.push(obstacle),
            }
        }
        // Compose would create missing volumes along with its containers. Until the end, the markers keep it from starting.
        returns.sort_by_key(|next| match next.place {
            Place::Named(_) => 0,
            Place::Anonymous(..) => 1,
            Place::Directory(_) => 2,
        });
        if obstacles.is_empty() { Ok(returns) } else { Err(obstacles) }
    }

    fn decide_on(&self, volume: &str) -> Result<Return, String> {
        let place = self.find_place(volume);
        let source = self.find_source(volume, &place)?;
        if source.is_some()
            && let Some(claim) = self.claims.get(volume)
        {
            return Err(format!("volume {volume} must stay in the cluster: {claim}"));
        }
        let is_named = matches!(place, Place::Named(_));
        if is_named && source.is_some() && self.ownership.directories.contains(volume) {
            return Err(format!(
                "volume {volume} has the data of a directory that this project does not mount. Run the command in the project's directory, with its files in COMPOSE_FILE. If that data is no longer needed, remove the volume"
            ));
        }
        let holders = self
            .list_unmarked(volume)
            .filter(|(host, copy)| copy.has_files && **host != self.here.name);
        let others = Vec::from_iter(holders.map(|(host, _)| host.as_str())).join(", ");
        let warning = (source.is_none() && !others.is_empty()).then(|| {
            format!("volume {volume} is not replicated, and its files on {others} are not used")
        });
        Ok(Return { volume: volume.to_owned(), place, source, warning })
    }

    /// Whether the project keeps a volume on a host's own disk.
    fn is_local(&self, volume: &str) -> bool {
        entries(&self.model["volumes"]).any(|(_, own)| {
            own["name"] == volume
                && ["driver", "driver_opts", "external"].iter().all(|key| own[key].is_null())
        })
    }

    /// Marked files without a replicated volume are a copy that is about to be deleted.
    fn list_unmarked(&self, volume: &str) -> impl Iterator<Item = (&String, &LocalVolume)> {
        let hosts = self.hosts.iter();
        let copies =
            hosts.filter_map(|host| Some((&host.host, host.usage.as_ref()?.volumes.get(volume)?)));
        copies.filter(|(_, copy)| !copy.is_marked)
    }

    fn find_place(&self, volume: &str) -> Place {
        if let Some(directory) = self.directories.iter().find(|one| one.volume == volume) {
            return Place::Directory(directory.clone());
        }
        let project = text(&self.model["name"]);
        if let Some(mount) = self.ownership.images.get(volume)
            && let Some((key, _)) = entries(&self.model["services"])
                .find(|(key, _)| service_name(project, key) == mount.service)
        {
            return Place::Anonymous(key.clone(), mount.clone());
        }
        let mut labels = json!({});
        let is_own = |own: &Value| own["name"] == volume && own["external"] != true;
        if let Some((key, own)) = entries(&self.model["volumes"]).find(|(_, own)| is_own(own)) {
            labels = own.get("labels").cloned().unwrap_or(labels);
            labels["com.docker.compose.project"] = json!(project);
            labels["com.docker.compose.volume"] = json!(key);
        }
        Place::Named(labels)
    }

    fn find_source(&self, volume: &str, place: &Place) -> Result<Option<String>, String> {
        let here = &self.here.name;
        let unmarked = Vec::from_iter(self.list_unmarked(volume));
        let with_files = unmarked.iter().filter(|(_, copy)| copy.has_files);
        let with_files = Vec::from_iter(with_files.map(|(host, _)| host.as_str()));
        if let Some(Volume { host: writer, .. }) =
            self.replicated.iter().find(|replicated| replicated.name == volume)
        {
            if !self.hosts.iter().any(|host| host.host == *writer && host.usage.is_some()) {
                return Err(format!(
                    "the latest data of volume {volume} is on {writer}, which does not respond. Bring it back, or accept a standby copy with `shoal volume force-promote {volume}`"
                ));
            }
            if with_files.contains(&writer.as_str()) {
                return Err(format!(
                    "volume {volume} was created again on {writer}, so its data is in a standby copy. Deploy the stack, which restores it"
                ));
            }
            if with_files.contains(&here.as_str()) {
                return Err(format!(
                    "{here} has other files in its volume {volume}, which would be replaced. Save them, and remove that volume from the host's own engine"
                ));
            }
            return Ok(Some(writer.clone()));
        }
        let silent = self.hosts.iter().find(|host| host.usage.is_none());
        match (place, &with_files[..]) {
            // The data has been gathered, and other hosts may have left an empty volume.
            (Place::Named(_), _) | (_, []) if self.has_moved => Ok(None),
            (Place::Named(_), _) if with_files.contains(&here.as_str()) => Ok(None),
            (Place::Named(_), [first, ..]) => Err(format!(
                "volume {volume} is not replicated, and its files are on {first}. Run the command there, or deploy the volume with the label shoal.copies: \"1\" first"
            )),
            (Place::Named(_), []) => match silent {
                Some(HostVolumeUsage { host, .. })
                    if unmarked.is_empty() && self.is_local(volume) =>
                {
                    Err(format!(
                        "volume {volume} is not replicated, and its files may be on {host}, which does not respond. Bring that host back, or remove it"
                    ))
                }
                _ => Ok(None),
            },
            // An adoption that was undone leaves an empty volume.
            (Place::Directory(own), []) if !self.moved.contains(own) => Ok(None),
            (_, []) => Ok(unmarked.first().map(|(host, _)| (*host).clone())),
            (_, [only]) => Ok(Some((*only).to_owned())),
            (_, several) => Err(format!(
                "volume {volume} is not replicated, and has different files on {}",
                several.join(" and ")
            )),
        }
    }

    /// Describes the data that a pin keeps on another host, where Compose would not find it.
    fn find_stranded(&self) -> Vec<String> {
        let mut obstacles = Vec::new();
        for spec in self.services {
            let is_elsewhere = |pin: &String| *pin != self.here.name && *pin != self.here.id;
            let Some(pin) = pinned_host(spec).filter(is_elsewhere) else { continue };
            let sources = written_mounts(spec).map(|mount| mount.source.as_str());
            let local = BTreeSet::from_iter(sources.filter(|source| !is_replicated(spec, source)));
            obstacles.extend(local.into_iter().map(|source| {
                format!(
                    "{} is pinned to {pin}, and writes {source} there. Run the command on that host, or remove the pin and deploy first",
                    spec.name
                )
            }));
        }
        obstacles
    }
}

impl Return {
    /// The place, as the user knows it.
    pub(super) fn describe_place(&self) -> String {
        match &self.place {
            Place::Directory(directory) => directory.name.clone(),
            Place::Named(_) => "this host's volume of that name".to_owned(),
            Place::Anonymous(key, mount) => format!("{} in a new container of {key}", mount.target),
        }
    }
}

#[cfg(test)]
mod tests {
    use shoal_wire::v1::VolumeUsage;

    use super::*;
    use crate::client::docker::parse;

    /// The host, and whether its files are marked as a copy. Host h3 does not respond.
    type Files<'a> = &'a [(&'a str, bool)];

    fn decide(volume: &str, writer: Option<&str>, files: Files<'_>) -> Result<Return, String> {
        let model = json!({
            "name": "shop",
            "services": {"db": {"volumes": [{"type": "bind", "source": "/shop/data/db"}]}},
            "volumes": {"db": {"name": "named"}},
        });
        let hosts = ["h1", "h2"].map(|host| {
            let own = files.iter().filter(|(holder, _)| *holder == host).map(|(_, is_marked)| {
                let copy = LocalVolume { has_files: true, ..LocalVolume::default() };
                (volume.to_owned(), LocalVolume { is_marked: *is_marked, ..copy })
            });
            let usage = VolumeUsage { volumes: own.collect(), ..VolumeUsage::default() };
            HostVolumeUsage { host: host.to_owned(), usage: Some(usage) }
        });
        let replicated = writer.map(|host| parse(&json!({"name": volume, "host": host})));
        let facts = Facts {
            model: &model,
            here: &parse(&json!({"name": "h1"})),
            ownership: &Ownership {
                directories: ["gone".to_owned()].into(),
                ..Ownership::default()
            },
            directories: &list_directories(&model, "/shop"),
            moved: &[],
            has_moved: false,
            services: &[],
            replicated: replicated.as_slice(),
            hosts: &hosts,
            claims: &[("used".to_owned(), "service web uses it".to_owned())].into(),
        };
        facts.decide_on(volume)
    }

    #[test]
    fn the_source_is_the_host_with_the_latest_data() {
        for (volume, writer, files, expected) in [
            ("named", Some("h2"), &[("h1", true), ("h2", true)][..], Some("h2")),
            ("named", None, &[("h1", false), ("h2", false)], None),
            ("shop_dir-data", None, &[("h2", false)], Some("h2")),
            ("shop_dir-data", None, &[("h1", true)], None),
            ("used", None, &[("h1", false)], None),
        ] {
            let source = decide(volume, writer, files).unwrap().source;
            assert_eq!(source.as_deref(), expected, "{volume} {files:?}");
        }
    }

    #[test]
    fn nothing_returns_if_data_would_be_lost_or_left_behind() {
        for (volume, writer, files, expected) in [
            ("named", Some("h3"), &[("h1", true)][..], "does not respond"),
            ("named", Some("h2"), &[("h1", false), ("h2", true)], "has other files"),
            ("named", Some("h1"), &[("h1", false), ("h2", true)], "created again"),
            ("named", None, &[("h2", false)], "its files are on h2"),
            ("shop_dir-data", None, &[("h1", false), ("h2", false)], "different files"),
            ("gone", Some("h1"), &[("h1", true)], "does not mount"),
            ("used", Some("h1"), &[("h1", true)], "service web uses it"),
        ] {
            let obstacle = decide(volume, writer, files).unwrap_err();
            assert!(obstacle.contains(expected), "{obstacle}");
        }
    }

    #[test]
    fn a_named_volume_gets_the_labels_by_which_compose_owns_it() {
        let labels =
            json!({"com.docker.compose.project": "shop", "com.docker.compose.volume": "db"});
        assert_eq!(decide("named", Some("h1"), &[]).unwrap().place, Place::Named(labels));
    }
}
