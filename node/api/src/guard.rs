//! The middleware around every route: checks the caller's role, reads the body, and writes the audit entry.
//!
//! A handler gets a filtered view of the node, and rebuilds any request that it passes to the engine for a caller who
//! is not an admin. The core checks a namespace's policy when it executes a command, with an allowlist of fields.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{FromRequestParts, RawPathParams, Request, State};
use axum::http::Method;
use axum::http::request::Parts;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use shoal_model::access::role::Role;

use crate::caller::{Caller, Identity};
use crate::error::ApiError;
use crate::request_log::{Audit, RequestLog};
use crate::state::{Api, read_body};

/// The permission that a route needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// A valid invitation.
    Invitation,
    /// Any valid credential.
    Credential,
    /// This role in at least one namespace. The handler sees only the objects of those namespaces.
    Role(Role),
    /// This role in the whole cluster.
    ClusterRole(Role),
}

impl Need {
    fn check(self, caller: &Caller, operation: &str) -> Result<(), ApiError> {
        let (is_met, grant) = match (self, &caller.identity) {
            (Self::Invitation, Identity::Invited { .. }) => return Ok(()),
            (Self::Invitation, _) => {
                let text = "this invitation is used, revoked or expired: ask an admin for `shoal user invite`";
                return Err(ApiError::new(axum::http::StatusCode::UNAUTHORIZED, text));
            }
            (Self::Credential, who) => {
                (!matches!(who, Identity::Anonymous | Identity::Invited { .. }), "")
            }
            (Self::Role(role @ Role::Deployer), _) => {
                (caller.permissions.has_anywhere(role), "deployer:NAMESPACE")
            }
            (Self::Role(role), _) => (caller.permissions.has_anywhere(role), role.name()),
            (Self::ClusterRole(role), _) => (caller.permissions.has_everywhere(role), role.name()),
        };
        if is_met { Ok(()) } else { Err(caller.lacks(grant, operation)) }
    }
}

/// What a route declares about itself.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rule {
    pub(super) need: Need,
    pub(super) audit: Audit,
    /// The name in the audit log. If it is empty, the entry has the method and the path.
    pub(super) action: &'static str,
    /// Whether the handler reads the body itself, without the usual limits.
    pub(super) streams: bool,
    /// Whether the route hands out the cluster's credentials or state, which a restricted host does not have. Its core
    /// refuses all changes.
    pub(super) needs_member: bool,
}

pub(super) async fn guard(
    State(rule): State<Rule>,
    mut api: Api,
    request: Request,
    next: Next,
) -> Response {
    let (mut head, body) = request.into_parts();
    let audit = if rule.action.is_empty() { audit_of_path(rule.audit, &head) } else { rule.audit };
    let operation = match rule.action {
        "" => format!("{} {}", head.method, head.uri.path()),
        action => action.to_owned(),
    };
    let allowed =
        rule.need.check(&api.caller, &operation).and_then(|()| api.caller.check_browser(&head));
    if let Need::Role(role) | Need::ClusterRole(role) = rule.need {
        // A viewer who tries a change learns which role it needs, instead of a 404.
        api.scope(role.min(Role::Viewer));
    }
    // A handler may refuse a caller who is not an admin, too.
    if !api.caller.is_peer()
        && (audit != Audit::Never || !api.caller.is_admin() || allowed.is_err())
    {
        api.log = open_log(&api, rule.action, audit, &mut head).await;
    }
    let respond = async {
        // A response to an unread body closes the connection. An anonymous client is not worth the memory.
        let is_anonymous = matches!(api.caller.identity, Identity::Anonymous);
        let body =
            if rule.streams || is_anonymous { body } else { Body::from(read_body(body).await?) };
        if is_anonymous && api.access().is_removed {
            let text = "this node was removed from the cluster: switch to a member with `shoal login --refresh HOST`";
            return Err(ApiError::new(axum::http::StatusCode::UNAUTHORIZED, text));
        }
        allowed?;
        if let Some(pool) = api.node.pool()
            && rule.needs_member
        {
            let text =
                format!("this is a restricted host of pool {pool}: run the command on a member");
            return Err(ApiError::new(axum::http::StatusCode::FORBIDDEN, text));
        }
        if audit == Audit::Change {
            api.begin_change().await?;
        }
        head.extensions.insert(api.clone());
        Ok::<_, ApiError>(next.run(Request::from_parts(head, body)).await)
    };
    let response = respond.await.into_response();
    if let Some(log) = &api.log {
        let (status, error) = (response.status(), response.extensions().get::<ApiError>().cloned());
        log.finish(status, error.as_ref()).await;
    }
    response
}

/// Of the requests that go to the engine, those that change something or read a container's data are audited.
fn audit_of_path(declared: Audit, head: &Parts) -> Audit {
    let last = head.uri.path().rsplit('/').next();
    match (&head.method, last) {
        _ if declared == Audit::Never => Audit::Never,
        (&Method::GET, Some("logs" | "export" | "archive" | "get" | "ws")) => Audit::Read,
        (&Method::GET | &Method::HEAD, _) => Audit::Never,
        _ => declared,
    }
}

async fn open_log(
    api: &Api,
    action: &str,
    audit: Audit,
    head: &mut Parts,
) -> Option<Arc<RequestLog>> {
    let name = if action.is_empty() { head.method.as_str() } else { action };
    let log = RequestLog::new(api.node.audit()?, &api.caller, audit, name);
    if action.is_empty() {
        // The query may hold secrets, such as build arguments.
        log.set_subject(head.uri.path());
    } else if let Ok(params) = RawPathParams::from_request_parts(head, &()).await {
        let collection = head.uri.path().trim_start_matches("/shoal/v1").split('/').nth(1);
        let has_namespaces = matches!(
            collection,
            Some("services" | "secrets" | "configs" | "networks" | "containers")
        );
        match params.iter().next() {
            Some((key, name)) if key == "name" || has_namespaces => log.set_object(name),
            Some((_, subject)) => log.set_subject(subject),
            None => {}
        }
    }
    Some(Arc::new(log))
}
