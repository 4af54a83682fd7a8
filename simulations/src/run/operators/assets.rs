//! Operator actions on secrets and configs: create, attach to services, replace and remove.
//!
//! Every content includes a unique marker, so a leak is detected in any output. The core only sees the encrypted bytes
//! of a secret. They must not be displayed any more than the plain bytes of a config, and are detected in the same way.

use membership::record::Digest;
use serde_json::{Value, json};
use shoal_model::io::command::Command;
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::files::RedactedBytes;

use super::{CommandNo, Operators, PendingCommand};
use crate::models::links::HostIx;
use crate::world::World;
use crate::world::inspect::MARK;
use crate::world::observation::Observation;

/// Returns the digest that identifies a content.
pub fn digest(content: &RedactedBytes) -> Digest {
    Digest::of_bytes(content.bytes())
}

fn content_of(asset: u32, content: u64) -> RedactedBytes {
    RedactedBytes::new(format!("{MARK}{asset}-{content};").into_bytes())
}

fn name_of(asset: u32) -> String {
    format!("a{asset}")
}

impl Operators {
    pub(super) fn create_asset(
        &mut self,
        world: &mut World,
        on: HostIx,
        asset: u32,
        secret: bool,
        content: u64,
    ) -> CommandNo {
        let kind = if secret { AssetKind::Secret } else { AssetKind::Config };
        let (spec, content) = (json!({ "Name": name_of(asset) }), content_of(asset, content));
        let request = PendingCommand::CreateAsset { asset, kind, content: content.clone() };
        self.send(world, on, request, Command::CreateAsset { kind, spec, content })
    }

    /// Replaces a config's content. Returns `None` if the asset is not a config or the node does not know it.
    pub(super) fn replace_config(
        &mut self,
        world: &mut World,
        on: HostIx,
        asset: u32,
        content: u64,
    ) -> Option<CommandNo> {
        let (kind, id) = *self.assets.get(&asset)?;
        if kind != AssetKind::Config {
            return None;
        }
        let process = world.hosts[on.i()].process.as_ref()?;
        let version = process.core.assets().into_iter().find(|view| view.id == id)?.version;
        let content = content_of(asset, content);
        world
            .observations
            .push(Observation::ContentSupplied { asset: id, content: digest(&content) });
        let signal = Some("HUP".to_owned());
        let command = Command::ReplaceConfig { id, version, content, signal };
        Some(self.send(world, on, PendingCommand::Other, command))
    }

    pub(super) fn remove_asset(
        &mut self,
        world: &mut World,
        on: HostIx,
        asset: u32,
    ) -> Option<CommandNo> {
        let (kind, id) = *self.assets.get(&asset)?;
        let command = Command::RemoveAsset { kind, id };
        Some(self.send(world, on, PendingCommand::RemoveAsset { asset }, command))
    }

    /// Adds these assets to a service spec as files. Returns `None` if one does not exist, since the client's lookup by
    /// name would fail.
    pub(super) fn with_files(&self, mut spec: Value, files: &[u32]) -> Option<Value> {
        for asset in files {
            let (kind, id) = *self.assets.get(asset)?;
            let name = name_of(*asset);
            let file = json!({ "Name": name, "UID": "0", "GID": "0", "Mode": 0o444 });
            let (list, id_key, name_key) = match kind {
                AssetKind::Secret => ("Secrets", "SecretID", "SecretName"),
                AssetKind::Config => ("Configs", "ConfigID", "ConfigName"),
            };
            let reference = json!({ id_key: id.to_string(), name_key: name, "File": file });
            let container = &mut spec["TaskTemplate"]["ContainerSpec"];
            match container[list].as_array_mut() {
                Some(all) => all.push(reference),
                None => container[list] = json!([reference]),
            }
        }
        Some(spec)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::world::inspect::leaks_content;

    #[test]
    fn leaked_content_is_detected_in_any_encoding() {
        let content = content_of(3, 7);
        let text = String::from_utf8(content.bytes().to_vec()).unwrap();
        assert!(leaks_content(&format!("it says {text}")));
        assert!(leaks_content(&format!("{:?}", content.bytes())));
        assert!(!leaks_content(&format!("{content:?}")));
    }
}
