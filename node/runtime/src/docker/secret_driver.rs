//! Fetches a secret from a secret driver plugin on this host, as a Swarm manager does.
//!
//! The engine has no route for this. It only reports the plugin's socket, which is then called through Docker's plugin
//! API.

use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::body::Body;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http_body_util::{BodyExt, Limited};
use hyper::header::{ACCEPT, CONTENT_LENGTH, HOST};
use hyper::{Method, Request, StatusCode};
use serde_json::{Value, json};
use shoal_engine::{DockerClient, http};
use shoal_model::spec::files::{SECRET_LIMIT, SecretDriver, TaskFiles};
use shoal_model::spec::schema::ContainerSpec;
use zeroize::Zeroizing;

use crate::spec::if_set;

/// The directory of plugin sockets, regardless of the engine's directory settings.
const SOCKET_DIR: &str = "/run/docker/plugins";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Enough for the largest secret in base64, with a margin.
const MAX_RESPONSE_BYTES: usize = 2 * SECRET_LIMIT;

/// Each message continues the phrase "the plugin NAME". No message contains secret data.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Error {
    #[error("cannot be looked up: {0}")]
    Engine(String),
    #[error("is not installed on this host: run docker plugin install")]
    Missing,
    #[error("is disabled on this host: run docker plugin enable")]
    Disabled,
    #[error("is not a secret provider")]
    OtherKind,
    #[error("did not respond at {0}: {1}")]
    NoResponse(PathBuf, String),
    #[error("returned an error: {0}")]
    Refused(String),
    #[error("did not return a secret of 1 to {} bytes", SECRET_LIMIT - 1)]
    NoSecret,
}

/// Builds the plugin request. The plugin API encodes modes and protocols as numbers.
pub(super) fn build_request(
    name: &str,
    driver: &SecretDriver,
    files: &TaskFiles,
    container: &ContainerSpec,
) -> Value {
    let context = &files.context;
    let number = |value: &str, all: &[&str]| all.iter().position(|one| value == *one).unwrap_or(0);
    let ports = files.endpoint.ports.iter().map(|port| {
        json!({
            "Name": if_set(port.name.as_str()),
            "Protocol": number(&port.protocol, &["tcp", "udp", "sctp"]),
            "TargetPort": port.target_port,
            "PublishedPort": if_set(port.published_port),
            "PublishMode": number(&port.publish_mode, &["ingress", "host"]),
        })
    });
    let endpoint = json!({
        "Mode": number(&files.endpoint.mode, &["vip", "dnsrr"]),
        "Ports": ports.map(without_nulls).collect::<Vec<_>>(),
    });
    without_nulls(json!({
        "SecretName": name,
        "SecretLabels": if_set(driver.labels.clone()),
        "ServiceHostname": if_set(container.hostname.as_str()),
        "ServiceID": context["Service"]["ID"],
        "ServiceName": context["Service"]["Name"],
        "ServiceLabels": context["Service"]["Labels"],
        "ServiceEndpointSpec": endpoint,
        "TaskID": context["Task"]["ID"],
        "TaskName": context["Task"]["Name"],
        "TaskImage": container.image,
        "NodeID": context["Node"]["ID"],
    }))
}

fn without_nulls(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    object
}

pub(super) async fn fetch_secret(
    engine: &DockerClient,
    driver: &SecretDriver,
    request: &Value,
) -> Result<Zeroizing<Vec<u8>>, Error> {
    if !driver.has_valid_name() {
        return Err(Error::Missing);
    }
    let path = format!("/plugins/{}/json", driver.plugin);
    let found = engine.json(Method::GET, &path, None).await;
    let socket = match found.map_err(Error::Engine)? {
        (StatusCode::OK, plugin) => socket_of(&plugin)?,
        (status, _) if status.is_client_error() => activate(&driver.plugin).await?,
        (status, _) => return Err(Error::Engine(format!("the engine responded with {status}"))),
    };
    decode_secret(call(&socket, "/SecretProvider.GetSecret", request).await?)
}

/// Returns the socket of a managed plugin.
fn socket_of(plugin: &Value) -> Result<PathBuf, Error> {
    let interface = &plugin["Config"]["Interface"];
    let mut kinds = interface["Types"].as_array().into_iter().flatten().filter_map(Value::as_str);
    if !kinds.any(|kind| kind.starts_with("docker.secretprovider/")) {
        return Err(Error::OtherKind);
    }
    if plugin["Enabled"] != true {
        return Err(Error::Disabled);
    }
    let (id, socket) =
        plugin["Id"].as_str().zip(interface["Socket"].as_str()).ok_or(Error::Missing)?;
    Ok(format!("{SOCKET_DIR}/{id}/{socket}").into())
}

