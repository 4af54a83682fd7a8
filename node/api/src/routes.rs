//! All routes, each with the permission that it needs and its name in the audit log. A request without a route goes to the
//! engine, and needs the role admin.

mod previous;

use std::sync::{Arc, LazyLock};

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request};
use axum::handler::Handler;
use axum::http::Method;
use axum::middleware::from_fn_with_state;
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter, on};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use shoal_model::access::role::Role;

use crate::docker_api::assets::{self, configs, secrets};
use crate::docker_api::{
    attach, container_requests, distribution, events, logs, networks, nodes, passthrough, prune,
    services, swarm, system, tasks, user_containers, volumes,
};
use crate::error::ApiError;
use crate::extensions;
use crate::extensions::{
    audit, backup, backup_targets, cluster_backup, dashboard, leftovers, namespaces, one_offs,
    users, what_if,
};
use crate::guard::{Need, Rule, guard};
use crate::request_log::Audit;
use crate::state::MAX_BODY_BYTES;

const DISCOVERY: Need = Need::Role(Role::Discovery);
const VIEWER: Need = Need::Role(Role::Viewer);
const DEPLOYER: Need = Need::Role(Role::Deployer);
const CLUSTER_VIEWER: Need = Need::ClusterRole(Role::Viewer);
const ADMIN: Need = Need::ClusterRole(Role::Admin);

/// All routes share this type, because axum compiles its stack of services for each type of handler.
type ErasedHandler = Arc<dyn Fn(Request) -> BoxFuture<'static, Response> + Send + Sync>;

struct Route {
    method: Method,
    path: &'static str,
    rule: Rule,
    is_open_to_peers: bool,
    handler: MethodRouter,
}

impl Route {
    fn new<T: 'static>(
        method: Method,
        path: &'static str,
        rule: Rule,
        handler: impl Handler<T, ()>,
    ) -> Self {
        let call = move |request| handler.clone().call(request, ()).boxed();
        Self::with_erased_handler(method, path, rule, Arc::new(call))
    }

    fn with_erased_handler(
        method: Method,
        path: &'static str,
        rule: Rule,
        call: ErasedHandler,
    ) -> Self {
        let filter =
            MethodFilter::try_from(method.clone()).expect("the routes use standard methods");
        let handler = on(filter, move |request: Request| call(request));
        Self { method, path, rule, is_open_to_peers: false, handler }
    }

    fn audit(mut self, audit: Audit, action: &'static str) -> Self {
        (self.rule.audit, self.rule.action) = (audit, action);
        self
    }

    /// A change whose handler names the object.
    fn named(self, action: &'static str) -> Self {
        self.audit(Audit::NamedChange, action)
    }

    fn change(self, action: &'static str) -> Self {
        self.audit(Audit::Change, action)
    }

    fn on_members(mut self) -> Self {
        self.rule.needs_member = true;
        self
    }

    /// Other nodes may request it.
    fn for_peers(self) -> Self {
        Self { is_open_to_peers: true, ..self }
    }

    fn streaming(mut self) -> Self {
        self.rule.streams = true;
        self
    }
}

fn get<T: 'static>(path: &'static str, need: Need, handler: impl Handler<T, ()>) -> Route {
    Route::new(Method::GET, path, Rule { audit: Audit::Never, ..rule(need) }, handler)
}

fn post<T: 'static>(path: &'static str, need: Need, handler: impl Handler<T, ()>) -> Route {
    Route::new(Method::POST, path, rule(need), handler)
}

fn delete<T: 'static>(path: &'static str, need: Need, handler: impl Handler<T, ()>) -> Route {
    Route::new(Method::DELETE, path, rule(need), handler)
}

fn rule(need: Need) -> Rule {
    Rule { need, audit: Audit::Change, action: "", streams: false, needs_member: false }
}

