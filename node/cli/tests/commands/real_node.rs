//! Test harness: a `shoal up` process on a loopback address of its own, with the process runtime and the TLS API.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::{Value, json};

use crate::run::Output;

const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn wait_for(condition: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !holds() {
        assert!(Instant::now() < deadline, "timed out waiting for {condition}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Returns a port on a loopback address of its own. On 127.0.0.1, other tests' connections may hold the same port for TCP.
pub(crate) fn free_address() -> SocketAddr {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    let [.., high, low] = std::process::id().to_be_bytes();
    let ip = Ipv4Addr::new(127, high | 1, low, NEXT.fetch_add(1, Ordering::Relaxed));
    UdpSocket::bind((ip, 0)).unwrap().local_addr().unwrap()
}

pub(crate) struct RealNode {
    name: &'static str,
    dir: tempfile::TempDir,
    pub(crate) gossip: SocketAddr,
    pub(crate) tls: SocketAddr,
    process: Option<Child>,
    /// Trusts the CA that the node had at the first request.
    client: OnceLock<Arc<ClientConfig>>,
}

impl Drop for RealNode {
    fn drop(&mut self) {
        self.reboot();
        if std::thread::panicking() {
            let log = std::fs::read_to_string(self.path("log")).unwrap_or_default();
            let _ = writeln!(std::io::stderr(), "--- {}\n{log}", self.name);
        }
    }
}

impl RealNode {
    pub(crate) fn new(name: &'static str, flags: &str) -> Self {
        let mut node = Self::stopped(name, free_address());
        node.start(flags);
        node
    }

    /// A node that has not started yet, so its data directory can be prepared.
    pub(crate) fn stopped(name: &'static str, gossip: SocketAddr) -> Self {
        // The node also listens for TCP on its gossip port, so the TLS API needs another.
        let free_port = || TcpListener::bind((gossip.ip(), 0)).unwrap().local_addr().unwrap();
        let tls = std::iter::repeat_with(free_port).find(|address| *address != gossip).unwrap();
        let dir = tempfile::tempdir().unwrap();
        Self { name, dir, gossip, tls, process: None, client: OnceLock::new() }
    }

    /// Starts another member, and waits until both see each other.
    pub(crate) fn add_member(&self, name: &'static str) -> Self {
        std::fs::write(self.path("join.token"), self.ok("token")).unwrap();
        let token = self.path("join.token");
        let other =
            Self::new(name, &format!("--join {} --token-file {}", self.gossip, token.display()));
        for node in [self, &other] {
            wait_for("both members", || node.ok("status").contains("2 of 2 members alive"));
        }
        other
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn socket(&self, name: &str) -> String {
        format!("unix://{}", self.path(name).display())
    }

    pub(crate) fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_shoal"));
        command.args(line.split_whitespace()).current_dir(self.dir.path()).env_clear();
        command
            .env("DOCKER_HOST", self.socket("api.sock"))
            .env("DOCKER_CONFIG", self.path("docker"));
        command.stdin(Stdio::null());
        command
    }

    /// Waits until the socket responds. The node may be locked.
    pub(crate) fn start(&mut self, flags: &str) {
        let Self { name, gossip, tls, .. } = &*self;
        let mut command = self.command(&format!(
            "up --config /dev/null --runtime process --name {name} --listen {gossip} --advertise {gossip} --api-tls {tls} {flags}"
        ));
        command.args([
            "--api",
            &self.socket("api.sock"),
            "--api-read",
            &self.socket("tools/read.sock"),
        ]);
        command.arg("--data-dir").arg(self.path("data")).env_remove("DOCKER_HOST");
        let log = std::fs::File::options().create(true).append(true).open(self.path("log"));
        self.process = Some(command.stdout(Stdio::null()).stderr(log.unwrap()).spawn().unwrap());
        wait_for("the node to respond", || {
            assert_eq!(self.process.as_mut().unwrap().try_wait().unwrap(), None);
            let status = self.run("status");
            status.code == 0 || status.err.contains("needs to be unlocked")
        });
    }

    pub(crate) fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().and_then(|()| process.wait()).unwrap();
        }
    }

    /// Runs `shoal leave`, and waits for the process to exit.
    pub(crate) fn leave(&mut self) {
        self.ok("leave");
        assert!(self.process.take().unwrap().wait().unwrap().success());
    }

    /// Stops the node gracefully. Its peers notice that at once, whereas after a kill their connections have to time out.
    pub(crate) fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            kill(Pid::from_raw(i32::try_from(process.id()).unwrap()), Signal::SIGTERM).unwrap();
            process.wait().unwrap();
        }
    }

    /// Kills the node, and removes the copy of its key that it keeps in memory.
    pub(crate) fn reboot(&mut self) {
        self.kill();
        let Ok(data) = self.path("data").canonicalize() else { return };
        let name = shoal_secrets::credentials::hash(data.as_os_str().as_encoded_bytes()).0;
        for dir in
            ["/run/shoal-keys".into(), format!("/dev/shm/shoal-keys-{}", nix::unistd::geteuid())]
        {
            // The directory stays, because another test's node may be about to write into it.
            let _ = std::fs::remove_file(format!("{dir}/{}", &name[..32]));
        }
    }

    /// Runs the CLI in the node's directory. It uses the node's socket unless `line` names another way.
    pub(crate) fn run(&self, line: &str) -> Output {
        let output = self.command(line).output().unwrap();
        let [out, err] = [output.stdout, output.stderr]
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        Output { code: output.status.code().unwrap_or(-1), out, err }
    }

    #[track_caller]
    pub(crate) fn ok(&self, line: &str) -> String {
        let output = self.run(line);
        assert_eq!(output.code, 0, "shoal {line}: {output:?}");
        output.out.trim().to_owned()
    }

    #[track_caller]
    pub(crate) fn refuses(&self, line: &str, reason: &str) {
        let output = self.run(line);
        assert!(output.code != 0 && output.err.contains(reason), "shoal {line}: {output:?}");
    }

    /// Adds a user, and returns a bearer token.
    pub(crate) fn add_user(&self, name: &str, grant: &str) -> String {
        let grant = if grant.is_empty() { String::new() } else { format!("--grant {grant}") };
        self.ok(&format!("user add {name} --no-invite {grant}"));
        self.ok(&format!("user token {name}"))
    }

    /// Sends a request such as `GET /secrets` to the node's socket, and returns the response.
    pub(crate) fn request_locally(&self, request: &str, body: &str) -> String {
        let mut stream = UnixStream::connect(self.path("api.sock")).unwrap();
        let length = body.len();
        write!(stream, "{request} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}").unwrap();
        std::io::read_to_string(stream).unwrap()
    }

    /// Adds a secret or a config with the content `hunter2`.
    pub(crate) fn add_asset(&self, kind: &str, name: &str) {
        let spec = json!({ "Name": name, "Data": "aHVudGVyMg==" }).to_string();
        let response = self.request_locally(&format!("POST /{kind}s/create"), &spec);
        assert!(response.contains("201 Created"), "{response}");
    }

    pub(crate) fn audit(&self, flags: &str) -> Vec<Value> {
        let lines = self.ok(&format!("audit --format json {flags}"));
        lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Sends a request such as `GET /info` over TLS, and returns the status and the rest of the response.
    pub(crate) fn open(&self, token: &str, request: &str, body: &str) -> (u16, impl Read + use<>) {
        let config = self.client.get_or_init(|| {
            let mut roots = RootCertStore::empty();
            roots
                .add(CertificateDer::from_pem_slice(self.ok("trust ca").as_bytes()).unwrap())
                .unwrap();
            let provider = shoal_system::tls::provider();
            let builder =
                ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
            Arc::new(builder.unwrap().with_root_certificates(roots).with_no_client_auth())
        });
        let socket = TcpStream::connect(self.tls).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).and(socket.set_nodelay(true)).unwrap();
        let connection = ClientConnection::new(Arc::clone(config), self.tls.ip().into()).unwrap();
        let mut stream = BufReader::new(StreamOwned::new(connection, socket));
        let request = format!(
            "{request} HTTP/1.1\r\nHost: shoal\r\nAuthorization: Bearer {token}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.get_mut().write_all(request.as_bytes()).unwrap();
        let mut status = String::new();
        stream.read_line(&mut status).unwrap();
        (status[9..12].parse().unwrap(), stream)
    }

    pub(crate) fn request(&self, token: &str, request: &str, body: &str) -> (u16, String) {
        let (status, mut stream) = self.open(token, request, body);
        let mut rest = Vec::new();
        stream.read_to_end(&mut rest).unwrap();
        (status, String::from_utf8_lossy(&rest).into_owned())
    }
}
