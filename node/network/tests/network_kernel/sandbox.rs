//! Simulates hosts and containers as network namespaces on this machine. Each host has a network driver and a fake
//! engine that only lists its networks.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use gossip::{Config, Gossip, GossipHandle, NetworkProfile, NodeKey, Token};
use membership::id::{CellId, Incarnation, NodeId};
use nix::sched::{CloneFlags, setns};
use shoal_engine::DockerClient;
use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::io::network::devices::TUNNEL_PORT;
use shoal_network::{DriverOptions, DriverStatus, WireguardIdentity, clear, drive};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use zeroize::Zeroizing;

/// A generous timeout, even for a slow machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

static COUNT: AtomicU32 = AtomicU32::new(0);

/// The port that every container listens on.
pub(crate) const PORT: u16 = 80;

pub(crate) struct Sandbox {
    name: String,
    namespaces: Vec<String>,
    pub(crate) dir: tempfile::TempDir,
}

/// A simulated host with its config channel and driver.
pub(crate) struct Host {
    pub(crate) netns: String,
    pub(crate) address: IpAddr,
    pub(crate) configs: watch::Sender<Arc<DesiredNetworkConfig>>,
    pub(crate) status: watch::Receiver<DriverStatus>,
    member: Option<Member>,
    /// The bridges that its fake engine lists.
    pub(crate) engine: Arc<Mutex<BTreeSet<String>>>,
    socket: PathBuf,
    driver: Option<(CancellationToken, JoinHandle<()>)>,
}

/// The cluster identity that a host needs to forward the traffic of encrypted networks.
#[derive(Clone)]
pub(crate) struct Member {
    pub(crate) key: NodeKey,
    pub(crate) token: Token,
    pub(crate) wireguard: Result<WireguardIdentity, String>,
    pub(crate) others: BTreeMap<NodeId, SocketAddr>,
}

/// The UDP port of all hosts' nodes.
pub(crate) const NODE_PORT: u16 = 7946;

impl Member {
    async fn join(&self, address: IpAddr) -> GossipHandle {
        let here = SocketAddr::new(address, NODE_PORT);
        let config = Config {
            key: self.key.clone(),
            token: self.token.clone(),
            incarnation: Incarnation(u64::from(COUNT.fetch_add(1, Ordering::Relaxed)) + 1),
            cell: CellId(0),
            listen: here,
            advertise: here,
            seeds: self.others.values().map(ToString::to_string).collect(),
            profile: NetworkProfile::Wan,
            rotation: None,
            pool: None,
        };
        let (handle, mut reports) = Gossip::start(config).await.unwrap();
        tokio::spawn(async move { while reports.recv().await.is_some() {} });
        handle.set_peers(self.others.clone());
        handle
    }
}

pub(crate) fn command(line: &str) -> Result<String, String> {
    let mut words = line.split(' ');
    let output = Command::new(words.next().unwrap()).args(words).output().unwrap();
    let to_text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(to_text(&output.stdout)) } else { Err(to_text(&output.stderr)) }
}

pub(crate) fn run(line: &str) -> String {
    command(line).unwrap_or_else(|error| panic!("{line}: {error}"))
}

/// Probes for WireGuard support, as a node does at startup.
pub(crate) async fn try_wireguard(me: NodeId) -> Result<WireguardIdentity, String> {
    WireguardIdentity::probe(me, Zeroizing::new([7; 32])).await.map_err(|error| error.to_string())
}

/// Runs several `ip` commands in a network namespace. They are batched because spawning processes can be slow.
fn ip(netns: &str, lines: &[String]) {
    let mut child = Command::new("ip")
        .args(["-n", netns, "-batch", "-"])
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    child.stdin.take().unwrap().write_all(lines.join("\n").as_bytes()).unwrap();
    assert!(child.wait().unwrap().success(), "{lines:?}");
}

/// Runs a closure in a network namespace.
pub(crate) fn inside<T: Send + 'static>(
    netns: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    let netns = File::open(format!("/run/netns/{netns}")).unwrap();
    std::thread::spawn(move || {
        setns(netns, CloneFlags::CLONE_NEWNET).unwrap();
        work()
    })
}

/// Waits for a condition, and panics with its last error on timeout.
pub(crate) fn eventually<T: std::fmt::Debug>(
    description: &str,
    mut check: impl FnMut() -> Result<(), T>,
) {
    let end = Instant::now() + TIMEOUT;
    loop {
        match check() {
            Ok(()) => return,
            Err(last) if Instant::now() > end => {
                panic!("{description}: not within {TIMEOUT:?}: {last:?}")
            }
            Err(_) => std::thread::sleep(Duration::from_millis(50)),
        }
    }
}

