//! Handles DNS queries from the containers of one network.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use hickory_server::net::runtime::Time;
use hickory_server::proto::op::{Edns, Header, HeaderCounts, Metadata, OpCode, ResponseCode};
use hickory_server::proto::rr::rdata::{A, CNAME, PTR, SRV};
use hickory_server::proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_server::server::{Request, RequestHandler, ResponseHandler, ResponseInfo};
use hickory_server::zone_handler::MessageResponseBuilder;
use membership::id::NetworkId;
use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::io::network::names;
use tokio::sync::watch;

use super::Upstream;

/// The TTL is zero because the replicas behind a name can change at any time.
const TTL_SECS: u32 = 0;
/// Ends a cycle of aliases.
const MAX_ALIASES: usize = 8;
/// Maximum EDNS UDP payload size. Larger datagrams may be fragmented (the value from DNS Flag Day 2020).
const MAX_UDP_PAYLOAD: u16 = 1232;

/// The DNS request handler for one network on this host.
pub(super) struct DnsHandler {
    network: NetworkId,
    configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
    upstream: Arc<Upstream>,
    query_count: AtomicU64,
}

impl DnsHandler {
    pub(super) fn new(
        network: NetworkId,
        configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
        upstream: Arc<Upstream>,
    ) -> Self {
        Self { network, configs, upstream, query_count: AtomicU64::new(0) }
    }

    /// Like [`Self::look_up`], and follows aliases.
    async fn resolve(&self, from: SocketAddr, mut name: Name, kind: RecordType) -> LookupResult {
        let IpAddr::V4(client) = from.ip().to_canonical() else { return LookupResult::refused() };
        let (config, mut aliases) = (self.configs.borrow().clone(), Vec::new());
        while aliases.len() < MAX_ALIASES
            && let Some(target) = names::alias_of(&config, self.network, client, &name.to_ascii())
            && let Ok(target) = Name::from_ascii(format!("{}.", target.trim_end_matches('.')))
        {
            let alias = std::mem::replace(&mut name, target.clone());
            aliases.push(Record::from_rdata(alias, TTL_SECS, RData::CNAME(CNAME(target))));
        }
        if kind == RecordType::CNAME && !aliases.is_empty() {
            return LookupResult::authoritative(aliases);
        }
        let mut found = self.look_up(from, &name, kind).await;
        found.records.splice(..0, aliases);
        found
    }

    async fn look_up(&self, from: SocketAddr, name: &Name, kind: RecordType) -> LookupResult {
        let IpAddr::V4(from) = from.ip().to_canonical() else { return LookupResult::refused() };
        let config = self.configs.borrow().clone();
        if !names::is_client(&config, self.network, from) {
            return LookupResult::refused();
        }
        let record = |data| Record::from_rdata(name.clone(), TTL_SECS, data);
        if kind == RecordType::PTR {
            let of = address_of(name);
            let known = of.and_then(|of| names::name_of(&config, self.network, from, of));
            if let Some(known) = known.and_then(|known| Name::from_ascii(known + ".").ok()) {
                return LookupResult::authoritative(vec![record(RData::PTR(PTR(known)))]);
            }
        } else {
            let turn = self.query_count.fetch_add(1, Ordering::Relaxed);
            let text = name.to_ascii();
            let services = (kind == RecordType::SRV)
                .then(|| names::service_records(&config, self.network, from, &text));
            if let Some(services) = services.flatten() {
                let all = services.into_iter().filter_map(|(target, port)| {
                    Some(record(RData::SRV(SRV::new(
                        0,
                        100,
                        port,
                        Name::from_ascii(target + ".").ok()?,
                    ))))
                });
                return LookupResult::authoritative(all.collect());
            }
            if let Some(known) = names::addresses(&config, self.network, from, &text, turn) {
                // Return an empty answer if the name exists but has no record of this type. NXDOMAIN for an IPv6 query
                // makes some libraries give up on IPv4 as well.
                let wants_ipv4 = matches!(kind, RecordType::A | RecordType::ANY);
                let answers =
                    known.into_iter().filter(|_| wants_ipv4).map(|one| record(RData::A(A(one))));
                return LookupResult::authoritative(answers.collect());
            }
        }
        if !names::may_forward(&config, self.network, from)
            || names::is_in_domain(&config, self.network, from, &name.to_ascii())
        {
            // After any other error, resolvers retry elsewhere or abandon their search list.
            return LookupResult::non_authoritative(ResponseCode::NXDomain, Vec::new());
        }
        let own = names::resolvers(&config, self.network, from);
        let service = names::service_at(&config, self.network, from);
        let namespace = service.and_then(|service| service.namespace.as_deref());
        self.upstream.resolve(name.clone(), kind, own, namespace).await
    }
}

/// The result of a lookup.
pub(super) struct LookupResult {
    pub(super) code: ResponseCode,
    /// The core knows the name.
    authoritative: bool,
    pub(super) records: Vec<Record>,
}

impl LookupResult {
    fn authoritative(records: Vec<Record>) -> Self {
        Self { code: ResponseCode::NoError, authoritative: true, records }
    }

    pub(super) fn non_authoritative(code: ResponseCode, records: Vec<Record>) -> Self {
        Self { code, authoritative: false, records }
    }

    fn refused() -> Self {
        Self::non_authoritative(ResponseCode::Refused, Vec::new())
    }
}

#[async_trait::async_trait]
impl RequestHandler for DnsHandler {
    async fn handle_request<R: ResponseHandler, T: Time>(
        &self,
        request: &Request,
        mut to: R,
    ) -> ResponseInfo {
        let found = match request.request_info() {
            Ok(_) if request.metadata.op_code != OpCode::Query => {
                LookupResult::non_authoritative(ResponseCode::NotImp, Vec::new())
            }
            Ok(info) if info.query.query_class() != DNSClass::IN => LookupResult::refused(),
            Ok(info) => {
                // Preserve the query's case, because some clients compare it exactly.
                let name = info.query.original().name().clone();
                self.resolve(request.src(), name, info.query.query_type()).await
            }
            Err(_) => LookupResult::non_authoritative(ResponseCode::FormErr, Vec::new()),
        };
        let mut metadata = Metadata::response_from_request(&request.metadata);
        metadata.response_code = found.code;
        // After an NXDOMAIN without this flag, Docker's resolver asks the container's second name server. That one would
        // give the same answer, or none if its host is down.
        metadata.authoritative = found.authoritative || found.code == ResponseCode::NXDomain;
        metadata.recursion_available = true;
        let mut edns = Edns::new();
        edns.set_max_payload(request.max_payload().clamp(512, MAX_UDP_PAYLOAD));
        let mut response = MessageResponseBuilder::from_message_request(request);
        if request.edns.is_some() {
            response.edns(&edns);
        }
        // An oversized response is truncated and flagged, and the client retries over TCP.
        let response = response.build(metadata, &found.records, [], [], []);
        match to.send_response(response).await {
            Ok(sent) => sent,
            Err(error) => {
                tracing::debug!(%error, "cannot send a DNS response");
                metadata.response_code = ResponseCode::ServFail;
                Header { metadata, counts: HeaderCounts::default() }.into()
            }
        }
    }
}

/// Parses a reverse lookup name: `4.3.2.1.in-addr.arpa.` is 1.2.3.4.
fn address_of(name: &Name) -> Option<Ipv4Addr> {
    let net = name.parse_arpa_name().ok()?;
    match net.addr() {
        IpAddr::V4(address) if net.prefix_len() == 32 => Some(address),
        _ => None,
    }
}
