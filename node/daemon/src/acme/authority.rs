//! ACME client for one certificate authority (CA), built on `instant-acme`.
//!
//! Another node may have started an order and failed at any step, so the next step is always derived from the order
//! status that the CA reports.

use std::future::Future;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use http_body_util::Limited;
use hyper::Request;
use hyper::header::{HeaderValue, RETRY_AFTER, USER_AGENT};
use instant_acme::{
    Account, AccountBuilder, AccountCredentials, AuthorizationStatus, BodyWrapper, BytesResponse,
    CertificateIdentifier, ChallengeStatus, ChallengeType, Error, HttpClient, Identifier,
    NewAccount, NewOrder, OrderStatus, RetryPolicy,
};
use membership::time::{Millis, Wall};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use shoal_model::io::certificates::{AcmeOrder, TxtRecord};
use shoal_model::spec::files::RedactedBytes;
use shoal_secrets::https::{self, TcpOptions};
use shoal_secrets::server_trust::Roots;
use shoal_secrets::vault::VaultError;
use shoal_secrets::x509::chain_validity;
use shoal_settings::AcmeSettings;
use shoal_system::error_chain::with_causes;
use zeroize::Zeroizing;

/// RFC 8555, section 6.1, requires it on every request.
const AGENT: &str = concat!("shoal/", env!("CARGO_PKG_VERSION"));
/// Maximum response size, in bytes.
const MAX_RESPONSE_BYTES: usize = 1024 * 1024;
/// Timeout for the CA's validation, and again for signing. A slower order is polled again later.
const POLL_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_POLICY: RetryPolicy = RetryPolicy::new().timeout(POLL_TIMEOUT);
/// Backoff after a rate-limit error that has no `Retry-After`.
const RATE_LIMIT_BACKOFF: Millis = Millis(3_600_000);

/// A failed ACME action: the reason, and the retry delay that the CA asked for.
#[derive(Debug)]
pub(super) struct AcmeError {
    pub(super) reason: String,
    pub(super) wait: Option<Millis>,
    /// The CA no longer knows the account.
    pub(super) lost_account: bool,
}

impl AcmeError {
    pub(super) fn new(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), wait: None, lost_account: false }
    }
}

impl From<Error> for AcmeError {
    fn from(error: Error) -> Self {
        let kind = match &error {
            Error::Api(problem) => problem.r#type.clone().unwrap_or_default(),
            _ => String::new(),
        };
        let wait = kind.ends_with(":rateLimited").then_some(RATE_LIMIT_BACKOFF);
        let lost_account = kind.ends_with(":accountDoesNotExist");
        Self { reason: with_causes(&error), wait, lost_account }
    }
}

impl From<VaultError> for AcmeError {
    fn from(error: VaultError) -> Self {
        Self::new(error.to_string())
    }
}

/// The certificate that an order produced.
pub(super) struct IssuedChain {
    pub(super) chain: String,
    pub(super) from: Wall,
    pub(super) until: Wall,
}

/// The result of driving an order forward.
pub(super) enum OrderOutcome {
    Issued(IssuedChain),
    /// The CA is still processing the order (RFC 8555, sections 7.4 and 8.2). Poll again after this delay.
    Later(Millis),
}

impl OrderOutcome {
    fn later(next: Option<Instant>) -> Self {
        let wait = next.map_or(POLL_TIMEOUT, |next| next.saturating_duration_since(Instant::now()));
        Self::Later(Millis(u64::try_from(wait.as_millis()).unwrap_or(u64::MAX)))
    }
}

/// Registers an account and returns its credentials.
pub(super) async fn register(
    settings: &AcmeSettings,
    directory: &str,
) -> Result<Zeroizing<Vec<u8>>, AcmeError> {
    let mail = settings.mail.as_ref().map(|mail| format!("mailto:{mail}"));
    let contact: Vec<&str> = mail.iter().map(String::as_str).collect();
    // Only reachable with `--acme-agree`.
    let account = NewAccount {
        contact: &contact,
        terms_of_service_agreed: true,
        only_return_existing: false,
    };
    let (_, credentials) =
        builder(settings, Arc::default())?.create(&account, directory.to_owned(), None).await?;
    let json =
        serde_json::to_vec(&credentials).map_err(|error| AcmeError::new(error.to_string()))?;
    Ok(Zeroizing::new(json))
}

