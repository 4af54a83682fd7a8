//! State and helpers shared by all endpoints.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use bytes::Bytes;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use membership::id::{NodeId, ServiceId};
use membership::record::Digest;
use serde::de::DeserializeOwned;
use serde_json::Value;
use shoal_core::query::documents::DocumentInfo;
use shoal_kubernetes::body::{MAX_VALUES, count_values};
use shoal_kubernetes::rbac::Policy;
use shoal_model::access::role::Role;
use shoal_model::access::{Access, AccessChange};
use shoal_model::io::answers::{MemberInfo, ServiceInfo};
use shoal_model::io::command::{Command, Reply, Subject};
use tokio::sync::{Mutex, OwnedSemaphorePermit, watch};

use crate::caller::Caller;
use crate::docker_events::EventLog;
use crate::engine::Engine;
use crate::engine_networks::NetworkIds;
use crate::error::ApiError;
use crate::event_history::EventHistory;
use crate::failed_lookups::FailedLookups;
use crate::node_view::NodeView;
use crate::one_off_leases::OneOffLeases;
use crate::recent_lists::RecentLists;
use crate::request_log::RequestLog;
use crate::requests::lookup;
use crate::scope::Scope;
use crate::sessions::Sessions;
use crate::user_limits::{StreamKind, StreamPermit, UserLimits};
use crate::watch_feeds::Feeds;

/// Maximum request body for shoal's own endpoints, in bytes. A spec is a few KB. Proxied bodies (images, build
/// contexts) are streamed and have no limit.
pub(crate) const MAX_BODY_BYTES: usize = 4 * 1024 * 1024;
/// Timeout for receiving such a body.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Shared by all requests to one node.
pub(crate) struct ApiState {
    /// The node without restrictions. Handlers use [`Api::backend`].
    pub(super) node: NodeView,
    pub(crate) access: watch::Receiver<Arc<Access>>,
    pub(crate) engine: Engine,
    pub(crate) events: EventLog,
    pub(crate) history: EventHistory,
    pub(crate) user_limits: UserLimits,
    pub(crate) sessions: Sessions,
    pub(crate) network_ids: NetworkIds,
    pub(crate) failed_lookups: FailedLookups,
    /// Names that resolved to a possibly outdated image of a host, because the registry failed.
    pub(crate) doubtful_lookups: FailedLookups,
    pub(crate) recent_lists: RecentLists,
    pub(crate) recent_gets: RecentLists,
    pub(crate) recent_writes: RecentLists,
    pub(crate) feeds: Feeds,
    pub(crate) one_offs: OneOffLeases,
    pub(crate) policy: Mutex<CachedPolicy>,
}

/// The roles of ServiceAccounts, and the state that they were parsed from.
#[derive(Default)]
pub(crate) struct CachedPolicy {
    /// The digest of all records.
    pub(crate) root: Option<Digest>,
    pub(crate) documents: Vec<DocumentInfo>,
    pub(crate) policy: Arc<Policy>,
}

impl ApiState {
    /// The current users and namespaces.
    pub(crate) fn access(&self) -> Arc<Access> {
        Arc::clone(&self.access.borrow())
    }
}

/// The node as the caller of one request may use it. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Api {
    state: Arc<ApiState>,
    pub(crate) caller: Arc<Caller>,
    /// For reads. It hides what the caller may not see.
    pub(crate) backend: NodeView,
    pub(crate) log: Option<Arc<RequestLog>>,
}

impl Deref for Api {
    type Target = ApiState;

    fn deref(&self) -> &ApiState {
        &self.state
    }
}

impl<S: Sync> FromRequestParts<S> for Api {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, ApiError> {
        parts.extensions.get().cloned().ok_or_else(ApiError::no_such_page)
    }
}

impl Api {
    /// A caller who is not an admin sees no object until [`Self::scope`] is called.
    pub(crate) fn new(state: Arc<ApiState>, caller: Arc<Caller>) -> Self {
        let mut api = Self { backend: state.node.clone(), state, caller, log: None };
        api.scope(Role::Admin);
        api
    }

    /// Makes the objects visible for which the caller has this role.
    pub(crate) fn scope(&mut self, role: Role) {
        if !self.caller.is_admin() {
            self.backend = self.node.with_scope(Scope::Restricted(Arc::clone(&self.caller), role));
        }
    }

    /// Names the object of the request in the audit log, and requires the role deployer for it.
    pub(crate) fn claim(&self, name: &str) -> Result<(), ApiError> {
        self.log.iter().for_each(|log| log.set_object(name));
        self.caller.require_deployer(name)
    }

    /// Writes the request's audit entry. Call this before any effect other than a command.
    pub(crate) async fn begin_change(&self) -> Result<(), ApiError> {
        let Some(log) = &self.log else { return Ok(()) };
        log.begin().await
    }

