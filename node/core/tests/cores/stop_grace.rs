//! A task's stop grace period outlives its service.

use membership::record::Kind;
use serde_json::json;
use shoal_core::Input;
use shoal_model::io::CommandId;
use shoal_model::io::command::Command;
use shoal_model::io::runtime::RuntimeAction;

use crate::harness::SERVICE;
use crate::harness::records;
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

/// The majority starts the replica 20 s after the minority has begun to stop it.
#[test]
fn a_minority_shortens_the_grace_period_of_a_fenced_task() {
    let mut host = Host::new(&json!({
        "Name": "worker",
        "Labels": { "shoal.partition": "fenced" },
        "TaskTemplate": { "ContainerSpec": { "Image": "worker", "StopGracePeriod": 600_000_000_000_u64 } },
        "Mode": { "Replicated": { "Replicas": 1 } },
    }));
    host.slow_engine = Some(Vec::new());
    // Two more members appear, and never respond.
    let mut records = records(3, 1);
    records.retain(|record| record.key.kind == Kind::Admission);
    host.receive_records(1, records);
    host.advance(120_000);
    let queued = host.slow_engine.unwrap_or_default();
    assert!(
        matches!(&queued[..], [(_, RuntimeAction::Stop { grace, .. })] if grace.0 == 10_000),
        "{queued:?}"
    );
}
