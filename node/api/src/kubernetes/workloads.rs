//! Gathers the facts that the translation of a workload needs, and checks its result like any other service.

use std::time::Duration;

use axum::http::{HeaderMap, HeaderValue};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE;
use serde_json::{Value, json};
use shoal_kubernetes::ApiFailure;
use shoal_kubernetes::admit::{self, Admitted, Change, Validation};
use shoal_kubernetes::json::Json;
use shoal_kubernetes::patch::PatchKind;
use shoal_kubernetes::resources::Target;
use shoal_kubernetes::translate::{self, Context, Translation};
use shoal_kubernetes::view::Workload;
use shoal_model::access::fields;
use shoal_model::io::answers::ServiceInfo;
use shoal_model::io::command::{Command, DocumentChange};
use shoal_model::spec::registry_auth::{AuthChange, RegistryAuth};

use super::{Call, store};
use crate::docker_api::{distribution, platforms, user_images};
use crate::requests::{as_docker_spec, service_spec};
use crate::state::Api;

/// After this time a tag stays unresolved, and each host pulls it.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
const LOGIN_REFUSED: &str = "the registry refuses the new login";

pub(super) async fn put(
    call: &Call,
    current: Option<&Workload>,
    admitted: &mut Admitted,
    mut context: Context,
) -> Result<DocumentChange, ApiFailure> {
    let Call { api, target, .. } = call;
    let current = current.map(|workload| &workload.service);
    let stored_auth = current.and_then(|service| service.auth.clone());
    let mut auth = credentials(api, admitted, stored_auth.clone()).await?;
    if let Some(service) = current
        && is_login_refused(api, &service.info, admitted, auth.as_ref()).await
    {
        admitted
            .warnings
            .push(format!("imagePullSecrets: {LOGIN_REFUSED}, so the stored one is kept"));
        auth = stored_auth;
    } else if let Some((service, (image, secrets))) = current.zip(translate::pull_secrets(admitted))
        && auth.is_none()
        && stored_auth.is_some()
        && !secrets.is_empty()
        && repository_of(&image) == repository_of(&service.info.spec.fields().container().image)
    {
        let text =
            format!("imagePullSecrets: none has a login for {image}, so the stored one is kept");
        admitted.warnings.push(text);
        auth = stored_auth;
    }
    let header =
        auth.iter().filter_map(|auth| HeaderValue::from_str(&URL_SAFE.encode(auth.reveal())).ok());
    let headers = HeaderMap::from_iter(
        header.map(|value| (axum::http::HeaderName::from_static("x-registry-auth"), value)),
    );
    for image in translate::images_to_resolve(admitted) {
        let digest =
            tokio::time::timeout(LOOKUP_TIMEOUT, distribution::digest(api, &image, &headers)).await;
        context.digests.extend(digest.ok().flatten().map(|digest| (image, digest)));
    }
    for class in store::documents(api, "priorityclasses", "", "").await? {
        let object = &class.stored.object;
        context.priorities.insert(object.name().to_owned(), object["value"].as_i64().unwrap_or(0));
    }
    context.shared_volumes =
        api.node.volumes().await.into_iter().map(|volume| volume.name).collect();
    context.current_spec = current.map(|service| Value::clone(&service.info.spec));
    let Translation::Service(mut spec) = translate::translate(target.resource, admitted, &context)?
    else {
        return Err(ApiFailure::no_such_path());
    };
    let stored = current.map(|service| &service.info);
    admitted.warnings.extend(platforms::restrict(api, &mut spec, stored, &headers).await);
    // The spec is stored as it was translated, because its revision has the id of that template. The id ignores placement.
    service_spec(&mut as_docker_spec(&spec))
        .map_err(|reason| ApiFailure::invalid(target.resource, &target.name, "spec", reason))?;
    user_images::check(api, &(&spec).into(), stored, &headers).await?;
    if let Some((log, current)) = api.log.as_ref().zip(current) {
        log.set_fields(fields::changed(&current.info.spec, &spec));
    }
    let current = current.map(|service| (service.info.id, service.info.version));
    Ok(DocumentChange::PutService { current, spec, document: admitted.stored.to_json(), auth })
}

