//! One certificate authority, spoken to by ACME (the crate `instant-acme`), with HTTP-01 as the proof that a name leads
//! here.
//!
//! An order may have been begun by another node, which went away anywhere on the way: what is done next follows from what
//! the authority says of it.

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
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use instant_acme::{
    Account, AccountBuilder, AccountCredentials, AuthorizationStatus, BodyWrapper, BytesResponse,
    CertificateIdentifier, ChallengeStatus, ChallengeType, Error, HttpClient, Identifier,
    NewAccount, NewOrder, OrderStatus, RetryPolicy,
};
use membership::time::{Millis, Wall};
use node::io::certificates::Order;
use node::spec::files::Content;
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use zeroize::Zeroizing;

use super::Settings;
use super::leaf::validity;
use crate::causes::with_causes;
use crate::vault::VaultError;

/// RFC 8555, section 6.1, requires it on every request.
const AGENT: &str = concat!("shoal/", env!("CARGO_PKG_VERSION"));
/// The largest answer that is read, in bytes.
const MAX_ANSWER: usize = 1024 * 1024;
/// How long the authority is waited for while it looks at a name, and while it signs. An order that takes longer is
/// looked at again later.
const WAITED: Duration = Duration::from_secs(60);
const PATIENCE: RetryPolicy = RetryPolicy::new().timeout(WAITED);
/// How long is waited at least when it says that it was asked too often.
const TOO_OFTEN: Millis = Millis(3_600_000);

/// Why an errand failed, in words, and how long the authority wants to be left alone.
#[derive(Debug)]
pub(super) struct Fault {
    pub(super) why: String,
    pub(super) wait: Option<Millis>,
    /// The authority does not know the account any more.
    pub(super) lost_account: bool,
}

impl Fault {
    pub(super) fn new(why: impl Into<String>) -> Self {
        Self { why: why.into(), wait: None, lost_account: false }
    }
}

impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        let kind = match &error {
            Error::Api(problem) => problem.r#type.clone().unwrap_or_default(),
            _ => String::new(),
        };
        let wait = kind.ends_with(":rateLimited").then_some(TOO_OFTEN);
        let lost_account = kind.ends_with(":accountDoesNotExist");
        Self { why: with_causes(&error), wait, lost_account }
    }
}

impl From<VaultError> for Fault {
    fn from(error: VaultError) -> Self {
        Self::new(error.to_string())
    }
}

/// What came of an order.
pub(super) struct Got {
    pub(super) chain: String,
    pub(super) from: Wall,
    pub(super) until: Wall,
}

/// How far an order has come.
pub(super) enum Finished {
    Got(Got),
    /// The authority works on it (RFC 8555, sections 7.4 and 8.2), and wants to be asked again after so long.
    Later(Millis),
}

impl Finished {
    fn later(next: Option<Instant>) -> Self {
        let wait = next.map_or(WAITED, |next| next.saturating_duration_since(Instant::now()));
        Self::Later(Millis(u64::try_from(wait.as_millis()).unwrap_or(u64::MAX)))
    }
}

/// Makes an account; gives what is needed to use it.
pub(super) async fn register(
    settings: &Settings,
    directory: &str,
) -> Result<Zeroizing<Vec<u8>>, Fault> {
    let mail = settings.mail.as_ref().map(|mail| format!("mailto:{mail}"));
    let contact: Vec<&str> = mail.iter().map(String::as_str).collect();
    // Nobody comes here without `--acme-agree`.
    let account = NewAccount {
        contact: &contact,
        terms_of_service_agreed: true,
        only_return_existing: false,
    };
    let (_, credentials) =
        builder(settings, Arc::default())?.create(&account, directory.to_owned(), None).await?;
    let json = serde_json::to_vec(&credentials).map_err(|error| Fault::new(error.to_string()))?;
    Ok(Zeroizing::new(json))
}

