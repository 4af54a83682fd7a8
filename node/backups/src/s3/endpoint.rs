//! Validates an S3 location, and creates the HTTP client for its endpoint.

use std::time::Duration;

use hyper::Uri;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use shoal_model::percent::url_encode;
use shoal_secrets::https::{self, TcpOptions};
use shoal_secrets::server_trust::Roots;
use url::Url;

use super::progress::RequestBody;
use crate::S3Location;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// S3 limits a key to 1,024 bytes, which includes the object's name.
const MAX_PREFIX_BYTES: usize = 900;

pub(super) type HttpClient = https::Client<RequestBody>;

/// Returns the endpoint.
pub(crate) fn validate(location: &S3Location) -> Result<Url, String> {
    let is_name = |name: &str| !matches!(name, "" | "." | "..") && url_encode(name) == name;
    let S3Location { endpoint, region, bucket, prefix, access_key, secret_key, ca } = location;
    if !is_name(bucket) || !is_name(region) {
        return Err("the bucket and the region must consist of letters, digits and -._~".into());
    }
    if prefix.len() > MAX_PREFIX_BYTES || !(prefix.is_empty() || prefix.split('/').all(is_name)) {
        return Err(format!(
            "the prefix must be a path of at most {MAX_PREFIX_BYTES} letters, digits and -._~"
        ));
    }
    if access_key.is_empty()
        || secret_key.is_empty()
        || !access_key.bytes().all(|byte| byte.is_ascii_graphic())
    {
        return Err("the credentials need an access key without spaces, and a secret key".into());
    }
    let invalid = "the endpoint must be https://HOST[:PORT] or http://HOST[:PORT]";
    let host = match endpoint.trim_end_matches('/').split_once("://") {
        Some(("http", _)) if ca.is_some() => return Err("a CA needs an https endpoint".into()),
        Some(("http" | "https", host)) => host,
        _ => return Err(invalid.into()),
    };
    let uri: Uri = endpoint.parse().map_err(|_| invalid)?;
    let has_invalid_port = uri.port().is_none() && uri.host() != Some(host);
    if has_invalid_port || host.contains(['/', '@', '?', '#']) {
        return Err(invalid.into());
    }
    Url::parse(endpoint).map_err(|_| invalid.into())
}

pub(super) fn create_client(location: &S3Location) -> Result<HttpClient, String> {
    let roots = match &location.ca {
        _ if !location.endpoint.starts_with("https:") => Roots::Empty,
        Some(pem) => Roots::Custom {
            certificates: CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect(),
            source: "the CA file".to_owned(),
        },
        None => Roots::System,
    };
    https::create_client(
        roots,
        TcpOptions { connect_timeout: Some(CONNECT_TIMEOUT), nodelay: true },
    )
}