/// The credentials for the main image. Those that are stored outlast a missing Secret.
async fn credentials(
    api: &Api,
    admitted: &mut Admitted,
    stored: Option<RegistryAuth>,
) -> Result<Option<RegistryAuth>, ApiFailure> {
    let Some((image, secrets)) = translate::pull_secrets(admitted) else { return Ok(None) };
    let mut fallback = None;
    for name in secrets.iter().filter(|name| !name.is_empty()) {
        let Some(secret) =
            store::documents(api, "secrets", admitted.stored.object.namespace(), name).await?.pop()
        else {
            admitted.warnings.push(format!(
                "imagePullSecrets: secret {name:?} not found: it is used once you create it"
            ));
            fallback.clone_from(&stored);
            continue;
        };
        if let Some(found) = translate::registry_credentials(&image, &secret.stored.to_content()) {
            return Ok(RegistryAuth::new(found.to_string()));
        }
    }
    Ok(fallback)
}

/// Whether `auth` would replace the service's login for its main image, although the registry refuses it.
async fn is_login_refused(
    api: &Api,
    service: &ServiceInfo,
    admitted: &Admitted,
    auth: Option<&RegistryAuth>,
) -> bool {
    let stored_image = &service.spec.fields().container().image;
    match (api.node.images(), translate::pull_secrets(admitted), auth) {
        // The login for another repository must not be sent to the registry of the stored image.
        (Some(images), Some((image, _)), Some(auth))
            if repository_of(&image) == repository_of(stored_image) =>
        {
            images.is_renewal_refused(service.id, stored_image, auth).await
        }
        _ => false,
    }
}

/// An image's name without its tag and its digest.
fn repository_of(image: &str) -> &str {
    let tagged = image.split_once('@').map_or(image, |(tagged, _)| tagged);
    tagged.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(tagged, |(name, _)| name)
}

/// Gives the login in a stored Secret to the workloads of its namespace that pull with it. Returns a warning for each failure.
pub(super) async fn renew_credentials(api: &Api, secret: &Value) -> Vec<String> {
    if ![".dockerconfigjson", ".dockercfg"].iter().any(|key| secret["data"][key].is_string()) {
        return Vec::new();
    }
    let warn = |subject: &str, failure: ApiFailure| {
        let reason = failure.message;
        format!("the registry login of {subject} was not renewed: {reason}. Apply the Secret again")
    };
    let workloads = match store::workloads(api, secret.namespace(), |_| true, false).await {
        Ok(workloads) => workloads,
        Err(failure) => return vec![warn("the workloads", failure)],
    };
    let mut warnings = Vec::new();
    for workload in workloads {
        let target = store::target_of(&workload.stored);
        let Some(target) = target.filter(|target| target.namespace == secret.namespace()) else {
            continue;
        };
        if let Err(failure) = store::retry(&target, || renew(api, &target, secret.name())).await {
            let subject = format!("{}/{}", target.resource.kind.to_lowercase(), target.name);
            warnings.push(warn(&subject, failure));
        }
    }
    warnings
}

/// Resolves a workload's credentials again if it names the pull Secret. This replaces no task.
async fn renew(api: &Api, target: &Target, secret: &str) -> Result<(), ApiFailure> {
    let Target { resource, name, .. } = target;
    let state = store::load(api, target).await?;
    let Some(Workload { service, .. }) = state.workload(resource.kind, name) else { return Ok(()) };
    // An empty patch yields the template that the pods run, which differs from the object's in a paused Deployment.
    let change = Change::Patch(PatchKind::Merge, json!({}));
    let current = state.current(resource, name);
    let mut admitted =
        admit::admit_from("shoal", target, &change, current.as_ref(), Validation::Ignore)?;
    let (_, secrets) = translate::pull_secrets(&admitted).unwrap_or_default();
    if !secrets.iter().any(|name| name == secret) {
        return Ok(());
    }
    let auth = credentials(api, &mut admitted, service.auth.clone()).await?;
    if auth.is_some() && auth != service.auth {
        let info = &service.info;
        api.caller.require_deployer(&info.name)?;
        if is_login_refused(api, info, &admitted, auth.as_ref()).await {
            return Err(ApiFailure::bad_request(LOGIN_REFUSED));
        }
        let (spec, auth) = (Value::clone(&info.spec), AuthChange::Set(auth));
        let command = Command::RevertService { id: info.id, version: info.version, spec, auth };
        store::execute(api, target, command).await?;
    }
    Ok(())
}
