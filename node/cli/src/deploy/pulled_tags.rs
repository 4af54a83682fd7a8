//! Moves the hosts' tags to an image that was pulled, as Compose does on its one host. Otherwise a service that is created later
//! would get the old image, perhaps with newer data.

use std::collections::BTreeSet;

use shoal_compose::{PullPolicy, Stack};
use shoal_wire::v1::{BuilderChoice, BuilderRequest};

use super::ProjectFlags;
use super::builder::choice_path;
use super::builds::{add_tag, id_of};
use super::images::{find_local, image_of, inspect, inspect_pinned, is_pinned_to};
use super::member_engine::MemberEngine;
use crate::client::{Client, ClientError, Refusal};
use crate::output::note;

/// Calls [`move_tag`] for the images that a deploy has asked their registries for.
pub(super) async fn move_all(client: &Client, stack: &Stack, flags: &ProjectFlags) {
    let pulled = stack.services.iter().filter(|service| {
        let is_asked = flags.pull && service.pull_policy == PullPolicy::IfMissing;
        !service.is_built && (is_asked || service.pull_policy == PullPolicy::Always)
    });
    for reference in BTreeSet::from_iter(pulled.map(image_of)) {
        Box::pin(move_tag(client, &stack.name, &reference)).await;
    }
}

/// Gives the tag of the pinned image `reference` to that image, on each host that has the tag.
pub(super) async fn move_tag(client: &Client, stack: &str, reference: &str) {
    let Some((tag, _)) = reference.split_once('@') else { return };
    let warn = |host: &str| {
        note(format!(
            "warning: {host} may keep an older {tag}, which a deploy after `shoal down` would use: run `docker pull {tag}` there"
        ));
    };
    if !move_on(client, tag, reference).await {
        warn("the node's host");
    }
    // The choice of a builder names the hosts that have a tag. A deployer gets none, and uses no host's tag.
    let request = BuilderRequest { images: vec![tag.to_owned()], ..BuilderRequest::default() };
    let hosts = match client.post_as::<BuilderChoice>(&choice_path(stack), &request).await {
        Ok(choice) => choice.tagged.into_iter().chain(choice.host),
        Err(ClientError::Refused { reason: Refusal::Forbidden, .. }) => return,
        Err(_) => return warn("another host"),
    };
    for host in hosts.filter(|host| !host.is_me) {
        let is_moved = match MemberEngine::connect(client, &host).await {
            Ok(engine) => move_on(&engine.client, tag, reference).await,
            Err(_) => false,
        };
        if !is_moved {
            warn(&host.name);
        }
    }
}

/// Returns false if the engine keeps an older image under the tag.
async fn move_on(engine: &Client, tag: &str, reference: &str) -> bool {
    match find_local(engine, tag).await {
        Ok(Some(local)) if !is_pinned_to(reference, &local) => {}
        found => return found.is_ok(),
    }
    let pulled = match inspect(engine, reference).await {
        Ok(pulled) => Some(pulled),
        Err(_) => inspect_pinned(engine, reference).await,
    };
    match pulled.as_ref().and_then(id_of) {
        Some(id) => add_tag(engine, id, tag).await.is_ok(),
        None => false,
    }
}
