//! The data that the restore of a stack does not bring back, and the services that must not start without it. This module does
//! no IO.

use std::collections::{BTreeMap, BTreeSet};

use membership::time::Wall;
use shoal_backups::{Listing, StreamKind};
use shoal_model::rfc3339::with_seconds;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::start_order;

use super::definition::{Definition, ServiceDefinition, expand_source};

#[derive(Default)]
pub(super) struct Omissions {
    /// The volumes without a backup.
    pub(super) volumes: BTreeSet<String>,
    pub(super) directories: Vec<String>,
    /// The time of each dump whose service's data is not restored from volumes.
    pub(super) dumps: BTreeMap<String, Wall>,
}

impl Omissions {
    /// `restored` has the names that the restored volumes have in the backups.
    pub(super) fn find_dumps(
        &mut self,
        definition: &Definition,
        restored: &BTreeSet<&String>,
        listing: &Listing,
        at: Option<Wall>,
    ) {
        let lacks_data = |service: &str| {
            definition.dumped.get(service).is_some_and(|volumes| {
                volumes.is_empty() || !volumes.iter().all(|volume| restored.contains(volume))
            })
        };
        for backup in listing.latest(at, |_| true) {
            for dump in backup.streams.iter().filter(|stream| stream.kind == StreamKind::Dump) {
                // A dump has the name of its replica, such as `db.1`.
                if dump.name.rsplit_once('.').is_some_and(|(service, _)| lacks_data(service)) {
                    self.dumps.insert(dump.name.clone(), backup.taken);
                }
            }
        }
    }

    /// Such as `volume rows, dump db.1`. `None` if all data is restored.
    pub(super) fn summarize(&self) -> Option<String> {
        let volumes = self.volumes.iter().map(|name| format!("volume {name}"));
        let directories = self.directories.iter().map(|name| format!("directory {name}"));
        let dumps = self.dumps.keys().map(|name| format!("dump {name}"));
        let all = Vec::from_iter(volumes.chain(directories).chain(dumps));
        (!all.is_empty()).then(|| all.join(", "))
    }

    /// A sentence for each dump, with the command that downloads it.
    pub(super) fn describe_dumps(&self) -> impl Iterator<Item = String> {
        self.dumps.iter().map(|(name, taken)| {
            format!(
                "dump {name} is not loaded: get it with `shoal backup fetch --dump {name} --at {} -o FILE`",
                with_seconds(*taken)
            )
        })
    }

    /// Returns the reason for each of the `missing` services of a stack that must not start when it is created. A database would
    /// initialise an empty volume, and serve that behind the stack's domains.
    pub(super) fn select_withheld(
        &self,
        stack: &str,
        missing: &[&ServiceDefinition],
        has_data: impl Fn(&str) -> bool,
    ) -> BTreeMap<String, String> {
        let specs = Vec::from_iter(missing.iter().map(|service| service.fields()));
        let mut withheld = BTreeMap::new();
        for spec in &specs {
            let is_lost = |volume: &String| self.volumes.contains(volume) && !has_data(volume);
            if let Some(volume) = list_local_volumes(spec).find(is_lost) {
                let reason = format!("volume {volume} has neither a backup nor data");
                withheld.insert(spec.name.clone(), reason);
            }
        }
        // The restore would wait in vain for a service that starts after one of these.
        while let Some((name, reason)) = specs.iter().find_map(|spec| {
            let mut after = start_order::parse(spec).unwrap_or_default().into_iter();
            let is_withheld = |name: &String| {
                withheld.contains_key(name) || withheld.contains_key(&format!("{stack}_{name}"))
            };
            let dependency = after.find(is_withheld)?;
            (!withheld.contains_key(&spec.name))
                .then(|| (spec.name.clone(), format!("it starts after {dependency}")))
        }) {
            withheld.insert(name, reason);
        }
        withheld
    }
}

/// The named volumes whose data is on a host's disk. That of a share or a plugin outlasts the stack.
fn list_local_volumes(spec: &SubmittedSpec) -> impl Iterator<Item = String> {
    let local = spec.container().mounts.iter().filter(|mount| {
        let driver = &mount.volume_options.driver_config;
        mount.kind == "volume"
            && matches!(driver.name.as_str(), "" | "local")
            && !driver.options.contains_key("device")
    });
    local.flat_map(|mount| expand_source(spec, &mount.source))
}
