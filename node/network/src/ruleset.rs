//! Access to the kernel's nftables rules. `nft` loads them, and netlink (linux/netfilter/nf_tables.h) reports their changes
//! and counters.

use std::io::{self, ErrorKind};
use std::time::Duration;

use nix::libc::{
    ENOBUFS, MSG_DONTWAIT, NFNLGRP_NFTABLES, NFPROTO_BRIDGE, NFPROTO_IPV4, NFPROTO_IPV6,
};
use nix::sys::socket::{setsockopt, sockopt};
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, Socket, SocketAddr, TokioSocket};
use shoal_packet_rules::rules::TABLE;
use tokio::time::timeout;

use super::NetworkError;
use super::nfnetlink::{
    DATAGRAM_BYTES, DONE, DUMP, ERROR, FAMILY, HEADER, HEADERS, REQUEST, attribute, attributes,
    find, message, messages, read_status,
};
use super::tool::run;

const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// The limit for unread notifications, which include those of other programs' tables, such as large blocklists.
const MAX_QUEUED_BYTES: usize = 32 << 20;

/// Message types.
const GET_RULE: u16 = (10 << 8) | 7;
const NEW_GENERATION: u16 = (10 << 8) | 15;
const GET_GENERATION: u16 = (10 << 8) | 16;

/// Attributes. The first is the same for all kinds of objects.
const TABLE_NAME: u16 = 1;
const GENERATION_ID: u16 = 1;
const RULE_CHAIN: u16 = 2;
const RULE_EXPRESSIONS: u16 = 4;
const EXPRESSION_NAME: u16 = 1;
const EXPRESSION_DATA: u16 = 2;
const COUNTER_PACKETS: u16 = 2;

pub(super) trait Ruleset {
    /// Runs a script as one transaction.
    async fn load(&mut self, script: &str) -> Result<(), NetworkError>;

    /// The number of transactions on shoal's tables since the last call. `None` if notifications were lost.
    fn take_transactions(&mut self) -> Result<Option<usize>, NetworkError>;

    /// The packet counts by chain, for one chain of shoal's IPv4 table or for all.
    async fn read_counters(&mut self, chain: Option<&str>) -> io::Result<Vec<(String, u64)>>;
}

#[derive(Debug, Default)]
pub(super) struct KernelRuleset {
    /// The kernel queues notifications before `nft` exits. An async socket might not be marked as readable by then.
    notifications: Option<Socket>,
    /// The generation before the notifications were last read.
    generation: u32,
}

impl Ruleset for KernelRuleset {
    async fn load(&mut self, script: &str) -> Result<(), NetworkError> {
        run("nft", &["-f", "-"], Some(script)).await.map(drop)
    }

    fn take_transactions(&mut self) -> Result<Option<usize>, NetworkError> {
        self.read_notifications().map_err(NetworkError::Netlink)
    }

    async fn read_counters(&mut self, chain: Option<&str>) -> io::Result<Vec<(String, u64)>> {
        let names = [(TABLE_NAME, TABLE)].into_iter().chain(chain.map(|name| (RULE_CHAIN, name)));
        let filter = names.flat_map(|(kind, name)| attribute(kind, format!("{name}\0").as_bytes()));
        let request = message(GET_RULE, REQUEST | DUMP, &Vec::from_iter(filter));
        let socket = TokioSocket::new(FAMILY)?;
        socket.send_to(&request, &SocketAddr::new(0, 0)).await?;
        let (mut counters, mut datagram) = (Vec::new(), Vec::with_capacity(DATAGRAM_BYTES));
        loop {
            datagram.clear();
            timeout(REPLY_TIMEOUT, socket.recv(&mut datagram)).await??;
            for (kind, body) in messages(&datagram) {
                if ![DONE, ERROR].contains(&kind) {
                    counters.extend(parse_counter(attributes_of(body)));
                    continue;
                }
                return read_status(body).map(|()| counters);
            }
        }
    }
}

