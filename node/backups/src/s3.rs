//! An S3 client for PutObject, GetObject, DeleteObject and ListObjectsV2.
//!
//! It contacts only the configured endpoint: it neither follows redirects nor discovers credentials. All four requests
//! are idempotent, so each is retried after a transient failure, with exponential backoff and jitter.

mod endpoint;
mod probe;
mod progress;
mod signature;
mod xml;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::{Method, Request, StatusCode};
use md5::{Digest, Md5};
use shoal_system::clock::wall_now;
use shoal_system::error_chain::root_cause;
use shoal_system::task::spawn_blocking;
use tokio::time::sleep;

pub(crate) use self::endpoint::validate;
use self::progress::Progress;
use self::signature::CanonicalRequest;
pub(crate) use self::signature::percent_encode;
use crate::S3Location;
use crate::cipher::{MAX_OBJECT_BYTES, random_bytes};
use crate::manifest::{MARKER, ObjectSizes};

const FIRST_BACKOFF: Duration = Duration::from_millis(if cfg!(test) { 1 } else { 250 });
const MAX_PAGES: usize = 10_000;
/// A server that finds the bucket in the host name takes the path of a listing for the name of an object.
const BUCKET_IN_ENDPOINT: &str = "the server responded to a listing with NoSuchKey: the endpoint must not contain the bucket's name";

struct RetryPolicy {
    retries: u32,
    /// How long an attempt may neither send nor receive anything.
    timeout: Duration,
}

/// The marker is read first, so a wrong endpoint is reported quickly.
const MARKER_POLICY: RetryPolicy = RetryPolicy { retries: 2, timeout: Duration::from_secs(15) };
/// The backoff adds up to more than a minute, so that a transfer survives a restart of the server.
const TRANSFER_POLICY: RetryPolicy = RetryPolicy { retries: 8, timeout: Duration::from_secs(180) };

enum RequestFailure {
    NoSuchKey,
    Transient(String),
    Permanent(String),
}

#[derive(Debug)]
pub(crate) struct Bucket {
    location: S3Location,
    host: String,
    /// Empty, or ends with a slash.
    prefix: String,
    client: endpoint::HttpClient,
    is_versioned: AtomicBool,
}

impl Bucket {
    pub(crate) fn new(location: &S3Location) -> Result<Self, String> {
        Ok(Self {
            host: validate(location)?,
            prefix: format!("{}/", location.prefix).trim_start_matches('/').to_owned(),
            client: endpoint::create_client(location)?,
            location: location.clone(),
            is_versioned: AtomicBool::new(false),
        })
    }

    /// Whether a response has shown that a deletion only hides an object.
    pub(crate) fn is_versioned(&self) -> bool {
        self.is_versioned.load(Ordering::Relaxed)
    }

