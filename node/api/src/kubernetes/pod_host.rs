//! Requests to the host of a pod, which may be this node or another.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use hyper_util::rt::TokioIo;
use membership::id::NodeId;
use nix::sched::{CloneFlags, setns};
use serde_json::{Value, json};
use shoal_kubernetes::ApiFailure;
use shoal_kubernetes::view::{self, Location};
use shoal_model::io::command::Command;
use shoal_model::slot::SlotId;
use shoal_system::task::spawn_task;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::{Call, store};
use crate::docker_api::passthrough::upgrade_headers;
use crate::docker_api::{containers, exec, passthrough};
use crate::error::ApiError;
use crate::state::{Api, read_body, read_json, read_typed};

const RESTART_PATH: &str = "/kubernetes/restart";
const CONNECT_PATH: &str = "/kubernetes/connect";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// One container of a pod.
#[derive(Clone, Debug)]
pub(super) struct Container {
    pub(super) node: NodeId,
    pub(super) name: String,
    pub(super) has_terminal: bool,
    pub(super) closes_stdin: bool,
}

impl Container {
    /// The container that a request's parameters `container` and `previous` name.
    pub(super) async fn of(call: &Call) -> Result<Self, ApiFailure> {
        Self::within(&locate(call).await?, call)
    }

    pub(super) fn within(location: &Location, call: &Call) -> Result<Self, ApiFailure> {
        let (spec, _) = location.container(call.param("container"))?;
        let (node, name) = location.run(call.param("container"), call.params.flag("previous"))?;
        Ok(Self {
            node,
            name,
            has_terminal: spec["tty"] == true,
            closes_stdin: spec["stdinOnce"] == true,
        })
    }
}

pub(super) async fn locate(Call { api, target, .. }: &Call) -> Result<Location, ApiFailure> {
    let location = view::locate(&store::load(api, target).await?, &target.name);
    location.ok_or_else(|| ApiFailure::not_found(target.resource, &target.name))
}

/// Sends a request to a node's engine or, with one of this module's paths, to another node. An error status is an error.
pub(super) async fn send(
    api: &Api,
    node: NodeId,
    method: Method,
    path: &str,
    body: Option<Value>,
) -> Result<Response, ApiFailure> {
    let mut head = Request::new(()).into_parts().0;
    head.method = method;
    let mut request = passthrough::rebuild(head, path, body)?;
    let exec_id = path.strip_prefix("/exec/").and_then(|rest| rest.strip_suffix("/start"));
    if exec_id.is_some() || path == CONNECT_PATH || path.contains("/attach?") {
        request.headers_mut().extend(upgrade_headers());
    }
    let host = api.node.members().await.into_iter().find(|member| member.id == node);
    let response = match (
        host.ok_or_else(|| ApiFailure::new(503, "the pod's host has left the cluster"))?,
        exec_id,
    ) {
        (host, _) if !host.is_me => containers::forward(api, &host, request).await?,
        (_, Some(id)) => exec::start(api.clone(), id.to_owned(), request).await,
        (_, None) => passthrough::forward_or_refuse(api.clone(), request).await,
    };
    let status = response.status();
    if status.as_u16() < 400 {
        return Ok(response);
    }
    let message =
        read(response).await.ok().and_then(|body| Some(body["message"].as_str()?.to_owned()));
    let gone = "the container no longer exists: it was replaced or pruned";
    let message = message
        .map(|text| if text.starts_with("No such container") { gone.to_owned() } else { text });
    // Clients take a 404 to be about the pod.
    let code = if status.is_client_error() { 400 } else { status.as_u16() };
    Err(ApiFailure::new(
        code,
        message.unwrap_or_else(|| format!("the pod's host responded with {status}")),
    ))
}

pub(super) async fn read(response: Response) -> Result<Value, ApiFailure> {
    Ok(read_json(&read_body(response.into_body()).await?)?)
}

pub(super) async fn upgraded(response: Response) -> Result<Box<dyn Duplex>, ApiFailure> {
    let stream = hyper::upgrade::on(response).await;
    Ok(Box::new(TokioIo::new(stream.map_err(|error| {
        ApiFailure::new(503, format!("the pod's host opened no stream: {error}"))
    })?)))
}

async fn is_local(api: &Api, node: NodeId) -> bool {
    api.node.members().await.iter().any(|member| member.id == node && member.is_me)
}

