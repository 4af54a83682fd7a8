//! `/_ping`, `/version` and `/info`: the engine's responses with the cluster's fields added. They are synthesized if
//! there is no engine or it hangs, because Swarm commands must not wait for it.

use axum::Json;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};
use shoal_core::images::architecture::go_arch;
use shoal_model::rfc3339;

use crate::backend::StatusInfo;
use crate::docker_api::swarm;
use crate::responses::swarm_json::{ClientKind, swarm_info};
use crate::state::Api;

pub(crate) async fn ping(api: Api) -> Response {
    let facts = api.engine.info();
    let pristine = api.backend.cluster().await.pristine;
    let swarm = if pristine { "inactive/manager" } else { "active/manager" };
    let mut response = "OK".into_response();
    let headers = response.headers_mut();
    headers.insert(
        header::CACHE_CONTROL,
        HeaderValue::from_static("no-cache, no-store, must-revalidate"),
    );
    headers.insert(header::PRAGMA, HeaderValue::from_static("no-cache"));
    headers.insert("Swarm", HeaderValue::from_static(swarm));
    if let Some(builder) = facts.builder.and_then(|b| HeaderValue::from_str(&b).ok()) {
        headers.insert("Builder-Version", builder);
    }
    response
}

pub(crate) async fn version(api: Api) -> Json<Value> {
    let status = api.backend.status().await;
    let mut out = match query_engine(&api, "/version").await {
        Some(version) => version,
        None => synthesize_version(&api, &status),
    };
    let shoal = json!({ "Name": "shoal", "Version": status.shoal_version, "Details": {} });
    match out.get_mut("Components").and_then(Value::as_array_mut) {
        Some(components) => components.push(shoal),
        None => out["Components"] = json!([shoal]),
    }
    Json(out)
}

/// The engine's response, if there is an engine and it responds.
async fn query_engine(api: &Api, path: &str) -> Option<Value> {
    api.engine.try_get_json(path).await.filter(Value::is_object)
}

fn synthesize_version(api: &Api, status: &StatusInfo) -> Value {
    let facts = api.engine.info();
    json!({
        "Platform": { "Name": "shoal" },
        "Version": status.shoal_version,
        "ApiVersion": facts.api_version.to_string(),
        "MinAPIVersion": facts.min_version.to_string(),
        "GitCommit": "",
        "GoVersion": "",
        "Os": status.os,
        "Arch": go_arch(&status.arch),
        "KernelVersion": kernel_release(),
        "BuildTime": "",
    })
}

fn kernel_release() -> String {
    nix::sys::utsname::uname()
        .map(|names| names.release().to_string_lossy().into_owned())
        .unwrap_or_default()
}

pub(crate) async fn info(api: Api, headers: HeaderMap) -> Json<Value> {
    // The engine's response has its proxy and registry settings.
    let of_engine = if api.caller.is_admin() { query_engine(&api, "/info").await } else { None };
    let mut out = match of_engine {
        Some(info) => info,
        None => synthesize_info(&api, &api.backend.status().await),
    };
    let (cluster, members) = tokio::join!(api.backend.cluster(), api.backend.members());
    out["Swarm"] = swarm_info(&cluster, &members, ClientKind::from_headers(&headers));
    swarm::add_security(&api, &mut out["Swarm"]["Cluster"]);
    Json(out)
}

fn synthesize_info(api: &Api, status: &StatusInfo) -> Value {
    let warning = if !api.caller.is_admin() {
        "WARNING: only admins see the details of the Docker engine"
    } else if api.engine.exists() {
        "WARNING: the Docker engine is not responding; only cluster information is shown"
    } else {
        "WARNING: this node runs its services as plain processes, without a Docker engine"
    };
    let mut out = json!({
        "Name": status.name,
        "ServerVersion": status.shoal_version,
        "OSType": status.os,
        "OperatingSystem": status.os,
        "Architecture": status.arch,
        "KernelVersion": kernel_release(),
        "NCPU": status.cpus,
        "MemTotal": status.memory_bytes,
        "DockerRootDir": status.data_dir.display().to_string(),
        "SystemTime": rfc3339::from_wall(crate::docker_events::now_wall()),
        "LiveRestoreEnabled": true,
        "Plugins": { "Volume": [], "Network": [], "Authorization": null, "Log": [] },
        "Runtimes": {},
        "Labels": [],
        "SecurityOptions": [],
        "Warnings": [warning],
    });
    // The CLI warns about each of these that is false.
    for limit in [
        "MemoryLimit",
        "SwapLimit",
        "CpuCfsPeriod",
        "CpuCfsQuota",
        "CPUShares",
        "CPUSet",
        "PidsLimit",
        "IPv4Forwarding",
    ] {
        out[limit] = json!(true);
    }
    for count in
        ["Containers", "ContainersRunning", "ContainersPaused", "ContainersStopped", "Images"]
    {
        out[count] = json!(0);
    }
    for text in ["ID", "Driver", "LoggingDriver", "CgroupDriver", "DefaultRuntime", "InitBinary"] {
        out[text] = json!("");
    }
    for commit in ["ContainerdCommit", "RuncCommit", "InitCommit"] {
        out[commit] = json!({ "ID": "" });
    }
    out
}