/// When the authority wants a certificate renewed, and after how long it wants to be asked again (RFC 9773). Who asks needs no
/// account.
pub(super) async fn renewal(
    settings: &Settings,
    directory: &str,
    number: &CertificateIdentifier<'_>,
) -> Result<(Option<(Wall, Wall)>, Millis), Fault> {
    let web = web(settings, Arc::default())?;
    let listed = web.read(directory).await?;
    let at = listed["renewalInfo"].as_str();
    let at = at.ok_or_else(|| Fault::new("the authority does not say when to renew"))?;
    let said = web.read(&format!("{at}/{number}")).await?;
    let time = |name: &str| {
        let nanos = crate::api::show::rfc3339::parse(said["suggestedWindow"][name].as_str()?)?;
        Some(Wall(u64::try_from(nanos / 1_000_000).ok()?))
    };
    let again = Millis::from_secs(web.said.load(Ordering::Relaxed));
    Ok((time("start").zip(time("end")), again))
}

/// An account with an authority that answers.
pub(super) struct Authority {
    account: Account,
    /// How many seconds it wanted to be left alone with its last answer; 0: it said nothing.
    said: Arc<AtomicU64>,
}

impl Authority {
    pub(super) async fn connect(settings: &Settings, account: &[u8]) -> Result<Self, Fault> {
        let credentials: AccountCredentials = serde_json::from_slice(account)
            .map_err(|error| Fault::new(format!("the account cannot be read: {error}")))?;
        let said = Arc::default();
        let builder = builder(settings, Arc::clone(&said))?;
        Ok(Self { account: builder.from_credentials(credentials).await?, said })
    }

    /// What failed, with the time that the authority said with it.
    pub(super) fn as_said(&self, fault: Fault) -> Fault {
        match self.said.load(Ordering::Relaxed) {
            0 => fault,
            seconds => Fault { wait: Some(Millis::from_secs(seconds)), ..fault },
        }
    }

    /// Orders a certificate; gives what every node has to know before the authority looks. `replaces`: the present one, so
    /// that the new one does not count against the authority's limits.
    pub(super) async fn open(
        &self,
        name: &str,
        replaces: Option<CertificateIdentifier<'_>>,
        seal: impl FnOnce(&[u8]) -> Result<Content, VaultError>,
    ) -> Result<Order, Fault> {
        let key = KeyPair::generate().map_err(|error| Fault::new(error.to_string()))?;
        let key = seal(&Zeroizing::new(key.serialize_der()))?;
        let identifiers = [Identifier::Dns(name.to_owned())];
        let plain = NewOrder::new(&identifiers);
        let mut order = match replaces {
            None => self.account.new_order(&plain).await?,
            Some(number) => {
                let replacing = NewOrder::new(&identifiers).replaces(number);
                match self.account.new_order(&replacing).await {
                    Err(error) if is_about_replacing(&error) => {
                        self.account.new_order(&plain).await?
                    }
                    order => order?,
                }
            }
        };
        let url = order.url().to_owned();
        let (mut token, mut answer) = (String::new(), String::new());
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            if authorization.status == AuthorizationStatus::Valid {
                // It looked a short while ago, and does not want to again.
                continue;
            }
            let challenge = authorization.challenge(ChallengeType::Http01).ok_or_else(|| {
                Fault::new(
                    "the authority does not offer to look by HTTP, and shoal knows no other way",
                )
            })?;
            token.clone_from(&challenge.token);
            answer = challenge.key_authorization().as_str().to_owned();
        }
        Ok(Order { url, key, token, answer })
    }

    /// Has the authority look, and fetches the certificate, from wherever the order stands.
    pub(super) async fn finish(
        &self,
        name: &str,
        order: &Order,
        key: &[u8],
    ) -> Result<Finished, Fault> {
        let mut order = self.account.order(order.url.clone()).await?;
        let chain = loop {
            match order.state().status {
                OrderStatus::Pending => {
                    have_checked(&mut order).await?;
                    let ended = order.poll_ready(&PATIENCE).await;
                    // Another node may have gone on with it meanwhile.
                    match (ended, order.state().status) {
                        (Err(Error::Timeout(next)), OrderStatus::Pending) => {
                            return Ok(Finished::later(next));
                        }
                        (Err(error), OrderStatus::Pending) => return Err(error.into()),
                        _ => {}
                    }
                }
                OrderStatus::Ready => {
                    let asked = order.finalize_csr(&request(name, key)?).await;
                    if let Err(error) = asked
                        && order.refresh().await?.status == OrderStatus::Ready
                    {
                        return Err(error.into());
                    }
                    let wait = Duration::from_secs(self.said.load(Ordering::Relaxed));
                    if order.state().status == OrderStatus::Processing {
                        if wait > WAITED {
                            return Ok(Finished::later(Some(Instant::now() + wait)));
                        }
                        tokio::time::sleep(wait).await;
                    }
                }
                OrderStatus::Processing => match order.poll_certificate(&PATIENCE).await {
                    Ok(chain) => break chain,
                    Err(Error::Timeout(next)) => return Ok(Finished::later(next)),
                    Err(error) => return Err(error.into()),
                },
                OrderStatus::Valid => {
                    let chain = order.certificate().await?;
                    break chain
                        .ok_or_else(|| Fault::new("the authority keeps the certificate"))?;
                }
                OrderStatus::Invalid => return Err(refusal(&mut order).await),
            }
        };
        let (from, until) = validity(&chain)?;
        Ok(Finished::Got(Got { chain, from, until }))
    }
}

