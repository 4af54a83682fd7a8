//! shoal's nftables tables, which are loaded atomically and checked against the kernel's listing.
//!
//! The listing differs from the loaded script in order and in the use of names for numbers. External changes are
//! therefore detected by comparing with the listing taken right after loading. Counter values are stripped from the
//! listing and accumulated.
//!
//! The time for a listing grows with the number of services. It is skipped while the kernel's generation shows that no rule
//! has changed since the last one, except in the periodic check, which needs all counters.

use std::collections::{BTreeMap, BTreeSet};

use shoal_core::network::kernel::reload::{RuleUpdate, in_place};
use shoal_core::network::kernel::rules::{TABLE, no_rules, service_of};

use super::NetworkError;
use super::ruleset::{Generation, KernelRuleset, Ruleset};
use super::tool::run;

/// The last loaded script and the listing that it produced.
#[derive(Debug, Default)]
pub(super) struct Tables<R = KernelRuleset> {
    ruleset: R,
    loaded: Option<(String, Vec<String>)>,
    /// The generation just before the last listing.
    generation: Option<Generation>,
    /// New connections per chain as of the last listing. New chains start at zero.
    counted: BTreeMap<String, u64>,
    connections: Connections,
}

/// Above this number of services, the counters of removed services are dropped.
const MAX_TRACKED_SERVICES: usize = 4096;

/// The number of connections that this host has forwarded to each service's replicas, by service ID.
pub(super) type Connections = BTreeMap<String, u64>;

/// The action that [`Tables::ensure`] took.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LoadOutcome {
    Unchanged,
    /// The desired rules had changed.
    New,
    /// The rules had been changed or deleted externally.
    Repaired,
}

impl<R: Ruleset> Tables<R> {
    /// Ensures that the kernel has these rules, or none of shoal's if `desired` is `None`.
    pub(super) async fn ensure(
        &mut self,
        desired: Option<&str>,
    ) -> Result<LoadOutcome, NetworkError> {
        let Some(script) = desired else { return self.ensure_none().await };
        let mut done = LoadOutcome::New;
        let mut update = None;
        if let Some((loaded, listed)) = self.loaded.take() {
            update = (loaded != script).then(|| in_place(&loaded, script));
            // Both checks collect the counters that are lost with the old rules.
            let is_intact = self.verify_generation(update.as_ref()).await
                || self.list().await.is_ok_and(|now| now == listed);
            match (&update, is_intact) {
                (None, true) => {
                    self.loaded = Some((loaded, listed));
                    return Ok(LoadOutcome::Unchanged);
                }
                (None, false) => done = LoadOutcome::Repaired,
                (Some(_), true) => {}
                (Some(_), false) => update = None,
            }
        }
        if let Some(update) = update
            && self.ruleset.load(&update.script).await.is_ok()
        {
            self.counted.retain(|chain, _| update.kept_chains.contains(chain));
        } else {
            self.ruleset.load(script).await?;
            self.counted.clear();
        }
        self.loaded = Some((script.to_owned(), self.list().await?));
        if self.connections.len() > MAX_TRACKED_SERVICES {
            let here =
                BTreeSet::from_iter(self.counted.keys().filter_map(|chain| service_of(chain)));
            self.connections.retain(|id, _| here.contains(id.as_str()));
        }
        Ok(done)
    }

    /// Whether the kernel had the desired rules at the end of the last [`Self::ensure`].
    pub(super) fn is_loaded(&self) -> bool {
        self.loaded.is_some()
    }

    pub(super) fn connections(&self) -> &Connections {
        &self.connections
    }

    /// Makes the next [`Self::ensure`] list the tables.
    pub(super) fn expire_listing(&mut self) {
        self.generation = None;
    }

    /// Collects the counters that `update` deletes. Returns whether that worked and the last listing is still current.
    async fn verify_generation(&mut self, update: Option<&RuleUpdate>) -> bool {
        if self.generation.is_none() || self.ruleset.read_generation().await != self.generation {
            return false;
        }
        let Some(update) = update else { return true };
        let deleted = self.counted.keys().filter(|chain| !update.kept_chains.contains(*chain));
        for chain in Vec::from_iter(deleted.cloned()) {
            let Some(count) = self.ruleset.read_counter(&chain).await else { return false };
            self.accumulate(&chain, count);
            self.counted.insert(chain, count);
        }
        true
    }

