//! Replicates the named volumes that `shoal service create` and `update` mount, as `shoal deploy` does. A task that fails over would
//! otherwise find an empty volume.

use std::collections::BTreeSet;

use serde_json::Value;
use shoal_compose::data::{copies, is_replicated, pin_constraint};
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::volumes::COPIES;

use crate::client::Client;
use crate::client::docker::Service;
use crate::deploy::environment::list_shared_volumes;
use crate::exit::{Failure, Outcome};

/// The volumes that a command mounts, and what the cluster knows about them.
#[derive(Default)]
pub(super) struct Surroundings {
    /// Without those on shared storage.
    volumes: BTreeSet<String>,
    services: Vec<SubmittedSpec>,
}

impl Surroundings {
    /// `unpinned` is a service whose pin the command may remove, so that its present volumes need protection too.
    pub(super) async fn read(
        client: &Client,
        mounts: &[Value],
        unpinned: Option<&str>,
    ) -> Result<Self, Failure> {
        let named = mounts.iter().filter(|mount| {
            mount["Type"] == "volume" && mount["VolumeOptions"]["Labels"][COPIES].is_null()
        });
        let mut volumes = BTreeSet::from_iter(
            named.filter_map(|mount| mount["Source"].as_str()).map(str::to_owned),
        );
        if let Some(service) = unpinned {
            let spec = client.service(service).await?.fields();
            if pin_constraint(&spec).is_some() {
                volumes.extend(spec.task_template.volume_names().map(str::to_owned));
            }
        }
        if volumes.is_empty() {
            return Ok(Self::default());
        }
        let volumes = &volumes - &list_shared_volumes(client).await?;
        Ok(Self {
            volumes,
            services: client.services().await?.iter().map(Service::fields).collect(),
        })
    }

    /// Adds the labels to a spec, unless it or another service has decided where the data is.
    pub(super) fn protect_volumes(&self, spec: &mut Value) -> Outcome {
        // The node explains what is wrong with an invalid spec.
        let Ok(parsed) = super::spec::parse(spec) else { return Ok(()) };
        let own_name = SubmittedSpec::of(spec).name;
        let kind = parsed.submitted.mode.kind();
        // A job follows the volumes of services, and the members of a group replicate their data themselves.
        if kind.is_global() || kind.is_job() || parsed.is_member_group || parsed.pin().is_some() {
            return Ok(());
        }
        let is_undecided = |name: &&String| {
            let has_options = parsed.submitted.container().mounts.iter().any(|mount| {
                mount.source == **name && !mount.volume_options.driver_config.options.is_empty()
            });
            self.volumes.contains(*name)
                && !parsed.has_copies_label(name)
                && !has_options
                && !name.contains(".Node.")
        };
        for name in parsed.persistent_volumes().filter(is_undecided) {
            let users = self.services.iter().filter(|other| {
                let is_undecided_job = other.mode.kind().is_job()
                    && pin_constraint(other).is_none()
                    && copies(other, name).is_none();
                other.name != own_name
                    && !is_undecided_job
                    && other.task_template.volume_names().any(|mounted| mounted == name)
            });
            let users = Vec::from_iter(users);
            if users.is_empty() || users.iter().any(|user| is_replicated(user, name)) {
                super::spec::set_label(spec, &format!("{COPIES}.{name}"), "1");
                check_single_writer(spec, name)?;
            } else if let Some((user, pin)) =
                users.iter().find_map(|user| Some((&user.name, pin_constraint(user)?)))
            {
                return Err(Failure::failed(format!(
                    "volume {name} is not replicated, and stays on the host of service {user}: add the constraint {pin}, or accept a separate volume on each host with the label {COPIES}.{name}=0. Nothing was changed"
                )));
            }
        }
        Ok(())
    }
}

fn check_single_writer(spec: &Value, name: &str) -> Outcome {
    let checked = super::spec::parse(spec).and_then(|parsed| parsed.check_single_writer());
    checked.map_err(|error| {
        Failure::failed(format!(
            "{error}, pin the service to one host, or accept a separate volume on each host with the label {COPIES}.{name}=0. Nothing was changed"
        ))
    })
}
