//! A single-image registry on a testbed host, serving registry API version 2 over plain HTTP.
//!
//! The machine cannot reach a real registry, but successful pulls need testing too. This one serves busybox under the
//! given names, requires basic authentication, and records which hosts fetched layers. The testbed's engines accept
//! plain HTTP from their own subnet.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context, Result};
use axum::Router;
use axum::body::Bytes;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nix::sched::{CloneFlags, setns};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::task::JoinHandle;

use crate::engine::runtime;
use crate::testbed::Testbed;

const PORT: u16 = 5000;
const MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
const INDEX: &str = "application/vnd.docker.distribution.manifest.list.v2+json";

/// A running registry, stopped on drop.
#[derive(Debug)]
pub struct Registry {
    address: SocketAddr,
    shared: Arc<Shared>,
    server: JoinHandle<()>,
}

#[derive(Debug)]
struct Shared {
    /// Names without tag under which the image is served.
    names: Vec<String>,
    /// The expected `Authorization` header.
    authorization: Mutex<String>,
    /// The manifest that every tag resolves to, unless it is in `fixed_tags`.
    tagged: Mutex<Bytes>,
    fixed_tags: Mutex<BTreeMap<String, Bytes>>,
    /// Manifests, configurations and the layer, by digest.
    blobs: Mutex<BTreeMap<String, Bytes>>,
    layer: Bytes,
    /// The status with which every request for a manifest is refused.
    failure: Mutex<Option<StatusCode>>,
    fetched: Mutex<Vec<(IpAddr, String)>>,
}

impl Registry {
    /// Starts a registry on a host's address that serves busybox as `names` and requires the given credentials.
    pub fn start(
        bed: &Testbed,
        host: usize,
        names: &[&str],
        user: &str,
        password: &str,
    ) -> Result<Registry> {
        let mut layer = std::fs::read(bed.directory().join("image.tar"))?;
        // The padding gives it another digest than the layer that the engines have, which they might not fetch again.
        layer.extend([0; 512]);
        let address = SocketAddr::new(bed.host(host).address().parse()?, PORT);
        let listener = listen(bed.host(host).namespaces()?.pid(), address)?;
        let shared = Arc::new(Shared::new(layer, names, user, password));
        let router = Router::new().fallback(serve).with_state(shared.clone());
        let router = router.into_make_service_with_connect_info::<SocketAddr>();
        let server = runtime().spawn(async move {
            let Ok(listener) = tokio::net::TcpListener::from_std(listener) else { return };
            let _ = axum::serve(listener, router).await;
        });
        Ok(Registry { address, shared, server })
    }

    /// Returns `HOST:PORT`, the prefix of this registry's image names.
    pub fn address(&self) -> String {
        self.address.to_string()
    }

    /// Moves all tags to a new index, with an image for each of these architectures. The images have `VERSION` in their environment.
    pub fn publish(&self, version: u32, architectures: &[&str]) {
        let entry = |architecture: &&str| {
            let manifest = self.shared.add_image(version, architecture);
            let platform = json!({ "os": "linux", "architecture": architecture });
            json!({ "mediaType": MANIFEST, "size": manifest.len(), "digest": digest(&manifest), "platform": platform })
        };
        let manifests: Vec<Value> = architectures.iter().map(entry).collect();
        let index = json!({ "schemaVersion": 2, "mediaType": INDEX, "manifests": manifests });
        *locked(&self.shared.tagged) = self.shared.add(index.to_string().into());
    }

    /// Gives the tag `version` an image of its own, and returns its digest.
    pub fn add_version(&self, version: u32) -> String {
        let manifest = self.shared.add_image(version, crate::image::architecture());
        locked(&self.shared.fixed_tags).insert(version.to_string(), manifest.clone());
        digest(&manifest)
    }

    /// Replaces the only login that is accepted.
    pub fn set_login(&self, user: &str, password: &str) {
        *locked(&self.shared.authorization) = authorization(user, password);
    }

    /// Fails all manifest requests with `status`. `None` restores normal operation.
    pub fn fail_with(&self, status: Option<u16>) {
        *locked(&self.shared.failure) = status.and_then(|status| StatusCode::from_u16(status).ok());
    }

    /// The hosts that fetched layers of this image so far, by address.
    pub fn fetched(&self, name: &str) -> Vec<IpAddr> {
        let fetched = self.shared.fetched.lock().unwrap_or_else(PoisonError::into_inner);
        let mut hosts: Vec<IpAddr> =
            fetched.iter().filter(|(_, item)| item == name).map(|(host, _)| *host).collect();
        hosts.sort();
        hosts.dedup();
        hosts
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        self.server.abort();
    }
}

/// Binds a listener from a short-lived thread in the network namespace of `pid`. A socket stays in the namespace in
/// which it was created.
fn listen(pid: i32, address: SocketAddr) -> Result<TcpListener> {
    let made = std::thread::spawn(move || -> Result<TcpListener> {
        let network = File::open(format!("/proc/{pid}/ns/net"))?;
        setns(network, CloneFlags::CLONE_NEWNET)?;
        let listener = TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        Ok(listener)
    });
    let made = made.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    made.with_context(|| format!("the registry cannot listen on {address}"))
}

