//! A helper process that answers DNS queries while the node restarts or is upgraded.
//!
//! The node starts it in advance, and writes the network config to its standard input as lines of JSON. Both run the same binary,
//! so that format needs no version. The keeper does nothing until its input ends, as it does however the node exits. It then
//! serves the last config until another node has bound [`SERVING_MARKER`]. Their sockets share the port, so neither handover
//! leaves a gap, except for some milliseconds after a crash.

use std::collections::BTreeMap;
use std::io::{self, BufRead, Write};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::pin::pin;
use std::process::{ExitCode, Stdio};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use membership::id::NetworkId;
use shoal_model::io::network::config::{DesiredNetworkConfig, Network, StandaloneEndpoint};
use shoal_system::problems::Problems;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::{PORT, RETRY_INTERVAL, Upstream, serve};
use crate::driver::LOCK_NAME;

/// The argument with which the `shoal` binary runs [`keeper_main`].
pub const KEEPER: &str = "name-keeper";
/// The abstract socket name that a node holds while it serves DNS. It is released when the process exits.
const SERVING_MARKER: &str = "shoal-names";
/// The name that a node holds from its start. It may have to wait long for its engine before it serves.
const STARTED_MARKER: &str = "shoal-names-started";
/// The keeper's answers become outdated, and it must not outlast an uninstallation for long.
const MAX_LIFETIME: Duration = Duration::from_secs(600);
/// The same if containers have a second name server, whose answers are current.
const LIFETIME_WITH_PEERS: Duration = Duration::from_secs(60);
/// How long the keeper stays beside a node that binds no marker, and so may be unable to share the port.
const MAX_OVERLAP: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The shortest time between two configs, which can have megabytes.
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);
/// How long an exiting node waits for the keeper's sockets.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);
const COMPONENT: &str = "DNS keeper";

type Configs = watch::Receiver<Arc<DesiredNetworkConfig>>;
/// The parts of the config that the name server reads.
type Names = (BTreeMap<NetworkId, Network>, Vec<StandaloneEndpoint>);

/// Serves DNS until `stop` is cancelled, and then hands over to the keeper.
pub fn serve_with_keeper(
    configs: Configs,
    problems: Problems,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let _started = bind(STARTED_MARKER);
        let serving = serve(configs.clone(), PORT, Upstream::default(), problems.clone());
        // The server comes first, so that it has its sockets before the previous keeper is dismissed.
        tokio::select! {
            biased;
            () = serving.then(|()| std::future::pending()) => {}
            () = supervise(configs, &problems, &stop) => {}
        }
    })
}

/// Tells a keeper to exit, and waits until it has seen that. For a node that has left its cluster.
pub async fn dismiss_keeper() {
    let _marker = bind(SERVING_MARKER);
    sleep(POLL_INTERVAL * 5).await;
}

async fn supervise(mut configs: Configs, problems: &Problems, stop: &CancellationToken) {
    let has_networks =
        async { configs.wait_for(|config| !config.networks.is_empty()).await.is_ok() };
    if stop.run_until_cancelled(has_networks).await != Some(true) {
        return;
    }
    let mut marker = None;
    loop {
        let overdue = stop.cancelled().then(|()| sleep(HANDOVER_TIMEOUT));
        let error = tokio::select! {
            result = run_keeper(&mut configs, &mut marker, problems, stop) => match result {
                Ok(()) => return,
                Err(error) => error,
            },
            () = overdue => io::ErrorKind::TimedOut.into(),
        };
        let text = format!(
            "this host cannot resolve names while its shoal restarts, because the process {KEEPER} has failed: {error}"
        );
        if stop.is_cancelled() {
            return warn!("{text}");
        }
        problems.set(COMPONENT, [format!("{text}; retrying")]);
        marker = marker.or_else(|| bind(SERVING_MARKER));
        stop.run_until_cancelled(sleep(RETRY_INTERVAL)).await;
    }
}

