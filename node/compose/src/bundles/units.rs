//! The services of a stack, and the units in which they join a bundle or stay out: those that are on one host in any case.

use std::collections::BTreeSet;

use shoal_model::spec::backup::BackupPolicy;
use shoal_model::spec::bundle::Exclusion;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::volume_policy::VolumePolicy;
use shoal_model::spec::volumes::is_writable;
use shoal_model::spec::{Mode, PARTITION_LABEL, Partition, ServiceSpec, bundle, sharing};

use super::hosts::peak_replicas;
use super::{Obstacle, Situation};
use crate::Stack;
use crate::data::{pinned_host, written_mounts};

/// A service as it will be after the deploy.
pub(super) struct Candidate {
    pub(super) key: String,
    pub(super) spec: ServiceSpec,
    stored: Option<ServiceSpec>,
    /// False for a stored service that the deploy leaves as it is.
    pub(super) is_deployed: bool,
    /// The value of the label in the file.
    pub(super) declared: Option<String>,
    pub(super) stored_label: Option<String>,
    /// The sources of its mounts that it or another service replicates.
    volumes: Vec<String>,
}

impl Candidate {
    /// Omits a service with an invalid spec, which the node refuses.
    pub(super) fn list(stack: &Stack, situation: &Situation) -> Vec<Self> {
        let is_deployed = |name: &str| stack.services.iter().any(|service| service.name == name);
        let deployed = stack.services.iter().map(|service| (&service.name, &service.spec));
        let kept = situation.stored.iter().filter(|(name, _)| !is_deployed(name));
        let mut all = Vec::new();
        for (name, spec) in deployed.chain(kept) {
            let Some(spec) = crate::parse_unbound(spec) else { continue };
            let stored = situation.stored.get(name).and_then(crate::parse_unbound);
            let label = |spec: &ServiceSpec| bundle::label(&spec.submitted).map(str::to_owned);
            let stored_label = stored.as_ref().and_then(label);
            let declared = match &stored {
                // The file is not known, so an empty label may be its choice.
                Some(_) if !is_deployed(name) => stored_label.clone().filter(String::is_empty),
                _ => label(&spec),
            };
            let key = name.strip_prefix(&format!("{}_", stack.name)).unwrap_or(name).to_owned();
            // A job that is not deployed does not run again, and may be that of `shoal run`.
            let is_deployed = is_deployed(name);
            if is_deployed || !spec.mode.is_job() {
                let volumes = Vec::new();
                all.push(Self { key, spec, stored, is_deployed, declared, stored_label, volumes });
            }
        }
        let replications = all.iter().filter_map(|service| service.spec.replication.as_ref());
        let replicated: BTreeSet<String> = replications.flat_map(|its| its.names.clone()).collect();
        for service in &mut all {
            service.volumes.clone_from(&service.spec.local_volumes);
            service.volumes.retain(|volume| replicated.contains(volume));
        }
        all
    }

    pub(super) fn stored_key(&self) -> Option<&str> {
        self.stored_label.as_deref().filter(|key| !key.is_empty())
    }

    /// Whether it keeps running, and writes a replicated volume or data that stays on its host.
    pub(super) fn is_writer(&self) -> bool {
        let fields = &self.spec.submitted;
        let writes = |volume: &String| is_writable(&fields.task_template, volume);
        self.spec.mode == Mode::Replicated
            && (self.volumes.iter().any(writes)
                || self.stays_on_host() && written_mounts(fields).next().is_some())
    }

    fn stays_on_host(&self) -> bool {
        self.spec.pin().is_some() || self.spec.is_member_group
    }

    /// Whether it is new, or the deploy changes where it may run. A new image does not count.
    pub(super) fn has_changed(&self) -> bool {
        let new = &self.spec;
        self.stored.as_ref().is_none_or(|old| {
            (&old.constraints, &old.affinities) != (&new.constraints, &new.affinities)
                || (old.reservation, &old.generic) != (new.reservation, &new.generic)
                || old.host_ports != new.host_ports
                || self.exclusion_of(old) != self.exclusion()
        })
    }

    pub(super) fn exclusion(&self) -> Option<Obstacle> {
        self.exclusion_of(&self.spec)
    }

    fn exclusion_of(&self, spec: &ServiceSpec) -> Option<Obstacle> {
        let fields = &spec.submitted;
        // Compose gives every volume that it defines a label.
        let external = fields.container().mounts.iter().find(|mount| {
            self.volumes.contains(&mount.source) && mount.volume_options.labels.is_empty()
        });
        if let Some(exclusion) = spec.bundle_exclusion() {
            Some(Obstacle::Excluded(exclusion))
        } else if let Some(source) = find_volume_per_replica(spec) {
            Some(Obstacle::Excluded(Exclusion::VolumePerSlot(source.clone())))
        } else if let Some(mount) = external {
            Some(Obstacle::ExternalVolume(mount.source.clone()))
        } else if let Some(affinity) = spec.affinities.first() {
            Some(Obstacle::Affinity(affinity.to_string()))
        } else {
            bundle::is_shadowed(fields).then_some(Obstacle::ShadowedLabel)
        }
    }
}

