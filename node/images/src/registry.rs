//! Handlers of the loopback registry: the subset of the registry v2 API that an engine needs to push and pull an image.
//!
//! Pushes go into the layer cache. Pulls are served from the cache or streamed from members.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Path, Query, Request, State};
use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use futures_util::StreamExt;
use serde::Deserialize;
use shoal_core::images::ImageDigest;
use shoal_system::lock::locked;
use tokio::io::{AsyncReadExt, AsyncSeekExt};
use tokio::sync::watch;
use tokio_util::io::ReaderStream;

use super::Images;
use super::cache::BlobWriter;
use super::fetch_state::FetchState;
use super::loopback::error_response;
use super::manifest::{MAX_MANIFEST_BYTES, Manifest};

/// The registry's only repository. Engines check it for layers that they have pushed before.
pub(super) const REPOSITORY: &str = "images";
const UPLOADS: &str = "/v2/images/blobs/uploads/";
const DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");
const READ_BYTES: usize = 256 * 1024;

/// Registry state that persists between requests.
#[derive(Debug, Default)]
pub(super) struct RegistryState {
    uploads: Mutex<BTreeMap<u64, BlobWriter>>,
    next: AtomicU64,
    /// The latest error in writing an upload to the cache.
    pub(super) write_error: watch::Sender<String>,
    /// Images that the engine is pulling.
    fetches: Mutex<BTreeMap<ImageDigest, Arc<FetchState>>>,
}

impl RegistryState {
    fn uploads(&self) -> std::sync::MutexGuard<'_, BTreeMap<u64, BlobWriter>> {
        // No code panics while holding this lock.
        locked(&self.uploads)
    }

    fn fetches(&self) -> std::sync::MutexGuard<'_, BTreeMap<ImageDigest, Arc<FetchState>>> {
        locked(&self.fetches)
    }

    /// Makes the image available to the engine until the guard is dropped. Returns `None` if it is already being
    /// fetched.
    pub(super) fn register(&self, fetch: &Arc<FetchState>) -> Option<FetchGuard<'_>> {
        let mut fetches = self.fetches();
        if fetches.contains_key(&fetch.image) {
            return None;
        }
        fetches.insert(fetch.image, Arc::clone(fetch));
        Some(FetchGuard { state: self, image: fetch.image })
    }

    /// Returns the source and progress of an image fetch.
    pub(super) fn progress(&self, name: &str) -> Option<String> {
        self.fetches().values().find(|fetch| fetch.name == name).map(|fetch| fetch.progress())
    }

    /// Discards uploads that the engine abandoned.
    pub(super) fn clear_uploads(&self) {
        self.uploads().clear();
    }

    fn fetch_containing(&self, part: ImageDigest) -> Option<Arc<FetchState>> {
        self.fetches().values().find(|fetch| fetch.has_part(part)).cloned()
    }
}

/// Unregisters an image fetch when dropped.
#[derive(Debug)]
pub(super) struct FetchGuard<'a> {
    state: &'a RegistryState,
    image: ImageDigest,
}

impl Drop for FetchGuard<'_> {
    fn drop(&mut self) {
        self.state.fetches().remove(&self.image);
    }
}

pub(super) fn routes(images: Arc<Images>) -> Router {
    Router::new()
        .route("/v2/", get(|| async { "{}" }))
        .route("/v2/images/manifests/{reference}", get(manifest).put(put_manifest))
        .route("/v2/images/blobs/{digest}", get(blob).head(has_blob))
        .route("/v2/images/blobs/uploads/", post(begin_upload))
        .route(
            "/v2/images/blobs/uploads/{upload}",
            axum::routing::patch(append_upload).put(finish_upload),
        )
        .with_state(images)
}

fn unknown(kind: &str) -> Response {
    error_response(StatusCode::NOT_FOUND, &format!("{kind}_UNKNOWN"), "not found")
}

/// Builds a `DENIED` response. Engines display the message and do not retry.
fn denied(error: &io::Error) -> Response {
    error_response(StatusCode::FORBIDDEN, "DENIED", &error.to_string())
}

/// Serves a manifest by digest or by tag. The tag is the image's hex digest.
async fn manifest(State(images): State<Arc<Images>>, Path(reference): Path<String>) -> Response {
    let Ok(content) = reference.parse::<ImageDigest>() else { return unknown("MANIFEST") };
    let found = match reference.contains(':') {
        false => images.cache.root(content),
        true => match images.cache.manifest(content) {
            Some(known) => Some(known),
            None => match images.registry_state.fetch_containing(content) {
                Some(fetch) => images.fetch_inner_manifest(&fetch, content).await,
                None => None,
            },
        },
    };
    let Some(found) = found else { return unknown("MANIFEST") };
    let headers =
        [(header::CONTENT_TYPE, found.media_type.clone()), (DIGEST, found.content.to_string())];
    (headers, found.bytes.clone()).into_response()
}

async fn put_manifest(
    State(images): State<Arc<Images>>,
    Path(reference): Path<String>,
    request: Request,
) -> Response {
    let Ok(bytes) = to_bytes(request.into_body(), MAX_MANIFEST_BYTES).await else {
        return error_response(
            StatusCode::PAYLOAD_TOO_LARGE,
            "MANIFEST_INVALID",
            "the manifest is too large",
        );
    };
    let manifest = match Manifest::read(bytes) {
        Ok(manifest) => Arc::new(manifest),
        Err(reason) => return error_response(StatusCode::BAD_REQUEST, "MANIFEST_INVALID", &reason),
    };
    let content = manifest.content.to_string();
    let image = if reference.contains(':') { None } else { reference.parse().ok() };
    images.cache.insert_manifest(manifest, image);
    let location = format!("/v2/{REPOSITORY}/manifests/{content}");
    (StatusCode::CREATED, [(header::LOCATION, location), (DIGEST, content)]).into_response()
}

