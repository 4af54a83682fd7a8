//! shoal's own tables of packet rules: loaded as a whole, and compared with what the kernel lists.
//!
//! What the kernel lists is not what was loaded, word for word: names for numbers, another order. So the listing right
//! after loading is kept, and whoever changes the tables later changes the listing. What the kernel has counted is taken out of it,
//! and added up.

use std::collections::BTreeMap;

use node::network::kernel::reload::in_place;
use node::network::kernel::rules::{FAMILIES, TABLE, no_rules, service_of};

use super::DriveError;
use super::tool::run;

/// What was loaded last, and what the kernel then listed.
#[derive(Debug, Default)]
pub(super) struct Tables {
    loaded: Option<(String, Vec<String>)>,
    /// New connections by chain, as of the last look. New tables begin at nothing.
    counted: BTreeMap<String, u64>,
    connections: Connections,
}

/// With more services than this, those that are gone are forgotten.
const REMEMBERED: usize = 4096;

/// How many connections this host has led to each service's replicas, by the service's id.
pub(super) type Connections = BTreeMap<String, u64>;

/// What had to be done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loaded {
    Nothing,
    /// Other rules were wanted than before.
    New,
    /// Somebody had changed or deleted them.
    Mended,
}

impl Tables {
    /// Makes the kernel have these rules.
    pub(super) async fn ensure(&mut self, wanted: Option<&str>) -> Result<Loaded, DriveError> {
        let Some(script) = wanted else { return self.ensure_none().await };
        let mut done = Loaded::New;
        let mut update = None;
        if let Some((loaded, listed)) = self.loaded.take() {
            // This also collects the counters, which are lost with the old rules.
            let is_intact = self.list(&FAMILIES).await.is_ok_and(|now| now == listed);
            match (loaded == script, is_intact) {
                (true, true) => {
                    self.loaded = Some((loaded, listed));
                    return Ok(Loaded::Nothing);
                }
                (true, false) => done = Loaded::Mended,
                (false, true) => update = Some(in_place(&loaded, script)),
                (false, false) => {}
            }
        }
        let is_updated = match update {
            Some(update) => load(&update).await.is_ok(),
            None => false,
        };
        if !is_updated {
            load(script).await?;
        }
        self.counted.clear();
        self.loaded = Some((script.to_owned(), self.list(&FAMILIES).await?));
        if self.connections.len() > REMEMBERED {
            let here = &self.counted;
            self.connections.retain(|id, _| here.keys().any(|chain| service_of(chain) == Some(id)));
        }
        Ok(done)
    }

    pub(super) fn connections(&self) -> &Connections {
        &self.connections
    }

    /// The words of tables, and what they have counted since the last look. Sorted, for a hash map lists its elements in any order.
    async fn list(&mut self, families: &[&str]) -> Result<Vec<String>, DriveError> {
        let mut listing = Listing::default();
        for family in families {
            listing.read(&run("nft", &["-n", "list", "table", family, TABLE], None).await?);
        }
        for (chain, count) in &listing.counted {
            let before = self.counted.get(chain).copied().unwrap_or(0);
            if let Some(service) = service_of(chain) {
                *self.connections.entry(service.to_owned()).or_default() +=
                    count.checked_sub(before).unwrap_or(*count);
            }
        }
        self.counted = listing.counted;
        listing.words.sort_unstable();
        Ok(listing.words)
    }

    async fn ensure_none(&mut self) -> Result<Loaded, DriveError> {
        let there = run("nft", &["list", "tables"], None).await?;
        self.loaded = None;
        if !there.lines().any(|line| line.split(' ').next_back() == Some(TABLE)) {
            return Ok(Loaded::Nothing);
        }
        load(&no_rules()).await?;
        Ok(Loaded::New)
    }
}

/// Runs a script as one transaction.
async fn load(script: &str) -> Result<(), DriveError> {
    run("nft", &["-f", "-"], Some(script)).await.map(drop)
}

#[derive(Debug, Default)]
struct Listing {
    words: Vec<String>,
    /// Packets by chain. In these chains they are the first ones of connections.
    counted: BTreeMap<String, u64>,
}

impl Listing {
    fn read(&mut self, text: &str) {
        let separated = text.split(|c: char| c.is_whitespace() || c == ',');
        let mut words = separated.filter(|word| !word.is_empty());
        let mut chain = "";
        while let Some(word) = words.next() {
            self.words.push(word.to_owned());
            match word {
                "chain" => {
                    chain = words.next().unwrap_or_default();
                    self.words.push(chain.to_owned());
                }
                // counter packets 7 bytes 420
                "counter" => {
                    let [_, packets, _, _] = std::array::from_fn(|_| words.next());
                    let number = packets.and_then(|count| count.parse().ok());
                    *self.counted.entry(chain.to_owned()).or_default() += number.unwrap_or(0);
                }
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_counted_is_no_change_of_the_rules() {
        let rules = |first: u64, second: u64| {
            format!(
                "table ip shoal {{\n\tchain v_web_sh1 {{\n\t\tcounter packets {first} bytes {first}0 dnat to 10.1.9.1\n\t}}\n\
                 \tchain p_web_tcp_80 {{\n\t\tmeta l4proto 6 counter packets {second} bytes {second}0 dnat to 10.1.9.1:80\n\t}}\n}}\n"
            )
        };
        let read = |text: &str| {
            let mut listing = Listing::default();
            listing.read(text);
            listing
        };
        let (one, other) = (read(&rules(0, 0)), read(&rules(7, 3)));
        assert_eq!(one.words, other.words);
        assert_ne!(one.words, read(&rules(0, 0).replace("9.1", "9.2")).words);
        let counted: Vec<_> =
            other.counted.iter().map(|(chain, count)| (service_of(chain), *count)).collect();
        assert_eq!(counted, [(Some("web"), 3), (Some("web"), 7)]);
    }
}
