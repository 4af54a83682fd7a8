//! A cluster accepts IPv6 clients only if it was created so, or if an operator has asked for it.

use membership::id::ClusterId;
use serde_json::json;
use shoal_core::desired::ipv6_ingress::initial_record;
use shoal_model::io::command::Command;
use shoal_model::record_keys::IPV6_INGRESS;

use crate::harness::{id, now};
use crate::host::Host;

fn without_the_record() -> Host {
    Host::new(&json!({ "Name": "web", "TaskTemplate": { "ContainerSpec": { "Image": "x" } } }))
}

#[test]
fn the_switch_reaches_the_network_config_and_outlasts_a_restart() {
    let mut host = without_the_record();
    assert!(!host.node.network_config().accepts_ipv6);
    for is_enabled in [false, true, true, false, true] {
        host.command(Command::SetIpv6Ingress { is_enabled });
        host.advance(1_000);
        assert_eq!(host.node.network_config().accepts_ipv6, is_enabled, "{:?}", host.replies);
        host = host.restart();
        assert_eq!(host.node.network_config().accepts_ipv6, is_enabled);
    }
}

#[test]
fn the_stored_record_counts_only_in_the_cluster_that_wrote_it() {
    for (cluster, is_enabled) in [(ClusterId(7), true), (ClusterId(8), false)] {
        let record = initial_record(id(0), cluster, now(0).wall);
        let stored = format!(r#"{{"v":1,"cluster":"{cluster}","enabled":true}}"#);
        assert_eq!((record.key.id, record.body.as_deref()), (4, Some(stored.as_bytes())));
        let mut host = without_the_record();
        host.disk.insert(IPV6_INGRESS, record);
        assert_eq!(host.restart().node.accepts_ipv6(), is_enabled);
    }
}