/// Fetches the CA's suggested renewal window and the delay until the next poll (RFC 9773). Needs no account.
pub(super) async fn renewal_window(
    settings: &AcmeSettings,
    directory: &str,
    cert_id: &CertificateIdentifier<'_>,
) -> Result<(Option<(Wall, Wall)>, Millis), AcmeError> {
    let client = https_client(settings, Arc::default())?;
    let listed = client.read(directory).await?;
    let at = listed["renewalInfo"].as_str();
    let at = at.ok_or_else(|| AcmeError::new("the CA provides no renewal information"))?;
    let info = client.read(&format!("{at}/{cert_id}")).await?;
    let time = |name: &str| {
        let nanos = shoal_model::rfc3339::parse(info["suggestedWindow"][name].as_str()?)?;
        Some(Wall(u64::try_from(nanos / 1_000_000).ok()?))
    };
    let again = Millis::from_secs(client.retry_after.load(Ordering::Relaxed));
    Ok((time("start").zip(time("end")), again))
}

/// An account at a reachable CA.
pub(super) struct AcmeClient {
    account: Account,
    /// `Retry-After` of the last response, in seconds; 0 if absent.
    retry_after: Arc<AtomicU64>,
}

impl AcmeClient {
    pub(super) async fn connect(
        settings: &AcmeSettings,
        account: &[u8],
    ) -> Result<Self, AcmeError> {
        let credentials: AccountCredentials = serde_json::from_slice(account)
            .map_err(|error| AcmeError::new(format!("cannot parse the ACME account: {error}")))?;
        let retry_after = Arc::default();
        let builder = builder(settings, Arc::clone(&retry_after))?;
        Ok(Self { account: builder.from_credentials(credentials).await?, retry_after })
    }

    /// Adds the last response's `Retry-After`, if any, to an error.
    pub(super) fn with_retry_after(&self, error: AcmeError) -> AcmeError {
        match self.retry_after.load(Ordering::Relaxed) {
            0 => error,
            seconds => AcmeError { wait: Some(Millis::from_secs(seconds)), ..error },
        }
    }

