//! Forwards queries for external names to the resolvers of the container's service (`--dns`), or else to the host's.
//!
//! Resolvers are queried in the configured order, and the first definitive answer wins. Operators list an internal
//! server before a public one, which would deny that internal names exist. The next resolver is tried after a timeout
//! or failure, and an unresponsive resolver is tried last for a while.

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
use shoal_system::lock::locked;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use super::handler::LookupResult;

/// Maximum number of concurrent upstream queries of each namespace, and of all other containers together. Further
/// queries get SERVFAIL.
const MAX_CONCURRENT: usize = 256;

/// Maximum number of cached per-service resolver lists. The cache is cleared when it is full.
const MAX_CACHED: usize = 64;

/// Total timeout for all resolvers of a list. Containers try their next name server after 5 s.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(4);
/// How long an unresponsive resolver is tried last.
const DEMOTION_PERIOD: Duration = Duration::from_secs(30);

/// Forwards queries to the resolvers in `/etc/resolv.conf`, and reloads the file when it changes.
pub struct Upstream {
    path: PathBuf,
    port: u16,
    /// By namespace, so that one team's slow queries do not fail those of another.
    permits: Mutex<BTreeMap<Option<String>, Arc<Semaphore>>>,
    known: Mutex<Option<HostResolvers>>,
    named: Mutex<BTreeMap<Vec<IpAddr>, Arc<Servers>>>,
}

/// Resolvers in query order.
struct Servers {
    all: Vec<Server>,
    /// Timeout per resolver.
    per_server_timeout: Duration,
}

struct Server {
    resolver: TokioResolver,
    /// The resolver is tried last until this time.
    demoted_until: Mutex<Option<Instant>>,
}

impl Server {
    fn is_demoted(&self) -> bool {
        // The value is always consistent, so poisoning is harmless.
        let silent = locked(&self.demoted_until);
        silent.is_some_and(|until| until > Instant::now())
    }

    fn record(&self, answered: bool) {
        let until = (!answered).then(|| Instant::now() + DEMOTION_PERIOD);
        *locked(&self.demoted_until) = until;
    }
}

impl Servers {
    async fn resolve(&self, name: &Name, kind: RecordType) -> LookupResult {
        let (silent, others): (Vec<&Server>, Vec<&Server>) =
            self.all.iter().partition(|server| server.is_demoted());
        for server in others.into_iter().chain(silent) {
            let lookup =
                timeout(self.per_server_timeout, server.resolver.lookup(name.clone(), kind)).await;
            let answer = lookup.unwrap_or(Err(NetError::Timeout));
            server.record(matches!(&answer, Ok(_) | Err(NetError::Dns(_))));
            match answer {
                Ok(found) => {
                    return LookupResult::non_authoritative(
                        ResponseCode::NoError,
                        found.answers().to_vec(),
                    );
                }
                Err(NetError::Dns(DnsError::NoRecordsFound(none))) => {
                    return LookupResult::non_authoritative(none.response_code, Vec::new());
                }
                Err(error) => {
                    tracing::debug!(%error, "a resolver did not respond to a container's query")
                }
            }
        }
        LookupResult::non_authoritative(ResponseCode::ServFail, Vec::new())
    }
}

/// The host's resolvers, cached by the file's modification time.
struct HostResolvers {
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
    /// Reads resolvers from a file in `resolv.conf` format. The format has no ports, so all resolvers use `port`.
    #[must_use]
    pub fn from_file(path: PathBuf, port: u16) -> Self {
        let permits = Mutex::default();
        Self { path, port, permits, known: Mutex::new(None), named: Mutex::default() }
    }

    /// Queries the resolvers in `named`, or the host's resolvers if it is empty.
    pub(super) async fn resolve(
        &self,
        mut name: Name,
        kind: RecordType,
        named: &[IpAddr],
        namespace: Option<&str>,
    ) -> LookupResult {
        // Containers append their own search domains. The host's must not apply.
        name.set_fqdn(true);
        let Some(_permit) = self.try_acquire(namespace) else {
            return LookupResult::non_authoritative(ResponseCode::ServFail, Vec::new());
        };
        // Without resolvers, return SERVFAIL. After NXDOMAIN the client would not try its other server.
        let servers = if named.is_empty() { self.of_host() } else { self.named(named) };
        match servers {
            Some(servers) => servers.resolve(&name, kind).await,
            None => LookupResult::non_authoritative(ResponseCode::ServFail, Vec::new()),
        }
    }

