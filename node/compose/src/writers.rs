//! Finds stacks that write the same data by accident, as when a project is deployed again under another name.

use std::collections::{BTreeMap, BTreeSet};

use shoal_model::spec::schema::{Mount, STACK_LABEL, SubmittedSpec};

use crate::data::{
    common_data, is_below, is_remote_device, is_replicated, pinned_host, written_mounts,
};
use crate::{Stack, service_name};

/// The volumes that several stacks define and write, each with those stacks. A stack that declares a volume `external` shares it
/// deliberately, and is not counted.
pub fn contested_volumes<'s>(
    services: impl IntoIterator<Item = &'s SubmittedSpec>,
) -> BTreeMap<&'s str, BTreeSet<&'s str>> {
    let mut writers: BTreeMap<&str, Vec<(&str, &SubmittedSpec)>> = BTreeMap::new();
    for spec in services {
        let Some(stack) = spec.stack() else { continue };
        for mount in written_mounts(spec).filter(|mount| is_defined_local_volume(mount)) {
            writers.entry(&mount.source).or_default().push((stack, spec));
        }
    }
    let mut contested: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (volume, writers) in writers {
        for (stack, spec) in &writers {
            if writers.iter().any(|(other, its)| other != stack && may_meet(spec, its, volume)) {
                contested.entry(volume).or_default().insert(stack);
            }
        }
    }
    contested
}

/// Describes an entry of [`contested_volumes`].
pub fn describe_contested(volume: &str, stacks: &BTreeSet<&str>) -> String {
    format!(
        "volume {volume} is written by the stacks {}. If they are meant to share it, declare it `external: true` in all but one",
        Vec::from_iter(stacks.iter().copied()).join(" and ")
    )
}

/// Every stack has to repeat the definition of a network share. Some templates give each service another name.
fn is_defined_local_volume(mount: &Mount) -> bool {
    let (labels, driver) = (&mount.volume_options.labels, &mount.volume_options.driver_config);
    labels.contains_key(STACK_LABEL)
        && matches!(driver.name.as_str(), "" | "local")
        && !driver.options.get("device").is_some_and(|device| is_remote_device(device))
        && ![".Service.", ".Task.ID", ".Task.Name"].iter().any(|value| mount.source.contains(value))
}

/// Services that are pinned to different hosts have separate volumes, unless those are replicated.
fn may_meet(one: &SubmittedSpec, other: &SubmittedSpec, volume: &str) -> bool {
    let is_apart =
        pinned_host(one).zip(pinned_host(other)).is_some_and(|(one, other)| one != other);
    !is_apart || is_replicated(one, volume) || is_replicated(other, volume)
}

impl Stack {
    /// The paths in the project's directory that a service would write together with its own copy in another stack, each with the
    /// name of that copy.
    pub fn contested_paths(
        &self,
        directory: &str,
        others: &[SubmittedSpec],
    ) -> Vec<(String, String)> {
        let mut found = Vec::new();
        for service in &self.services {
            let new = service.fields();
            let copies = others.iter().filter(|other| {
                other.stack().is_some_and(|stack| other.name == service_name(stack, &service.key))
                    && pinned_host(other) == pinned_host(&new)
            });
            for copy in copies {
                let paths = common_data(&new, copy).into_iter().filter(|path| {
                    is_below(path, directory) && !self.shared_sources.contains(*path)
                });
                found.extend(paths.map(|path| (path.to_owned(), copy.name.clone())));
            }
        }
        found
    }
}
