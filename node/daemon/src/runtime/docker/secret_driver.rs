//! Asks a plugin of this host's engine for the bytes of a secret, as a manager of a Swarm does.
//!
//! The engine has no route for that. It says where the plugin listens, and the plugin is asked by Docker's plugin API.

use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::body::Body;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http_body_util::{BodyExt, Limited};
use hyper::header::{ACCEPT, CONTENT_LENGTH, HOST};
use hyper::{Method, Request, StatusCode};
use node::spec::files::{SECRET_LIMIT, SecretDriver, TaskFiles};
use serde_json::{Value, json};
use zeroize::Zeroizing;

use crate::engine_http;

/// Where plugins listen, whatever folders the engine was given.
const SOCKETS: &str = "/run/docker/plugins";
const ANSWER_TIME: Duration = Duration::from_secs(30);
/// The largest secret in base64, and room to spare.
const MAX_ANSWER_BYTES: usize = 2 * SECRET_LIMIT;

/// Each goes on from "the plugin NAME". None has anything of a secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Error {
    #[error("cannot be looked up: {0}")]
    Engine(String),
    #[error("is not on this host: docker plugin install")]
    Missing,
    #[error("is disabled on this host: docker plugin enable")]
    Disabled,
    #[error("is no provider of secrets")]
    OtherKind,
    #[error("gives no answer at {0}: {1}")]
    NoAnswer(PathBuf, String),
    #[error("says: {0}")]
    Refused(String),
    #[error("gives no secret of 1 to {} bytes", SECRET_LIMIT - 1)]
    NoSecret,
}

/// What a plugin is told. Modes and protocols are numbers there.
pub(super) fn question(
    name: &str,
    driver: &SecretDriver,
    files: &TaskFiles,
    template: &Value,
) -> Value {
    let (words, container) = (&files.words, &template["ContainerSpec"]);
    let number = |value: &Value, all: &[&str]| all.iter().position(|one| value == one).unwrap_or(0);
    let ports = files.endpoint["Ports"].as_array().into_iter().flatten().map(|port| {
        json!({
            "Name": port["Name"],
            "Protocol": number(&port["Protocol"], &["tcp", "udp", "sctp"]),
            "TargetPort": port["TargetPort"],
            "PublishedPort": port["PublishedPort"],
            "PublishMode": number(&port["PublishMode"], &["ingress", "host"]),
        })
    });
    let endpoint = json!({
        "Mode": number(&files.endpoint["Mode"], &["vip", "dnsrr"]),
        "Ports": ports.map(without_nulls).collect::<Vec<_>>(),
    });
    without_nulls(json!({
        "SecretName": name,
        "SecretLabels": driver.labels,
        "ServiceHostname": container["Hostname"],
        "ServiceID": words["Service"]["ID"],
        "ServiceName": words["Service"]["Name"],
        "ServiceLabels": words["Service"]["Labels"],
        "ServiceEndpointSpec": endpoint,
        "TaskID": words["Task"]["ID"],
        "TaskName": words["Task"]["Name"],
        "TaskImage": container["Image"],
        "NodeID": words["Node"]["ID"],
    }))
}

fn without_nulls(mut object: Value) -> Value {
    if let Some(fields) = object.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
    object
}

pub(super) async fn ask(
    engine: &Path,
    driver: &SecretDriver,
    question: &Value,
) -> Result<Zeroizing<Vec<u8>>, Error> {
    if !driver.is_well_named() {
        return Err(Error::Missing);
    }
    let path = format!("/plugins/{}/json", driver.plugin);
    let found = engine_http::ask_json(engine, Method::GET, &path, None).await;
    let socket = match found.map_err(Error::Engine)? {
        (StatusCode::OK, plugin) => socket_of(&plugin)?,
        (status, _) if status.is_client_error() => activate(&driver.plugin).await?,
        (status, _) => return Err(Error::Engine(format!("the engine answers {status}"))),
    };
    secret_in(call(&socket, "/SecretProvider.GetSecret", question).await?)
}