#[rustfmt::skip]
fn swarm_routes() -> Vec<Route> {
    vec![
        get("/_ping", Need::Credential, system::ping),
        get("/version", Need::Credential, system::version),
        get("/info", DISCOVERY, system::info),
        get("/events", VIEWER, events::stream),
        get("/services", DISCOVERY, services::list),
        post("/services/create", DEPLOYER, services::create).named("service create"),
        get("/services/{id}", DISCOVERY, services::inspect),
        delete("/services/{id}", DEPLOYER, services::remove).named("service remove"),
        post("/services/{id}/update", DEPLOYER, services::update).named("service update"),
        post("/shoal/v1/services/{id}/promote", DEPLOYER, services::promote).named("service promote"),
        post("/shoal/v1/services/{id}/image-credentials", DEPLOYER, extensions::image_credentials::store).named("service update"),
        post("/shoal/v1/services/{id}/resume", DEPLOYER, services::resume).named("service resume"),
        post("/shoal/v1/services/{id}/members/{number}/replace", ADMIN, extensions::member_groups::replace).named("service replace"),
        post("/shoal/v1/services/{id}/members/{number}/skip", DEPLOYER, extensions::member_groups::skip).named("service skip"),
        get("/services/{id}/logs", VIEWER, logs::of_service).audit(Audit::Read, "service logs"),
        get("/tasks", DISCOVERY, tasks::list),
        get("/tasks/{id}", DISCOVERY, tasks::inspect),
        get("/tasks/{id}/logs", VIEWER, logs::of_task).audit(Audit::Read, "task logs"),
        get("/nodes", DISCOVERY, nodes::list),
        get("/nodes/{id}", DISCOVERY, nodes::inspect),
        delete("/nodes/{id}", ADMIN, nodes::remove).named("node remove"),
        post("/nodes/{id}/update", ADMIN, nodes::update).named("node update"),
        get("/swarm", ADMIN, swarm::inspect).audit(Audit::Read, "token read").on_members(),
        post("/swarm/init", ADMIN, swarm::init).change("cluster init"),
        post("/swarm/join", ADMIN, swarm::join).change("cluster join"),
        post("/swarm/leave", ADMIN, swarm::leave).change("cluster leave"),
        post("/swarm/update", ADMIN, swarm::update).change("cluster update"),
        get("/swarm/unlockkey", ADMIN, swarm::unlock_key).audit(Audit::Read, "unlock key read").on_members(),
        post("/swarm/unlock", ADMIN, swarm::unlock).change("unlock"),
        get("/secrets", VIEWER, secrets::list),
        post("/secrets/create", DEPLOYER, secrets::create).named("secret create"),
        get("/secrets/{id}", VIEWER, secrets::inspect),
        delete("/secrets/{id}", DEPLOYER, secrets::remove).named("secret remove"),
        post("/secrets/{id}/update", DEPLOYER, secrets::update).named("secret update"),
        get("/configs", VIEWER, configs::list),
        post("/configs/create", DEPLOYER, configs::create).named("config create"),
        get("/configs/{id}", VIEWER, configs::inspect),
        delete("/configs/{id}", DEPLOYER, configs::remove).named("config remove"),
        post("/configs/{id}/update", DEPLOYER, configs::update).named("config update"),
        post("/shoal/v1/configs/{id}/data", DEPLOYER, assets::replace).named("config replace"),
    ]
}

