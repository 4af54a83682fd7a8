//! A task's stop grace period outlives its service.

use node::Input;
use node::io::CommandId;
use node::io::command::Command;
use node::io::runtime::RuntimeAction;
use serde_json::json;

use crate::harness::SERVICE;
use crate::host::Host;

#[test]
fn a_removed_service_keeps_its_stop_grace_period() {
    let task = json!({ "ContainerSpec": { "Image": "x", "StopGracePeriod": 60_000_000_000_u64 } });
    let mut host = Host::new(&json!({ "Name": "db", "TaskTemplate": task }));
    host.slow_engine = Some(Vec::new());
    host.feed(Input::Command { id: CommandId(1), command: Command::RemoveService { id: SERVICE } });
    host.advance(5_000);
    let actions = host.slow_engine.unwrap_or_default();
    assert!(
        matches!(&actions[..], [(_, RuntimeAction::Stop { grace, .. })] if grace.0 == 60_000),
        "{actions:?}"
    );
}