/// Of a plugin that the engine runs.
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
    Ok(format!("{SOCKETS}/{id}/{socket}").into())
}

/// A plugin that runs by itself is found by its name, and expects to be greeted.
async fn activate(name: &str) -> Result<PathBuf, Error> {
    let places = [format!("{SOCKETS}/{name}.sock"), format!("{SOCKETS}/{name}/{name}.sock")];
    let socket =
        places.into_iter().map(PathBuf::from).find(|place| place.exists()).ok_or(Error::Missing)?;
    let answer = call(&socket, "/Plugin.Activate", &json!({})).await?;
    let mut kinds = answer["Implements"].as_array().into_iter().flatten();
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
        let (head, body) = engine_http::send(socket, request).await?.into_parts();
        let body = Limited::new(body, MAX_ANSWER_BYTES).collect().await;
        Ok((head.status, body.map_err(|error| error.to_string())?.to_bytes()))
    };
    let answer = tokio::time::timeout(ANSWER_TIME, exchange).await;
    let answer = answer.unwrap_or_else(|_| Err(format!("none within {ANSWER_TIME:?}")));
    let (status, body) = answer.map_err(|why| Error::NoAnswer(socket.to_owned(), why))?;
    read(status, &body)
}

/// Plugins refuse with any status.
fn read(status: StatusCode, body: &[u8]) -> Result<Value, Error> {
    let answer: Value = serde_json::from_slice(body).unwrap_or_default();
    match answer["Err"].as_str().unwrap_or_default() {
        "" if status == StatusCode::OK => Ok(answer),
        "" => Err(Error::Refused(status.to_string())),
        why => Err(Error::Refused(why.to_owned())),
    }
}

fn secret_in(mut answer: Value) -> Result<Zeroizing<Vec<u8>>, Error> {
    let Some(Value::String(text)) = answer.get_mut("Value").map(Value::take) else {
        return Err(Error::NoSecret);
    };
    let bytes = STANDARD.decode(Zeroizing::new(text).as_bytes()).ok().map(Zeroizing::new);
    bytes.filter(|bytes| (1..SECRET_LIMIT).contains(&bytes.len())).ok_or(Error::NoSecret)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_answer_with_bytes_and_without_an_error_is_a_secret() {
        let refused = |why: &str| Err(Error::Refused(why.to_owned()));
        let large = json!({ "Value": STANDARD.encode(vec![0; SECRET_LIMIT]) }).to_string();
        for (status, body, wanted) in [
            (200, r#"{"Value": "/wA=", "Err": "", "DoNotReuse": true}"#, Ok(vec![255, 0])),
            (200, r#"{"Value": "eA==", "Err": "sealed"}"#, refused("sealed")),
            (500, r#"{"Err": "sealed"}"#, refused("sealed")),
            (502, r#"{"Value": "eA=="}"#, refused("502 Bad Gateway")),
            (200, r#"{"Value": ""}"#, Err(Error::NoSecret)),
            (200, r#"{"Value": "in the clear"}"#, Err(Error::NoSecret)),
            (200, "", Err(Error::NoSecret)),
            (200, large.as_str(), Err(Error::NoSecret)),
        ] {
            let got =
                read(StatusCode::from_u16(status).unwrap(), body.as_bytes()).and_then(secret_in);
            assert_eq!(got.map(|bytes| bytes.to_vec()), wanted, "{status} {body:.40}");
        }
    }

    #[test]
    fn a_plugin_of_another_kind_is_told_nothing() {
        let interface = json!({ "Types": ["docker.volumedriver/1.0"], "Socket": "a.sock" });
        let plugin = json!({ "Id": "7f", "Enabled": true, "Config": { "Interface": interface } });
        assert_eq!(socket_of(&plugin), Err(Error::OtherKind));
    }
}