    fn try_acquire(&self, namespace: Option<&str>) -> Option<OwnedSemaphorePermit> {
        let mut permits = locked(&self.permits);
        permits.retain(|_, semaphore| semaphore.available_permits() < MAX_CONCURRENT);
        let semaphore = permits
            .entry(namespace.map(str::to_owned))
            .or_insert_with(|| Arc::new(Semaphore::new(MAX_CONCURRENT)));
        Arc::clone(semaphore).try_acquire_owned().ok()
    }

    fn named(&self, servers: &[IpAddr]) -> Option<Arc<Servers>> {
        // The map is always consistent, so poisoning is harmless.
        let mut named = locked(&self.named);
        if let Some(known) = named.get(servers) {
            return Some(known.clone());
        }
        if named.len() >= MAX_CACHED {
            named.clear();
        }
        let name_servers =
            servers.iter().map(|server| NameServerConfig::udp_and_tcp(*server)).collect();
        let config = ResolverConfig::from_parts(None, Vec::new(), name_servers);
        let built = self.build(config, ResolverOpts::default());
        let built = built
            .inspect_err(|error| tracing::warn!(%error, ?servers, "cannot use these resolvers"))
            .ok()?;
        named.insert(servers.to_vec(), built.clone());
        Some(built)
    }

    fn of_host(&self) -> Option<Arc<Servers>> {
        let changed = std::fs::metadata(&self.path).and_then(|file| file.modified()).ok();
        // The value is always consistent, so poisoning is harmless.
        let mut known = locked(&self.known);
        match &*known {
            Some(known) if known.changed == changed => known.servers.clone(),
            _ => {
                let servers = self.read();
                *known = Some(HostResolvers { changed, servers: servers.clone() });
                servers
            }
        }
    }

    fn read(&self) -> Option<Arc<Servers>> {
        let failed = |error: &dyn std::fmt::Display| {
            tracing::warn!(
                file = %self.path.display(),
                %error,
                "containers can resolve only service names: cannot read the host's resolvers. Will \
                 retry when the file changes"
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

    /// Builds one resolver per server. A shared resolver would race the servers and use the fastest answer.
    fn build(
        &self,
        config: ResolverConfig,
        options: ResolverOpts,
    ) -> Result<Arc<Servers>, NetError> {
        let (_, _, servers) = config.into_parts();
        let share = TOTAL_TIMEOUT / u32::try_from(servers.len()).unwrap_or(u32::MAX).max(1);
        let per_server_timeout = options.timeout.min(share);
        let build_server = |mut server: NameServerConfig| {
            for connection in &mut server.connections {
                connection.port = self.port;
            }
            let config = ResolverConfig::from_parts(None, Vec::new(), vec![server]);
            let mut builder =
                TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
            *builder.options_mut() = options.clone();
            builder.options_mut().timeout = per_server_timeout;
            // The host's `/etc/hosts` does not apply to containers.
            builder.options_mut().use_hosts_file = ResolveHosts::Never;
            Ok(Server { resolver: builder.build()?, demoted_until: Mutex::default() })
        };
        let all = servers.into_iter().map(build_server).collect::<Result<Vec<_>, NetError>>()?;
        Ok(Arc::new(Servers { all, per_server_timeout }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_namespace_exhausts_only_its_own_queries() {
        let upstream = Upstream::from_file("/nonexistent".into(), 0);
        let attempts = (0..=MAX_CONCURRENT).filter_map(|_| upstream.try_acquire(Some("shop")));
        let held = Vec::from_iter(attempts);
        assert_eq!(held.len(), MAX_CONCURRENT);
        assert!(
            upstream.try_acquire(Some("bank")).is_some() && upstream.try_acquire(None).is_some()
        );
    }
}
