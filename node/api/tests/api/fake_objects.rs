//! Secrets, configs and networks of the fake node.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;

use membership::id::{AssetId, NetworkId};
use serde_json::Value;
use shoal_core::images::ImageDigest;
use shoal_core::images::resolve::HostImage;
use shoal_core::network::kernel::wireguard::OverlayTransport;
use shoal_core::query::networks::NetworkInfo;
use shoal_images::RemoteImage;
use shoal_model::io::answers::AssetInfo;
use shoal_model::io::command::{Command, CommandError, CommandErrorKind, Reply};

use super::{World, refuse};

impl World {
    fn change_asset(
        &mut self,
        id: AssetId,
        version: u64,
        edit: impl FnOnce(&mut AssetInfo),
    ) -> Result<Reply, CommandError> {
        let asset = self.assets.iter_mut().find(|asset| asset.id == id).unwrap();
        if asset.version != version {
            return refuse(CommandErrorKind::OutOfSequence, "update out of sequence");
        }
        asset.version += 1;
        edit(asset);
        Ok(Reply::Done { warnings: Vec::new() })
    }

    pub(super) fn apply_object_command(&mut self, command: Command) -> Result<Reply, CommandError> {
        match command {
            Command::CreateAsset { kind, spec, content } => {
                let name = spec["Name"].as_str().unwrap().to_owned();
                if self.assets.iter().any(|a| a.kind == kind && a.name == name) {
                    return refuse(
                        CommandErrorKind::Conflict,
                        &format!("{} {name} already exists", kind.name()),
                    );
                }
                let now = self.tick();
                let id = AssetId((u128::try_from(self.assets.len()).unwrap() + 1) << 90);
                let spec = Arc::new(spec.into());
                self.assets.push(AssetInfo {
                    kind,
                    id,
                    version: 20,
                    created: now,
                    updated: now,
                    name,
                    spec,
                    content,
                    shadowed_by: None,
                });
                Ok(Reply::AssetCreated { id })
            }
            Command::UpdateAsset { id, version, spec, .. } => {
                self.change_asset(id, version, |asset| asset.spec = Arc::new(spec.into()))
            }
            Command::ReplaceConfig { id, version, content, .. } => {
                self.change_asset(id, version, |asset| asset.content = content)
            }
            Command::RemoveAsset { id, .. } => {
                self.assets.retain(|asset| asset.id != id);
                Ok(Reply::Done { warnings: Vec::new() })
            }
            Command::CreateNetwork { spec } => Ok(self.create_network(spec)),
            Command::RemoveNetwork { id } => {
                self.networks.retain(|network| network.id != id);
                Ok(Reply::Done { warnings: Vec::new() })
            }
            Command::AttachStandalone { .. } | Command::ConflictCopy(_) => {
                Ok(Reply::Done { warnings: Vec::new() })
            }
            other => refuse(
                CommandErrorKind::NotSupported,
                &format!("the fake node does not support {other:?}"),
            ),
        }
    }

    pub(crate) fn create_network(&mut self, spec: Value) -> Reply {
        let number = u128::try_from(self.networks.len()).unwrap() + 1;
        let id = NetworkId(number << 80);
        let now = self.tick();
        self.networks.push(NetworkInfo {
            id,
            version: 30,
            created: now,
            updated: now,
            name: spec["Name"].as_str().unwrap().to_owned(),
            spec: Arc::new(spec.into()),
            subnet: "10.9.0.0/16".parse().unwrap(),
            vni: 4097,
            encrypted: false,
            transport: OverlayTransport::Plain,
            gateway: Some(Ipv4Addr::new(10, 9, 40, 1)),
            unusable: None,
            shadowed_by: None,
            services: BTreeMap::new(),
            tasks: BTreeMap::new(),
        });
        Reply::NetworkCreated { id, warnings: Vec::new() }
    }
}

/// The other members' images: identical on two members for one name, different for another.
pub(super) fn peer_images(name: &str) -> Vec<RemoteImage> {
    let image = |host: &str, digit| RemoteImage {
        meaning: HostImage {
            host: host.to_owned(),
            content: ImageDigest([digit; 32]),
            built: "2026-01-31T12:00:00Z".to_owned(),
        },
        os: "linux".to_owned(),
        architecture: "amd64".to_owned(),
        variant: String::new(),
    };
    match name {
        "team/built:there" => vec![image("b", 0x22), image("c", 0x22)],
        "built:here" => vec![image("b", 0x22)],
        "built:twice" => vec![image("b", 0x22), image("c", 0x33)],
        _ => Vec::new(),
    }
}
