//! Access to the kernel's nftables rules.
//!
//! `nft` loads and lists them. It fetches every map of a table even to list one chain, so the small queries use netlink
//! (linux/netfilter/nf_tables.h).

use std::time::Duration;

use futures_util::future::try_join_all;
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, SocketAddr, TokioSocket};
use shoal_core::network::kernel::rules::{FAMILIES, TABLE};

use super::NetworkError;
use super::nfnetlink::{
    DONE, DUMP, ERROR, FAMILY, HEADER, HEADERS, REQUEST, attribute, attributes, message, messages,
};
use super::tool::run;

const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Request types.
const GET_RULE: u16 = (10 << 8) | 7;
const GET_GENERATION: u16 = (10 << 8) | 16;

/// Attributes.
const GENERATION_ID: u16 = 1;
const RULE_TABLE: u16 = 1;
const RULE_CHAIN: u16 = 2;
const RULE_EXPRESSIONS: u16 = 4;
const EXPRESSION_NAME: u16 = 1;
const EXPRESSION_DATA: u16 = 2;
const COUNTER_PACKETS: u16 = 2;

/// A number that the kernel raises with every transaction on any table of the network namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Generation(pub(super) u32);

pub(super) trait Ruleset {
    /// Runs a script as one transaction.
    async fn load(&mut self, script: &str) -> Result<(), NetworkError>;

    /// Lists shoal's tables.
    async fn list(&mut self) -> Result<String, NetworkError>;

    /// `None` if the query fails.
    async fn read_generation(&mut self) -> Option<Generation>;

    /// The packet count of the first rule in a chain of shoal's IPv4 table. `None` if the query fails.
    async fn read_counter(&mut self, chain: &str) -> Option<u64>;
}

#[derive(Debug, Default)]
pub(super) struct KernelRuleset;

impl Ruleset for KernelRuleset {
    async fn load(&mut self, script: &str) -> Result<(), NetworkError> {
        run("nft", &["-f", "-"], Some(script)).await.map(drop)
    }

    async fn list(&mut self) -> Result<String, NetworkError> {
        Ok(try_join_all(FAMILIES.map(list_table)).await?.concat())
    }

    async fn read_generation(&mut self) -> Option<Generation> {
        let reply = query(&message(GET_GENERATION, REQUEST, &[])).await?;
        Some(Generation(u32::from_be_bytes(*find(&reply, GENERATION_ID)?.first_chunk()?)))
    }

    async fn read_counter(&mut self, chain: &str) -> Option<u64> {
        let filter = [(RULE_TABLE, TABLE), (RULE_CHAIN, chain)]
            .map(|(kind, name)| attribute(kind, format!("{name}\0").as_bytes()));
        let rule = query(&message(GET_RULE, REQUEST | DUMP, &filter.concat())).await?;
        let (_, counter, _) = attributes(find(&rule, RULE_EXPRESSIONS)?)
            .find(|(_, expression, _)| find(expression, EXPRESSION_NAME) == Some(b"counter\0"))?;
        let packets = find(find(counter, EXPRESSION_DATA)?, COUNTER_PACKETS)?;
        Some(u64::from_be_bytes(*packets.first_chunk()?))
    }
}

async fn list_table(family: &str) -> Result<String, NetworkError> {
    run("nft", &["-n", "list", "table", family, TABLE], None).await
}

/// Returns the attributes of the first reply.
async fn query(request: &[u8]) -> Option<Vec<u8>> {
    let socket = TokioSocket::new(FAMILY).ok()?;
    socket.send_to(request, &SocketAddr::new(0, 0)).await.ok()?;
    let (bytes, _) =
        tokio::time::timeout(QUERY_TIMEOUT, socket.recv_from_full()).await.ok()?.ok()?;
    let (_, body) = messages(&bytes).next().filter(|(kind, _)| ![DONE, ERROR].contains(kind))?;
    body.get(HEADERS - HEADER..).map(Vec::from)
}

fn find(bytes: &[u8], wanted: u16) -> Option<&[u8]> {
    attributes(bytes).find(|(kind, ..)| *kind == wanted).map(|(_, value, _)| value)
}