    fn accumulate(&mut self, chain: &str, count: u64) {
        let before = self.counted.get(chain).copied().unwrap_or(0);
        if let Some(service) = service_of(chain) {
            *self.connections.entry(service.to_owned()).or_default() +=
                count.checked_sub(before).unwrap_or(count);
        }
    }

    /// Lists the tables as tokens and accumulates their counters. The tokens are sorted because hash maps list their
    /// elements in arbitrary order.
    async fn list(&mut self) -> Result<Vec<String>, NetworkError> {
        self.generation = self.ruleset.read_generation().await;
        let mut listing = Listing::default();
        listing.read(&self.ruleset.list().await?);
        for (chain, count) in &listing.counted {
            self.accumulate(chain, *count);
        }
        self.counted = listing.counted;
        listing.words.sort_unstable();
        Ok(listing.words)
    }

    async fn ensure_none(&mut self) -> Result<LoadOutcome, NetworkError> {
        let tables = run("nft", &["list", "tables"], None).await?;
        self.loaded = None;
        if !tables.lines().any(|line| line.split(' ').next_back() == Some(TABLE)) {
            return Ok(LoadOutcome::Unchanged);
        }
        self.ruleset.load(&no_rules()).await?;
        Ok(LoadOutcome::New)
    }
}

#[derive(Debug, Default)]
struct Listing {
    words: Vec<String>,
    /// Packets per chain. These chains see only the first packet of each connection.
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

    /// Lists the script that it has loaded last.
    #[derive(Default)]
    struct FakeRuleset {
        text: String,
        generation: Option<u32>,
        listings: usize,
    }

    impl Ruleset for FakeRuleset {
        async fn load(&mut self, script: &str) -> Result<(), NetworkError> {
            self.text = script.replace("counter", "counter packets 0 bytes 0");
            self.generation = self.generation.map(|number| number + 1);
            Ok(())
        }

        async fn list(&mut self) -> Result<String, NetworkError> {
            self.listings += 1;
            Ok(self.text.clone())
        }

        async fn read_generation(&mut self) -> Option<Generation> {
            self.generation.map(Generation)
        }

        async fn read_counter(&mut self, _: &str) -> Option<u64> {
            Some(7)
        }
    }

    /// Also returns the number of listings.
    async fn ensure(tables: &mut Tables<FakeRuleset>, replica: u8) -> (LoadOutcome, usize) {
        let script = format!("\tchain v_web_sh1 {{\n\t\tcounter dnat to 10.1.9.{replica}\n\t}}\n");
        (tables.ensure(Some(&script)).await.unwrap(), std::mem::take(&mut tables.ruleset.listings))
    }

    #[tokio::test]
    async fn only_a_known_and_unchanged_generation_saves_a_listing() {
        let mut tables = Tables::<FakeRuleset>::default();
        assert_eq!(ensure(&mut tables, 1).await, (LoadOutcome::New, 1));
        assert_eq!(ensure(&mut tables, 1).await, (LoadOutcome::Unchanged, 1));
        tables.ruleset.generation = Some(1);
        assert_eq!(ensure(&mut tables, 1).await, (LoadOutcome::Unchanged, 1));
        assert_eq!(ensure(&mut tables, 1).await, (LoadOutcome::Unchanged, 0));
        assert_eq!(ensure(&mut tables, 2).await, (LoadOutcome::New, 1));
        assert_eq!(tables.connections()["web"], 7);
        tables.expire_listing();
        assert_eq!(ensure(&mut tables, 2).await, (LoadOutcome::Unchanged, 1));
        tables.ruleset.load("").await.unwrap();
        assert_eq!(ensure(&mut tables, 2).await, (LoadOutcome::Repaired, 2));
    }

    #[test]
    fn counter_values_are_not_a_rule_change() {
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
