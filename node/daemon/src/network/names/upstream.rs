//! Who is asked for names that no network here knows: the resolvers that a container's service names (`--dns`), or else
//! the host's own.
//!
//! They are asked in the order in which they are written, and the first that knows whether there is such a name has the last
//! word: people write an internal server before a public one, which would say that there is no internal name. The next
//! is asked when one does not answer or cannot say, and who did not answer is asked last for a while.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use hickory_resolver::TokioResolver;
use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig, ResolverOpts};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::{DnsError, NetError};
use hickory_server::proto::op::ResponseCode;
use hickory_server::proto::rr::{Name, RecordType};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use super::answer::Found;

/// Queries that wait for the host's resolvers at the same time; what comes beyond is told to try again.
const AT_ONCE: usize = 256;

/// Lists of resolvers that services name and that are kept ready; with more, all are made anew when they are asked.
const KEPT: usize = 64;

/// How long all of a list may take together: containers ask elsewhere after 5 s.
const PATIENCE: Duration = Duration::from_secs(4);
/// A resolver that did not answer is asked after the others for so long.
const SILENT_FOR: Duration = Duration::from_secs(30);

/// Asks who the host asks, by `/etc/resolv.conf`, which is read anew when it has changed.
pub struct Upstream {
    path: PathBuf,
    port: u16,
    free: Semaphore,
    known: Mutex<Option<Known>>,
    named: Mutex<BTreeMap<Vec<IpAddr>, Arc<Servers>>>,
}

/// Resolvers in the order in which they are asked.
struct Servers {
    all: Vec<Server>,
    /// How long each may take.
    patience: Duration,
}

struct Server {
    resolver: TokioResolver,
    /// Until when it comes last.
    silent: Mutex<Option<Instant>>,
}

impl Server {
    fn is_silent(&self) -> bool {
        // Whoever held the lock left a whole value behind.
        let silent = self.silent.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        silent.is_some_and(|until| until > Instant::now())
    }

    fn record(&self, answered: bool) {
        let until = (!answered).then(|| Instant::now() + SILENT_FOR);
        *self.silent.lock().unwrap_or_else(|poisoned| poisoned.into_inner()) = until;
    }
}

impl Servers {
    async fn ask(&self, name: &Name, kind: RecordType) -> Found {
        let (silent, others): (Vec<&Server>, Vec<&Server>) =
            self.all.iter().partition(|server| server.is_silent());
        for server in others.into_iter().chain(silent) {
            let asked = timeout(self.patience, server.resolver.lookup(name.clone(), kind)).await;
            let answer = asked.unwrap_or(Err(NetError::Timeout));
            server.record(matches!(&answer, Ok(_) | Err(NetError::Dns(_))));
            match answer {
                Ok(found) => {
                    return Found::elsewhere(ResponseCode::NoError, found.answers().to_vec());
                }
                Err(NetError::Dns(DnsError::NoRecordsFound(none))) => {
                    return Found::elsewhere(none.response_code, Vec::new());
                }
                Err(error) => {
                    tracing::debug!(%error, "a resolver did not answer a container's query")
                }
            }
        }
        Found::elsewhere(ResponseCode::ServFail, Vec::new())
    }
}

/// The resolvers as the file named them when it was last changed.
struct Known {
    changed: Option<SystemTime>,
    servers: Option<Arc<Servers>>,
}

impl std::fmt::Debug for Upstream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Upstream").field("path", &self.path).finish_non_exhaustive()
    }
}

impl Default for Upstream {
    fn default() -> Self {
        Self::from_file("/etc/resolv.conf".into(), super::PORT)
    }
}

impl Upstream {
    /// `path` names a file in the form of `/etc/resolv.conf`, which cannot tell a port: `port` is that of all.
    #[must_use]
    pub fn from_file(path: PathBuf, port: u16) -> Self {
        let free = Semaphore::new(AT_ONCE);
        Self { path, port, free, known: Mutex::new(None), named: Mutex::default() }
    }