    /// Creates an order and returns the challenge data that every node needs before validation. `replaces` identifies
    /// the current certificate, so that the new one does not count against the CA's rate limits. With a `txt_name`
    /// the challenge is DNS-01, and otherwise HTTP-01.
    pub(super) async fn open(
        &self,
        name: &str,
        txt_name: Option<String>,
        replaces: Option<CertificateIdentifier<'_>>,
        encrypt: impl FnOnce(&[u8]) -> Result<RedactedBytes, VaultError>,
    ) -> Result<AcmeOrder, AcmeError> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .map_err(|error| AcmeError::new(error.to_string()))?;
        let key = encrypt(&Zeroizing::new(key.serialize_der()))?;
        let identifiers = [Identifier::Dns(name.to_owned())];
        let plain = NewOrder::new(&identifiers);
        let mut order = match replaces {
            None => self.account.new_order(&plain).await?,
            Some(cert_id) => {
                let replacing = NewOrder::new(&identifiers).replaces(cert_id);
                match self.account.new_order(&replacing).await {
                    Err(error) if is_replaces_rejected(&error) => {
                        self.account.new_order(&plain).await?
                    }
                    order => order?,
                }
            }
        };
        let url = order.url().to_owned();
        let (mut token, mut answer, mut txt_record) = (String::new(), String::new(), None);
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            if authorization.status == AuthorizationStatus::Valid {
                // The CA validated the name recently and reuses that result.
                continue;
            }
            let missing =
                |kind: &str| AcmeError::new(format!("the CA does not offer the {kind} challenge"));
            if let Some(name) = txt_name.clone() {
                let challenge = authorization
                    .challenge(ChallengeType::Dns01)
                    .ok_or_else(|| missing("DNS-01"))?;
                txt_record =
                    Some(TxtRecord { name, value: challenge.key_authorization().dns_value() });
            } else {
                let challenge = authorization
                    .challenge(ChallengeType::Http01)
                    .ok_or_else(|| missing("HTTP-01"))?;
                token.clone_from(&challenge.token);
                answer = challenge.key_authorization().as_str().to_owned();
            }
        }
        Ok(AcmeOrder { url, key, token, answer, txt_record })
    }

    /// Triggers validation and fetches the certificate, resuming from the order's current status.
    pub(super) async fn finish(
        &self,
        name: &str,
        order: &AcmeOrder,
        key: &[u8],
    ) -> Result<OrderOutcome, AcmeError> {
        let kind =
            if order.txt_record.is_some() { ChallengeType::Dns01 } else { ChallengeType::Http01 };
        let mut order = self.account.order(order.url.clone()).await?;
        let chain = loop {
            match order.state().status {
                OrderStatus::Pending => {
                    start_validation(&mut order, &kind).await?;
                    let ended = order.poll_ready(&POLL_POLICY).await;
                    // Another node may have advanced the order in the meantime.
                    match (ended, order.state().status) {
                        (Err(Error::Timeout(next)), OrderStatus::Pending) => {
                            return Ok(OrderOutcome::later(next));
                        }
                        (Err(error), OrderStatus::Pending) => return Err(error.into()),
                        _ => {}
                    }
                }
                OrderStatus::Ready => {
                    let finalized = order.finalize_csr(&build_csr(name, key)?).await;
                    if let Err(error) = finalized
                        && order.refresh().await?.status == OrderStatus::Ready
                    {
                        return Err(error.into());
                    }
                    let wait = Duration::from_secs(self.retry_after.load(Ordering::Relaxed));
                    if order.state().status == OrderStatus::Processing {
                        if wait > POLL_TIMEOUT {
                            return Ok(OrderOutcome::later(Some(Instant::now() + wait)));
                        }
                        tokio::time::sleep(wait).await;
                    }
                }
                OrderStatus::Processing => match order.poll_certificate(&POLL_POLICY).await {
                    Ok(chain) => break chain,
                    Err(Error::Timeout(next)) => return Ok(OrderOutcome::later(next)),
                    Err(error) => return Err(error.into()),
                },
                OrderStatus::Valid => {
                    let chain = order.certificate().await?;
                    break chain.ok_or_else(|| AcmeError::new("the CA returned no certificate"))?;
                }
                OrderStatus::Invalid => return Err(order_error(&mut order, &kind).await),
            }
        };
        let (from, until) = chain_validity(&chain).map_err(|error| {
            AcmeError::new(format!("the CA sent an invalid certificate: {error}"))
        })?;
        Ok(OrderOutcome::Issued(IssuedChain { chain, from, until }))
    }
}

/// Whether the CA rejected the `replaces` field rather than the order itself.
fn is_replaces_rejected(error: &Error) -> bool {
    match error {
        Error::Unsupported(_) => true,
        Error::Api(problem) => {
            let kind = problem.r#type.as_deref().unwrap_or_default();
            // Boulder answers `unauthorized` if another account ordered the present certificate.
            [":alreadyReplaced", ":malformed", ":unauthorized"]
                .iter()
                .any(|end| kind.ends_with(end))
        }
        _ => false,
    }
}

/// Marks the pending challenges as ready, unless validation has already started.
async fn start_validation(
    order: &mut instant_acme::Order,
    kind: &ChallengeType,
) -> Result<(), AcmeError> {
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        if authorization.status != AuthorizationStatus::Pending {
            continue;
        }
        if let Some(mut challenge) = authorization.challenge(kind.clone())
            && challenge.status == ChallengeStatus::Pending
        {
            challenge.set_ready().await?;
        }
    }
    Ok(())
}

