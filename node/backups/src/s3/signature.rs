//! AWS Signature Version 4, in the `Authorization` header.

use std::collections::BTreeMap;

use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::hmac::{self, HMAC_SHA256};
use membership::time::Wall;
use shoal_model::rfc3339;

use crate::S3Location;

fn hex(bytes: &[u8]) -> String {
    Vec::from_iter(bytes.iter().map(|byte| format!("{byte:02x}"))).concat()
}

pub(super) fn hash(bytes: &[u8]) -> String {
    hex(digest(&SHA256, bytes).as_ref())
}

pub(super) fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~".contains(&byte)
}

pub(crate) fn percent_encode(text: &str) -> String {
    let encode = |byte| {
        if is_unreserved(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") }
    };
    text.bytes().map(encode).collect()
}

/// A request in canonical form: the path and the query are percent-encoded, and the query is sorted.
pub(super) struct CanonicalRequest {
    pub(super) method: hyper::Method,
    pub(super) path: String,
    pub(super) query: String,
    /// With names in lower case.
    pub(super) headers: BTreeMap<&'static str, String>,
    pub(super) body_hash: String,
}

impl CanonicalRequest {
    /// Returns all headers to send.
    pub(super) fn sign(&self, location: &S3Location, now: Wall) -> BTreeMap<&'static str, String> {
        let Self { method, path, query, body_hash, .. } = self;
        let time = rfc3339::with_seconds(now).replace(['-', ':'], "");
        let mut headers = self.headers.clone();
        headers.insert("x-amz-content-sha256", body_hash.clone());
        headers.insert("x-amz-date", time.clone());
        let names = Vec::from_iter(headers.keys().copied()).join(";");
        let lines = Vec::from_iter(headers.iter().map(|(name, value)| format!("{name}:{value}\n")))
            .concat();
        let request = format!("{method}\n{path}\n{query}\n{lines}\n{names}\n{body_hash}");
        let scope = format!("{time:.8}/{}/s3/aws4_request", location.region);
        let message = format!("AWS4-HMAC-SHA256\n{time}\n{scope}\n{}", hash(request.as_bytes()));
        let mut key =
            hmac::Key::new(HMAC_SHA256, format!("AWS4{}", location.secret_key).as_bytes());
        for part in scope.split('/') {
            key = hmac::Key::new(HMAC_SHA256, hmac::sign(&key, part.as_bytes()).as_ref());
        }
        let authorization = format!(
            "AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={names}, Signature={}",
            location.access_key,
            hex(hmac::sign(&key, message.as_bytes()).as_ref())
        );
        headers.insert("authorization", authorization);
        headers
    }
}
