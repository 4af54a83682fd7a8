//! Stores the user's registry logins with services that the command does not update, and lets the cluster use them while they are valid.

use hyper::Method;
use serde_json::Value;
use shoal_model::spec::scale::SCALE_LABEL;

use super::plan::Plan;
use super::registry;
use crate::client::{Client, ClientError, Refusal};
use crate::escape;
use crate::exit::{Failure, Outcome};
use crate::json::text;
use crate::output::note;

/// A service gets new versions at any time if it is autoscaled.
const MAX_RETRIES: usize = 3;

/// Comes before the rollout, which may wait for a service that lacks only a valid login.
pub(super) async fn renew_unchanged(client: &Client, plan: &Plan) -> Outcome {
    for (service, change) in plan.stack.services.iter().zip(&plan.changes.services) {
        if !change.is_changed {
            renew(client, &service.name).await?;
        }
    }
    Ok(())
}

/// Waits until the images of the changed jobs, and of the changed services that may sleep, are on a host. Their logins are stored already.
pub(super) async fn pull_for_later_starts(client: &Client, plan: &Plan) {
    for (service, _) in plan.changed() {
        let spec = service.fields();
        if (spec.mode.kind().is_job() || spec.label(SCALE_LABEL).is_some())
            && let Err(failure) = renew(client, &service.name).await
        {
            let name = &service.name;
            note(format!("warning: the images of {name} may not have been pulled yet: {failure}"));
        }
    }
}

/// Does nothing if the user has no login for the registry of the service's image.
pub(super) async fn renew(client: &Client, name: &str) -> Outcome {
    let mut retries = 0;
    let warnings = loop {
        let service = client.service(name).await?;
        let Some(auth) = registry::credentials(&service.fields().container().image)? else {
            return Ok(());
        };
        let (id, version) = (&service.id, service.version.index);
        let path = format!("/shoal/v1/services/{id}/image-credentials?version={version}");
        match client.send_with_registry_auth(Method::POST, &path, None, Some(&auth)).await {
            Ok(response) => break read_warnings(&response),
            Err(error) if error.is_out_of_sequence() && retries < MAX_RETRIES => retries += 1,
            Err(ClientError::Refused { reason: Refusal::Forbidden, message }) => {
                break vec![format!("the node did not renew its login: {message}")];
            }
            Err(error) => {
                return Err(Failure::from(error)
                    .with_state(format!("The new login may not be stored with {name}")));
            }
        }
    };
    for warning in warnings {
        note(escape::line(&format!("warning: {name}: {warning}")));
    }
    Ok(())
}

fn read_warnings(response: &Value) -> Vec<String> {
    let warnings = response["warnings"].as_array().into_iter().flatten();
    warnings.map(|warning| text(warning).to_owned()).collect()
}
