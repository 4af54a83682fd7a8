//! `/shoal/v1/users`, `/login`, `/whoami` and `/ca`: the users of the TLS API, and their grants and credentials.

use std::collections::BTreeMap;

use axum::Json;
use axum::body::Bytes;
use axum::extract::Path;
use axum::http::StatusCode;
use membership::time::Wall;
use shoal_model::access::AccessChange;
use shoal_model::access::role::Grant;
use shoal_model::access::users::{Credential, CredentialKind, SecretHash};
use shoal_model::io::command::Command;
use shoal_model::rfc3339::from_wall;
use shoal_secrets::credentials::{self, Invitation, KeyWithCertificate, to_pem};
use shoal_secrets::vault::AUTHORITY_KEY;
use shoal_system::clock::wall_now;

use crate::caller::Identity;
use crate::error::ApiError;
use crate::state::{Api, read_typed};
use crate::v1;

const INVITATION_SECONDS: u64 = 24 * 3600;
/// A hundred years.
const MAX_TTL_SECONDS: u64 = 100 * 365 * 24 * 3600;

fn failed(error: impl std::fmt::Display) -> ApiError {
    ApiError::unavailable(error.to_string())
}

async fn change(api: &Api, change: AccessChange) -> Result<StatusCode, ApiError> {
    api.command(Command::Access(change)).await.map(|_| StatusCode::NO_CONTENT)
}

fn note(api: &Api, fields: impl IntoIterator<Item = String>) {
    if let Some(log) = &api.log {
        log.set_fields(fields.into_iter().collect());
    }
}

pub(crate) async fn list(api: Api) -> Json<Vec<v1::User>> {
    let (access, now) = (api.access(), wall_now());
    let mut users = BTreeMap::<&str, v1::User>::new();
    for (_, user) in access.users.iter() {
        let shown = users.entry(&user.name).or_default();
        shown.name.clone_from(&user.name);
        shown.grants.extend(user.grants.values().map(Grant::to_string));
        let current = user.credentials.iter().filter(|(_, credential)| credential.is_current(now));
        shown.credentials.extend(current.map(|(id, credential)| v1::UserCredential {
            id: format!("{:032x}", id.0),
            kind: credential.kind.name().to_owned(),
            created: from_wall(credential.created),
            expires: credential.expires.map(from_wall),
        }));
    }
    Json(users.into_values().collect())
}

pub(crate) async fn add(api: Api, body: Bytes) -> Result<StatusCode, ApiError> {
    let v1::NewUser { name, grants } = read_typed(&body)?;
    api.log.iter().for_each(|log| log.set_subject(&name));
    note(&api, grants.iter().map(Grant::to_string));
    change(&api, AccessChange::AddUser { name, grants, issuer: api.caller.credential() }).await
}

pub(crate) async fn remove(api: Api, Path(name): Path<String>) -> Result<StatusCode, ApiError> {
    change(&api, AccessChange::RemoveUser { name }).await
}

pub(crate) async fn grant(
    api: Api,
    Path(user): Path<String>,
    body: Bytes,
) -> Result<StatusCode, ApiError> {
    let v1::NewGrant { grant } = read_typed(&body)?;
    note(&api, [grant.to_string()]);
    change(&api, AccessChange::AddGrant { user, grant, issuer: api.caller.credential() }).await
}

pub(crate) async fn revoke(
    api: Api,
    Path(user): Path<String>,
    body: Bytes,
) -> Result<StatusCode, ApiError> {
    let v1::Revocation { target } = read_typed(&body)?;
    // An operator may paste the token itself, which must not be logged.
    let access = api.access();
    let found = access.authenticate(&credentials::hash(target.trim().as_bytes()), Wall(0));
    let target = found.map_or(target, |login| format!("{:032x}", login.id.0));
    if target.starts_with("SHOAL-") {
        return Err(ApiError::not_found("the token of user", &user));
    }
    note(&api, [target.clone()]);
    change(&api, AccessChange::Revoke { user, target }).await
}