    pub(crate) async fn put(&self, name: &str, object: Bytes) -> Result<(), String> {
        let (mut request, body) = (self.request(Method::PUT, name), object.clone());
        let hashing = spawn_blocking(move || {
            request.body_hash = signature::hash(&body);
            // Buckets with Object Lock require this header.
            request.headers.insert("content-md5", STANDARD.encode(Md5::digest(&body)));
            request
        });
        let request = hashing.await.map_err(|error| error.to_string())?;
        self.send(&request, object).await?.ok_or("the server responded with NoSuchKey")?;
        Ok(())
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, String> {
        Ok(self.send(&self.request(Method::GET, name), Bytes::new()).await?.map(Vec::from))
    }

    pub(crate) async fn delete(&self, name: &str) -> Result<(), String> {
        self.send(&self.request(Method::DELETE, name), Bytes::new()).await.map(drop)
    }

    pub(crate) async fn list(&self, prefix: &str) -> Result<ObjectSizes, String> {
        self.list_in_pages(prefix, None).await
    }

    /// Without `page_size`, the server chooses it.
    async fn list_in_pages(
        &self,
        prefix: &str,
        page_size: Option<u32>,
    ) -> Result<ObjectSizes, String> {
        // The signature needs the parameters in alphabetical order.
        let limit = page_size.map(|size| format!("&max-keys={size}")).unwrap_or_default();
        let full_prefix = percent_encode(&format!("{}{prefix}", self.prefix));
        let query = format!("list-type=2{limit}&prefix={full_prefix}");
        let mut request = CanonicalRequest {
            path: format!("/{}", self.location.bucket),
            query: query.clone(),
            ..self.request(Method::GET, "")
        };
        let (mut objects, mut tokens) = (ObjectSizes::new(), BTreeSet::new());
        loop {
            let body = self.send(&request, Bytes::new()).await?.ok_or(BUCKET_IN_ENDPOINT)?;
            let page = xml::parse_page(&String::from_utf8_lossy(&body))
                .ok_or("the response is not a complete ListObjectsV2 result")?;
            for (key, size) in page.objects {
                let name = key.strip_prefix(&self.prefix).filter(|name| name.starts_with(prefix));
                objects.extend(name.map(|name| (name.to_owned(), size)));
            }
            let Some(token) = page.continuation else { return Ok(objects) };
            request.query = format!("continuation-token={}&{query}", percent_encode(&token));
            if !tokens.insert(token) || tokens.len() >= MAX_PAGES {
                return Err("the server's listing does not end".to_owned());
            }
        }
    }

    fn request(&self, method: Method, name: &str) -> CanonicalRequest {
        let path = format!("/{}/{}{name}", self.location.bucket, self.prefix);
        CanonicalRequest {
            method,
            path: percent_encode(&path).replace("%2F", "/"),
            query: String::new(),
            headers: BTreeMap::from([("host", self.host.clone())]),
            body_hash: signature::hash(b""),
        }
    }

    /// Returns the response's body, or `None` if the object does not exist.
    async fn send(&self, request: &CanonicalRequest, body: Bytes) -> Result<Option<Bytes>, String> {
        let policy = if request.path.ends_with(MARKER) { MARKER_POLICY } else { TRANSFER_POLICY };
        let mut retries = 0;
        loop {
            let progress = Progress::default();
            let attempt = Box::pin(self.send_once(request, body.clone(), &progress));
            let reason = match progress.unless_idle(policy.timeout, attempt).await {
                Some(Ok(body)) => return Ok(Some(body)),
                Some(Err(RequestFailure::NoSuchKey)) => return Ok(None),
                Some(Err(RequestFailure::Permanent(reason))) => return Err(reason),
                Some(Err(RequestFailure::Transient(reason))) => reason,
                None => format!("{} did not respond within {:?}", self.host, policy.timeout),
            };
            if retries == policy.retries {
                return Err(format!("{reason} ({} attempts)", retries + 1));
            }
            tracing::debug!(path = request.path, reason, "retrying an S3 request");
            let backoff = FIRST_BACKOFF * 2u32.pow(retries);
            let [jitter] = random_bytes().unwrap_or([0]);
            sleep(backoff + backoff * u32::from(jitter) / 512).await;
            retries += 1;
        }
    }

    async fn send_once(
        &self,
        request: &CanonicalRequest,
        body: Bytes,
        progress: &Progress,
    ) -> Result<Bytes, RequestFailure> {
        let endpoint = self.location.endpoint.trim_end_matches('/');
        let uri = format!("{endpoint}{}?{}", request.path, request.query);
        let mut builder = Request::builder().method(&request.method).uri(uri.trim_end_matches('?'));
        for (name, value) in request.sign(&self.location, wall_now()) {
            builder = builder.header(name, value);
        }
        let request = builder
            .body(progress.body(body))
            .map_err(|error| RequestFailure::Permanent(error.to_string()))?;
        let interrupted =
            |cause: String| RequestFailure::Transient(format!("{}: {cause}", self.host));
        let response =
            self.client.request(request).await.map_err(|error| interrupted(root_cause(&error)))?;
        if response.headers().get("x-amz-delete-marker").is_some_and(|value| value == "true") {
            self.is_versioned.store(true, Ordering::Relaxed);
        }
        let status = response.status();
        let body = response.into_body().map_frame(|frame| {
            progress.note();
            frame
        });
        let body = Limited::new(body, MAX_OBJECT_BYTES).collect().await;
        check_response(status, body.map_err(|error| interrupted(error.to_string()))?.to_bytes())
    }
}

/// A server that fails after it has sent the status 200 puts the error in the body. No object begins like XML.
fn check_response(status: StatusCode, body: Bytes) -> Result<Bytes, RequestFailure> {
    let is_xml = body.trim_ascii_start().starts_with(b"<");
    let document = if is_xml { String::from_utf8_lossy(&body).into_owned() } else { String::new() };
    let code = xml::text(&document, "Code");
    if status.is_success() && code.is_none() {
        return Ok(body);
    }
    let mut reason = format!("the server responded with {status}");
    for name in ["Code", "Message", "Endpoint"] {
        let detail = xml::text(&document, name).map(|text| text.replace(char::is_control, " "));
        reason.extend(detail.map(|detail| format!(": {detail:.300}")));
    }
    Err(match (status.as_u16(), code.as_deref()) {
        (404, Some("NoSuchKey")) => RequestFailure::NoSuchKey,
        (501 | 507, _) => RequestFailure::Permanent(reason),
        (200..300 | 408 | 429 | 500.., _)
        | (_, Some("RequestTimeout" | "OperationAborted" | "IncompleteBody" | "BadDigest")) => {
            RequestFailure::Transient(reason)
        }
        _ => RequestFailure::Permanent(reason),
    })
}