/// The authority takes the order, but not as one for another certificate's place.
fn is_about_replacing(error: &Error) -> bool {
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

/// Tells the authority that the answer is there, unless it is looking already.
async fn have_checked(order: &mut instant_acme::Order) -> Result<(), Fault> {
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        if authorization.status != AuthorizationStatus::Pending {
            continue;
        }
        if let Some(mut challenge) = authorization.challenge(ChallengeType::Http01)
            && challenge.status == ChallengeStatus::Pending
        {
            challenge.set_ready().await?;
        }
    }
    Ok(())
}

/// What the authority found wrong.
async fn refusal(order: &mut instant_acme::Order) -> Fault {
    let mut found = order.state().error.clone();
    let mut authorizations = order.authorizations();
    while let Some(Ok(mut authorization)) = authorizations.next().await {
        // What was known of it is from before the authority looked.
        let Ok(state) = authorization.refresh().await else { continue };
        let wrong = state.challenges.iter().find_map(|challenge| challenge.error.clone());
        found = wrong.or(found);
    }
    found.map_or_else(
        || Fault::new("the authority has ended the order and does not say why"),
        |problem| Error::Api(problem).into(),
    )
}

/// What is to be signed.
fn request(name: &str, key: &[u8]) -> Result<Vec<u8>, Fault> {
    let wrong = |error: rcgen::Error| Fault::new(format!("no request can be made: {error}"));
    let key = KeyPair::try_from(&PrivatePkcs8KeyDer::from(key)).map_err(wrong)?;
    let mut params = CertificateParams::new([name.to_owned()]).map_err(wrong)?;
    params.distinguished_name = DistinguishedName::new();
    Ok(params.serialize_request(&key).map_err(wrong)?.der().to_vec())
}

fn builder(settings: &Settings, said: Arc<AtomicU64>) -> Result<AccountBuilder, Fault> {
    Ok(Account::builder_with_http(Box::new(web(settings, said)?)))
}

fn web(settings: &Settings, said: Arc<AtomicU64>) -> Result<Web, Fault> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(match &settings.ca {
        Some(path) => trusted(path)?,
        None => rustls_native_certs::load_native_certs().certs,
    });
    if roots.is_empty() {
        let why = match &settings.ca {
            Some(path) => format!("there is no certificate in {}", path.display()),
            None => "this host trusts no authority: install ca-certificates".to_owned(),
        };
        return Err(Fault::new(why));
    }
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| Fault::new(error.to_string()))?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let connector =
        HttpsConnectorBuilder::new().with_tls_config(config).https_only().enable_http1().build();
    Ok(Web { client: Client::builder(TokioExecutor::new()).build(connector), said })
}