pub(crate) async fn issue(
    api: Api,
    Path(user): Path<String>,
    body: Bytes,
) -> Result<Json<v1::IssuedCredential>, ApiError> {
    let v1::NewCredential { kind, certificate_sha256, ttl_seconds } = read_typed(&body)?;
    note(&api, [kind.name().to_owned()]);
    if ttl_seconds.is_some_and(|ttl| !(1..=MAX_TTL_SECONDS).contains(&ttl)) {
        return Err(ApiError::bad_request(
            "the lifetime must be from one second to a hundred years",
        ));
    }
    if api.access().users.authorities().is_empty() {
        add_authority(&api, false).await?;
    }
    let access = api.access();
    let authority =
        access.users.authorities().last().ok_or_else(|| failed("the cluster has no CA"))?;
    let secret = match kind {
        CredentialKind::Key => None,
        CredentialKind::Token => Some(credentials::generate_token().map_err(failed)?),
        CredentialKind::Invitation => {
            let key = api.backend.vault().decrypt(AUTHORITY_KEY, &authority.key).map_err(failed)?;
            Some(Invitation::generate(&key).map_err(failed)?.reveal())
        }
    };
    let hash = match (&secret, certificate_sha256) {
        (Some(secret), None) => credentials::hash(secret.as_bytes()),
        (None, Some(hash))
            if hash.len() == 64 && hash.bytes().all(|byte| byte.is_ascii_hexdigit()) =>
        {
            SecretHash(hash.to_ascii_lowercase())
        }
        _ => {
            return Err(ApiError::bad_request(
                "a key, and only a key, needs certificate_sha256 with 64 hexadecimal digits",
            ));
        }
    };
    let ttl = ttl_seconds.or((kind == CredentialKind::Invitation).then_some(INVITATION_SECONDS));
    let created = wall_now();
    let expires = ttl.map(|seconds| Wall(created.0.saturating_add(seconds * 1000)));
    let credential = Credential { kind, hash: hash.clone(), created, expires };
    change(&api, AccessChange::AddCredential { user, credential, issuer: api.caller.credential() })
        .await?;
    let id = api.access().authenticate(&hash, created).map(|login| format!("{:032x}", login.id.0));
    note(&api, [kind.name().to_owned()].into_iter().chain(id.iter().map(|id| format!("{id:.12}"))));
    Ok(Json(v1::IssuedCredential {
        id: id.unwrap_or_default(),
        secret,
        expires: expires.map(from_wall),
        ca: to_pem("CERTIFICATE", &authority.certificate),
        endpoints: endpoints(&api).await,
    }))
}

/// The addresses of the members that serve the TLS API, this node's first.
async fn endpoints(api: &Api) -> Vec<String> {
    let mut members = api.backend.members().await;
    members.retain(|member| member.state.holds_claims() && member.pool.is_none());
    members.sort_by_key(|member| !member.is_me);
    let profiles = members.into_iter().filter_map(|member| member.profile);
    profiles.filter_map(|mut profile| profile.labels.remove(v1::TLS_API_LABEL)).collect()
}

async fn add_authority(api: &Api, rotate: bool) -> Result<StatusCode, ApiError> {
    let KeyWithCertificate { certificate, key } =
        KeyWithCertificate::for_authority().map_err(failed)?;
    let key = api.backend.vault().encrypt(AUTHORITY_KEY, &key).map_err(failed)?;
    change(api, AccessChange::AddAuthority { certificate, key, rotate }).await
}

pub(crate) async fn rotate_authority(api: Api) -> Result<StatusCode, ApiError> {
    add_authority(&api, true).await
}

/// Registers the certificate of the connection, whose key the client has proven to hold.
pub(crate) async fn login(api: Api) -> Result<Json<v1::WhoAmI>, ApiError> {
    let Identity::Invited { invitation, certificate: Some(certificate), .. } = &api.caller.identity
    else {
        return Err(ApiError::bad_request("a login needs a client certificate"));
    };
    let redeem =
        AccessChange::Redeem { invitation: invitation.clone(), certificate: certificate.clone() };
    change(&api, redeem).await?;
    let access = api.access();
    let permissions = access.authenticate(certificate, wall_now()).map(|login| login.permissions);
    let cluster = api.backend.cluster_identity().await;
    Ok(describe(&api, cluster, permissions.unwrap_or_default().grants()))
}

pub(crate) async fn whoami(api: Api) -> Json<v1::WhoAmI> {
    let cluster = api.backend.cluster_identity().await;
    describe(&api, cluster, api.caller.permissions.grants())
}

fn describe<'g>(
    api: &Api,
    cluster: v1::ClusterIdentity,
    grants: impl IntoIterator<Item = &'g Grant>,
) -> Json<v1::WhoAmI> {
    Json(v1::WhoAmI {
        user: api.caller.name().to_owned(),
        grants: grants.into_iter().map(Grant::to_string).collect(),
        ca: api
            .access()
            .users
            .authorities()
            .last()
            .map(|authority| to_pem("CERTIFICATE", &authority.certificate)),
        cluster,
    })
}