async fn has_blob(State(images): State<Arc<Images>>, Path(digest): Path<String>) -> Response {
    let Ok(content) = digest.parse::<ImageDigest>() else { return unknown("BLOB") };
    match images.cache.read(content).await {
        Some((_, size)) => {
            let headers = [(header::CONTENT_LENGTH, size.to_string()), (DIGEST, digest)];
            (headers, Body::empty()).into_response()
        }
        None => unknown("BLOB"),
    }
}

async fn blob(
    State(images): State<Arc<Images>>,
    Path(digest): Path<String>,
    headers: HeaderMap,
) -> Response {
    let Ok(content) = digest.parse::<ImageDigest>() else { return unknown("BLOB") };
    let from = first_byte(&headers);
    let (size, body) = match images.cache.read(content).await {
        Some((mut file, size)) => {
            if let Err(error) = file.seek(io::SeekFrom::Start(from)).await {
                return denied(&error);
            }
            let rest = file.take(size.saturating_sub(from));
            (size, Body::from_stream(ReaderStream::with_capacity(rest, READ_BYTES)))
        }
        None => {
            let Some(fetch) = images.registry_state.fetch_containing(content) else {
                return unknown("BLOB");
            };
            let size = fetch.size_of(content);
            (size, Body::from_stream(images.stream_layer(fetch, content, size, from)))
        }
    };
    let mut response = body.into_response();
    let head = response.headers_mut();
    head.insert(header::CONTENT_LENGTH, size.saturating_sub(from).into());
    if from > 0 {
        let range = format!("bytes {from}-{}/{size}", size.saturating_sub(1));
        if let Ok(range) = range.parse() {
            head.insert(header::CONTENT_RANGE, range);
        }
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    response
}

/// Parses `Range: bytes=N-`, which an engine sends to resume a layer.
fn first_byte(headers: &HeaderMap) -> u64 {
    let range = headers.get(header::RANGE).and_then(|range| range.to_str().ok());
    let first = range.and_then(|range| range.strip_prefix("bytes=")?.split('-').next());
    first.and_then(|first| first.parse().ok()).unwrap_or(0)
}

#[derive(Debug, Deserialize)]
struct UploadParams {
    digest: Option<String>,
    mount: Option<String>,
}

fn stored(digest: &str) -> Response {
    let location = format!("/v2/{REPOSITORY}/blobs/{digest}");
    (StatusCode::CREATED, [(header::LOCATION, location), (DIGEST, digest.to_owned())])
        .into_response()
}

fn upload_accepted(upload: u64, size: u64) -> Response {
    let headers = [
        (header::LOCATION, format!("{UPLOADS}{upload}")),
        (header::RANGE, format!("0-{}", size.saturating_sub(1))),
        (HeaderName::from_static("docker-upload-uuid"), upload.to_string()),
    ];
    (StatusCode::ACCEPTED, headers).into_response()
}

async fn begin_upload(
    State(images): State<Arc<Images>>,
    Query(params): Query<UploadParams>,
    request: Request,
) -> Response {
    if let Some(mount) = params.mount
        && mount.parse().is_ok_and(|content| images.cache.has(content))
    {
        return stored(&mount);
    }
    let writer = match images.cache.begin().await {
        Ok(writer) => writer,
        Err(error) => return denied(&error),
    };
    if let Some(digest) = params.digest {
        return write_and_commit(&images, writer, request, &digest).await;
    }
    let upload = images.registry_state.next.fetch_add(1, Ordering::Relaxed);
    images.registry_state.uploads().insert(upload, writer);
    upload_accepted(upload, 0)
}

async fn append_upload(
    State(images): State<Arc<Images>>,
    Path(upload): Path<u64>,
    request: Request,
) -> Response {
    let Some(mut writer) = images.registry_state.uploads().remove(&upload) else {
        return unknown("BLOB_UPLOAD");
    };
    if let Err(error) = write_body(&images, &mut writer, request).await {
        return denied(&error);
    }
    let size = writer.size();
    images.registry_state.uploads().insert(upload, writer);
    upload_accepted(upload, size)
}

async fn finish_upload(
    State(images): State<Arc<Images>>,
    Path(upload): Path<u64>,
    Query(params): Query<UploadParams>,
    request: Request,
) -> Response {
    let Some(writer) = images.registry_state.uploads().remove(&upload) else {
        return unknown("BLOB_UPLOAD");
    };
    write_and_commit(&images, writer, request, &params.digest.unwrap_or_default()).await
}

async fn write_body(images: &Images, writer: &mut BlobWriter, request: Request) -> io::Result<()> {
    let mut body = request.into_body().into_data_stream();
    while let Some(bytes) = body.next().await {
        if let Err(error) = writer.write(&bytes.map_err(io::Error::other)?).await {
            images.registry_state.write_error.send_replace(error.to_string());
            return Err(error);
        }
    }
    Ok(())
}

async fn write_and_commit(
    images: &Images,
    mut writer: BlobWriter,
    request: Request,
    digest: &str,
) -> Response {
    let Ok(content) = digest.parse() else {
        return error_response(StatusCode::BAD_REQUEST, "DIGEST_INVALID", "not a SHA-256 digest");
    };
    if let Err(error) = write_body(images, &mut writer, request).await {
        return denied(&error);
    }
    match writer.finish(content).await {
        Ok(_) => stored(digest),
        Err(error) => denied(&error),
    }
}