fn trusted(path: &Path) -> Result<Vec<CertificateDer<'static>>, Fault> {
    let failed = |error: String| Fault::new(format!("{} cannot be read: {error}", path.display()));
    let text = files::read_bytes(path).map_err(|error| failed(error.to_string()))?;
    CertificateDer::pem_slice_iter(&text)
        .collect::<Result<_, _>>()
        .map_err(|error| failed(error.to_string()))
}

/// How the crate's requests go out: by the same hyper and rustls as everything else.
struct Web {
    client: Client<HttpsConnector<HttpConnector>, BodyWrapper<Bytes>>,
    /// See [`Authority::said`].
    said: Arc<AtomicU64>,
}

impl Web {
    /// What is at an address, as JSON.
    async fn read(&self, url: &str) -> Result<serde_json::Value, Fault> {
        let wrong = |error: &dyn std::fmt::Display| Fault::new(format!("{url}: {error}"));
        let request = Request::get(url).body(BodyWrapper::default());
        let answer = self.request(request.map_err(|error| wrong(&error))?).await?;
        if !answer.parts.status.is_success() {
            return Err(wrong(&answer.parts.status));
        }
        let mut body = answer.body;
        let bytes = body.into_bytes().await.map_err(|error| wrong(&error))?;
        serde_json::from_slice(&bytes).map_err(|error| wrong(&error))
    }
}

impl HttpClient for Web {
    fn request(
        &self,
        mut request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        request.headers_mut().entry(USER_AGENT).or_insert(HeaderValue::from_static(AGENT));
        let (answer, said) = (self.client.request(request), Arc::clone(&self.said));
        Box::pin(async move {
            let answer = answer.await.map_err(|error| Error::Other(Box::new(error)))?;
            let wait = answer.headers().get(RETRY_AFTER).and_then(|wait| wait.to_str().ok());
            said.store(wait.and_then(seconds).unwrap_or(0), Ordering::Relaxed);
            Ok(answer.map(|body| Limited::new(body, MAX_ANSWER)).into())
        })
    }
}

/// What `Retry-After` says: seconds, or a date.
fn seconds(wait: &str) -> Option<u64> {
    let until = |wait| httpdate::parse_http_date(wait).ok()?.duration_since(SystemTime::now()).ok();
    wait.trim().parse().ok().or_else(|| Some(until(wait.trim())?.as_secs() + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_to_wait_is_a_number_or_a_date() {
        let date = httpdate::fmt_http_date(SystemTime::now() + Duration::from_secs(500));
        assert!(seconds(&date).is_some_and(|wait| (490..=501).contains(&wait)), "{date}");
        assert_eq!(
            [" 7", "soon", "Sun, 06 Nov 1994 08:49:37 GMT"].map(seconds),
            [Some(7), None, None]
        );
    }

    #[test]
    fn an_order_is_repeated_without_replaces_if_another_account_owns_the_certificate() {
        let is_repeated = |kind: &str| {
            let problem =
                serde_json::json!({ "type": format!("urn:ietf:params:acme:error:{kind}") });
            is_about_replacing(&Error::Api(serde_json::from_value(problem).unwrap()))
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
        let provider = Arc::new(rustls::crypto::ring::default_provider());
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
        let settings = Settings { directory, mail: None, ca: Some(ca.path().to_owned()) };
        web(&settings, Arc::default()).unwrap().read(&settings.directory).await.unwrap();
        let head = server.join().unwrap();
        assert!(head.contains(&format!("user-agent: {AGENT}")), "{head:?}");
    }

    #[test]
    fn a_request_is_for_the_name_and_the_key() {
        let key = KeyPair::generate().unwrap();
        let asked = request("a.example", &key.serialize_der()).unwrap();
        let has = |bytes: &[u8]| asked.windows(bytes.len()).any(|part| part == bytes);
        assert!(has(b"a.example") && has(key.public_key_raw()));
        assert!(request("a.example", b"no key").unwrap_err().why.contains("no request"));
    }
}