/// Finds a legacy (unmanaged) plugin by name and performs its activation handshake.
async fn activate(name: &str) -> Result<PathBuf, Error> {
    let paths = [format!("{SOCKET_DIR}/{name}.sock"), format!("{SOCKET_DIR}/{name}/{name}.sock")];
    let socket =
        paths.into_iter().map(PathBuf::from).find(|path| path.exists()).ok_or(Error::Missing)?;
    let response = call(&socket, "/Plugin.Activate", &json!({})).await?;
    let mut kinds = response["Implements"].as_array().into_iter().flatten();
    if kinds.any(|kind| kind == "secretprovider") { Ok(socket) } else { Err(Error::OtherKind) }
}

async fn call(socket: &Path, path: &str, body: &Value) -> Result<Value, Error> {
    let exchange = async {
        let body = body.to_string();
        let request = Request::post(path)
            .header(HOST, "plugin")
            .header(ACCEPT, "application/vnd.docker.plugins.v1.2+json")
            .header(CONTENT_LENGTH, body.len())
            .body(Body::from(body))
            .map_err(|error| error.to_string())?;
        let (head, body) = http::send_to(socket, request).await?.into_parts();
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
        Ok((head.status, body.map_err(|error| error.to_string())?.to_bytes()))
    };
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await;
    let response =
        response.unwrap_or_else(|_| Err(format!("timed out after {RESPONSE_TIMEOUT:?}")));
    let (status, body) = response.map_err(|reason| Error::NoResponse(socket.to_owned(), reason))?;
    read(status, &body)
}

/// Parses a plugin response. Plugins may return an error with any status.
fn read(status: StatusCode, body: &[u8]) -> Result<Value, Error> {
    let response: Value = serde_json::from_slice(body).unwrap_or_default();
    match response["Err"].as_str().unwrap_or_default() {
        "" if status == StatusCode::OK => Ok(response),
        "" => Err(Error::Refused(status.to_string())),
        reason => Err(Error::Refused(reason.to_owned())),
    }
}

fn decode_secret(mut response: Value) -> Result<Zeroizing<Vec<u8>>, Error> {
    let Some(Value::String(text)) = response.get_mut("Value").map(Value::take) else {
        return Err(Error::NoSecret);
    };
    let bytes = STANDARD.decode(Zeroizing::new(text).as_bytes()).ok().map(Zeroizing::new);
    bytes.filter(|bytes| (1..SECRET_LIMIT).contains(&bytes.len())).ok_or(Error::NoSecret)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_needs_a_value_and_no_error() {
        let refused = |reason: &str| Err(Error::Refused(reason.to_owned()));
        let large = json!({ "Value": STANDARD.encode(vec![0; SECRET_LIMIT]) }).to_string();
        for (status, body, expected) in [
            (200, r#"{"Value": "/wA=", "Err": "", "DoNotReuse": true}"#, Ok(vec![255, 0])),
            (200, r#"{"Value": "eA==", "Err": "sealed"}"#, refused("sealed")),
            (500, r#"{"Err": "sealed"}"#, refused("sealed")),
            (502, r#"{"Value": "eA=="}"#, refused("502 Bad Gateway")),
            (200, r#"{"Value": ""}"#, Err(Error::NoSecret)),
            (200, r#"{"Value": "in the clear"}"#, Err(Error::NoSecret)),
            (200, "", Err(Error::NoSecret)),
            (200, large.as_str(), Err(Error::NoSecret)),
        ] {
            let got = read(StatusCode::from_u16(status).unwrap(), body.as_bytes())
                .and_then(decode_secret);
            assert_eq!(got.map(|bytes| bytes.to_vec()), expected, "{status} {body:.40}");
        }
    }

    #[test]
    fn plugin_of_another_type_is_rejected() {
        let interface = json!({ "Types": ["docker.volumedriver/1.0"], "Socket": "a.sock" });
        let plugin = json!({ "Id": "7f", "Enabled": true, "Config": { "Interface": interface } });
        assert_eq!(socket_of(&plugin), Err(Error::OtherKind));
    }
}
