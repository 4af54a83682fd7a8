//! A test server that runs the API of a test node on its own socket and TLS port, and a plain HTTP client for it.

use std::net::SocketAddr;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use serde_json::{Value, json};
use shoal_api::listen::{ApiSocket, Listeners};
use shoal_api::tls::{PodListener, TlsListener};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;

use crate::harness::{Cluster, TestNode};

fn client_builder(
    versions: &[&'static rustls::SupportedProtocolVersion],
) -> rustls::ConfigBuilder<ClientConfig, rustls::WantsVerifier> {
    let provider = shoal_system::tls::provider();
    ClientConfig::builder_with_provider(provider).with_protocol_versions(versions).unwrap()
}

/// A timeout that no test should reach, even on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// Dereferences to the client of its socket, which has the role admin.
pub(crate) struct Server {
    pub(crate) node: Arc<TestNode>,
    pub(crate) socket: PathBuf,
    pub(crate) stop: CancellationToken,
    admin: Client,
    tls_address: SocketAddr,
    _dir: tempfile::TempDir,
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl Deref for Server {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.admin
    }
}

impl Server {
    pub(crate) async fn start() -> Self {
        Self::with_engine(None).await
    }

    /// Suits tests with users: a node with peers waits for their revocations before it serves TLS clients.
    pub(crate) async fn alone() -> Self {
        Self::new(Cluster::of_one(), None).await
    }

    pub(crate) async fn with_engine(engine: Option<PathBuf>) -> Self {
        Self::new(Cluster::of_three(), engine).await
    }

    pub(crate) async fn new(cluster: Cluster, engine: Option<PathBuf>) -> Self {
        Self::with_pods(cluster, engine, None).await
    }

    pub(crate) async fn with_pods(
        cluster: Cluster,
        engine: Option<PathBuf>,
        pods: Option<PodListener>,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("run/docker.sock");
        let node = TestNode::start(cluster, engine);
        let stop = CancellationToken::new();
        let tls = TlsListener::bind(([127, 0, 0, 1], 0).into(), Vec::new()).await.unwrap();
        let tls_address = tls.local_addr().unwrap();
        let listeners = Listeners {
            socket: ApiSocket::bind(&socket).await.unwrap(),
            read_only: None,
            tls: Some(tls),
            pods,
        };
        tokio::spawn(listeners.serve(node.clone(), stop.clone(), Arc::default()));
        Self { node, admin: Client::Socket(socket.clone()), socket, stop, tls_address, _dir: dir }
    }

    pub(crate) fn cluster(&self) -> MutexGuard<'_, Cluster> {
        self.node.cluster()
    }

    pub(crate) async fn add_namespace(&self, name: &str) {
        self.post("/shoal/v1/namespaces", &json!({"name": name})).await.expect(200);
    }

    /// Adds a user, and returns a client with its token.
    pub(crate) async fn add_user(&self, name: &str, grant: &str) -> Client {
        self.post("/shoal/v1/users", &json!({"name": name, "grants": [grant]})).await.expect(204);
        self.client_with(&self.issue(name, "token").await)
    }

    pub(crate) async fn issue(&self, user: &str, kind: &str) -> Value {
        let path = format!("/shoal/v1/users/{user}/credentials");
        self.post(&path, &json!({"kind": kind})).await.expect(200).json()
    }

    pub(crate) fn client_with(&self, credential: &Value) -> Client {
        let authority =
            CertificateDer::from_pem_slice(credential["ca"].as_str().unwrap().as_bytes());
        let mut roots = RootCertStore::empty();
        roots.add(authority.unwrap()).unwrap();
        let config = client_builder(rustls::DEFAULT_VERSIONS)
            .with_root_certificates(roots)
            .with_no_client_auth();
        let token = credential["secret"].as_str().unwrap().to_owned();
        Client::Tls { address: self.tls_address, connector: Arc::new(config).into(), token }
    }
}

pub(crate) enum Client {
    Socket(PathBuf),
    Tls { address: SocketAddr, connector: TlsConnector, token: String },
}

impl Client {
    pub(crate) async fn get(&self, path: &str) -> HttpResponse {
        self.send("GET", path, "").await
    }

    pub(crate) async fn post(&self, path: &str, body: &Value) -> HttpResponse {
        self.send("POST", path, &body.to_string()).await
    }

    pub(crate) async fn delete(&self, path: &str) -> HttpResponse {
        self.send("DELETE", path, "").await
    }

    /// The current version of the object at `path`.
    pub(crate) async fn version(&self, path: &str) -> u64 {
        self.get(path).await.expect(200).json()["Version"]["Index"].as_u64().unwrap()
    }

    /// Reads the object at `path`, and updates it with the edited spec.
    pub(crate) async fn update(&self, path: &str, edit: impl FnOnce(&mut Value)) -> HttpResponse {
        let mut object = self.get(path).await.expect(200).json();
        edit(&mut object["Spec"]);
        self.post(&format!("{path}/update?version={}", object["Version"]["Index"]), &object["Spec"])
            .await
    }

    pub(crate) async fn set_availability(&self, node: &str, availability: &str) {
        self.update(&format!("/nodes/{node}"), |spec| spec["Availability"] = json!(availability))
            .await
            .expect(200);
    }

    /// The sorted images of a service's running tasks.
    pub(crate) async fn running_images(&self, service: &str) -> Vec<String> {
        let filters =
            encoded(&json!({"service": [service], "desired-state": ["running"]}).to_string());
        let tasks = self.get(&format!("/tasks?filters={filters}")).await.expect(200).json();
        let running =
            tasks.as_array().unwrap().iter().filter(|task| task["Status"]["State"] == "running");
        let image =
            |task: &Value| task["Spec"]["ContainerSpec"]["Image"].as_str().unwrap().to_owned();
        let mut images: Vec<String> = running.map(image).collect();
        images.sort();
        images
    }