/// Starts a keeper and keeps it up to date. Returns once it has taken over.
async fn run_keeper(
    configs: &mut Configs,
    marker: &mut Option<UnixDatagram>,
    problems: &Problems,
    stop: &CancellationToken,
) -> io::Result<()> {
    let mut keeper = spawn_keeper()?;
    let pipes = keeper.stdin.take().zip(keeper.stdout.take());
    let (mut input, mut output) = pipes.ok_or(io::ErrorKind::BrokenPipe)?;
    loop {
        let is_last = stop.is_cancelled();
        let config = Arc::clone(&configs.borrow_and_update());
        let mut line = serde_json::to_vec(&(&config.networks, &config.standalone))?;
        line.push(b'\n');
        input.write_all(&line).await?;
        if is_last {
            break;
        }
        *marker = marker.take().or_else(|| bind(SERVING_MARKER));
        problems.set(COMPONENT, []);
        let changed = sleep(UPDATE_INTERVAL).then(|()| configs.changed());
        tokio::select! {
            status = keeper.wait() => return Err(io::Error::other(status?.to_string())),
            Ok(()) = changed => {}
            () = stop.cancelled() => {}
        }
    }
    *marker = None;
    drop(input);
    output.read_u8().await.map(drop)
}

fn spawn_keeper() -> io::Result<Child> {
    // This is the running binary, even after an upgrade has replaced its file.
    let mut command = Command::new("/proc/self/exe");
    command.arg(KEEPER).env_clear().current_dir("/");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    // A Ctrl-C for the node must not reach it.
    command.process_group(0).spawn()
}

/// Fails if another node on this host holds the name, which dismisses a keeper just as well.
fn bind(name: &str) -> Option<UnixDatagram> {
    UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name).ok()?).ok()
}

fn is_bound(name: &str) -> bool {
    let connect = || UnixDatagram::unbound()?.connect_addr(&SocketAddr::from_abstract_name(name)?);
    connect().is_ok()
}

/// The main function of the keeper's process.
pub fn keeper_main() -> ExitCode {
    let Some((networks, standalone)) = read_last_names(io::stdin().lock()) else {
        return ExitCode::FAILURE;
    };
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
        return ExitCode::FAILURE;
    };
    let config = DesiredNetworkConfig { networks, standalone, ..DesiredNetworkConfig::default() };
    runtime.block_on(stand_in(config));
    ExitCode::SUCCESS
}

/// Reads to the end of the input. A node that was killed may have left its last line incomplete.
fn read_last_names(mut input: impl BufRead) -> Option<Names> {
    let (mut last, mut line) = (Vec::new(), Vec::new());
    while input.read_until(b'\n', &mut line).is_ok() && line.ends_with(b"\n") {
        last = std::mem::take(&mut line);
    }
    serde_json::from_slice(&last).ok()
}

async fn stand_in(config: DesiredNetworkConfig) {
    let lifetime = if config.networks.is_empty() {
        Duration::ZERO
    } else if config.networks.values().all(|network| !network.peers.is_empty()) {
        LIFETIME_WITH_PEERS
    } else {
        MAX_LIFETIME
    };
    let (_sender, configs) = watch::channel(Arc::new(config));
    let serving = serve(configs, PORT, Upstream::default(), Problems::default());
    let dismissed = pin!(async {
        // This fails if the node was killed.
        let _ = io::stdout().write_all(b"\n");
        // A dying node may close the pipe before its marker.
        sleep(POLL_INTERVAL).await;
        let mut alone_at = Instant::now();
        while !is_bound(SERVING_MARKER) && alone_at.elapsed() < MAX_OVERLAP {
            if !is_bound(LOCK_NAME) || is_bound(STARTED_MARKER) {
                alone_at = Instant::now();
            }
            sleep(POLL_INTERVAL).await;
        }
    });
    // The server comes first, so that it has its sockets when the node is told.
    tokio::select! {
        biased;
        () = serving => {}
        _ = timeout(lifetime, dismissed) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_complete_line_counts() {
        let container = |name: &str| StandaloneEndpoint {
            network: NetworkId(u128::MAX),
            address: [10, 0, 0, 2].into(),
            names: vec![name.to_owned()],
            local_addresses: Vec::new(),
            dns_servers: Vec::new(),
        };
        let names = |name| -> Names { (BTreeMap::new(), vec![container(name)]) };
        let [old, new] = ["old", "new"].map(|name| serde_json::to_string(&names(name)).unwrap());
        let read = |input: String| read_last_names(input.as_bytes());
        assert_eq!(read(format!("{old}\n{new}\n")), Some(names("new")));
        assert_eq!(read(format!("{old}\n{}", &new[..20])), Some(names("old")));
        assert_eq!(read(String::new()), None);
    }
}