/// Fetches the CA's reason for an invalid order.
async fn order_error(order: &mut instant_acme::Order, kind: &ChallengeType) -> AcmeError {
    let found = order.state().error.clone();
    let mut authorizations = order.authorizations();
    while let Some(Ok(mut authorization)) = authorizations.next().await {
        // The cached state predates validation.
        let Ok(state) = authorization.refresh().await else { continue };
        let challenge_error = state.challenges.iter().find_map(|challenge| challenge.error.clone());
        if let Some(problem) = challenge_error {
            let requirement = if *kind == ChallengeType::Dns01 {
                "The DNS hook must add a TXT record that the CA can look up"
            } else {
                "The CA must be able to reach port 80 over HTTP on every host that the name resolves to"
            };
            let error = AcmeError::from(Error::Api(problem));
            return AcmeError { reason: format!("{}. {requirement}", error.reason), ..error };
        }
    }
    found.map_or_else(
        || AcmeError::new("the CA marked the order invalid without giving a reason"),
        |problem| Error::Api(problem).into(),
    )
}

/// Builds the certificate signing request (CSR).
fn build_csr(name: &str, key: &[u8]) -> Result<Vec<u8>, AcmeError> {
    let to_error = |error: rcgen::Error| AcmeError::new(format!("cannot build the CSR: {error}"));
    let key = KeyPair::try_from(&PrivatePkcs8KeyDer::from(key)).map_err(to_error)?;
    let mut params = CertificateParams::new([name.to_owned()]).map_err(to_error)?;
    params.distinguished_name = DistinguishedName::new();
    Ok(params.serialize_request(&key).map_err(to_error)?.der().to_vec())
}

fn builder(
    settings: &AcmeSettings,
    retry_after: Arc<AtomicU64>,
) -> Result<AccountBuilder, AcmeError> {
    Ok(Account::builder_with_http(Box::new(https_client(settings, retry_after)?)))
}

fn https_client(
    settings: &AcmeSettings,
    retry_after: Arc<AtomicU64>,
) -> Result<HttpsClient, AcmeError> {
    let roots = match &settings.ca {
        Some(path) => {
            Roots::Custom { certificates: load_roots(path)?, source: path.display().to_string() }
        }
        None => Roots::System,
    };
    let client = https::create_client(roots, TcpOptions::default()).map_err(AcmeError::new)?;
    Ok(HttpsClient { client, retry_after })
}

fn load_roots(path: &Path) -> Result<Vec<CertificateDer<'static>>, AcmeError> {
    let failed = |error: String| AcmeError::new(format!("cannot read {}: {error}", path.display()));
    let text = shoal_files::read_pem(path).map_err(|error| failed(error.to_string()))?;
    CertificateDer::pem_slice_iter(&text)
        .collect::<Result<_, _>>()
        .map_err(|error| failed(error.to_string()))
}

/// HTTP client for `instant-acme`, using the same hyper and rustls as the rest of the daemon.
struct HttpsClient {
    client: https::Client<BodyWrapper<Bytes>>,
    /// See [`AcmeClient::retry_after`].
    retry_after: Arc<AtomicU64>,
}

impl HttpsClient {
    /// Fetches a URL as JSON.
    async fn read(&self, url: &str) -> Result<serde_json::Value, AcmeError> {
        let to_error = |error: &dyn std::fmt::Display| AcmeError::new(format!("{url}: {error}"));
        let request = Request::get(url).body(BodyWrapper::default());
        let response = self.request(request.map_err(|error| to_error(&error))?).await?;
        if !response.parts.status.is_success() {
            return Err(to_error(&response.parts.status));
        }
        let mut body = response.body;
        let bytes = body.into_bytes().await.map_err(|error| to_error(&error))?;
        serde_json::from_slice(&bytes).map_err(|error| to_error(&error))
    }
}

