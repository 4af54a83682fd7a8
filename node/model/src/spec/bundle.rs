//! The label that joins the replicated volumes of several services into one bundle, and the services that cannot join one.
//!
//! A bundle is on one host, is replicated as one state and fails over as a whole.

use std::fmt;

use super::schema::SubmittedSpec;
use super::volume_policy::WITH;
use super::{Mode, ServiceSpec, SpecError, invalid};

/// The label of the volume that `shoal deploy` mounts at a `VOLUME` of an image, with its path in the container.
pub const IMAGE_VOLUME_LABEL: &str = "x-shoal.image-volume";
const MAX_KEY_BYTES: usize = 255;

/// Returns the value of the label, which is empty if the service opts out.
pub fn label(spec: &SubmittedSpec) -> Option<&str> {
    spec.label(WITH).filter(|_value| !is_shadowed(spec))
}

/// Whether the label's name stands for the number of copies of a volume that is named `with`.
pub fn is_shadowed(spec: &SubmittedSpec) -> bool {
    spec.task_template.volume_names().any(|name| name == "with")
}

/// Returns the key of the bundle that the spec asks for.
///
/// # Errors
/// States the valid values.
pub fn parse(spec: &SubmittedSpec) -> Result<Option<&str>, SpecError> {
    let Some(key) = label(spec).filter(|key| !key.is_empty()) else { return Ok(None) };
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-');
    if key.len() > MAX_KEY_BYTES || !key.chars().all(is_allowed) {
        return Err(invalid(format!(
            "label {WITH}: expected up to {MAX_KEY_BYTES} letters, digits, '_', '.' and '-', or an empty value to opt out, got {key:?}"
        )));
    }
    Ok(Some(key))
}

/// Whether all these mount sources name another volume for each replica. A single common volume puts all replicas into one bundle, with
/// their own volumes too. A database therefore does not stay out because its image declares a further `VOLUME`.
pub fn are_per_slot(spec: &SubmittedSpec, sources: &[String]) -> bool {
    sources.iter().all(|source| source.contains(".Task.")) && !are_of_image(spec, sources)
}

/// Whether all these mount sources stand for a `VOLUME` of the image. Their names have the slot even if the service is never scaled, so
/// they say nothing about where its replicas belong.
fn are_of_image(spec: &SubmittedSpec, sources: &[String]) -> bool {
    let mut mounts =
        spec.task_template.volume_mounts().filter(|mount| sources.contains(&mount.source));
    mounts.all(|mount| mount.volume_options.labels.contains_key(IMAGE_VOLUME_LABEL))
}

/// The reason why a service cannot join a bundle by the label, whatever the other services and the hosts are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Exclusion {
    Global,
    MemberGroup,
    /// With the constraint.
    Pinned(String),
    /// With the source of the mount.
    VolumePerSlot(String),
    /// The service has several replicas, and allows fewer on one host.
    SpreadReplicas,
}

impl fmt::Display for Exclusion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Global => f.write_str("it is a global service"),
            Self::MemberGroup => f.write_str("its replicas are the members of a group"),
            Self::Pinned(constraint) => write!(f, "it is pinned to one host by {constraint}"),
            Self::VolumePerSlot(source) => {
                write!(f, "each of its replicas has its own volume {source}")
            }
            Self::SpreadReplicas => f.write_str("its replicas may not all run on one host"),
        }
    }
}

impl ServiceSpec {
    /// Whether it has replicated volumes, and each stands for a `VOLUME` of its image. Members of 0.7 keep it out of every bundle.
    pub fn has_only_image_volumes(&self) -> bool {
        let replication = self.replication.as_ref();
        replication.is_some_and(|replication| are_of_image(&self.submitted, &replication.names))
    }

    /// Returns why the service cannot join a bundle by the label, if it cannot.
    pub fn bundle_exclusion(&self) -> Option<Exclusion> {
        let replicated =
            self.replication.as_ref().map_or(&[][..], |replication| &replication.names);
        let is_spread = self.mode == Mode::Replicated
            && self.replicas_per_host().is_some_and(|limit| limit < self.replicas);
        if self.mode.is_global() {
            Some(Exclusion::Global)
        } else if self.is_member_group {
            Some(Exclusion::MemberGroup)
        } else if let Some(pin) = self.pin() {
            Some(Exclusion::Pinned(pin.to_string()))
        } else if let Some(source) = replicated.first()
            && are_per_slot(&self.submitted, replicated)
        {
            Some(Exclusion::VolumePerSlot(source.clone()))
        } else {
            is_spread.then_some(Exclusion::SpreadReplicas)
        }
    }
}