impl Shared {
    fn new(layer: Vec<u8>, names: &[&str], user: &str, password: &str) -> Shared {
        let shared = Shared {
            names: names.iter().map(|name| (*name).to_owned()).collect(),
            authorization: Mutex::new(authorization(user, password)),
            fixed_tags: Mutex::default(),
            tagged: Mutex::default(),
            blobs: Mutex::default(),
            layer: layer.into(),
            failure: Mutex::default(),
            fetched: Mutex::default(),
        };
        *locked(&shared.tagged) = shared.add_image(0, crate::image::architecture());
        shared
    }

    fn add(&self, blob: Bytes) -> Bytes {
        locked(&self.blobs).insert(digest(&blob), blob.clone());
        blob
    }

    /// Returns the image's manifest.
    fn add_image(&self, version: u32, architecture: &str) -> Bytes {
        let config = json!({
            "architecture": architecture,
            "os": "linux",
            "created": format!("{}-01-01T00:00:00Z", 2020 + version),
            "config": { "Cmd": ["sh"], "Env": [format!("VERSION={version}")] },
            "rootfs": { "type": "layers", "diff_ids": [digest(&self.layer)] },
        });
        let described = |kind: &str, blob: Bytes| -> Value {
            let (kind, blob) = (format!("application/vnd.docker.{kind}"), self.add(blob));
            json!({ "mediaType": kind, "size": blob.len(), "digest": digest(&blob) })
        };
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": MANIFEST,
            "config": described("container.image.v1+json", config.to_string().into()),
            "layers": [described("image.rootfs.diff.tar", self.layer.clone())],
        });
        self.add(manifest.to_string().into())
    }
}

fn authorization(user: &str, password: &str) -> String {
    format!("Basic {}", STANDARD.encode(format!("{user}:{password}")))
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn digest(bytes: &[u8]) -> String {
    let hash = Sha256::digest(bytes);
    format!("sha256:{}", hex::encode(hash))
}

async fn serve(
    State(shared): State<Arc<Shared>>,
    ConnectInfo(from): ConnectInfo<SocketAddr>,
    request: Request,
) -> Response {
    if !is_authorized(&shared, request.headers()) {
        let challenge = [(header::WWW_AUTHENTICATE, "Basic realm=\"bed\"")];
        return refuse(StatusCode::UNAUTHORIZED, "UNAUTHORIZED", challenge).into_response();
    }
    let path = request.uri().path().trim_start_matches("/v2/");
    if path.is_empty() {
        return StatusCode::OK.into_response();
    }
    let nothing: [(header::HeaderName, &str); 0] = [];
    if let Some((name, reference)) = path.split_once("/manifests/") {
        if let Some(status) = *locked(&shared.failure) {
            return refuse(status, "UNAVAILABLE", nothing).into_response();
        }
        let manifest = match reference.contains(':') {
            true => locked(&shared.blobs).get(reference).cloned(),
            false => {
                let fixed = locked(&shared.fixed_tags).get(reference).cloned();
                fixed.or_else(|| Some(locked(&shared.tagged).clone()))
            }
        };
        let Some(manifest) = manifest.filter(|_| shared.names.iter().any(|item| item == name))
        else {
            return refuse(StatusCode::NOT_FOUND, "MANIFEST_UNKNOWN", nothing).into_response();
        };
        let is_index = String::from_utf8_lossy(&manifest).contains(INDEX);
        let head = [
            (header::CONTENT_TYPE, if is_index { INDEX } else { MANIFEST }.to_owned()),
            (header::HeaderName::from_static("docker-content-digest"), digest(&manifest)),
        ];
        return (head, manifest).into_response();
    }
    let blob = path.split_once("/blobs/");
    match blob.and_then(|(name, digest)| Some((name, locked(&shared.blobs).get(digest)?.clone()))) {
        Some((name, blob)) => {
            // Do not count config blobs: resolving a tag also reads them, to learn the platform.
            if !blob.starts_with(b"{") {
                let mut fetched = shared.fetched.lock().unwrap_or_else(PoisonError::into_inner);
                fetched.push((from.ip(), name.to_owned()));
            }
            blob.into_response()
        }
        None => refuse(StatusCode::NOT_FOUND, "BLOB_UNKNOWN", nothing).into_response(),
    }
}

fn is_authorized(shared: &Shared, headers: &HeaderMap) -> bool {
    headers
        .get(header::AUTHORIZATION)
        .is_some_and(|sent| sent == locked(&shared.authorization).as_str())
}

/// Builds an error response in the registry API's format.
fn refuse<const N: usize>(
    status: StatusCode,
    code: &str,
    headers: [(header::HeaderName, &'static str); N],
) -> impl IntoResponse {
    let message = code.to_lowercase().replace('_', " ");
    let body = json!({ "errors": [{ "code": code, "message": message }] }).to_string();
    (status, headers, [(header::CONTENT_TYPE, "application/json")], body)
}