/// The routes that involve the local engine.
#[rustfmt::skip]
fn engine_routes() -> Vec<Route> {
    let container = container_requests::serve;
    vec![
        get("/networks", DISCOVERY, networks::list),
        post("/networks/create", DEPLOYER, networks::create).named("network create"),
        post("/networks/prune", ADMIN, prune::networks).change("network prune"),
        get("/networks/{id}", DISCOVERY, networks::inspect),
        delete("/networks/{id}", DEPLOYER, networks::remove).named("network remove"),
        post("/networks/{id}/connect", ADMIN, attach::connect).change("network connect"),
        post("/networks/{id}/disconnect", ADMIN, attach::disconnect).change("network disconnect"),
        post("/containers/create", ADMIN, attach::create_container),
        get("/containers/json", DEPLOYER, user_containers::list),
        get("/containers/{id}/json", DEPLOYER, container),
        get("/containers/{id}/top", DEPLOYER, container),
        get("/containers/{id}/stats", DEPLOYER, container),
        get("/containers/{id}/logs", DEPLOYER, container).audit(Audit::Read, "container logs"),
        post("/containers/{id}/exec", DEPLOYER, container).named("exec").streaming(),
        // `docker cp` reports any failure of its first request as a missing directory. It prints the refusal of the second.
        Route::new(Method::HEAD, "/containers/{id}/archive", rule(DEPLOYER), container),
        Route::new(Method::GET, "/containers/{id}/archive", rule(ADMIN), container),
        Route::new(Method::PUT, "/containers/{id}/archive", rule(ADMIN), container).streaming(),
        get("/exec/{id}/json", DEPLOYER, container),
        post("/exec/{id}/start", DEPLOYER, container).named("exec start").streaming(),
        post("/exec/{id}/resize", DEPLOYER, container).audit(Audit::Never, ""),
        get("/volumes", DEPLOYER, volumes::list),
        post("/volumes/create", ADMIN, volumes::create).named("volume create"),
        get("/volumes/{name}", DEPLOYER, volumes::inspect),
        delete("/volumes/{name}", DEPLOYER, extensions::volume_usage::remove).named("volume remove"),
        // `POST /volumes/prune`, and the update of a cluster volume.
        post("/volumes/{name}", ADMIN, passthrough::forward_or_refuse),
        Route::new(Method::PUT, "/volumes/{name}", rule(ADMIN), passthrough::forward_or_refuse),
        get("/distribution/{*name}", DEPLOYER, distribution::inspect),
    ]
}

