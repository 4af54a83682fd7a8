//! Removes the containers and networks that an earlier node of this cluster left on this engine.
//!
//! A host whose data directory was deleted joins as a new node. Its old tasks would keep writing to their volumes beside
//! their replacements, and its old networks would occupy the names of the new ones. No volume is removed here.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use hyper::Method;
use membership::id::NodeId;
use membership::member::MemberState;
use serde::Deserialize;
use serde_json::json;
use shoal_engine::http::filters;
use shoal_model::io::answers::MemberInfo;
use shoal_model::io::runtime::label;
use shoal_wire::containers::PLACEHOLDER_LABEL;
use tokio::time::sleep;
use tracing::{debug, info};

use super::VolumeAdmin;
use super::housekeeping::RETRY_DELAY;
use crate::ANCHOR_LABEL;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Task,
    Network,
    Anchor,
    /// Part of the [guard against Compose](crate::compose_guard).
    Placeholder,
}

/// An engine object that another node of this cluster created.
#[derive(Debug)]
struct ForeignObject {
    kind: Kind,
    id: String,
    owner: NodeId,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ListedObject {
    id: String,
    labels: BTreeMap<String, String>,
    #[serde(default)]
    names: Vec<String>,
}

impl ListedObject {
    /// An image committed from a task passes the task's labels on to a user's containers, but not its name.
    fn is_task(&self) -> bool {
        let task = self.labels.get(label::SWARM_TASK_ID);
        task.is_some_and(|task| self.names.iter().any(|name| name.ends_with(task.as_str())))
    }
}

/// Whether `owner` no longer runs on this engine. Several nodes may share an engine, but not an address.
fn is_gone(owner: NodeId, members: &[MemberInfo]) -> bool {
    let has_joined = |me: &&MemberInfo| me.state != MemberState::Left && !me.addr.is_empty();
    let Some(me) = members.iter().find(|member| member.is_me).filter(has_joined) else {
        return false;
    };
    let member = members.iter().find(|member| member.id == owner);
    member.is_none_or(|member| {
        member.addr == me.addr || member.state == MemberState::Left && !member.is_pending
    })
}

impl VolumeAdmin {
    /// Considers only the objects that exist at startup, because a later one may belong to a member that is not known yet.
    pub(super) async fn remove_orphans(&self) {
        let mut objects = loop {
            match self.foreign_objects().await {
                Ok(objects) => break objects,
                Err(error) => debug!(%error, "cannot list the containers of other nodes yet"),
            }
            sleep(RETRY_DELAY).await;
        };
        while !objects.is_empty() {
            let members = self.core.read(|node| (!node.is_syncing()).then(|| node.members()));
            let members = members.await.flatten().unwrap_or_default();
            // A node that the cluster has not admitted knows no stack, and could not replace the placeholders.
            let knows_stacks =
                members.iter().any(|member| !member.is_me && member.profile.is_some())
                    || self.core.read(|node| !node.services().is_empty()).await == Some(true);
            // A network can be removed only after its tasks.
            let kinds = [Kind::Task, Kind::Network, Kind::Anchor];
            for kind in kinds.into_iter().chain(knows_stacks.then_some(Kind::Placeholder)) {
                let orphans = objects.extract_if(.., |object| {
                    object.kind == kind && is_gone(object.owner, &members)
                });
                let removals = Vec::from_iter(orphans.map(|object| self.remove_or_return(object)));
                objects.extend(join_all(removals).await.into_iter().flatten());
            }
            sleep(if members.is_empty() { RETRY_DELAY / 10 } else { RETRY_DELAY }).await;
        }
    }

    async fn foreign_objects(&self) -> Result<Vec<ForeignObject>, String> {
        let me = self.anchor.owner;
        let mut objects = Vec::new();
        for (kind, path, owner_label) in [
            (Kind::Task, "/containers/json?all=1&", label::NODE),
            (Kind::Network, "/networks?", label::NODE),
            (Kind::Anchor, "/containers/json?all=1&", ANCHOR_LABEL),
        ] {
            let cluster = format!("{}={}", label::CLUSTER, me.cluster);
            let path = format!("{path}{}", filters(&json!({ "label": [cluster, owner_label] })));
            let listed = self.engine.call(Method::GET, &path, None).await?.unwrap_or_default();
            let listed: Option<Vec<ListedObject>> =
                serde_json::from_value(listed).map_err(|error| error.to_string())?;
            objects.extend(listed.into_iter().flatten().filter_map(|object| {
                let owner: NodeId = object.labels.get(owner_label)?.parse().ok()?;
                let is_foreign = owner != me.node && (kind != Kind::Task || object.is_task());
                let is_placeholder = object.labels.contains_key(PLACEHOLDER_LABEL);
                let kind = if is_placeholder { Kind::Placeholder } else { kind };
                is_foreign.then_some(ForeignObject { kind, id: object.id, owner })
            }));
        }
        Ok(objects)
    }

    /// Returns the object if its removal must be retried.
    async fn remove_or_return(&self, object: ForeignObject) -> Option<ForeignObject> {
        let ForeignObject { kind, id, owner } = &object;
        if let Err(error) = self.remove_orphan(*kind, id).await {
            debug!(?kind, id, %error, "cannot remove an object of an earlier node yet");
            return Some(object);
        }
        info!(?kind, id, node = %owner, "removed an object that an earlier node left on this host");
        None
    }

    async fn remove_orphan(&self, kind: Kind, id: &str) -> Result<(), String> {
        let path = match kind {
            Kind::Task => {
                // The container has its service's stop signal and grace period.
                self.engine.call(Method::POST, &format!("/containers/{id}/stop"), None).await?;
                format!("/containers/{id}")
            }
            Kind::Network => format!("/networks/{id}"),
            Kind::Anchor => {
                let catalog = self.core.read(|node| node.volume_catalog()).await;
                self.protect_volumes(&catalog.ok_or("the node is stopping")?).await?;
                format!("/containers/{id}?force=1")
            }
            Kind::Placeholder => format!("/containers/{id}?force=1"),
        };
        self.engine.call(Method::DELETE, &path, None).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use membership::time::Wall;
    use shoal_model::io::answers::Availability;

    use super::*;

    fn member(id: u128, addr: &str, state: MemberState) -> MemberInfo {
        MemberInfo {
            id: NodeId(id),
            is_me: id == 1,
            is_pending: false,
            pool: None,
            state,
            reason: String::new(),
            since: Wall(0),
            profile: None,
            health: None,
            name: String::new(),
            given_name: None,
            addr: addr.to_owned(),
            role: String::new(),
            availability: Availability::Active,
            labels: BTreeMap::new(),
            version: 0,
            created: Wall(0),
            updated: Wall(0),
            replicas: 0,
        }
    }

    #[test]
    fn a_member_that_shares_the_engine_keeps_its_containers() {
        let members = [
            member(1, "h:1", MemberState::Alive),
            member(2, "h:2", MemberState::Alive),
            member(3, "h:3", MemberState::Down),
            MemberInfo { is_pending: true, ..member(4, "h:4", MemberState::Left) },
            member(5, "h:5", MemberState::Left),
            member(6, "h:1", MemberState::Down),
        ];
        assert_eq!(Vec::from_iter((2..=7).filter(|id| is_gone(NodeId(*id), &members))), [5, 6, 7]);
        assert!(!is_gone(NodeId(7), &[]), "the members are not known yet");
    }
}
