//! Proposes the sizes of a bundle's volumes, and checks that its service and its hosts allow the conversion.

use std::collections::BTreeMap;

use shoal_model::spec::schema::STACK_LABEL;
use shoal_model::spec::volume_size::SIZE;
use shoal_model::spec::{Mode, controller};
use shoal_model::units::format_size;
use shoal_wire::v1::Volume;

use super::bundle::Bundle;
use crate::client::docker::Service;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const BY_HAND: &str = "Set the size by hand: see \"Converting and growing\" in the manual";

#[derive(Clone, Debug)]
pub(super) struct Plan {
    /// By volume.
    pub(super) sizes: BTreeMap<String, u64>,
    /// By service: the value of the label, where it has to change.
    pub(super) labels: BTreeMap<String, String>,
    /// Tells the user what to add to the Compose file.
    pub(super) compose_lines: Vec<String>,
    needs_move: bool,
}

impl Plan {
    /// `size` is the one that the user has chosen for the volume `name`.
    ///
    /// # Errors
    /// Says why the bundle cannot be converted.
    pub(super) fn new(
        bundle: &Bundle,
        services: &[Service],
        name: &str,
        size: Option<u64>,
    ) -> Result<Self, String> {
        let choose = |volume: &Volume| {
            let chosen = if volume.name == name { size } else { None };
            Ok((volume.name.clone(), choose_size(volume, chosen)?))
        };
        let sizes = bundle.volumes.iter().map(choose).collect::<Result<_, String>>()?;
        let needs_move = !bundle.is_writer_converted();
        let mut plan =
            Self { sizes, labels: BTreeMap::new(), compose_lines: Vec::new(), needs_move };
        if needs_move {
            let owner = services.iter().find(|service| service.name() == bundle.owner);
            check_owner(owner.ok_or_else(|| format!("service {} was removed", bundle.owner))?)?;
            bundle.check_standbys()?;
        }
        plan.choose_labels(bundle, services)?;
        if plan.has_changes() {
            bundle.holders().try_for_each(|host| plan.check_host(bundle, host))?;
        }
        Ok(plan)
    }

    pub(super) fn has_changes(&self) -> bool {
        self.needs_move || !self.labels.is_empty()
    }

    /// The label goes on the owner, and on another service only for a volume that the owner does not mount. A job would run again.
    fn choose_labels(&mut self, bundle: &Bundle, services: &[Service]) -> Result<(), String> {
        let mut bearers = BTreeMap::<&str, (&Service, bool)>::new();
        for volume in &bundle.volumes {
            let users = services.iter().filter(|service| {
                let fields = service.fields();
                fields.mode.kind() == Mode::Replicated
                    && fields.task_template.volume_names().any(|name| name == volume.name)
            });
            let Some(bearer) = users.min_by_key(|service| service.name() != bundle.owner) else {
                return Err(format!(
                    "volume {} is mounted only by a job, or through a template. {BY_HAND}",
                    volume.name
                ));
            };
            let (_, is_changed) = bearers.entry(bearer.name()).or_insert((bearer, false));
            *is_changed |= volume.size_bytes != self.sizes.get(&volume.name).copied();
        }
        for (name, (service, is_changed)) in bearers {
            let (value, fields) = (self.label_value(service), service.fields());
            if is_changed {
                check_editable(service)?;
                self.labels.insert(name.to_owned(), value.clone());
            }
            if let Some(stack) = fields.label(STACK_LABEL)
                && (is_changed || fields.label(SIZE).is_some())
            {
                let key = name.strip_prefix(&format!("{stack}_")).unwrap_or(name);
                self.compose_lines.extend([
                    format!("The Compose file needs this line under services.{key}.deploy.labels, or the next deploy removes the size:"),
                    format!("  {SIZE}: {value}"),
                ]);
            }
        }
        Ok(())
    }

    fn label_value(&self, service: &Service) -> String {
        let fields = service.fields();
        let mounted = Vec::from_iter(fields.task_template.volume_names());
        let sizes = self.sizes.iter().filter(|(name, _)| mounted.contains(&name.as_str()));
        let entry = |(name, size): (&String, &u64)| {
            let size = match size % GIB {
                0 => format!("{}g", size / GIB),
                _ => format!("{}m", size / MIB),
            };
            if mounted.len() == 1 { size } else { format!("{name}={size}") }
        };
        Vec::from_iter(sizes.map(entry)).join(",")
    }

