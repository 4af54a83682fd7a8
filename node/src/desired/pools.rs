//! The ranges from which networks get their subnets when they ask for none: Swarm's `--default-addr-pool`, or else
//! `10.1.0.0/16` to `10.254.0.0/16`.

use std::net::Ipv4Addr;

use serde_json::{Value, json};

use crate::desired::subnet::{LARGEST_PREFIX, SMALLEST_PREFIX};
use crate::io::network::picture::Subnet;

/// Under this key they stand in the cluster's spec.
pub const KEY: &str = "AddressPools";
/// What a swarm shows where nobody has said anything.
const SWARMS_POOL: &str = "10.0.0.0/8";
const SWARMS_SIZE: u8 = 24;
/// So many subnets are looked at before there is said to be none.
const TRIES: u64 = 65_536;

/// Ranges, and the size of the subnets that they are cut into.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pools {
    ranges: Vec<Subnet>,
    prefix: u8,
}

impl Pools {
    /// What `docker swarm init` asks for; `None` if that is nothing in particular.
    ///
    /// # Errors
    /// In words, what cannot be had.
    pub fn asked(body: &Value) -> Result<Option<Self>, String> {
        let asked: Vec<&str> = body["DefaultAddrPool"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .collect();
        let size = match body["SubnetSize"].as_u64() {
            None | Some(0) => SWARMS_SIZE,
            Some(size) => u8::try_from(size).unwrap_or(u8::MAX),
        };
        if asked.is_empty() && size == SWARMS_SIZE {
            return Ok(None);
        }
        if !(LARGEST_PREFIX..=SMALLEST_PREFIX).contains(&size) {
            return Err(format!(
                "invalid default-addr-pool-mask-length {size}: it has to be from {LARGEST_PREFIX} to {SMALLEST_PREFIX}, for each host takes a block of at least 4 addresses of every network"
            ));
        }
        let asked = if asked.is_empty() { vec![SWARMS_POOL] } else { asked };
        let ranges: Result<Vec<Subnet>, _> = asked.iter().map(|text| text.parse()).collect();
        let ranges = ranges.map_err(|error| format!("invalid default-addr-pool: {error}"))?;
        if let Some(small) = ranges.iter().find(|range| range.prefix > size) {
            return Err(format!(
                "invalid default-addr-pool {small}: it is smaller than one network, which has a /{size}"
            ));
        }
        Ok(Some(Self { ranges, prefix: size }))
    }

    /// As the cluster's spec has it.
    pub fn of_cluster(spec: &Value) -> Option<Self> {
        Self::asked(&spec[KEY]).ok().flatten()
    }

    /// The two fields as Swarm's API has them.
    pub fn shown(this: Option<&Self>) -> (Value, Value) {
        match this {
            None => (json!([SWARMS_POOL]), json!(SWARMS_SIZE)),
            Some(pools) => {
                let ranges: Vec<String> = pools.ranges.iter().map(ToString::to_string).collect();
                (json!(ranges), json!(pools.prefix))
            }
        }
    }

    /// The subnets, beginning somewhere that a hash says, each once.
    pub(crate) fn subnets(this: Option<&Self>, hash: u128) -> impl Iterator<Item = Subnet> {
        let (ranges, prefix, skipped) = match this {
            Some(pools) => (pools.ranges.clone(), pools.prefix, 0),
            // The first one is many people's own, and the last one is the ingress network's.
            None => (vec![Subnet { first: Ipv4Addr::new(10, 0, 0, 0), prefix: 8 }], 16, 1),
        };
        let each = |range: &Subnet| 1_u64 << (prefix - range.prefix.min(prefix));
        let counts: Vec<u64> = ranges.iter().map(each).collect();
        let all = counts.iter().sum::<u64>() - 2 * skipped;
        // The remainder is below the number of subnets.
        let begin = (hash % u128::from(all)) as u64;
        (0..all.min(TRIES)).filter_map(move |n| {
            let mut at = skipped + (begin + n) % all;
            let (range, _) = ranges.iter().zip(&counts).find(|(_, count)| {
                let here = at < **count;
                at -= if here { 0 } else { **count };
                here
            })?;
            let first = range.nth(u32::try_from(at << (32 - prefix)).ok()?)?;
            Some(Subnet { first, prefix })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(pools: Option<&Pools>, hash: u128) -> Vec<String> {
        Pools::subnets(pools, hash).map(|subnet| subnet.to_string()).collect()
    }

    #[test]
    fn subnets_are_cut_from_what_was_asked_for() {
        let asked =
            json!({"DefaultAddrPool": ["172.30.0.0/23", "192.168.7.0/24"], "SubnetSize": 24});
        let pools = Pools::asked(&asked).unwrap();
        let all = ["172.30.0.0/24", "172.30.1.0/24", "192.168.7.0/24"];
        assert_eq!(texts(pools.as_ref(), 3), all);
        assert_eq!(texts(pools.as_ref(), 2), [all[2], all[0], all[1]]);
        assert_eq!(Pools::of_cluster(&json!({ KEY: asked })), pools);
        let (ranges, size) = Pools::shown(pools.as_ref());
        assert_eq!(json!({"DefaultAddrPool": ranges, "SubnetSize": size}), asked);
    }

    #[test]
    fn without_a_wish_they_are_large_and_leave_out_the_first_and_the_last() {
        for nothing in [json!({}), json!({"DefaultAddrPool": null, "SubnetSize": 24})] {
            assert_eq!(Pools::asked(&nothing), Ok(None));
        }
        let all = texts(None, 0);
        assert_eq!(
            (all.len(), all[0].as_str(), all[253].as_str()),
            (254, "10.1.0.0/16", "10.254.0.0/16")
        );
        assert_eq!(texts(None, 253)[..2], ["10.254.0.0/16", "10.1.0.0/16"]);
    }

    #[test]
    fn what_cannot_be_had_is_refused_with_its_reason() {
        for (asked, word) in [
            (json!({"SubnetSize": 30}), "mask-length 30"),
            (json!({"DefaultAddrPool": ["fd00::/64"]}), "fd00::/64"),
            (json!({"DefaultAddrPool": ["10.0.0.0/26"]}), "smaller than one network"),
        ] {
            assert!(Pools::asked(&asked).unwrap_err().contains(word), "{asked}");
        }
    }
}
