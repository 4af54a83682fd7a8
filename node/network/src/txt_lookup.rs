//! The DNS queries of an ACME DNS-01 challenge: where its TXT record belongs, and whether it has propagated.
//!
//! Recursive resolvers are used to follow CNAMEs and to find the zone's authoritative servers. The record itself is looked
//! up at those servers, because a resolver would cache its absence.
//!
//! Only the authoritative servers that this host reaches must have the record. If it reaches none, it asks its
//! resolvers.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all, select_ok};
use hickory_resolver::proto::op::{Message, Query, ResponseCode};
use hickory_resolver::proto::rr::{Name, RData, RecordType};
use shoal_model::io::certificates::TxtRecord;
use shoal_model::spec::routes::domains::base_domain;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

const PORT: u16 = 53;
/// Timeout of a query over UDP, and again over TCP.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_CNAMES: usize = 8;
/// Limits the name servers of a zone, and the addresses of each.
const MAX_SERVERS: usize = 13;

/// A DNS client without a cache. Its errors are messages for the operator.
#[derive(Debug)]
pub struct TxtLookup {
    /// Recursive resolvers, in the order in which they are tried.
    pub resolvers: Vec<SocketAddr>,
    /// The port of authoritative servers.
    pub port: u16,
}

impl TxtLookup {
    /// Uses the host's resolvers if `resolvers` is empty.
    pub fn new(resolvers: &[SocketAddr]) -> Result<Self, String> {
        let mut resolvers = resolvers.to_vec();
        if resolvers.is_empty() {
            let (config, _) = hickory_resolver::system_conf::read_system_conf()
                .map_err(|error| format!("cannot read the host's resolvers: {error}"))?;
            resolvers.extend(
                config.name_servers().iter().map(|server| SocketAddr::new(server.ip, PORT)),
            );
        }
        Ok(Self { resolvers, port: PORT })
    }

    /// Returns the fully qualified name at which the CA looks for the TXT record of a certificate's name.
    pub fn challenge_name<'a>(
        &'a self,
        certificate: &'a str,
    ) -> BoxFuture<'a, Result<String, String>> {
        Box::pin(async move {
            let domain = base_domain(certificate);
            let mut name = parse_name(&format!("_acme-challenge.{domain}."))?;
            let mut target = self.cname(&name).await?;
            // A wildcard CNAME answers for every unused name. It is no delegation, and the new record will override it.
            let unused = parse_name(&format!("_shoal-unused.{domain}."))?;
            if target.is_some() && target == self.cname(&unused).await? {
                target = None;
            }
            for _ in 0..=MAX_CNAMES {
                let Some(next) = target else { return hook_argument(&name) };
                target = self.cname(&next).await?;
                name = next;
            }
            Err(format!(
                "_acme-challenge.{domain} leads through more than {MAX_CNAMES} CNAME records"
            ))
        })
    }

    /// Whether a name has an address only through a wildcard record. Any record below the name ends that (RFC 4592, section
    /// 2.2.2), and the wildcard also answers for the names below it only while there is none.
    pub fn is_served_by_wildcard<'a>(
        &'a self,
        host: &'a str,
    ) -> BoxFuture<'a, Result<bool, String>> {
        Box::pin(async move {
            let Some((_, parent)) = host.split_once('.') else { return Ok(false) };
            Ok(self.has_wildcard_below(host).await? && self.has_wildcard_below(parent).await?)
        })
    }

    async fn has_wildcard_below(&self, domain: &str) -> Result<bool, String> {
        let unused = parse_name(&format!("_shoal-unused.{domain}."))?;
        for kind in [RecordType::A, RecordType::AAAA] {
            if answers(&self.resolve(&unused, kind).await?, &unused).next().is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Succeeds if every authoritative server that responds has the record. If none is found or responds, the
    /// resolvers decide.
    pub fn check<'a>(&'a self, record: &'a TxtRecord) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let name = parse_name(&record.name)?;
            let servers = self.name_servers(&name).await.unwrap_or_default();
            let queries =
                servers.iter().take(MAX_SERVERS).map(|server| self.ask_authority(server, &name));
            let mut responses = Vec::from_iter(join_all(queries).await.into_iter().flatten());
            if responses.is_empty() {
                responses
                    .push(("the resolver".to_owned(), self.resolve(&name, RecordType::TXT).await?));
            }
            let has_value = |data: &RData| matches!(data, RData::TXT(text) if text.txt_data.concat() == record.value.as_bytes());
            match responses.iter().find(|(_, response)| !answers(response, &name).any(has_value)) {
                Some((server, _)) => Err(format!("{server} does not have {record}")),
                None => Ok(()),
            }
        })
    }

    async fn cname(&self, name: &Name) -> Result<Option<Name>, String> {
        let response = self.resolve(name, RecordType::CNAME).await?;
        Ok(answers(&response, name).find_map(|data| match data {
            RData::CNAME(target) => Some(target.0.clone()),
            _ => None,
        }))
    }

    /// Returns the name servers of the closest zone that contains a name.
    async fn name_servers(&self, name: &Name) -> Result<Vec<Name>, String> {
        let (mut zone, mut servers) = (name.clone(), Vec::new());
        while servers.is_empty() && !zone.is_root() {
            let response = self.resolve(&zone, RecordType::NS).await?;
            servers.extend(answers(&response, &zone).filter_map(|data| match data {
                RData::NS(server) => Some(server.0.clone()),
                _ => None,
            }));
            zone = zone.base_name();
        }
        Ok(servers)
    }

    /// Returns a server's name and its authoritative response. Its addresses race, since IPv4 or IPv6 may be unreachable.
    async fn ask_authority(&self, server: &Name, name: &Name) -> Option<(String, Message)> {
        let lookups =
            join_all([RecordType::A, RecordType::AAAA].map(|kind| self.resolve(server, kind)))
                .await;
        let mut queries = Vec::new();
        for record in
            lookups.iter().flatten().flat_map(|response| &response.answers).take(MAX_SERVERS)
        {
            if let Some(ip) = record.data.ip_addr() {
                queries.push(Box::pin(exchange(
                    SocketAddr::new(ip, self.port),
                    query(name, RecordType::TXT),
                )));
            }
        }
        if queries.is_empty() {
            return None;
        }
        let (response, _) = select_ok(queries).await.ok()?;
        response.metadata.authoritative.then_some((format!("the name server {server}"), response))
    }

    async fn resolve(&self, name: &Name, kind: RecordType) -> Result<Message, String> {
        let mut failure = "there is no resolver".to_owned();
        for resolver in &self.resolvers {
            let mut request = query(name, kind);
            request.metadata.recursion_desired = true;
            match exchange(*resolver, request).await {
                Ok(response) => return Ok(response),
                Err(error) => failure = format!("resolver {resolver}: {error}"),
            }
        }
        Err(format!(
            "the {kind} lookup of {name} failed ({failure}; --acme-dns-resolvers selects others)"
        ))
    }
}

