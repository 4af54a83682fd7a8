//! Holds back the container of `shoal run` until its client has attached.
//!
//! The client may be connected to any node, and its request passes through to this engine. The engine's event is therefore the
//! signal.

use std::collections::HashMap;
use std::time::Duration;

use bollard::models::ContainerCreateBody;
use bollard::query_parameters::EventsOptionsBuilder;
use futures_util::StreamExt;
use shoal_engine::{CallError, with_timeout};
use shoal_model::io::runtime::StartFailure;
use shoal_model::spec::one_off::CONTAINER_LABEL;

use super::RuntimeState;
use super::start::StartError;

const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn needs_client(body: &ContainerCreateBody) -> bool {
    body.labels.as_ref().is_some_and(|labels| labels.contains_key(CONTAINER_LABEL))
}

pub(super) async fn wait_for_client(
    shared: &RuntimeState,
    container: &str,
) -> Result<(), StartError> {
    let filters = HashMap::from([("container", vec![container]), ("event", vec!["attach"])]);
    // The client may have been faster than this request.
    let options = EventsOptionsBuilder::default().since("1").filters(&filters).build();
    let client = &shared.engine.client;
    let attached = shared.engine.unless_lost(async {
        let mut events = client.typed()?.events(Some(options));
        let limit = CLIENT_TIMEOUT + client.calls().extension();
        with_timeout("wait for a client", limit, async { events.next().await.transpose() }).await
    });
    let reason = match attached.await {
        Ok(Some(_)) => return Ok(()),
        Ok(None) | Err(CallError::Timeout { .. }) => "no client has attached".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(StartError::new(
        StartFailure::DidNotStart,
        format!("the command was not started: {reason}"),
    ))
}
