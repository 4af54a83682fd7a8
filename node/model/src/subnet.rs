//! IPv4 subnets: parsing, formatting, and division into per-host address blocks.
//!
//! A network has one subnet across all hosts. It is divided into blocks of 256 addresses, or of 16 for a small subnet.
//! The first blocks hold virtual IPs. Each host claims one of the remaining blocks, and more as needed. The lower half
//! of a host's first block holds the host's own address (its containers' gateway) and the range from which its engine
//! assigns addresses to standalone containers. The upper half is for tasks, as is the whole of each further block.
//!
//! A subnet smaller than a /26 has blocks of four addresses and wastes none: the first is the host's, one more is the
//! engine's if the network is attachable, and the rest are for tasks.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use membership::id::{NetworkId, NodeId};
use membership::record::Digest;

use crate::io::network::config::Subnet;

/// Prefix length of the smallest subnet that has an address for a task, as in Swarm.
pub const SMALLEST_PREFIX: u8 = 29;
/// Prefix length of the largest accepted subnet.
pub const LARGEST_PREFIX: u8 = 8;

/// Subnets of at least this size have blocks of 256 addresses.
const LARGE_PREFIX: u8 = 20;
const LARGE_BLOCK: u8 = 24;
/// Smaller subnets of at least this size have blocks of 16 addresses.
const SMALL_PREFIX: u8 = 26;
const SMALL_BLOCK: u8 = 28;
const TINY_BLOCK: u8 = 30;
/// One in this many blocks, and at least one, is reserved for virtual IPs.
const VIRTUAL_SHARE: u32 = 64;
const TINY_VIRTUAL_SHARE: u32 = 4;
/// Number of candidate blocks chosen by hash before falling back to a linear scan.
const HASHED_CANDIDATES: u32 = 16;

/// An error from parsing an IPv4 subnet.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("'{0}' is not a range of IPv4 addresses, such as 10.5.0.0/16")]
pub struct ParseSubnetError(String);

impl Subnet {
    /// Returns the subnet with this prefix length that contains `address`.
    pub fn containing(address: Ipv4Addr, prefix: u8) -> Self {
        let prefix = prefix.min(32);
        let mask = u32::MAX.checked_shl(u32::from(32 - prefix)).unwrap_or(0);
        Self { first: Ipv4Addr::from(u32::from(address) & mask), prefix }
    }

    /// Returns the number of addresses.
    pub fn size(self) -> u64 {
        1 << (32 - self.prefix.min(32))
    }

    pub fn contains(self, address: Ipv4Addr) -> bool {
        Self::containing(address, self.prefix) == self
    }

    /// Returns the index of the block that contains `address`.
    pub fn block_of(self, address: Ipv4Addr) -> Option<u32> {
        BlockLayout::of(self)?.block_of(address)
    }

    pub fn overlaps(self, other: Self) -> bool {
        self.contains(other.first) || other.contains(self.first)
    }

    /// Returns the address at offset `n`.
    pub fn nth(self, n: u32) -> Option<Ipv4Addr> {
        let inside = u64::from(n) < self.size();
        inside.then(|| Ipv4Addr::from(u32::from(self.first).wrapping_add(n)))
    }

    pub fn last(self) -> Ipv4Addr {
        // This cannot overflow, because a subnet is aligned to its size.
        let more = u32::try_from(self.size() - 1).unwrap_or(u32::MAX);
        Ipv4Addr::from(u32::from(self.first).wrapping_add(more))
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.first, self.prefix)
    }
}

impl FromStr for Subnet {
    type Err = ParseSubnetError;

    /// Parses CIDR notation. As in Docker, host bits are ignored.
    fn from_str(text: &str) -> Result<Self, ParseSubnetError> {
        let invalid = || ParseSubnetError(text.chars().take(64).collect());
        let (address, prefix) = text.split_once('/').ok_or_else(invalid)?;
        let address: Ipv4Addr = address.parse().map_err(|_| invalid())?;
        let prefix: u8 = prefix.parse().ok().filter(|prefix| *prefix <= 32).ok_or_else(invalid)?;
        Ok(Self::containing(address, prefix))
    }
}

/// The division of a subnet into blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockLayout {
    subnet: Subnet,
    block: u8,
    attachable: bool,
}

impl BlockLayout {
    /// `None` for a subnet that is too small or too large to be shared.
    pub fn of(subnet: Subnet) -> Option<Self> {
        if !(LARGEST_PREFIX..=SMALLEST_PREFIX).contains(&subnet.prefix) {
            return None;
        }
        let block = match subnet.prefix {
            ..=LARGE_PREFIX => LARGE_BLOCK,
            prefix if prefix <= SMALL_PREFIX => SMALL_BLOCK,
            _ => TINY_BLOCK,
        };
        Some(Self { subnet, block, attachable: false })
    }