fn parse_name(text: &str) -> Result<Name, String> {
    Name::from_ascii(text).map_err(|error| format!("{text} is not a valid DNS name: {error}"))
}

/// Whoever controls a zone chooses the target of its CNAME, which may contain any byte. Hooks get only plain names.
fn hook_argument(name: &Name) -> Result<String, String> {
    let text = name.to_lowercase().to_ascii();
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if is_plain && !text.starts_with(['-', '.']) {
        Ok(text)
    } else {
        Err(format!("the CNAME target {text} is not a host name"))
    }
}

/// Returns the records of `name` itself, without those that a resolver has found behind a CNAME.
fn answers<'a>(response: &'a Message, name: &'a Name) -> impl Iterator<Item = &'a RData> {
    response.answers.iter().filter(move |record| record.name == *name).map(|record| &record.data)
}

fn query(name: &Name, kind: RecordType) -> Message {
    let mut message = Message::query();
    message.add_query(Query::query(name.clone(), kind));
    message
}

/// Sends a query over UDP, and over TCP if the response is lost or truncated.
async fn exchange(server: SocketAddr, request: Message) -> io::Result<Message> {
    let bytes = request.to_vec().map_err(io::Error::other)?;
    let response = match timeout(QUERY_TIMEOUT, exchange_udp(server, &bytes)).await {
        Ok(Ok(response)) if !response.metadata.truncation => response,
        _ => timeout(QUERY_TIMEOUT, exchange_tcp(server, &bytes)).await??,
    };
    match response.metadata.response_code {
        _ if response.metadata.id != request.metadata.id => {
            Err(io::Error::other("the response is for another query"))
        }
        ResponseCode::NoError | ResponseCode::NXDomain => Ok(response),
        code => Err(io::Error::other(code.to_string())),
    }
}

async fn exchange_udp(server: SocketAddr, request: &[u8]) -> io::Result<Message> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(request).await?;
    let mut response = Vec::with_capacity(4_096);
    socket.recv_buf(&mut response).await?;
    Message::from_vec(&response).map_err(io::Error::other)
}

async fn exchange_tcp(server: SocketAddr, request: &[u8]) -> io::Result<Message> {
    let length = u16::try_from(request.len()).map_err(io::Error::other)?;
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(&[length.to_be_bytes().as_slice(), request].concat()).await?;
    let mut response = vec![0; usize::from(stream.read_u16().await?)];
    stream.read_exact(&mut response).await?;
    Message::from_vec(&response).map_err(io::Error::other)
}