impl KernelRuleset {
    fn read_notifications(&mut self) -> io::Result<Option<usize>> {
        let socket = match &mut self.notifications {
            Some(socket) => socket,
            none => none.insert(subscribe()?),
        };
        let since = std::mem::replace(&mut self.generation, read_generation()?);
        let (count, is_complete) = count_transactions(socket)?;
        // A large load of shoal's own may overflow the queue. That hides nothing if there was no other transaction.
        let is_exact = is_complete || read_generation()?.wrapping_sub(since) as usize == count;
        Ok(is_exact.then_some(count))
    }
}

/// Returns the number that the kernel raises with each transaction on any table. It replies within the call that asks.
fn read_generation() -> io::Result<u32> {
    let (socket, mut reply) = (Socket::new(FAMILY)?, Vec::with_capacity(DATAGRAM_BYTES));
    socket.send_to(&message(GET_GENERATION, REQUEST, &[]), &SocketAddr::new(0, 0), 0)?;
    socket.recv(&mut reply, MSG_DONTWAIT)?;
    let reply = messages(&reply).find(|(kind, _)| *kind == NEW_GENERATION);
    let id = reply.and_then(|(_, body)| find(attributes_of(body), GENERATION_ID)?.first_chunk());
    id.copied().map(u32::from_be_bytes).ok_or_else(|| io::Error::other("nftables is not available"))
}

fn subscribe() -> io::Result<Socket> {
    let mut socket = Socket::new(FAMILY)?;
    // In a user namespace, the system's limit cannot be exceeded.
    setsockopt(&socket, sockopt::RcvBufForce, &MAX_QUEUED_BYTES)
        .or_else(|_| setsockopt(&socket, sockopt::RcvBuf, &MAX_QUEUED_BYTES))?;
    socket.bind_auto()?;
    socket.add_membership(NFNLGRP_NFTABLES.cast_unsigned())?;
    Ok(socket)
}

/// Reads all queued notifications, and also returns whether none was lost. Those of each transaction end with a new generation.
fn count_transactions(socket: &Socket) -> io::Result<(usize, bool)> {
    let (mut count, mut is_counted, mut is_complete) = (0, false, true);
    let mut datagram = Vec::with_capacity(DATAGRAM_BYTES);
    loop {
        datagram.clear();
        match socket.recv(&mut datagram, MSG_DONTWAIT) {
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                return Ok((count, is_complete));
            }
            Err(error) if error.raw_os_error() == Some(ENOBUFS) => is_complete = false,
            Err(error) => return Err(error),
        }
        for (kind, body) in messages(&datagram) {
            if kind == NEW_GENERATION {
                is_counted = false;
            } else if !is_counted && is_in_own_table(body) {
                (count, is_counted) = (count + 1, true);
            }
        }
    }
}

fn is_in_own_table(body: &[u8]) -> bool {
    let family = body.first().copied().map(i32::from);
    matches!(family, Some(NFPROTO_IPV4 | NFPROTO_IPV6 | NFPROTO_BRIDGE))
        && find_name(attributes_of(body), TABLE_NAME) == Some(TABLE)
}

fn parse_counter(rule: &[u8]) -> Option<(String, u64)> {
    let (_, counter, _) = attributes(find(rule, RULE_EXPRESSIONS)?)
        .find(|(_, expression, _)| find_name(expression, EXPRESSION_NAME) == Some("counter"))?;
    let packets = find(find(counter, EXPRESSION_DATA)?, COUNTER_PACKETS)?;
    Some((find_name(rule, RULE_CHAIN)?.to_owned(), u64::from_be_bytes(*packets.first_chunk()?)))
}

fn attributes_of(body: &[u8]) -> &[u8] {
    body.get(HEADERS - HEADER..).unwrap_or_default()
}

fn find_name(bytes: &[u8], wanted: u16) -> Option<&str> {
    str::from_utf8(find(bytes, wanted)?).ok()?.strip_suffix('\0')
}
