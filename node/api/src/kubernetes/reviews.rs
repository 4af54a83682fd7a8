//! Answers `kubectl auth can-i` and `kubectl auth whoami`, for users and for ServiceAccounts.

use std::sync::Arc;

use axum::http::Method;
use axum::response::Response;
use serde_json::{Value, json};
use shoal_kubernetes::json::Json;
use shoal_kubernetes::rbac::{self, Policy, READ_VERBS, Request};
use shoal_kubernetes::resources::{ALL, Storage, Target};
use shoal_kubernetes::{ApiFailure, Resource};
use shoal_model::access::role::{Permissions, Role};
use shoal_model::spec::account::Account;

use super::routes::Route;
use super::{Call, access, accounts, json};
use crate::caller::Caller;

/// The header of `kubectl --as`.
pub(super) const IMPERSONATE: &str = "impersonate-user";
const WRITE_VERBS: [&str; 4] = ["create", "update", "patch", "delete"];
/// Every client with a credential may read these. A final `*` matches any text.
const OPEN_PATHS: [&str; 9] = [
    "/api",
    "/api/*",
    "/apis",
    "/apis/*",
    "/healthz",
    "/livez",
    "/openapi/*",
    "/readyz",
    "/version",
];

/// The client that a review is about.
enum Subject<'a> {
    User(&'a Caller),
    Account { account: Account, policy: Arc<Policy>, ceiling: Permissions },
}

pub(super) async fn serve(call: &Call) -> Result<Response, ApiFailure> {
    let subject = match find_account(call)? {
        Some(account) => {
            let ceiling = rbac::ceiling(&account, call.api.caller.permissions.namespaces());
            Subject::Account { account, policy: accounts::load_policy(&call.api).await?, ceiling }
        }
        None => Subject::User(&call.api.caller),
    };
    let (resource, spec) = (call.target.resource, &call.body["spec"]);
    let status = match resource.kind {
        "SelfSubjectReview" => json!({ "userInfo": subject.describe() }),
        "SelfSubjectRulesReview" => json!({
            "resourceRules": subject.rules(spec["namespace"].text()),
            "nonResourceRules": [{ "verbs": ["get"], "nonResourceURLs": OPEN_PATHS }],
            "incomplete": false,
        }),
        _ => match spec.get("nonResourceAttributes").filter(|asked| asked.is_set()) {
            Some(asked) => {
                json!({ "allowed": asked["verb"] == "get" && is_open(asked["path"].text()) })
            }
            None => json!({ "allowed": subject.allows(parse(&spec["resourceAttributes"])) }),
        },
    };
    let mut review = json!({ "apiVersion": resource.api_version(), "kind": resource.kind, "metadata": {}, "status": status });
    if spec.is_set() {
        review["spec"] = spec.clone();
    }
    Ok(json(201, &review))
}

pub(super) fn refuse_impersonation() -> ApiFailure {
    let text = "impersonation works only in `kubectl auth`, with --as system:serviceaccount:NAMESPACE:NAME, for a user who is a deployer of that namespace";
    ApiFailure::new(403, text)
}

fn find_account(Call { api, head, .. }: &Call) -> Result<Option<Account>, ApiFailure> {
    let own = api.caller.pod().map(|pod| pod.account.clone());
    let Some(header) = head.headers.get(IMPERSONATE) else { return Ok(own) };
    let name = header.to_str().unwrap_or_default().strip_prefix("system:serviceaccount:");
    match name.and_then(|name| name.split_once(':')) {
        Some((namespace, name))
            if own.is_none() && api.caller.permissions.has_for(Role::Deployer, namespace) =>
        {
            Ok(Some(Account { namespace: namespace.to_owned(), name: name.to_owned() }))
        }
        _ => Err(refuse_impersonation()),
    }
}

fn is_open(path: &str) -> bool {
    let matches =
        |open: &&str| open.strip_suffix('*').map_or(*open == path, |start| path.starts_with(start));
    OPEN_PATHS.iter().any(matches)
}

fn parse(attributes: &Value) -> Request<'_> {
    let [verb, group, resource, subresource, namespace, name] =
        ["verb", "group", "resource", "subresource", "namespace", "name"]
            .map(|field| attributes[field].text());
    // kubectl sends its current namespace with every resource.
    let namespace = match Resource::of_plural(resource) {
        Some(known) if known.kind == "Namespace" => name,
        Some(known) if !known.is_namespaced => "",
        _ => namespace,
    };
    Request { verb, group, resource, subresource, namespace, name }
}

impl Subject<'_> {
    fn describe(&self) -> Value {
        match self {
            Self::User(caller) => {
                let grants = caller.permissions.grants().iter().map(ToString::to_string);
                json!({ "username": caller.name(), "groups": Vec::from_iter(grants) })
            }
            Self::Account { account, .. } => {
                json!({ "username": account.user_name(), "groups": rbac::groups(account) })
            }
        }
    }

    /// Whether an account exists, and the namespace is within its ceiling.
    fn may_enter(&self, namespace: &str) -> bool {
        let Self::Account { account, policy, ceiling } = self else { return true };
        policy.has_account(account)
            && (namespace.is_empty() || ceiling.has_for(Role::Deployer, namespace))
    }

    fn allows(&self, request: Request) -> bool {
        match (self, Resource::of_plural(request.resource)) {
            (Self::Account { account, policy, .. }, _) => {
                self.may_enter(request.namespace) && policy.allows(account, &request)
            }
            (Self::User(caller), None) => caller.is_admin(),
            (Self::User(caller), Some(resource)) => {
                let namespace = if resource.is_namespaced { request.namespace } else { "" };
                let mut target = Target::new(resource, namespace, request.name);
                request.subresource.clone_into(&mut target.subresource);
                let method =
                    if READ_VERBS.contains(&request.verb) { Method::GET } else { Method::POST };
                let route = Route::find(&method, &target).unwrap_or(Route::OTHER);
                access::authorize(caller, &target, route).is_ok()
            }
        }
    }

    fn rules(&self, namespace: &str) -> Vec<Value> {
        if let Self::Account { account, policy, .. } = self {
            return if self.may_enter(namespace) {
                policy.describe(account, namespace)
            } else {
                Vec::new()
            };
        }
        let mut rules = Vec::new();
        for of in
            ALL.iter().filter(|of| !matches!(of.storage, Storage::Review | Storage::Refused(_)))
        {
            for subresource in of.subresources.split_whitespace().chain([""]) {
                let request =
                    Request { resource: of.plural, subresource, namespace, ..Request::default() };
                let mut verbs = match subresource {
                    "" if of.storage == Storage::View => READ_VERBS.to_vec(),
                    "" => [&READ_VERBS[..], &WRITE_VERBS[..]].concat(),
                    "log" | "status" => vec!["get"],
                    "scale" => vec!["get", "update", "patch"],
                    _ => vec!["create"],
                };
                verbs.retain(|verb| self.allows(Request { verb, ..request }));
                if !verbs.is_empty() {
                    rules.push(json!({ "verbs": verbs, "apiGroups": [of.group], "resources": [request.path()] }));
                }
            }
        }
        rules
    }
}