    /// Sets whether standalone containers may be attached to the network.
    pub fn attachable(self, attachable: bool) -> Self {
        Self { attachable, ..self }
    }

    /// Whether its blocks are of four addresses.
    pub fn is_tiny(self) -> bool {
        self.block == TINY_BLOCK
    }

    /// Prefix length of the part of a host's first block that is not available to tasks.
    fn engine_prefix(self) -> u8 {
        if self.is_tiny() && !self.attachable { 32 } else { self.block + 1 }
    }

    /// Returns the number of blocks, including those for virtual IPs. Always a power of two.
    pub fn blocks(self) -> u32 {
        1 << (self.block - self.subnet.prefix)
    }

    fn virtual_blocks(self) -> u32 {
        (self.blocks() / if self.is_tiny() { TINY_VIRTUAL_SHARE } else { VIRTUAL_SHARE }).max(1)
    }

    /// Returns the number of blocks that hosts can claim.
    pub fn host_blocks(self) -> u32 {
        self.blocks() - self.virtual_blocks()
    }

    pub fn virtual_range(self) -> Subnet {
        // A power of two, as `blocks` is.
        let bits = u8::try_from(self.virtual_blocks().trailing_zeros()).unwrap_or(0);
        Subnet { first: self.subnet.first, prefix: self.block - bits }
    }

    /// Returns the addresses of a block, or `None` if hosts cannot claim it.
    pub fn block(self, index: u32) -> Option<Subnet> {
        let first = self.subnet.nth(index.checked_mul(self.block_size())?)?;
        let is_host_block = (self.virtual_blocks()..self.blocks()).contains(&index);
        is_host_block.then_some(Subnet { first, prefix: self.block })
    }

    fn block_size(self) -> u32 {
        1 << (32 - self.block)
    }

    /// Returns the index of the block that contains `address`.
    pub fn block_of(self, address: Ipv4Addr) -> Option<u32> {
        let inside = self.subnet.contains(address);
        inside.then(|| (u32::from(address) - u32::from(self.subnet.first)) / self.block_size())
    }

    /// Returns a host's own address on the network, given its first block.
    pub fn gateway(self, index: u32) -> Option<Ipv4Addr> {
        self.block(index)?.nth(u32::from(!self.is_tiny()))
    }

    /// Returns the range that a host's engine allocates from: the start of its first block, including the gateway.
    pub fn engine_range(self, index: u32) -> Option<Subnet> {
        self.block(index).map(|block| Subnet { prefix: self.engine_prefix(), ..block })
    }

    /// Returns the addresses of a block that are available to tasks, in order.
    pub fn task_addresses(self, index: u32, is_first: bool) -> impl Iterator<Item = Ipv4Addr> {
        let size = self.block_size();
        // Addresses ending in 0 or 255 are valid here, but some software rejects them.
        let edge = if self.block == LARGE_BLOCK { 1 } else { 0 };
        let from = if is_first { 1 << (32 - self.engine_prefix()) } else { edge };
        let block = self.block(index);
        let last = self.subnet.last();
        (from..size - edge)
            .filter_map(move |n| block?.nth(n))
            .filter(move |address| *address != last)
    }