/// Connects to an address. Returns the responding container's name and the client address that it saw.
pub(crate) fn probe(netns: &str, address: &str) -> Result<(String, String), String> {
    let to: SocketAddr = address.parse().unwrap();
    let client = inside(netns, move || {
        let time = Duration::from_secs(3);
        let mut stream = TcpStream::connect_timeout(&to, time)?;
        stream.set_read_timeout(Some(time))?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        Ok::<_, std::io::Error>(text)
    });
    let text = client.join().unwrap().map_err(|error| error.to_string())?;
    let (name, client_address) = text.split_once(' ').ok_or("no response")?;
    Ok((name.to_owned(), client_address.to_owned()))
}

pub(crate) fn name_at(netns: &str, address: &str) -> Result<String, String> {
    probe(netns, address).map(|(name, _)| name)
}

impl Sandbox {
    pub(crate) fn new() -> Self {
        let name = format!("nk{}x{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
        let mut sandbox = Self { name, namespaces: Vec::new(), dir: tempfile::tempdir().unwrap() };
        let wire = sandbox.add_netns("w");
        ip(&wire, &["link add wire type bridge".to_owned(), "link set wire up".to_owned()]);
        sandbox
    }

    fn add_netns(&mut self, suffix: &str) -> String {
        let netns = format!("{}{suffix}", self.name);
        run(&format!("ip netns add {netns}"));
        self.namespaces.push(netns.clone());
        netns
    }

    /// Returns the namespace through which all traffic between hosts passes.
    #[allow(dead_code, reason = "not every test binary uses it")]
    pub(crate) fn wire(&self) -> &str {
        &self.namespaces[0]
    }

    /// Adds a machine to the shared network.
    pub(crate) fn machine(&mut self, number: u8) -> String {
        let netns = self.add_netns(&format!("h{number}"));
        let wire = &self.namespaces[0];
        let plug = [
            format!("link add p{number} type veth peer name eth0 netns {netns}"),
            format!("link set p{number} master wire up"),
        ];
        ip(wire, &plug);
        let here = [
            "link set lo up".to_owned(),
            format!("addr add 192.168.77.{number}/24 dev eth0"),
            "link set eth0 up".to_owned(),
        ];
        ip(&netns, &here);
        netns
    }

    /// Adds a machine with a driver and a fake engine.
    pub(crate) fn host(&mut self, number: u8) -> Host {
        let netns = self.machine(number);
        self.host_at(netns, number, None)
    }

    /// Starts a driver and a fake engine on an existing machine, optionally as a cluster member.
    pub(crate) fn host_at(&self, netns: String, number: u8, member: Option<Member>) -> Host {
        let engine = Arc::new(Mutex::new(BTreeSet::new()));
        let socket = self.dir.path().join(format!("engine{number}"));
        serve_engine(UnixListener::bind(&socket).unwrap(), Arc::clone(&engine));
        let (configs, _) = watch::channel(Arc::default());
        let (_, status) = watch::channel(DriverStatus::default());
        let address = IpAddr::from([192, 168, 77, number]);
        let mut host =
            Host { netns, address, configs, status, member, engine, socket, driver: None };
        host.start();
        host
    }

    /// Creates a network's bridge, as the engine would.
    pub(crate) fn bridge(&self, host: &Host, bridge: &str, gateway: Ipv4Addr) {
        let netns = &host.netns;
        let bridged = [
            format!("link add {bridge} type bridge"),
            format!("addr add {gateway}/16 dev {bridge}"),
            format!("link set {bridge} up"),
        ];
        ip(netns, &bridged);
        host.engine.lock().unwrap().insert(bridge.to_owned());
    }

    /// Adds a container to a bridge. It responds to each connection with its name and the client's address.
    pub(crate) fn container(
        &mut self,
        host: &Host,
        name: &str,
        bridge: &str,
        address: Ipv4Addr,
        gateway: Ipv4Addr,
        mtu: u32,
    ) -> String {
        let netns = self.add_netns(name);
        let outside = &host.netns;
        let plug = [
            format!("link add v{name} type veth peer name eth0 netns {netns}"),
            format!("link set v{name} master {bridge} up"),
        ];
        ip(outside, &plug);
        let here = [
            "link set lo up".to_owned(),
            format!("addr add {address}/16 dev eth0"),
            format!("link set eth0 mtu {mtu} up"),
            format!("route add default via {gateway}"),
        ];
        ip(&netns, &here);
        let name = name.to_owned();
        let listener =
            inside(&netns, || TcpListener::bind(("0.0.0.0", PORT)).unwrap()).join().unwrap();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let mut stream = stream;
                if let Ok(client_address) = stream.peer_addr() {
                    let _ = write!(stream, "{name} {}", client_address.ip());
                }
            }
        });
        netns
    }
}

