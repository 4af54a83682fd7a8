//! The S3 client against a mock server. The real-host tests use a real server, which checks signatures.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::http::request::Parts;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use md5::{Digest, Md5};
use tokio::net::TcpListener;

use super::*;
use crate::S3Location;
use crate::manifest::MANIFESTS;

type Reply = (u16, Bytes);
/// An invalid status, which makes the server close the connection.
const DISCONNECT: Reply = (0, Bytes::new());

#[derive(Default)]
struct Server {
    objects: BTreeMap<String, Bytes>,
    /// Replies to the next requests, which have no effect.
    faults: VecDeque<Reply>,
    /// A key that listings omit.
    unlisted: String,
    /// It accepts ListObjectsV2, but omits the continuation token when it is given a limit.
    lacks_tokens: bool,
    max_body_bytes: Option<usize>,
    is_versioned: bool,
    /// It refuses every request with a message that quotes the query.
    quotes_query: bool,
}

fn error(status: u16, code: &str) -> Reply {
    (status, format!("\n<?xml version=\"1.0\"?><Error><Code>{code}</Code></Error>").into())
}

fn page(is_truncated: bool, rest: &str) -> Reply {
    let xml = format!(
        "<ListBucketResult xmlns='urn:other'><IsTruncated>{is_truncated}</IsTruncated>{rest}</ListBucketResult>"
    );
    (200, xml.into())
}

impl Server {
    fn respond(&mut self, request: &Parts, body: Bytes) -> Reply {
        if let Some(fault) = self.faults.pop_front() {
            return fault;
        }
        let query = request.uri.query().unwrap();
        if self.quotes_query {
            let signature = query.rsplit('&').next().unwrap();
            return (403, format!("<Error><Message>{signature}</Message></Error>").into());
        }
        if request.method == "PUT" {
            assert_eq!(request.headers["content-md5"], STANDARD.encode(Md5::digest(&body)));
            assert!(query.contains("X-Amz-SignedHeaders=content-md5%3Bhost"), "{query}");
        }
        if self.max_body_bytes.is_some_and(|limit| body.len() > limit) {
            return (413, Bytes::new());
        }
        let Some(key) = request.uri.path().strip_prefix("/bucket/") else {
            return self.list(&serde_urlencoded::from_str(query).unwrap());
        };
        match (request.method.as_str(), self.objects.get(key).cloned()) {
            ("PUT", _) => self.objects.insert(key.to_owned(), body),
            ("DELETE", _) => self.objects.remove(key),
            (_, Some(object)) => return (200, object),
            (_, None) => return error(404, "NoSuchKey"),
        };
        (200, Bytes::new())
    }

    /// Returns one object per page, with a token that must be escaped in both XML and URLs.
    fn list(&self, query: &BTreeMap<String, String>) -> Reply {
        let after =
            query.get("continuation-token").map_or("", |token| token.strip_prefix("&+ =").unwrap());
        let next = self.objects.iter().find(|(key, _)| {
            key.starts_with(&query["prefix"]) && key.as_str() > after && **key != self.unlisted
        });
        let Some((key, object)) = next else { return page(false, "") };
        let contents =
            format!("<Contents><Key>{key}</Key><Size>{}</Size></Contents>", object.len());
        if self.lacks_tokens {
            return page(query.contains_key("max-keys"), &contents);
        }
        page(
            true,
            &format!("{contents}<NextContinuationToken>&amp;&#43; ={key}</NextContinuationToken>"),
        )
    }
}

fn location(endpoint: &str, prefix: &str) -> Location {
    Location::S3(S3Location {
        endpoint: endpoint.into(),
        region: "region".into(),
        bucket: "bucket".into(),
        prefix: prefix.into(),
        access_key: "access".into(),
        secret_key: "secret".into(),
        ca: None,
    })
}