#[rustfmt::skip]
fn own_routes() -> Vec<Route> {
    vec![
        get("/metrics", Need::ClusterRole(Role::Discovery), extensions::metrics),
        get("/shoal/v1/status", VIEWER, extensions::status),
        get("/shoal/v1/events", VIEWER, extensions::events::of_cluster),
        get(extensions::events::LOCAL_PATH, CLUSTER_VIEWER, extensions::events::of_this_node).for_peers(),
        get("/shoal/v1/jobs", VIEWER, extensions::jobs::list),
        get("/shoal/v1/load", VIEWER, extensions::load),
        get("/shoal/v1/load/{service}", VIEWER, extensions::hour),
        get("/shoal/v1/overview", VIEWER, dashboard::overview),
        get("/shoal/v1/timeline", CLUSTER_VIEWER, extensions::timeline::of_cluster),
        get(extensions::timeline::LOCAL_PATH, CLUSTER_VIEWER, extensions::timeline::of_this_node).for_peers(),
        get("/shoal/v1/page/{file}", VIEWER, dashboard::files::serve),
        get("/shoal/v1/containers/{name}", DEPLOYER, crate::docker_api::containers::resolve),
        post("/shoal/v1/containers/{name}/connect", DEPLOYER, extensions::port_forward::connect).named("port-forward"),
        get("/shoal/v1/services/{id}/requests", VIEWER, logs::requests::respond).audit(Audit::Read, "service logs"),
        post("/shoal/v1/services/{id}/run", DEPLOYER, one_offs::create).named("service run"),
        post("/shoal/v1/one-offs/{name}/hold", DEPLOYER, one_offs::hold).audit(Audit::Never, "").streaming(),
        post("/shoal/v1/one-offs/{name}/attach", DEPLOYER, one_offs::attach).audit(Audit::Never, ""),
        post("/shoal/v1/one-offs/{name}/reattach", DEPLOYER, one_offs::reattach).audit(Audit::Never, ""),
        post("/shoal/v1/one-offs/{name}/renew", DEPLOYER, one_offs::renew).audit(Audit::Never, ""),
        post("/shoal/v1/one-offs/{name}/resize", DEPLOYER, one_offs::resize).audit(Audit::Never, ""),
        get("/shoal/v1/token", ADMIN, extensions::token).audit(Audit::Read, "token read").on_members(),
        post("/shoal/v1/token/rotate", ADMIN, extensions::rotate_token).change("token rotate").on_members(),
        post("/shoal/v1/token/single-use", ADMIN, extensions::single_use_token).change("token create").on_members(),
        post("/shoal/v1/token/pool/{pool}", ADMIN, extensions::pool_token).change("token create").on_members(),
        get("/shoal/v1/trust", ADMIN, extensions::trust::status),
        get(extensions::trust::LOCAL_PATH, ADMIN, extensions::trust::of_this_node).for_peers(),
        post("/shoal/v1/members/{id}/approve", ADMIN, extensions::trust::approve).change("node approve"),
        post("/shoal/v1/leave", ADMIN, extensions::leave).change("cluster leave"),
        post("/shoal/v1/shutdown", ADMIN, extensions::maintenance::shutdown).audit(Audit::Polled, "node handover"),
        post("/shoal/v1/restart", ADMIN, extensions::maintenance::restart).audit(Audit::Polled, "node restart"),
        get("/shoal/v1/removal-losses", ADMIN, extensions::volumes::removal_losses),
        get("/shoal/v1/members/{id}/drain", ADMIN, extensions::maintenance::drain),
        get("/shoal/v1/members/{id}/work", ADMIN, extensions::maintenance::work_in_progress),
        get("/shoal/v1/doctor", ADMIN, extensions::doctor),
        get("/shoal/v1/hosts", ADMIN, extensions::hosts),
        get("/shoal/v1/volumes", VIEWER, extensions::volumes::list),
        post("/shoal/v1/volumes/{name}/force-promote", ADMIN, backup::force_promote).change("volume force-promote"),
        get("/shoal/v1/volumes/{name}/export", DEPLOYER, backup::export).audit(Audit::Read, "volume export"),
        post("/shoal/v1/volumes/{name}/import", ADMIN, backup::import).change("volume import").streaming(),
        get("/shoal/v1/conflict-copies", VIEWER, extensions::volumes::conflict_copies),
        delete("/shoal/v1/conflict-copies/{id}", ADMIN, extensions::volumes::discard).change("conflict copy remove"),
        post("/shoal/v1/conflict-copies/{id}/promote", ADMIN, backup::promote).change("conflict copy promote"),
        post("/shoal/v1/plan", CLUSTER_VIEWER, what_if::plan).audit(Audit::Never, ""),
        post("/shoal/v1/stacks/{name}/plan", DEPLOYER, extensions::stacks::plan).audit(Audit::Never, ""),
        post("/shoal/v1/stacks/{name}/image-volumes", DEPLOYER, extensions::stacks::image_volumes).audit(Audit::Never, ""),
        post("/shoal/v1/stacks/{name}/image-copies", DEPLOYER, extensions::image_copies::ensure).audit(Audit::Never, ""),
        post("/shoal/v1/stacks/{name}/image-builder", DEPLOYER, extensions::builder::choose).audit(Audit::Never, ""),
        post("/shoal/v1/members/{id}/base-images", ADMIN, extensions::builder::copy_base).audit(Audit::Never, "").on_members(),
        post("/shoal/v1/members/{id}/builder", ADMIN, extensions::builder::connect).audit(Audit::Polled, "build").on_members(),
        post("/shoal/v1/stacks/{name}/image-uploads", DEPLOYER, extensions::image_uploads::offer).named("image upload"),
        post("/shoal/v1/stacks/{name}/image-layers/{digest}", DEPLOYER, extensions::image_uploads::add_layer).named("layer upload").streaming(),
        post(extensions::image_copies::LOCAL_PATH, ADMIN, extensions::image_copies::fetch_here).audit(Audit::Never, "").for_peers(),
        get("/shoal/v1/released-stacks", VIEWER, extensions::releases::stacks),
        get("/shoal/v1/stacks/{name}/releases", VIEWER, extensions::releases::list),
        post("/shoal/v1/stacks/{name}/releases", DEPLOYER, extensions::releases::begin).named("release begin"),
        get("/shoal/v1/stacks/{name}/releases/{id}", DEPLOYER, extensions::releases::specs),
        post("/shoal/v1/stacks/{name}/releases/{id}", DEPLOYER, extensions::releases::update).audit(Audit::Never, ""),
        post("/shoal/v1/stacks/{name}/maintenance", DEPLOYER, extensions::maintenance_pages::show).named("maintenance on"),
        delete("/shoal/v1/stacks/{name}/maintenance", DEPLOYER, extensions::maintenance_pages::end).named("maintenance off"),
        post("/shoal/v1/stacks/{name}/ports", DEPLOYER, extensions::project_ports::confirm).named("ports confirm"),
        get("/shoal/v1/closed-ports", ADMIN, extensions::project_ports::list),
        get("/shoal/v1/stacks/{name}/progress", DEPLOYER, extensions::releases::progress_of_stack),
        get("/shoal/v1/services/{id}/progress", DEPLOYER, extensions::releases::progress_of_service),
        get(extensions::releases::LOCAL_PATH, ADMIN, extensions::releases::of_this_node).for_peers(),
        get("/shoal/v1/volume-usage", DEPLOYER, extensions::volume_usage::of_cluster),
        get(extensions::volume_usage::LOCAL_PATH, ADMIN, extensions::volume_usage::of_this_node).for_peers(),
        get(extensions::shared_paths::LOCAL_PATH, ADMIN, extensions::shared_paths::of_this_node).for_peers(),
        get("/shoal/v1/leftovers", DEPLOYER, leftovers::of_cluster),
        get(leftovers::LOCAL_PATH, ADMIN, leftovers::of_this_node).for_peers(),
        delete(leftovers::LOCAL_PATH, ADMIN, leftovers::remove_from_this_node).change("volume remove").for_peers(),
        delete("/shoal/v1/members/{id}/volumes/{name}", DEPLOYER, leftovers::remove_volume).named("volume remove"),
        get("/shoal/v1/explain/{what}", VIEWER, what_if::explain),
        get("/shoal/v1/queue", VIEWER, what_if::queue),
        get("/shoal/v1/members", DISCOVERY, extensions::members),
        get("/shoal/v1/members/{id}", DISCOVERY, extensions::inspect_member),
        get("/shoal/v1/paths", VIEWER, extensions::paths),
        get("/shoal/v1/conflicts", VIEWER, extensions::conflicts),
        get("/shoal/v1/conflicts/{id}", VIEWER, extensions::inspect_conflict),
        delete("/shoal/v1/conflicts/{id}", ADMIN, extensions::dismiss_conflict).change("conflict dismiss"),
        post("/shoal/v1/operations", ADMIN, extensions::operations::begin).named("operation begin"),
        post("/shoal/v1/operations/{name}/renew", ADMIN, extensions::operations::renew).audit(Audit::Never, ""),
        post("/shoal/v1/operations/{name}/end", ADMIN, extensions::operations::end).change("operation end"),
        delete("/shoal/v1/operations/{name}", ADMIN, extensions::operations::dismiss).change("operation dismiss"),
        delete("/shoal/v1/hint", ADMIN, extensions::operations::dismiss_hint).change("hint dismiss"),
        get("/shoal/v1/ipv6", CLUSTER_VIEWER, extensions::ipv6::inspect),
        post("/shoal/v1/ipv6", ADMIN, extensions::ipv6::enable).change("ipv6 on"),
        delete("/shoal/v1/ipv6", ADMIN, extensions::ipv6::disable).change("ipv6 off"),
        post("/shoal/v1/cluster-name", ADMIN, extensions::cluster_name::set).change("cluster name").on_members(),
        get("/shoal/v1/uncovered-volumes", VIEWER, backup_targets::uncovered).on_members(),
    ]
}

