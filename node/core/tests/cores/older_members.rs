//! Features that members of the previous release would misinterpret are rejected while such members exist.

use crate::harness::{addr, core, fact, id, now, profile, records};
use membership::fact::FactKey;
use membership::member::Profile;
use membership::message::Message;
use serde_json::json;
use shoal_core::{Effect, Input, Settings};
use shoal_model::io::CommandId;
use shoal_model::io::command::Command;

/// Runs a command on a node whose peer has this protocol version. Returns the error, or `None` if it is accepted.
fn refusal(protocol_version: u16, command: Command) -> Option<String> {
    let (mut node, _) = core(0, 1, records(2, 0), &Settings::lan(), 0);
    let peer = Profile { protocol_version, ..profile(1) };
    let facts = Message::Facts(vec![fact(1, FactKey::Profile, &peer)]);
    node.handle(now(1), Input::Connected { peer: id(1), addr: addr(1) });
    node.handle(now(2), Input::Message { from: id(1), message: facts });
    let effects = node.handle(now(3), Input::Command { id: CommandId(1), command });
    effects.into_iter().find_map(|effect| match effect {
        Effect::Reply { result: Err(error), .. } => Some(error.to_string()),
        _ => None,
    })
}

#[test]
fn the_network_of_another_service_waits_for_the_last_upgrade_and_is_the_only_one() {
    let create = |provider: &str, network: &str| {
        let container = json!({ "Image": "x", "Labels": { "x-shoal.network-of": provider } });
        let task = json!({ "ContainerSpec": container, "Networks": [{ "Target": network }] });
        let spec = json!({ "Name": "media_torrent", "TaskTemplate": task });
        Command::CreateService { spec, auth: None }
    };
    assert_eq!(refusal(23, create("media_vpn", "none")), None);
    for (protocol, provider, network, expected) in [
        (22, "media_vpn", "none", "upgrade host-1"),
        (23, "media_vpn", "bridge", "its only network must be none"),
        (23, "media-eu_vpn", "none", "not another service of its stack"),
        (23, "media_torrent", "none", "not another service of its stack"),
    ] {
        let reason = refusal(protocol, create(provider, network)).unwrap_or_default();
        assert!(reason.contains(expected), "{provider} on {network}: {reason}");
    }
}