/// Replaces the task of a slot. Returns false if the node has none.
pub(super) async fn restart(api: &Api, node: NodeId, slot: SlotId) -> Result<bool, ApiFailure> {
    if is_local(api, node).await {
        return Ok(restart_here(api, slot).await?);
    }
    let slot = serde_json::to_string(&slot).unwrap_or_default();
    Ok(read(send(api, node, Method::POST, RESTART_PATH, Some(slot.into())).await?).await? == true)
}

async fn restart_here(api: &Api, slot: SlotId) -> Result<bool, ApiError> {
    match api
        .node
        .command(Command::RestartSlot { slot }, api.caller.name())
        .await
        .map_err(ApiError::from)
    {
        Err(error) if error.status == StatusCode::NOT_FOUND => Ok(false),
        result => result.map(|_| true),
    }
}

/// Connects to a port on the loopback address of a container.
pub(crate) async fn connect(
    api: &Api,
    node: NodeId,
    container: &str,
    port: u16,
) -> Result<Box<dyn Duplex>, ApiFailure> {
    if is_local(api, node).await {
        return Ok(Box::new(connect_here(api, container, port).await?));
    }
    upgraded(send(api, node, Method::POST, CONNECT_PATH, Some(json!([container, port]))).await?)
        .await
}

async fn connect_here(api: &Api, container: &str, port: u16) -> Result<TcpStream, ApiError> {
    let path = format!("/containers/{container}/json");
    let lookup = Request::get(&path).body(Body::empty()).map_err(|_| ApiError::no_such_page())?;
    containers::authorize(api, lookup).await?;
    let found =
        api.engine.get_json(&path).await.map_err(|error| passthrough::to_api_error(&error))?;
    let pid = found["State"]["Pid"].as_u64().filter(|pid| *pid > 0);
    let pid = pid.ok_or_else(|| ApiError::bad_request("the container is not running"))?;
    let (sender, result) = tokio::sync::oneshot::channel();
    // The thread ends afterwards, so nothing else runs in the container's network namespace.
    let _ = std::thread::Builder::new().spawn(move || sender.send(connect_in_namespace(pid, port)));
    let stream =
        result.await.unwrap_or_else(|_| Err(io::Error::other("no thread could be started")));
    stream.and_then(TcpStream::from_std).map_err(|error| {
        ApiError::unavailable(format!("cannot connect to port {port} of the container: {error}"))
    })
}

fn connect_in_namespace(pid: u64, port: u16) -> io::Result<std::net::TcpStream> {
    setns(std::fs::File::open(format!("/proc/{pid}/ns/net"))?, CloneFlags::CLONE_NEWNET)?;
    let connect = |address: IpAddr| {
        std::net::TcpStream::connect_timeout(&SocketAddr::new(address, port), CONNECT_TIMEOUT)
    };
    let stream = connect(Ipv4Addr::LOCALHOST.into())
        .or_else(|error| connect(Ipv6Addr::LOCALHOST.into()).map_err(|_| error))?;
    stream.set_nodelay(true)?;
    stream.set_nonblocking(true)?;
    Ok(stream)
}

/// Serves another member, which has authorised its client.
pub(super) async fn serve_peer(api: Api, mut request: Request) -> Result<Response, ApiError> {
    let path = request.uri().path().to_owned();
    let upgrade = hyper::upgrade::on(&mut request);
    let body = read_body(request.into_body()).await?;
    match path.as_str() {
        RESTART_PATH => {
            // The ids do not fit the numbers of a JSON tree, so they come as text.
            let slot = serde_json::from_str(&read_typed::<String>(&body)?);
            let slot =
                slot.map_err(|error| ApiError::bad_request(format!("invalid slot: {error}")))?;
            Ok(axum::Json(restart_here(&api, slot).await?).into_response())
        }
        CONNECT_PATH => {
            let (container, port): (String, u16) = read_typed(&body)?;
            let mut pod = connect_here(&api, &container, port).await?;
            spawn_task(async move {
                if let Ok(peer) = upgrade.await {
                    let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(peer), &mut pod).await;
                }
            });
            Ok((StatusCode::SWITCHING_PROTOCOLS, upgrade_headers()).into_response())
        }
        _ => Err(ApiError::no_such_page()),
    }
}