/// Diagnostics printed for every namespace when a test fails. A fault that outlasted the timeout is still visible then.
const DIAGNOSTICS: &str = "exec 2>&1; set -x; ip -s -d link; ip -4 -o addr; ip neigh; ip -4 route show table all; \
                      bridge fdb | grep -v ^33:33; nstat -a | grep -v '^I[a-z]*6'; nft list ruleset";

impl Drop for Sandbox {
    #[allow(clippy::print_stderr, reason = "shown in the output of the failed test")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            for netns in &self.namespaces {
                let args = ["netns", "exec", netns, "sh", "-c", DIAGNOSTICS];
                if let Ok(output) = Command::new("ip").args(args).output() {
                    eprintln!("== {netns}\n{}", String::from_utf8_lossy(&output.stdout));
                }
            }
        }
        for netns in &self.namespaces {
            let _ = command(&format!("ip netns del {netns}"));
        }
    }
}

impl Host {
    /// Starts a driver. Any previous driver must have been stopped.
    pub(crate) fn start(&mut self) {
        let mut options = DriverOptions {
            address: self.address,
            port: TUNNEL_PORT,
            engine: DockerClient::new(&self.socket),
            me: self.member.as_ref().map_or(NodeId(1), |member| member.key.id()),
            gossip: None,
            wireguard: Err(String::new()),
        };
        let stop = CancellationToken::new();
        let (status_tx, status) = watch::channel(DriverStatus::default());
        self.status = status;
        let (configs, stopped) = (self.configs.subscribe(), stop.clone());
        let member = self.member.clone();
        let running = inside(&self.netns, move || {
            on_this_thread(async move {
                if let Some(member) = member {
                    options.gossip = Some(member.join(options.address).await);
                    options.wireguard = member.wireguard;
                } else {
                    options.wireguard = try_wireguard(options.me).await;
                }
                let gossip = options.gossip.clone();
                drive(options, configs, status_tx, stopped).await;
                if let Some(gossip) = gossip {
                    gossip.shutdown(Duration::from_secs(1)).await;
                }
            });
        });
        self.driver = Some((stop, running));
    }

    pub(crate) fn stop(&mut self) {
        if let Some((stop, running)) = self.driver.take() {
            stop.cancel();
            running.join().unwrap();
        }
    }

    pub(crate) fn set_config(&self, config: DesiredNetworkConfig) {
        self.configs.send_replace(Arc::new(config));
    }

    pub(crate) fn clear(&self) {
        inside(&self.netns, || on_this_thread(clear())).join().unwrap().unwrap();
    }

    /// Runs a command on this host.
    pub(crate) fn run(&self, line: &str) -> String {
        run(&format!("ip netns exec {} {line}", self.netns))
    }
}

impl Drop for Host {
    #[allow(clippy::print_stderr, reason = "shown in the output of the failed test")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            let ended = self.driver.as_ref().is_none_or(|(_, running)| running.is_finished());
            eprintln!("== driver of {}: ended: {ended}, {:?}", self.netns, *self.status.borrow());
        }
        if let Some((stop, _)) = &self.driver {
            stop.cancel();
        }
    }
}

pub(crate) fn on_this_thread<T>(work: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(work)
}

fn serve_engine(listener: UnixListener, bridges: Arc<Mutex<BTreeSet<String>>>) {
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut stream = stream;
            let mut request = Vec::new();
            let mut byte = [0];
            while !request.ends_with(b"\r\n\r\n") && stream.read(&mut byte).is_ok_and(|n| n == 1) {
                request.push(byte[0]);
            }
            let networks: Vec<serde_json::Value> = bridges
                .lock()
                .unwrap()
                .iter()
                .map(
                    |name| serde_json::json!({"Options": {"com.docker.network.bridge.name": name}}),
                )
                .collect();
            let body = serde_json::Value::from(networks).to_string();
            let _ = write!(
                stream,
                "HTTP/1.1 200 OK\r\nContent-Length: {}\r\nConnection: close\r\n\r\n{body}",
                body.len()
            );
        }
    });
}
