//! An S3 client for PutObject, GetObject, DeleteObject and ListObjectsV2.
//!
//! It contacts only the configured endpoint: it neither follows redirects nor discovers credentials. All four requests
//! are idempotent, so each is retried after a transient failure, with exponential backoff and jitter.
//!
//! The signature (AWS Signature Version 4) is a part of the URL, so no error or log line may contain the signed URL.

mod endpoint;
mod probe;
mod progress;
mod xml;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::{Request, StatusCode};
use jiff::Timestamp;
use md5::{Digest, Md5};
use rusty_s3::Method;
use shoal_model::percent::url_encode;
use shoal_system::error_chain::root_cause;
use shoal_system::task::spawn_blocking;
use tokio::time::sleep;
use url::Url;

pub(crate) use self::endpoint::validate;
use self::progress::Progress;
use crate::S3Location;
use crate::cipher::{MAX_OBJECT_BYTES, random_bytes};
use crate::manifest::{MARKER, ObjectSizes};

const FIRST_BACKOFF: Duration = Duration::from_millis(if cfg!(test) { 1 } else { 250 });
/// S3 allows the same difference between clocks for a signature in a header.
const SIGNATURE_SECONDS: u64 = 15 * 60;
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

/// A request before it is signed, which each attempt does anew.
struct UnsignedRequest {
    method: Method,
    /// Percent-encoded.
    path: String,
    query: BTreeMap<&'static str, String>,
    content_md5: Option<String>,
}

#[derive(Debug)]
pub(crate) struct Bucket {
    location: S3Location,
    endpoint: Url,
    /// Empty, or ends with a slash.
    prefix: String,
    client: endpoint::HttpClient,
    is_versioned: AtomicBool,
}

impl Bucket {
    pub(crate) fn new(location: &S3Location) -> Result<Self, String> {
        Ok(Self {
            endpoint: validate(location)?,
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
        let (mut request, body) = (self.request(Method::Put, name), object.clone());
        let hashing = spawn_blocking(move || {
            // It binds the body to the signature, and buckets with Object Lock require it.
            request.content_md5 = Some(STANDARD.encode(Md5::digest(&body)));
            request
        });
        let request = hashing.await.map_err(|error| error.to_string())?;
        self.send(&request, object).await?.ok_or("the server responded with NoSuchKey")?;
        Ok(())
    }

    pub(crate) async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, String> {
        Ok(self.send(&self.request(Method::Get, name), Bytes::new()).await?.map(Vec::from))
    }

    pub(crate) async fn delete(&self, name: &str) -> Result<(), String> {
        self.send(&self.request(Method::Delete, name), Bytes::new()).await.map(drop)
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
        let mut request = self.request(Method::Get, "");
        request.path = format!("/{}", self.location.bucket);
        request.query.insert("list-type", "2".to_owned());
        request.query.insert("prefix", format!("{}{prefix}", self.prefix));
        request.query.extend(page_size.map(|size| ("max-keys", size.to_string())));
        let (mut objects, mut tokens) = (ObjectSizes::new(), BTreeSet::new());
        loop {
            let body = self.send(&request, Bytes::new()).await?.ok_or(BUCKET_IN_ENDPOINT)?;
            let page = xml::parse_page(&body)
                .ok_or("the response is not a complete ListObjectsV2 result")?;
            for (key, size) in page.objects {
                let name = key.strip_prefix(&self.prefix).filter(|name| name.starts_with(prefix));
                objects.extend(name.map(|name| (name.to_owned(), size)));
            }
            let Some(token) = page.continuation else { return Ok(objects) };
            request.query.insert("continuation-token", token.clone());
            if !tokens.insert(token) || tokens.len() >= MAX_PAGES {
                return Err("the server's listing does not end".to_owned());
            }
        }
    }

    fn request(&self, method: Method, name: &str) -> UnsignedRequest {
        let path = format!("/{}/{}{name}", self.location.bucket, self.prefix);
        let path = url_encode(&path).replace("%2F", "/");
        UnsignedRequest { method, path, query: BTreeMap::new(), content_md5: None }
    }

    fn sign(&self, request: &UnsignedRequest) -> Result<Url, String> {
        let mut url = self.endpoint.clone();
        url.set_path(&request.path);
        // A listing may contain such a name, and the URL would then be that of another object.
        if url.path() != request.path {
            return Err(format!("the name {} contains a dot segment", request.path));
        }
        let S3Location { access_key, secret_key, region, .. } = &self.location;
        Ok(rusty_s3::signing::sign(
            &Timestamp::now(),
            request.method,
            url,
            access_key,
            secret_key,
            None,
            region,
            SIGNATURE_SECONDS,
            request.query.iter().map(|(name, value)| (*name, value.as_str())),
            request.content_md5.iter().map(|md5| ("content-md5", md5.as_str())),
        ))
    }

    /// Returns the response's body, or `None` if the object does not exist.
    async fn send(&self, request: &UnsignedRequest, body: Bytes) -> Result<Option<Bytes>, String> {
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
                None => format!(
                    "{} did not respond within {:?}",
                    self.endpoint.authority(),
                    policy.timeout
                ),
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
        request: &UnsignedRequest,
        body: Bytes,
        progress: &Progress,
    ) -> Result<Bytes, RequestFailure> {
        let url = self.sign(request).map_err(RequestFailure::Permanent)?;
        let mut builder = Request::builder().method(request.method.to_str()).uri(url.as_str());
        if let Some(md5) = &request.content_md5 {
            builder = builder.header("content-md5", md5);
        }
        let request = builder
            .body(progress.body(body))
            .map_err(|error| RequestFailure::Permanent(error.to_string()))?;
        let interrupted =
            |cause: String| RequestFailure::Transient(format!("{}: {cause}", url.authority()));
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
        let signature = url.as_str().rsplit('=').next().unwrap_or_default();
        check_response(
            status,
            body.map_err(|error| interrupted(error.to_string()))?.to_bytes(),
            signature,
        )
    }
}

/// A server that fails after it has sent the status 200 puts the error in the body. No object begins like XML.
fn check_response(
    status: StatusCode,
    body: Bytes,
    signature: &str,
) -> Result<Bytes, RequestFailure> {
    let document = xml::parse(&body);
    let field = |name: &str| xml::text(document.as_ref()?.root_element(), name);
    let code = field("Code");
    if status.is_success() && code.is_none() {
        return Ok(body.clone());
    }
    let mut reason = format!("the server responded with {status}");
    for name in ["Code", "Message", "Endpoint"] {
        let detail =
            field(name).map(|text| text.replace(signature, "...").replace(char::is_control, " "));
        reason.extend(detail.map(|detail| format!(": {detail:.300}")));
    }
    Err(match (status.as_u16(), code) {
        (404, Some("NoSuchKey")) => RequestFailure::NoSuchKey,
        (501 | 507, _) => RequestFailure::Permanent(reason),
        (200..300 | 408 | 429 | 500.., _)
        | (_, Some("RequestTimeout" | "OperationAborted" | "IncompleteBody" | "BadDigest")) => {
            RequestFailure::Transient(reason)
        }
        _ => RequestFailure::Permanent(reason),
    })
}
