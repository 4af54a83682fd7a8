//! The last container of a slot that exited or was not healthy is retained for its logs.

use serde_json::json;
use shoal_core::Input;
use shoal_model::io::CommandId;
use shoal_model::io::command::Command;
use shoal_model::io::runtime::{
    ActionResult, ContainerHealth, ContainerState, RuntimeAction, RuntimeEvent,
};

use crate::harness::SERVICE;
use crate::host::Host;

/// A host that runs one container, and that container's id.
fn host() -> (Host, String) {
    let task = json!({ "ContainerSpec": { "Image": "x" } });
    let host = Host::new(&json!({ "Name": "db", "TaskTemplate": task }));
    let container = host.engine.keys().next().expect("a container runs").clone();
    (host, container)
}

fn change_state(host: &mut Host, container: &str, state: ContainerState) {
    let found = host.engine.get_mut(container).expect("the container exists");
    found.state = state;
    let event = RuntimeEvent::Container(Box::new(found.clone()));
    host.feed(Input::Runtime(event));
}

#[test]
fn an_unhealthy_container_of_a_removed_service_is_removed_after_its_grace_period() {
    let (mut host, container) = host();
    host.slow_engine = Some(Vec::new());
    change_state(
        &mut host,
        &container,
        ContainerState::Running { health: ContainerHealth::Unhealthy },
    );
    host.feed(Input::Command { id: CommandId(1), command: Command::RemoveService { id: SERVICE } });
    host.advance(5_000);
    let actions = host.slow_engine.take().unwrap_or_default();
    let [(id, RuntimeAction::Stop { retain: true, .. })] = actions[..] else {
        panic!("{actions:?}")
    };
    assert!(host.engine.contains_key(&container), "it was killed");
    host.feed(Input::Done { id, result: ActionResult::Stopped });
    assert!(host.engine.is_empty());
}

#[test]
fn a_retained_container_that_is_started_by_hand_is_stopped() {
    let (mut host, container) = host();
    change_state(&mut host, &container, ContainerState::Exited { code: 1, out_of_memory: false });
    host.advance(300_000);
    assert_eq!(host.engine.len(), 2);
    change_state(&mut host, &container, ContainerState::Running { health: ContainerHealth::None });
    host.advance(1_000);
    assert_eq!((host.engine.len(), host.engine.contains_key(&container)), (1, false));
}