#[rustfmt::skip]
fn security_routes() -> Vec<Route> {
    vec![
        post("/shoal/v1/login", Need::Invitation, users::login).change("login"),
        get("/shoal/v1/whoami", Need::Credential, users::whoami),
        post("/shoal/v1/ca/rotate", ADMIN, users::rotate_authority).change("ca rotate"),
        get("/shoal/v1/users", ADMIN, users::list).on_members(),
        post("/shoal/v1/users", ADMIN, users::add).named("user add"),
        delete("/shoal/v1/users/{user}", ADMIN, users::remove).change("user remove"),
        post("/shoal/v1/users/{user}/grants", ADMIN, users::grant).named("user grant"),
        post("/shoal/v1/users/{user}/credentials", ADMIN, users::issue).named("credential issue"),
        post("/shoal/v1/users/{user}/revoke", ADMIN, users::revoke).named("user revoke"),
        get("/shoal/v1/namespaces", VIEWER, namespaces::list),
        get("/shoal/v1/shares", VIEWER, namespaces::shares),
        post("/shoal/v1/shares/{name}", ADMIN, namespaces::set_share).named("namespace share"),
        post("/shoal/v1/namespaces", ADMIN, namespaces::add).named("namespace add"),
        post("/shoal/v1/namespaces/{name}", ADMIN, namespaces::update).named("namespace update"),
        delete("/shoal/v1/namespaces/{name}", ADMIN, namespaces::remove).change("namespace remove"),
        get("/shoal/v1/audit", ADMIN, audit::of_cluster),
        get(audit::LOCAL_PATH, ADMIN, audit::of_this_node).for_peers(),
        post("/shoal/v1/backup", ADMIN, cluster_backup::create).change("backup").on_members(),
        post("/shoal/v1/restore", ADMIN, cluster_backup::restore).change("restore").streaming(),
        get("/shoal/v1/restore/progress", ADMIN, cluster_backup::own_progress).on_members(),
        post("/shoal/v1/restore/progress", ADMIN, cluster_backup::progress_of_body).audit(Audit::Never, "").streaming(),
        post("/shoal/v1/restore/holds", ADMIN, cluster_backup::add_holds).audit(Audit::Never, "").streaming(),
        post("/shoal/v1/restore/stack", ADMIN, cluster_backup::read_stack).audit(Audit::Never, "").streaming(),
        post("/shoal/v1/backup-credentials", ADMIN, backup_targets::credentials).change("backup credentials").on_members(),
        post("/shoal/v1/backup-objects", ADMIN, backup_targets::read_objects).audit(Audit::Never, "").on_members(),
        get("/shoal/v1/backup-series", VIEWER, backup_targets::series).on_members(),
        get("/shoal/v1/backup-targets", ADMIN, backup_targets::list).on_members(),
        post("/shoal/v1/backup-targets", ADMIN, backup_targets::add).change("backup target add").on_members(),
        delete("/shoal/v1/backup-targets/{name}", ADMIN, backup_targets::remove).change("backup target remove"),
        post("/shoal/v1/backup-targets/{name}/update", ADMIN, backup_targets::update).change("backup target update").on_members(),
        post("/shoal/v1/backup-targets/{name}/prune", ADMIN, backup_targets::prune).change("backup prune").on_members(),
        get("/shoal/v1/backup-targets/{name}/lock", ADMIN, backup_targets::lock).on_members(),
        post("/shoal/v1/backup-targets/{name}/pause", ADMIN, backup_targets::pause).change("backup target pause"),
        post("/shoal/v1/backup-targets/{name}/resume", ADMIN, backup_targets::resume).change("backup target resume"),
        post("/shoal/v1/backup-targets/{name}/run", ADMIN, backup_targets::run).change("backup run"),
        get("/shoal/v1/addresses", CLUSTER_VIEWER, extensions::addresses::list).on_members(),
        get(extensions::addresses::OWNER_PATH, ADMIN, extensions::addresses::owner).for_peers(),
        post("/shoal/v1/addresses/{name}", ADMIN, extensions::addresses::put).change("address add"),
        delete("/shoal/v1/addresses/{name}", ADMIN, extensions::addresses::remove).change("address remove"),
        get("/shoal/v1/notifications", ADMIN, extensions::notifications::list).on_members(),
        post("/shoal/v1/notifications/targets", ADMIN, extensions::notifications::add).change("notify add").on_members(),
        delete("/shoal/v1/notifications/targets/{name}", ADMIN, extensions::notifications::remove).change("notify remove"),
        post("/shoal/v1/notifications/targets/{name}/test", ADMIN, extensions::notifications::test).change("notify test").on_members(),
        post("/shoal/v1/notifications/targets/{name}/pause", ADMIN, extensions::notifications::pause).change("notify pause"),
        post("/shoal/v1/notifications/targets/{name}/resume", ADMIN, extensions::notifications::resume).change("notify resume"),
        post("/shoal/v1/notifications/silences/{name}", ADMIN, extensions::notifications::silence).change("notify silence"),
        delete("/shoal/v1/notifications/silences/{name}", ADMIN, extensions::notifications::unsilence).change("notify unsilence"),
    ]
}