async fn serve(listener: TcpListener, server: Arc<Mutex<Server>>) {
    while let Ok((stream, _)) = listener.accept().await {
        let server = Arc::clone(&server);
        let service = service_fn(move |request: Request<Incoming>| {
            let server = Arc::clone(&server);
            async move {
                let (head, body) = request.into_parts();
                let body = body.collect().await.unwrap().to_bytes();
                let mut server = server.lock().unwrap();
                let (status, body) = server.respond(&head, body);
                let is_marker = server.is_versioned && head.method == "DELETE";
                let response = Response::builder().status(status);
                response.header("x-amz-delete-marker", is_marker.to_string()).body(Full::new(body))
            }
        });
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

async fn try_create(server: Server) -> (Arc<Mutex<Server>>, Result<Repository, Error>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = target(location(&format!("http://{}/", listener.local_addr().unwrap()), "a/b"));
    let server = Arc::new(Mutex::new(server));
    tokio::spawn(serve(listener, Arc::clone(&server)));
    (server, Repository::create(&target, &owner()).await)
}

async fn create_on_mock() -> (Arc<Mutex<Server>>, Repository) {
    let (server, repository) = try_create(Server::default()).await;
    (server, repository.unwrap())
}

#[tokio::test]
async fn a_server_that_would_fail_later_is_refused_with_the_remedy() {
    let no_such_key = vec![error(404, "NoSuchKey"); 2].into();
    for (server, expected) in [
        (Server { lacks_tokens: true, ..Server::default() }, "with continuation tokens"),
        (Server { max_body_bytes: Some(1 << 20), ..Server::default() }, "requests of 9 MiB"),
        (Server { faults: no_such_key, ..Server::default() }, "must not contain the bucket"),
    ] {
        let (server, created) = try_create(server).await;
        let message = created.unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
        assert!(server.lock().unwrap().objects.is_empty());
    }
}

#[tokio::test]
async fn an_error_never_contains_the_signature() {
    let (_, created) = try_create(Server { quotes_query: true, ..Server::default() }).await;
    let message = created.unwrap_err().to_string();
    assert!(message.contains("X-Amz-Signature=..."), "{message}");
}

#[tokio::test]
async fn a_name_with_a_dot_segment_does_not_reach_another_object() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(serve(listener, Arc::default()));
    let Location::S3(location) = location(&endpoint, "a") else { unreachable!() };
    let refusal = crate::s3::Bucket::new(&location).unwrap().delete("../b").await.unwrap_err();
    assert!(refusal.contains("dot segment"), "{refusal}");
}

#[tokio::test]
async fn only_a_versioned_bucket_gets_a_warning() {
    for is_versioned in [false, true] {
        let (_, created) = try_create(Server { is_versioned, ..Server::default() }).await;
        assert_eq!(created.unwrap().versioning_warning().is_some(), is_versioned);
    }
}

#[tokio::test]
async fn transient_failures_are_retried() {
    let (server, repository) = create_on_mock().await;
    let faults = [
        error(503, "SlowDown"),
        DISCONNECT,
        error(200, "InternalError"),
        error(400, "RequestTimeout"),
    ];
    let upload = start(&repository, 1, &[("db", b"rows")]).await;
    server.lock().unwrap().faults.extend(faults.clone());
    let backup = upload.finish().await.unwrap();
    server.lock().unwrap().faults.extend(faults);
    assert_eq!(read(&repository, &backup, 0).await.unwrap(), b"rows");
}

#[tokio::test]
async fn a_part_that_was_not_stored_fails_the_backup_with_the_cause() {
    let (server, repository) = create_on_mock().await;
    for (faults, expected) in [
        (vec![error(403, "AccessDenied")], "AccessDenied"),
        (vec![error(301, "PermanentRedirect")], "PermanentRedirect"),
        (vec![error(503, "SlowDown"); 9], "SlowDown (9 attempts)"),
        (vec![(200, Bytes::new())], "is missing"),
    ] {
        let mut upload = start(&repository, 1, &[("db", b"rows"), ("wal", b"log")]).await;
        server.lock().unwrap().faults.extend(faults);
        // The backup must fail even if its caller ignores this error.
        let _ = upload.start_stream(StreamKind::Dump, "db").await;
        let message = upload.finish().await.unwrap_err().to_string();
        assert!(message.contains(expected), "{message}");
        assert_eq!(server.lock().unwrap().objects.len(), 1, "only the marker is left");
    }
}

#[tokio::test]
async fn a_faulty_listing_is_an_error_instead_of_a_shorter_list() {
    let (server, repository) = create_on_mock().await;
    for faults in [
        vec![page(true, "")],
        vec![page(true, "<NextContinuationToken>same</NextContinuationToken>"); 2],
        vec![(200, page(false, "").1.slice(..55))],
        vec![(200, "<ListBucketResult></ListBucketResult>".into())],
        vec![(200, "<html>Sign in</html>".into())],
        vec![error(404, "NoSuchBucket")],
    ] {
        server.lock().unwrap().faults.extend(faults);
        assert!(matches!(repository.list().await, Err(Error::Storage { .. })));
        assert!(server.lock().unwrap().faults.is_empty());
    }
}

#[tokio::test]
async fn a_backup_that_a_listing_omits_is_not_deleted_as_abandoned() {
    let (server, repository) = create_on_mock().await;
    let first = back_up(&repository, 1).await;
    server.lock().unwrap().unlisted = format!("a/b/{}", first.id.name_in(MANIFESTS));
    for tick in 2..=4 {
        prune(&repository, &back_up(&repository, tick).await, 2).await;
    }
    assert_eq!(ticks(&repository).await, [3, 4]);
    assert_eq!(read(&repository, &first, 0).await.unwrap(), b"rows");
}

#[test]
fn ambiguous_locations_are_refused() {
    let is_valid =
        |endpoint, prefix| crate::storage::Storage::new(&location(endpoint, prefix)).is_ok();
    assert!(is_valid("http://s3.test", "") && is_valid("http://[::1]:9000/", "a/b"));
    for endpoint in [
        "s3.test",
        "http://",
        "http://s3.test/bucket",
        "http://a:b@s3.test",
        "http://s3.test:99999",
    ] {
        assert!(!is_valid(endpoint, ""), "{endpoint}");
    }
    for prefix in ["/a", "a//b", "a/../b", "a b"] {
        assert!(!is_valid("http://s3.test", prefix), "{prefix}");
    }
}