    /// Executes a command, if the caller may, after its audit entry is written.
    pub(crate) async fn command(&self, command: Command) -> Result<Reply, ApiError> {
        let is_local = matches!(
            command,
            Command::Leave { .. } | Command::PrepareShutdown | Command::PrepareRestart
        );
        if !is_local && self.access().is_removed {
            let text = "this node was removed from the cluster: run the command on a member. Nothing was changed";
            return Err(ApiError::unavailable(text));
        }
        let is_login = matches!(command, Command::Access(AccessChange::Redeem { .. }));
        if !self.caller.is_admin() && !is_login {
            let name = self.object_of(&command).await;
            self.claim(&name.ok_or_else(|| self.caller.lacks("admin", "this change"))?)?;
        }
        self.begin_change().await?;
        Ok(self.node.command(command, self.caller.name()).await?)
    }

    /// The name of the only object that a command changes. `None` for a command that is reserved to admins.
    async fn object_of(&self, command: &Command) -> Option<String> {
        Some(match command.subject()? {
            Subject::Named(name) => name.to_owned(),
            Subject::Service(id) => self.node.service(id).await?.name,
            Subject::Asset(kind, id) => {
                self.node.assets(kind).await.into_iter().find(|asset| asset.id == id)?.name
            }
            Subject::Network(id) => {
                self.node.networks().await.into_iter().find(|network| network.id == id)?.name
            }
        })
    }

    /// Counts a stream to a host against the caller's limit.
    pub(crate) fn open_stream(
        &self,
        host: NodeId,
        kind: StreamKind,
    ) -> Result<StreamPermit, String> {
        let Some(user) = self.caller.limited_user() else { return Ok(StreamPermit::default()) };
        self.user_limits.open_stream(user, host, kind)
    }

    pub(crate) async fn service(&self, reference: &str) -> Result<ServiceInfo, ApiError> {
        if let Some(service) = self.backend.find_service(reference).await {
            return Ok(service);
        }
        let services = self.backend.services().await;
        lookup::find(&services, reference).cloned()
    }

    pub(crate) async fn member(&self, reference: &str) -> Result<MemberInfo, ApiError> {
        lookup::member(&self.backend.members().await, reference).cloned()
    }

    /// The ids of all services that a filter's values name; an unknown one is a 404.
    pub(crate) async fn services_named<'a>(
        &self,
        references: impl Iterator<Item = &'a str>,
    ) -> Result<Vec<ServiceId>, ApiError> {
        let mut ids = Vec::new();
        for reference in references {
            ids.push(self.service(reference).await?.id);
        }
        Ok(ids)
    }
}

/// Reads a request body within the limits of size, time and the number of JSON values.
pub(crate) async fn read_body(body: Body) -> Result<Bytes, ApiError> {
    let bytes = read_up_to(body, MAX_BODY_BYTES).await?;
    check_value_count(&bytes)?;
    Ok(bytes)
}

pub(crate) fn check_value_count(json: &[u8]) -> Result<(), ApiError> {
    if count_values(json) > MAX_VALUES {
        let text = format!("the request body has more than {MAX_VALUES} JSON values");
        return Err(ApiError::new(axum::http::StatusCode::PAYLOAD_TOO_LARGE, text));
    }
    Ok(())
}

pub(crate) async fn read_up_to(body: Body, limit: usize) -> Result<Bytes, ApiError> {
    let too_large = || {
        let text = format!("the request body is larger than {limit} bytes");
        ApiError::new(axum::http::StatusCode::PAYLOAD_TOO_LARGE, text)
    };
    // A client that is only slightly over the limit can finish sending and then read the response.
    if hyper::body::Body::size_hint(&body).lower() > 2 * limit as u64 {
        return Err(too_large());
    }
    let collected = tokio::time::timeout(BODY_TIMEOUT, Limited::new(body, limit).collect())
        .await
        .map_err(|_| ApiError::bad_request("the request body did not arrive within 30 s"))?
        .map_err(|error| {
            if error.is::<LengthLimitError>() {
                too_large()
            } else {
                ApiError::bad_request("the request body was truncated")
            }
        })?;
    Ok(collected.to_bytes())
}

/// Parses a JSON body regardless of its `Content-Type`, which curl users often omit.
pub(crate) fn read_json(bytes: &Bytes) -> Result<Value, ApiError> {
    if bytes.is_empty() {
        return Err(ApiError::bad_request("got EOF while reading request body"));
    }
    serde_json::from_slice(bytes).map_err(|error| {
        ApiError::bad_request(format!("cannot read the request body as JSON: {error}"))
    })
}

/// Parses the body of one of shoal's own requests.
pub(crate) fn read_typed<T: DeserializeOwned>(bytes: &Bytes) -> Result<T, ApiError> {
    serde_json::from_value(read_json(bytes)?)
        .map_err(|error| ApiError::bad_request(format!("invalid request: {error}")))
}

/// Cancelled when this node closes the request's connection, such as after a revocation.
#[derive(Clone, Debug, Default)]
pub(crate) struct ConnectionClosed(pub(crate) tokio_util::sync::CancellationToken);

/// Held while a connection counts against the connection limit.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionPermit(
    #[allow(dead_code, reason = "held, not read")] pub(crate) Arc<OwnedSemaphorePermit>,
);
