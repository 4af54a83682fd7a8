//! Features that older members would misinterpret are rejected while such members exist, and the error names them.

use crate::harness::{addr, core, fact, id, now, profile, records};
use membership::fact::FactKey;
use membership::member::Profile;
use membership::message::Message;
use serde_json::json;
use shoal_core::{Effect, Input, Settings};
use shoal_model::io::CommandId;
use shoal_model::io::command::Command;
use shoal_model::io::notifications::{MessageFormat, NotificationChange, NotificationSettings};
use shoal_model::spec::files::{AssetKind, RedactedBytes};

/// Runs a command on a node whose peer has this protocol version. Returns the error, or `None` if it is accepted.
pub(crate) fn refusal(protocol_version: u16, command: Command) -> Option<String> {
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
fn shared_volumes_and_new_tokens_wait_for_the_last_upgrade() {
    let volume = || Command::CreateVolume { spec: json!({ "Name": "data" }) };
    let token = || Command::ChangeToken { secret: RedactedBytes::new(vec![1]) };
    let replicated = || {
        let options = json!({ "Labels": { "shoal.copies": "1" } });
        let mount =
            json!({ "Type": "volume", "Source": "a", "Target": "/a", "VolumeOptions": options });
        let task = json!({ "ContainerSpec": { "Image": "x", "Mounts": [mount] } });
        Command::CreateService { spec: json!({ "Name": "db", "TaskTemplate": task }), auth: None }
    };
    for command in [volume, token, replicated] as [fn() -> Command; 3] {
        let reason = refusal(4, command()).unwrap_or_default();
        assert!(reason.contains("upgrade host-1. Nothing was"), "{reason}");
        assert_eq!(refusal(8, command()), None);
    }
}

#[test]
fn a_sized_volume_waits_for_the_last_upgrade() {
    let create = || {
        let labels = json!({ "shoal.copies.a": "1", "shoal.copies.size": "1g" });
        let mount = json!({ "Type": "volume", "Source": "a", "Target": "/a" });
        let task = json!({ "ContainerSpec": { "Image": "x", "Mounts": [mount] } });
        let spec = json!({ "Name": "db", "Labels": labels, "TaskTemplate": task });
        Command::CreateService { spec, auth: None }
    };
    let reason = refusal(16, create()).unwrap_or_default();
    assert!(reason.contains("shoal.copies.size") && reason.contains("upgrade host-1"), "{reason}");
    assert_eq!(refusal(17, create()), None);
}

#[test]
fn an_interval_of_rounds_waits_for_the_last_upgrade_and_must_be_valid() {
    let create = |interval: &str| {
        let labels = json!({ "shoal.copies.a": "1", "shoal.copies.interval": interval });
        let mount = json!({ "Type": "volume", "Source": "a", "Target": "/a" });
        let task = json!({ "ContainerSpec": { "Image": "x", "Mounts": [mount] } });
        let spec = json!({ "Name": "db", "Labels": labels, "TaskTemplate": task });
        Command::CreateService { spec, auth: None }
    };
    let reason = refusal(21, create("30s")).unwrap_or_default();
    assert!(reason.contains("copies.interval") && reason.contains("upgrade host-1"), "{reason}");
    assert_eq!(refusal(22, create("30s")), None);
    let reason = refusal(22, create("10m")).unwrap_or_default();
    assert!(reason.contains("shoal.copies.max-lag"), "{reason}");
}

#[test]
fn a_primary_probe_waits_for_the_last_upgrade() {
    let create = || {
        let container = json!({ "Image": "x", "Labels": { "shoal.probe.primary": "tcp://:80" } });
        let spec = json!({ "Name": "db", "TaskTemplate": { "ContainerSpec": container } });
        Command::CreateService { spec, auth: None }
    };
    let reason = refusal(20, create()).unwrap_or_default();
    assert!(
        reason.contains("shoal.probe.primary") && reason.contains("upgrade host-1"),
        "{reason}"
    );
    assert_eq!(refusal(21, create()), None);
}

#[test]
fn a_zone_preference_waits_for_the_last_upgrade() {
    let create = || {
        let labels = json!({ "shoal.network.prefer": "zone" });
        let task = json!({ "ContainerSpec": { "Image": "x" } });
        let spec = json!({ "Name": "near", "Labels": labels, "TaskTemplate": task });
        Command::CreateService { spec, auth: None }
    };
    let reason = refusal(16, create()).unwrap_or_default();
    assert!(reason.contains("prefer=zone") && reason.contains("upgrade host-1"), "{reason}");
    assert_eq!(refusal(17, create()), None);
}

#[test]
fn sctp_tiny_subnets_and_secret_drivers_wait_for_the_last_upgrade() {
    let sctp = || {
        let task = json!({ "ContainerSpec": { "Image": "x" } });
        let ports = json!({ "Ports": [{ "Protocol": "sctp", "TargetPort": 38412 }] });
        let spec = json!({ "Name": "core", "TaskTemplate": task, "EndpointSpec": ports });
        Command::CreateService { spec, auth: None }
    };
    let tiny = || Command::CreateNetwork {
        spec: json!({ "Name": "few", "IPAM": { "Config": [{ "Subnet": "10.77.0.0/27" }] } }),
    };
    let with_driver = || Command::CreateAsset {
        kind: AssetKind::Secret,
        spec: json!({ "Name": "key", "Driver": { "Name": "vault" } }),
        content: RedactedBytes::default(),
    };
    for command in [sctp, tiny, with_driver] as [fn() -> Command; 3] {
        let reason = refusal(4, command()).unwrap_or_default();
        assert!(reason.contains("upgrade host-1. Nothing was"), "{reason}");
        assert_eq!(refusal(8, command()), None);
    }
}

#[test]
fn the_scale_down_delay_needs_its_released_label_until_the_last_upgrade() {
    let create = |released: &str| {
        let labels = json!({
            "shoal.scale": "1..2", "shoal.scale.down-delay": "9m", "shoal.scale.calm": released,
        });
        let task = json!({ "ContainerSpec": { "Image": "x" } });
        let spec = json!({ "Name": "scaled", "Labels": labels, "TaskTemplate": task });
        Command::CreateService { spec, auth: None }
    };
    let reason = refusal(8, create("")).unwrap_or_default();
    assert!(reason.contains("shoal.scale.calm") && reason.contains("upgrade host-1"), "{reason}");
    assert_eq!(refusal(8, create("9m")), None);
    assert_eq!(refusal(16, create("")), None);
}

#[test]
fn durations_that_older_members_cannot_parse_wait_for_the_last_upgrade() {
    let create = |label: &str, value: &str| {
        let mut service = json!({ "shoal.scale": "1..2", "shoal.canary": "1" });
        let mut container = json!({
            "shoal.probe.ready": "tcp://:80",
            "shoal.sidecar.log.image": "x",
            "shoal.sidecar.log.probe.live": "tcp://:81",
        });
        let is_of_container = label.contains(".probe.") || label.contains(".hook.");
        let labels = if is_of_container { &mut container } else { &mut service };
        labels[label] = value.into();
        let task = json!({ "ContainerSpec": { "Image": "x", "Labels": container } });
        let spec = json!({ "Name": "timed", "Labels": service, "TaskTemplate": task });
        Command::CreateService { spec, auth: None }
    };
    for (label, old, new) in [
        ("shoal.scale.down-delay", "90s", "1m30s"),
        ("shoal.scale.calm", "2 m", "120000ms"),
        ("shoal.scale.warmup", "0s", "0"),
        ("shoal.canary.watch", "24h", "1d"),
        ("shoal.probe.ready.period", "1500ms", "1.5s"),
        ("shoal.sidecar.log.probe.live.timeout", "90s", "1m30s"),
        ("shoal.hook.stop", "sleep:500ms", "sleep:0.5s"),
        ("traefik.http.middlewares.slow.rateLimit.period", "1m30s", "1.5m"),
    ] {
        let reason = refusal(16, create(label, new)).unwrap_or_default();
        assert!(reason.contains(label) && reason.contains("upgrade host-1"), "{label}: {reason}");
        assert_eq!(refusal(16, create(label, old)), None);
        assert_eq!(refusal(17, create(label, new)), None);
    }
}

#[test]
fn devices_wait_for_the_last_upgrade() {
    let create = |devices: &str| {
        let container = json!({ "Image": "x", "Labels": { "shoal.devices": devices } });
        let spec = json!({ "Name": "ml", "TaskTemplate": { "ContainerSpec": container } });
        Command::CreateService { spec, auth: None }
    };
    for devices in
        ["/dev/kvm", "nvidia.com/gpu=0", "count=1 capability=gpu", "runtime=runsc", "pid=host"]
    {
        let reason = refusal(20, create(devices)).unwrap_or_default();
        assert!(reason.contains("upgrade host-1"), "{devices}: {reason}");
        assert_eq!(refusal(21, create(devices)), None);
    }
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

#[test]
fn a_time_limit_waits_for_the_last_upgrade() {
    let create = || {
        let spec = json!({
            "Name": "report", "Labels": { "shoal.timeout": "1h" }, "Mode": { "ReplicatedJob": {} },
            "TaskTemplate": { "ContainerSpec": { "Image": "x" } },
        });
        Command::CreateService { spec, auth: None }
    };
    let reason = refusal(20, create()).unwrap_or_default();
    assert!(reason.contains("shoal.timeout") && reason.contains("upgrade host-1"), "{reason}");
    assert_eq!(refusal(21, create()), None);
}

pub(crate) fn add_target(format: MessageFormat, deploys: bool) -> Command {
    let settings =
        NotificationSettings { name: "ops".into(), format, ..NotificationSettings::default() };
    let (origin, url) = (String::new(), RedactedBytes::default());
    Command::Notification(NotificationChange::Add { settings, origin, url, deploys })
}

#[test]
fn telegram_and_messages_about_deploys_wait_for_the_last_upgrade() {
    for (format, deploys) in [(MessageFormat::Telegram, false), (MessageFormat::Slack, true)] {
        let reason = refusal(20, add_target(format, deploys)).unwrap_or_default();
        assert!(reason.contains("upgrade host-1"), "{reason}");
        assert_eq!(refusal(21, add_target(format, deploys)), None);
    }
    assert_eq!(refusal(20, add_target(MessageFormat::Slack, false)), None);
}