    /// Returns the blocks that a node tries to claim, in order. The sequence is finite and contains every host block.
    pub fn candidates(self, network: NetworkId, node: NodeId) -> impl Iterator<Item = u32> {
        let (skip, count) = (self.virtual_blocks(), self.host_blocks());
        let hashed = move |k: u32| {
            let text = format!("block {network} {node} {k}");
            // The remainder is less than the number of blocks, so it fits in a u32.
            (Digest::of_bytes(text.as_bytes()).0 % u128::from(count)) as u32
        };
        let first = hashed(0);
        let in_order = (0..count).map(move |n| (first + n) % count);
        (0..HASHED_CANDIDATES).map(hashed).chain(in_order).map(move |n| skip + n)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn subnet(text: &str) -> Subnet {
        text.parse().unwrap()
    }

    /// Holds for any number of hosts, each of which keeps a quarter of a block in reserve.
    #[test]
    fn default_network_fits_ten_services_of_a_hundred_replicas() {
        let layout = BlockLayout::of(subnet("10.5.0.0/16")).unwrap();
        let block = layout.virtual_blocks();
        for hosts in 1..=250 {
            let needed = 1000_u32.div_ceil(hosts) as usize + 64;
            let mut capacity = layout.task_addresses(block, true).count();
            let mut blocks = 1;
            while capacity < needed {
                capacity += layout.task_addresses(block, false).count();
                blocks += 1;
            }
            assert!(
                hosts * blocks <= layout.host_blocks(),
                "{hosts} hosts need {blocks} blocks each"
            );
        }
        assert!(layout.virtual_range().size() > 10);
    }

    #[test]
    fn subnets_parse_and_format() {
        assert_eq!(subnet("10.5.7.9/16").to_string(), "10.5.0.0/16");
        assert_eq!(subnet("0.0.0.0/0").size(), 1 << 32);
        assert_eq!(subnet("255.255.255.255/32").last(), Ipv4Addr::BROADCAST);
        for invalid in ["", "10.5.0.0", "10.5.0/16", "10.5.0.0/33", "fd00::/64", "10.5.0.0/x"] {
            assert!(invalid.parse::<Subnet>().is_err(), "{invalid}");
        }
        assert!(subnet("10.5.0.0/16").overlaps(subnet("10.5.9.0/24")));
        assert!(subnet("10.5.9.0/24").overlaps(subnet("10.5.0.0/16")));
        assert!(!subnet("10.5.9.0/24").overlaps(subnet("10.5.8.0/24")));
    }

    #[test]
    fn subnet_divides_into_disjoint_blocks() {
        for (text, blocks, virtual_range, engine_range) in [
            ("10.5.0.0/16", 256, "10.5.0.0/22", "10.5.9.0/25"),
            ("10.5.0.0/20", 16, "10.5.0.0/24", "10.5.9.0/25"),
            ("10.5.7.0/24", 16, "10.5.7.0/28", "10.5.7.144/29"),
            ("10.5.7.128/26", 4, "10.5.7.128/28", ""),
            ("10.5.7.32/27", 8, "10.5.7.32/29", ""),
            ("10.5.7.16/28", 4, "10.5.7.16/30", ""),
            ("10.5.7.8/29", 2, "10.5.7.8/30", ""),
        ] {
            let layout = BlockLayout::of(subnet(text)).unwrap();
            assert_eq!(layout.blocks(), blocks, "{text}");
            assert_eq!(layout.virtual_range().to_string(), virtual_range, "{text}");
            if !engine_range.is_empty() {
                assert_eq!(layout.engine_range(9).unwrap().to_string(), engine_range, "{text}");
                assert_eq!(layout.block_of(layout.gateway(9).unwrap()), Some(9), "{text}");
            }
            for index in 0..blocks {
                let Some(block) = layout.block(index) else { continue };
                assert!(!block.overlaps(layout.virtual_range()), "{text} {index}");
                for first in [false, true] {
                    let tasks: Vec<Ipv4Addr> = layout.task_addresses(index, first).collect();
                    assert!(tasks.iter().all(|a| block.contains(*a)), "{text} {index}");
                    assert!(!tasks.contains(&subnet(text).last()), "{text} {index}");
                    let own = layout.gateway(index).unwrap();
                    assert!(!first || !tasks.contains(&own), "{text} {index}");
                }
            }
            assert_eq!(layout.block(blocks), None, "{text}");
        }
        assert_eq!(BlockLayout::of(subnet("10.0.0.0/30")), None);
        assert_eq!(BlockLayout::of(subnet("8.0.0.0/7")), None);
    }

    #[test]
    fn a_tiny_subnet_wastes_no_address() {
        for (attachable, engine_range, expected) in [
            (false, "10.5.7.4/32", &[5, 6, 7, 9, 10, 11, 13, 14][..]),
            (true, "10.5.7.4/31", &[6, 7, 10, 11, 14]),
        ] {
            let layout = BlockLayout::of(subnet("10.5.7.0/28")).unwrap().attachable(attachable);
            let tasks = (0..layout.blocks()).flat_map(|index| layout.task_addresses(index, true));
            assert_eq!(tasks.map(|address| address.octets()[3]).collect::<Vec<_>>(), expected);
            assert_eq!(layout.engine_range(1), Some(subnet(engine_range)));
            assert_eq!(layout.gateway(1), Some(Ipv4Addr::new(10, 5, 7, 4)));
        }
    }

    /// Members of other versions must try the same blocks.
    #[test]
    fn candidate_order_is_stable() {
        let layout = BlockLayout::of(subnet("10.5.0.0/16")).unwrap();
        let first: Vec<u32> = layout.candidates(NetworkId(1), NodeId(2)).take(4).collect();
        assert_eq!(first, GOLDEN);
    }

    const GOLDEN: [u32; 4] = [204, 102, 61, 108];

    proptest! {
        #[test]
        fn candidates_are_exactly_the_host_blocks(prefix in 8u8..=29, node: u128) {
            let layout = BlockLayout::of(Subnet::containing(Ipv4Addr::new(10, 0, 0, 0), prefix)).unwrap();
            prop_assume!(layout.blocks() <= 4096);
            let all: BTreeSet<u32> = layout.candidates(NetworkId(7), NodeId(node)).collect();
            prop_assert_eq!(all.len() as u32, layout.host_blocks());
            prop_assert!(all.iter().all(|index| layout.block(*index).is_some()));
        }
    }
}