/// A bundle would put all replicas on one host, although they share no volume.
fn find_volume_per_replica(spec: &ServiceSpec) -> Option<&String> {
    let sources = &spec.replication.as_ref()?.names;
    let is_spread = peak_replicas(spec) > 1 && spec.has_only_image_volumes();
    if is_spread { sources.first() } else { None }
}

/// The settings that would change for a volume if it joined others that have different ones. Waiting for a lost host is not among
/// them: a database that waits would otherwise return ahead of the files that have failed over.
#[derive(Default, PartialEq, Eq)]
pub(super) struct Policy {
    volumes: VolumePolicy,
    /// Set if a label allows more than one writer in a partition.
    partition: Option<Partition>,
}

/// Services that share a replicated volume or the key of another bundle, directly or through others. At least one is a writer.
pub(super) struct Unit<'a> {
    pub(super) services: Vec<&'a Candidate>,
    pub(super) data_hosts: BTreeSet<String>,
}

impl<'a> Unit<'a> {
    /// `key` is that of the stack's bundle.
    pub(super) fn list(candidates: &'a [Candidate], key: &str, situation: &Situation) -> Vec<Self> {
        let are_linked = |one: &Candidate, other: &Candidate| {
            one.volumes.iter().any(|volume| other.volumes.contains(volume))
                || one.declared.as_ref().is_some_and(|its| !its.is_empty() && its != key)
                    && one.declared == other.declared
        };
        let mut rest = Vec::from_iter(candidates);
        let mut units = Vec::new();
        while let Some(first) = rest.iter().position(|service| service.is_writer()) {
            let mut services = vec![rest.remove(first)];
            let mut visited = 0;
            while let Some(&service) = services.get(visited) {
                services.extend(rest.extract_if(.., |other| are_linked(service, other)));
                visited += 1;
            }
            let volumes = services.iter().flat_map(|service| &service.volumes);
            let holders = volumes.filter_map(|volume| situation.data_hosts.get(volume)).flatten();
            // The directories of a service that loses its pin are not in their volumes yet.
            let stored = services.iter().filter_map(|service| service.stored.as_ref());
            let pins = stored.filter_map(|stored| pinned_host(&stored.submitted));
            let data_hosts = holders.cloned().chain(pins).collect();
            units.push(Self { services, data_hosts });
        }
        units
    }

    pub(super) fn name(&self) -> String {
        Vec::from_iter(self.writers().map(|writer| writer.key.as_str())).join(", ")
    }

    pub(super) fn contains(&self, service: &Candidate) -> bool {
        self.services.iter().any(|own| own.key == service.key)
    }

    pub(super) fn writers(&self) -> impl Iterator<Item = &'a Candidate> {
        self.services.iter().copied().filter(|service| service.is_writer())
    }

    pub(super) fn volumes(&self) -> impl Iterator<Item = &'a String> {
        self.services.iter().flat_map(|service| &service.volumes)
    }

    pub(super) fn declared(&self) -> impl Iterator<Item = &'a str> {
        self.services.iter().filter_map(|service| service.declared.as_deref())
    }

    pub(super) fn stored_keys(&self) -> impl Iterator<Item = &'a str> {
        self.services.iter().filter_map(|service| service.stored_key())
    }

    pub(super) fn has_stored_key(&self, key: &str) -> bool {
        self.stored_keys().any(|stored| stored == key)
    }

    pub(super) fn has_changed(&self) -> bool {
        self.services.iter().any(|service| service.has_changed())
    }

    pub(super) fn is_new(&self) -> bool {
        self.writers().all(|writer| writer.stored.is_none())
    }

    /// Whether one of its services already runs with one of its volumes, on a host that no pin has chosen. An adoption pins its
    /// services at first.
    pub(super) fn is_settled(&self) -> bool {
        self.writers().any(|writer| {
            writer.stored.as_ref().is_some_and(|old| {
                old.pin().is_none()
                    && (old.replication.is_some()
                        || old.local_volumes.iter().any(|volume| writer.volumes.contains(volume)))
            })
        })
    }

    pub(super) fn fails_over(&self) -> bool {
        !self.writers().any(Candidate::stays_on_host)
    }

    pub(super) fn exclusion(&self) -> Option<Obstacle> {
        self.services.iter().find_map(|service| service.exclusion())
    }

    pub(super) fn is_avoided_by(&self, other: &SubmittedSpec) -> bool {
        let own = self.services.iter().map(|service| &*service.spec.submitted);
        own.filter(|own| own.name != other.name).any(|own| sharing::avoids(other, own))
    }

    pub(super) fn policy(&self) -> Policy {
        let specs = || self.services.iter().map(|service| &service.spec);
        let policies = specs().filter_map(|spec| VolumePolicy::parse(&spec.submitted).ok());
        let mut volumes = policies.fold(VolumePolicy::default(), VolumePolicy::strictest);
        volumes.waits_for_host = false;
        let labelled = specs().filter(|spec| spec.submitted.label(PARTITION_LABEL).is_some());
        let partition = labelled.map(|spec| spec.partition).find(|its| *its != Partition::Fenced);
        Policy { volumes, partition }
    }

    pub(super) fn wants_backups(&self) -> bool {
        self.services.iter().any(|service| {
            let policy = BackupPolicy::parse(&service.spec.submitted).unwrap_or_default();
            !policy.skips_volumes && policy.targets.is_none_or(|targets| !targets.is_empty())
        })
    }
}