    pub(crate) async fn send(&self, method: &str, path: &str, body: &str) -> HttpResponse {
        self.send_with_headers(method, path, "", body).await
    }

    /// Sends one request on a new connection, which the server closes after responding.
    pub(crate) async fn send_with_headers(
        &self,
        method: &str,
        path: &str,
        headers: &str,
        body: &str,
    ) -> HttpResponse {
        let head = format!(
            "{method} {path} HTTP/1.1\r\nHost: docker\r\nConnection: close\r\nContent-Length: {}\r\n{headers}",
            body.len()
        );
        let bytes = match self {
            Self::Socket(socket) => raw(socket, format!("{head}\r\n{body}").into_bytes()).await,
            Self::Tls { address, connector, token } => {
                let stream = TcpStream::connect(address).await.unwrap();
                stream.set_nodelay(true).unwrap();
                let request = format!("{head}Authorization: Bearer {token}\r\n\r\n{body}");
                exchange(
                    Box::pin(connector.connect(address.ip().into(), stream)),
                    request.into_bytes(),
                )
                .await
            }
        };
        HttpResponse::parse(&bytes)
    }
}

/// Sends bytes and reads until the server closes.
pub(crate) async fn raw(socket: &Path, request: Vec<u8>) -> Vec<u8> {
    exchange(UnixStream::connect(socket), request).await
}

async fn exchange<S: AsyncRead + AsyncWrite + Unpin>(
    connect: impl Future<Output = std::io::Result<S>>,
    request: Vec<u8>,
) -> Vec<u8> {
    let exchange = async {
        let mut stream = connect.await.unwrap();
        // The server may close before it has read everything; some tests check exactly that.
        let _ = stream.write_all(&request).await;
        let mut bytes = Vec::new();
        let _ = stream.read_to_end(&mut bytes).await;
        bytes
    };
    tokio::time::timeout(TIMEOUT, exchange).await.expect("the server responds and closes")
}

#[derive(Clone, Debug)]
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: Vec<u8>,
}

impl HttpResponse {
    pub(crate) fn parse(bytes: &[u8]) -> Self {
        let end =
            bytes.windows(4).position(|w| w == b"\r\n\r\n").expect("complete response headers");
        let head = String::from_utf8(bytes[..end].to_vec()).unwrap();
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        let rest = &bytes[end + 4..];
        let chunked = head.to_ascii_lowercase().contains("transfer-encoding: chunked");
        let body = if chunked { unchunk(rest) } else { rest.to_vec() };
        Self { status, head, body }
    }

    pub(crate) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    #[track_caller]
    pub(crate) fn expect(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{}", self.text());
        self
    }

    /// Asserts an error whose message contains `reason`.
    #[track_caller]
    pub(crate) fn expect_error(self, status: u16, reason: &str) {
        let message = self.expect(status).message();
        assert!(message.contains(reason), "{message}");
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body)
            .unwrap_or_else(|e| panic!("{e}: {}", String::from_utf8_lossy(&self.body)))
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.head.lines().skip(1).find_map(|line| {
            let (key, value) = line.split_once(':')?;
            key.eq_ignore_ascii_case(name).then_some(value.trim())
        })
    }

    pub(crate) fn message(&self) -> String {
        assert_eq!(self.header("content-type"), Some("application/json"), "{}", self.head);
        self.json()["message"].as_str().unwrap().to_owned()
    }

    pub(crate) fn sorted_names(&self) -> Vec<String> {
        let mut names = self.names();
        names.sort();
        names
    }

    /// The names in a list of services or nodes.
    pub(crate) fn names(&self) -> Vec<String> {
        let list = self.json();
        let name = |item: &Value| {
            let name = &item["Spec"]["Name"];
            let name = if name.is_null() { &item["Description"]["Hostname"] } else { name };
            name.as_str().unwrap().to_owned()
        };
        list.as_array().unwrap().iter().map(name).collect()
    }
}

fn unchunk(mut rest: &[u8]) -> Vec<u8> {
    let mut body = Vec::new();
    while let Some(end) = rest.windows(2).position(|w| w == b"\r\n") {
        let length =
            usize::from_str_radix(std::str::from_utf8(&rest[..end]).unwrap().trim(), 16).unwrap();
        if length == 0 {
            break;
        }
        body.extend_from_slice(&rest[end + 2..end + 2 + length]);
        rest = &rest[end + 2 + length + 2..];
    }
    body
}

/// The smallest spec of a replicated service.
pub(crate) fn service_spec(name: &str, image: &str, replicas: u64) -> Value {
    json!({
        "Name": name,
        "TaskTemplate": {"ContainerSpec": {"Image": image}},
        "Mode": {"Replicated": {"Replicas": replicas}},
    })
}

/// Percent-encodes a filter value.
pub(crate) fn encoded(text: &str) -> String {
    shoal_model::percent::url_encode(text)
}

#[tokio::test]
async fn the_api_refuses_tls_1_2() {
    let server = Server::alone().await;
    // The listener has no certificate before the first credential is issued.
    server.add_user("ann", "admin").await.get("/services").await.expect(200);
    let config = client_builder(&[&rustls::version::TLS12])
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    let stream = TcpStream::connect(server.tls_address).await.unwrap();
    let connector = TlsConnector::from(Arc::new(config));
    let error = connector.connect("localhost".try_into().unwrap(), stream).await.unwrap_err();
    assert!(error.to_string().contains("ProtocolVersion"), "{error}");
}