impl HttpClient for HttpsClient {
    fn request(
        &self,
        mut request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        request.headers_mut().entry(USER_AGENT).or_insert(HeaderValue::from_static(AGENT));
        let server = request.uri().host().unwrap_or_default().to_owned();
        let (response, retry_after) = (self.client.request(request), Arc::clone(&self.retry_after));
        Box::pin(async move {
            let response = response.await.map_err(|error| {
                Error::Other(
                    format!("cannot reach the CA at {server}: {}", with_causes(&error)).into(),
                )
            })?;
            let wait = response.headers().get(RETRY_AFTER).and_then(|wait| wait.to_str().ok());
            retry_after.store(wait.and_then(parse_retry_after).unwrap_or(0), Ordering::Relaxed);
            Ok(response.map(|body| Limited::new(body, MAX_RESPONSE_BYTES)).into())
        })
    }
}

/// Parses a `Retry-After` value, either seconds or a date, into seconds.
fn parse_retry_after(wait: &str) -> Option<u64> {
    let until = |wait| httpdate::parse_http_date(wait).ok()?.duration_since(SystemTime::now()).ok();
    wait.trim().parse().ok().or_else(|| Some(until(wait.trim())?.as_secs() + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_accepts_seconds_or_a_date() {
        let date = httpdate::fmt_http_date(SystemTime::now() + Duration::from_secs(500));
        assert!(parse_retry_after(&date).is_some_and(|wait| (490..=501).contains(&wait)), "{date}");
        assert_eq!(
            [" 7", "soon", "Sun, 06 Nov 1994 08:49:37 GMT"].map(parse_retry_after),
            [Some(7), None, None]
        );
    }

    #[test]
    fn an_order_is_repeated_without_replaces_if_another_account_owns_the_certificate() {
        let is_repeated = |kind: &str| {
            let problem =
                serde_json::json!({ "type": format!("urn:ietf:params:acme:error:{kind}") });
            is_replaces_rejected(&Error::Api(serde_json::from_value(problem).unwrap()))
        };
        assert!(["unauthorized", "alreadyReplaced", "malformed"].into_iter().all(is_repeated));
        assert!(!is_repeated("rateLimited"));
    }

    #[tokio::test]
    async fn requests_outside_an_account_have_a_user_agent() {
        use std::io::{BufRead, BufReader, Write};

        let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let ca = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&ca, own.cert.pem()).unwrap();
        let provider = shoal_system::tls::provider();
        let key = PrivatePkcs8KeyDer::from(own.signing_key.serialize_der());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![own.cert.der().clone()], key.into())
            .unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let directory = format!("https://{}/dir", listener.local_addr().unwrap());
        let server = std::thread::spawn(move || {
            let tls = rustls::ServerConnection::new(Arc::new(config)).unwrap();
            let mut stream = rustls::StreamOwned::new(tls, listener.accept().unwrap().0);
            let lines = BufReader::new(&mut stream).lines().map(Result::unwrap);
            let head: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
            stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}").unwrap();
            head
        });
        let settings =
            AcmeSettings { directory, mail: None, ca: Some(ca.path().to_owned()), dns: None };
        https_client(&settings, Arc::default()).unwrap().read(&settings.directory).await.unwrap();
        let head = server.join().unwrap();
        assert!(head.contains(&format!("user-agent: {AGENT}")), "{head:?}");
    }

    #[tokio::test]
    async fn a_failed_connection_names_the_ca() {
        let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let ca = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&ca, own.cert.pem()).unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let directory = format!("https://{}/dir", listener.local_addr().unwrap());
        std::thread::spawn(move || drop(listener.accept()));
        let settings =
            AcmeSettings { directory, mail: None, ca: Some(ca.path().to_owned()), dns: None };
        let error = register(&settings, &settings.directory).await.unwrap_err();
        assert!(error.reason.starts_with("cannot reach the CA at 127.0.0.1: "), "{error:?}");
    }

    #[test]
    fn csr_contains_the_name_and_the_key() {
        let key = KeyPair::generate().unwrap();
        let csr = build_csr("a.example", &key.serialize_der()).unwrap();
        let has = |bytes: &[u8]| csr.windows(bytes.len()).any(|part| part == bytes);
        assert!(has(b"a.example") && has(key.public_key_raw()));
        assert!(
            build_csr("a.example", b"no key").unwrap_err().reason.contains("cannot build the CSR")
        );
    }
}