    fn check_host(&self, bundle: &Bundle, host: &str) -> Result<(), String> {
        let (mut needed, mut available) = (0, u64::MAX);
        for volume in &bundle.volumes {
            let (image, size) = (bundle.image(host, &volume.name)?, self.sizes[&volume.name]);
            if let (Some(obstacle), false) = (&image.obstacle, image.exists) {
                return Err(format!("{host} cannot keep a sized volume: {obstacle}"));
            }
            let is_allocated = image.exists || image.is_converting;
            let allocated = if is_allocated { volume.size_bytes.unwrap_or(size) } else { 0 };
            needed += size.saturating_sub(allocated);
            available = available.min(image.available_bytes);
        }
        if needed > available {
            return Err(format!(
                "{host} needs {} beside its plain copy, and has {} to spare. Free some space, or choose a smaller --size",
                format_size(needed),
                format_size(available)
            ));
        }
        Ok(())
    }

    pub(super) fn describe(&self, bundle: &Bundle) -> Vec<String> {
        let hosts = Vec::from_iter(bundle.holders()).join(", ");
        let describe = |volume: &Volume| {
            let (name, size) = (&volume.name, format_size(self.sizes[&volume.name]));
            let data = super::super::size(volume.bytes);
            format!(
                "Volume {name}, with {data} of data, gets an image of {size} on each of {hosts}."
            )
        };
        let mut lines = Vec::from_iter(bundle.volumes.iter().map(describe));
        lines.push(
            "An image can grow, but not shrink, and writes fail when it is full. Commits are slower in it, and wear the disks more.".to_owned(),
        );
        if self.needs_move {
            let services = Vec::from_iter(bundle.services.iter().map(String::as_str));
            let (services, writer) = (services.join(", "), bundle.writer());
            lines.push(format!("These services stop once, to move off {writer}: {services}."));
        }
        lines
    }
}

/// A size that the volume already has stays, so that a second run changes nothing. A host refuses to convert into less than twice the data.
fn choose_size(volume: &Volume, chosen: Option<u64>) -> Result<u64, String> {
    let name = &volume.name;
    let chosen = chosen.map(|size| size.next_multiple_of(MIB));
    match (chosen, volume.size_bytes, volume.bytes) {
        (None, Some(current), _) => Ok(current),
        (Some(size), Some(current), _) if size < current => {
            Err(format!("volume {name} has a size of {}, and cannot shrink", format_size(current)))
        }
        (Some(size), Some(current), _) if size == current => Ok(size),
        (_, _, None) => Err(format!("volume {name} has not been measured yet: try again shortly")),
        (Some(size), _, Some(bytes)) if size / 2 < bytes => Err(format!(
            "volume {name} has {} of data, and needs a size of at least twice that",
            format_size(bytes)
        )),
        (Some(size), ..) => Ok(size),
        (None, None, Some(bytes)) => {
            Ok(bytes.saturating_mul(3).div_ceil(GIB).max(1).saturating_mul(GIB))
        }
    }
}

/// A constraint would move all replicas at once.
fn check_owner(owner: &Service) -> Result<(), String> {
    if owner.fields().mode.count() != Some(1) {
        return Err(format!("service {} has several replicas. {BY_HAND}", owner.name()));
    }
    check_editable(owner)
}

/// A change of the spec would resume a paused update, and the nodes refuse one that does not come from a workload's manifest.
fn check_editable(service: &Service) -> Result<(), String> {
    if service.fields().label(controller::LABEL).is_some() {
        return Err(format!(
            "service {} is a Kubernetes workload. Give it the annotation {SIZE}, and drain the writer's host when `shoal status` warns only about that one",
            service.name()
        ));
    }
    match service.update_state() {
        "" | "completed" | "rollback_completed" => Ok(()),
        state => Err(format!(
            "service {} has an unfinished update ({state}): complete it or roll it back first",
            service.name()
        )),
    }
}
