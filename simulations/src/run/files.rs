//! Liveness of secrets and configs: after healing, all nodes have the same ones and running tasks have their current
//! content.

use std::collections::BTreeMap;

use membership::id::{AssetId, ServiceId};
use membership::record::Digest;
use serde_json::Value;
use shoal_model::slot::TemplateId;
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::schema::TaskTemplate;
use shoal_model::spec::{ServiceSpec, template_id};

use super::Run;
use crate::run::operators::assets::digest;
use crate::world::inspect::assets_in;

/// A node's secrets and configs, with digests of their content.
pub(super) type Assets = BTreeMap<AssetId, (AssetKind, Digest)>;

impl Run {
    /// Returns the secrets and configs that all nodes agree on, or a description of the difference.
    pub(super) fn agreed_assets(&self) -> Result<Assets, String> {
        self.agreed_on("secrets or configs", |core| {
            let views = core.assets().into_iter();
            views.map(|view| (view.id, (view.kind, digest(&view.content)))).collect()
        })
    }

    /// Whether a service references a removed asset, which takes two operators on opposite sides of a partition. Its
    /// unstarted tasks unavoidably wait for the file.
    pub(super) fn waits_for_files(spec: &str, assets: &Assets) -> bool {
        let spec: Value = serde_json::from_str(spec).unwrap_or_default();
        assets_in(&TaskTemplate::of(&spec["TaskTemplate"]))
            .iter()
            .any(|asset| !assets.contains_key(asset))
    }

    /// Returns the templates whose tasks receive config updates: the current one, and the previous one, which still
    /// runs while an update is paused. Returns `None` for a job, which runs no older template.
    fn refreshed_templates(&self, service: ServiceId) -> Option<Vec<TemplateId>> {
        let views = self.world.processes().next()?.core.services();
        let view = views.into_iter().find(|view| view.id == service)?;
        if ServiceSpec::parse(&view.spec).is_ok_and(|spec| spec.mode.is_job()) {
            return None;
        }
        let specs = [Some(view.spec), view.previous_spec];
        Some(specs.into_iter().flatten().map(|spec| template_id(&spec)).collect())
    }

    /// Checks that the service's running tasks have the current content of their configs.
    pub(super) fn check_configs_current(
        &self,
        service: ServiceId,
        assets: &Assets,
    ) -> Result<(), String> {
        let refreshed_templates = self.refreshed_templates(service);
        for host in &self.world.hosts {
            let running = host.engine.running().filter(|c| !c.stopping);
            for container in running.filter(|container| container.service == service) {
                if refreshed_templates
                    .as_ref()
                    .is_some_and(|those| !those.contains(&container.template))
                {
                    continue;
                }
                let old = container.configs.iter().find(|(id, content)| {
                    assets.get(id).is_some_and(|(kind, present)| {
                        *kind == AssetKind::Config && *present != digest(content)
                    })
                });
                if let Some((id, _)) = old {
                    return Err(format!(
                        "{} runs {} with outdated content of {id}",
                        host.ix, container.name
                    ));
                }
            }
        }
        Ok(())
    }
}