#[rustfmt::skip]
fn dashboard_routes() -> Vec<Route> {
    use dashboard::{actions, login, plans};
    vec![
        post("/shoal/v1/session", VIEWER, login::sign_in).audit(Audit::Read, "dashboard login"),
        delete("/shoal/v1/session", Need::Credential, login::sign_out).audit(Audit::Read, "dashboard logout"),
        post("/shoal/v1/session/link", VIEWER, login::create_link).audit(Audit::Read, "dashboard link"),
        get("/shoal/v1/services/{id}/plan", DEPLOYER, plans::of_service),
        post("/shoal/v1/services/{id}/scale", DEPLOYER, actions::scale).named("service update"),
        post("/shoal/v1/services/{id}/restart", DEPLOYER, actions::restart).named("service update"),
        post("/shoal/v1/services/{id}/rollback", DEPLOYER, actions::roll_back).named("service update"),
        get("/shoal/v1/members/{id}/plan", ADMIN, plans::of_member),
        post("/shoal/v1/members/{id}/drain", ADMIN, actions::drain).named("node update"),
        post("/shoal/v1/members/{id}/activate", ADMIN, actions::activate).named("node update"),
    ]
}

fn all() -> impl Iterator<Item = Route> {
    swarm_routes()
        .into_iter()
        .chain(engine_routes())
        .chain(own_routes())
        .chain(security_routes())
        .chain(dashboard_routes())
        .chain(previous::routes())
}

/// The method, the path pattern and the permission of each route.
pub fn declared() -> Vec<(Method, &'static str, Need)> {
    all().map(|route| (route.method, route.path, route.rule.need)).collect()
}

/// Whether other nodes may request a path that is not about one of their clients' containers.
pub(crate) fn is_open_to_peers(path: &str) -> bool {
    static PATHS: LazyLock<Vec<&str>> = LazyLock::new(|| {
        all().filter(|route| route.is_open_to_peers).map(|route| route.path).collect()
    });
    PATHS.contains(&path)
}

/// The router for requests without a version prefix.
pub(crate) fn router() -> Router {
    let add = |router: Router, Route { path, rule, handler, .. }| {
        router.route(path, handler.route_layer(from_fn_with_state(rule, guard)))
    };
    let to_engine = Rule { streams: true, ..rule(ADMIN) };
    let unknown = Rule { audit: Audit::Never, ..rule(Need::Credential) };
    let not_found = async || ApiError::no_such_page();
    all()
        .fold(Router::new(), add)
        .fallback(container_requests::serve.layer(from_fn_with_state(to_engine, guard)))
        .method_not_allowed_fallback(not_found.layer(from_fn_with_state(unknown, guard)))
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
}