    /// Asks `named`, or the host's resolvers where nobody is named.
    pub(super) async fn ask(&self, mut name: Name, kind: RecordType, named: &[IpAddr]) -> Found {
        // Containers add their own search domains; the host's are none of their business.
        name.set_fqdn(true);
        let Ok(_place) = self.free.try_acquire() else {
            return Found::elsewhere(ResponseCode::ServFail, Vec::new());
        };
        // Without resolvers nobody can know: not "no such name", after which a client would not ask its other server.
        let servers = if named.is_empty() { self.of_host() } else { self.named(named) };
        match servers {
            Some(servers) => servers.ask(&name, kind).await,
            None => Found::elsewhere(ResponseCode::ServFail, Vec::new()),
        }
    }

    fn named(&self, servers: &[IpAddr]) -> Option<Arc<Servers>> {
        // Whoever held the lock left a whole map behind.
        let mut named = self.named.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        if let Some(known) = named.get(servers) {
            return Some(known.clone());
        }
        if named.len() >= KEPT {
            named.clear();
        }
        let ways = servers.iter().map(|server| NameServerConfig::udp_and_tcp(*server)).collect();
        let config = ResolverConfig::from_parts(None, Vec::new(), ways);
        let made = self.build(config, ResolverOpts::default());
        let made = made
            .inspect_err(
                |error| tracing::warn!(%error, ?servers, "these resolvers cannot be asked"),
            )
            .ok()?;
        named.insert(servers.to_vec(), made.clone());
        Some(made)
    }

    fn of_host(&self) -> Option<Arc<Servers>> {
        let changed = std::fs::metadata(&self.path).and_then(|file| file.modified()).ok();
        // Whoever held the lock left a whole value behind, or none.
        let mut known = self.known.lock().unwrap_or_else(|poisoned| poisoned.into_inner());
        match &*known {
            Some(known) if known.changed == changed => known.servers.clone(),
            _ => {
                let servers = self.read();
                *known = Some(Known { changed, servers: servers.clone() });
                servers
            }
        }
    }

    fn read(&self) -> Option<Arc<Servers>> {
        let failed = |error: &dyn std::fmt::Display| {
            tracing::warn!(
                file = %self.path.display(),
                %error,
                "containers can resolve names of services only: the host's resolvers could not be read. It is tried \
                 again when the file has changed"
            );
        };
        let text = std::fs::read(&self.path).map_err(|error| failed(&error)).ok()?;
        let (config, options) = hickory_resolver::system_conf::parse_resolv_conf(text)
            .map_err(|error| failed(&error))
            .ok()?;
        if config.name_servers().is_empty() {
            return None;
        }
        self.build(config, options).map_err(|error| failed(&error)).ok()
    }

    /// One resolver for each server: asked together, the quickest would have the last word.
    fn build(
        &self,
        config: ResolverConfig,
        options: ResolverOpts,
    ) -> Result<Arc<Servers>, NetError> {
        let (_, _, servers) = config.into_parts();
        let share = PATIENCE / u32::try_from(servers.len()).unwrap_or(u32::MAX).max(1);
        let patience = options.timeout.min(share);
        let one = |mut server: NameServerConfig| {
            for connection in &mut server.connections {
                connection.port = self.port;
            }
            let config = ResolverConfig::from_parts(None, Vec::new(), vec![server]);
            let mut builder =
                TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
            *builder.options_mut() = options.clone();
            builder.options_mut().timeout = patience;
            // The host's own names for itself and its neighbours are not the containers'.
            builder.options_mut().use_hosts_file = ResolveHosts::Never;
            Ok(Server { resolver: builder.build()?, silent: Mutex::default() })
        };
        let all = servers.into_iter().map(one).collect::<Result<Vec<_>, NetError>>()?;
        Ok(Arc::new(Servers { all, patience }))
    }
}
