//! shoal's nftables tables, which are loaded atomically, and again after an external change.
//!
//! External changes are detected from the kernel's notifications, because `nft` needs seconds to list the rules of
//! thousands of services.
//!
//! The notifications are read before each reload and every 5 s. The tables are replaced if another program has changed
//! them or notifications were lost. If that happens during three loads in a row, the rules do not count as enforced,
//! and `shoal status` says so.

use std::collections::{BTreeMap, BTreeSet};

use shoal_packet_rules::reload::{RuleUpdate, in_place};
use shoal_packet_rules::rules::{TABLE, no_rules, service_of};
use tracing::warn;

use super::NetworkError;
use super::ruleset::{KernelRuleset, Ruleset};
use super::tool::run;

#[derive(Debug, Default)]
pub(super) struct Tables<R = KernelRuleset> {
    ruleset: R,
    /// The script whose rules were loaded last.
    loaded: Option<String>,
    /// The last reading of each chain's counter. New chains start at zero.
    counted: BTreeMap<String, u64>,
    /// Whether the last reading failed, so that a lasting failure is logged only once.
    has_counter_error: bool,
    connections: Connections,
}

/// Above this number of chains, one query for all counters is faster than one for each.
const MAX_SINGLE_QUERIES: usize = 16;
/// How often the tables are replaced at once because another program changed them during a load, or may have.
const MAX_RELOADS: usize = 2;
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
    /// Notifications were lost, so the rules may have been changed externally.
    Unverified,
}

impl<R: Ruleset + Default> Tables<R> {
    /// Ensures that the kernel has these rules, or none of shoal's if `desired` is `None`.
    pub(super) async fn ensure(
        &mut self,
        desired: Option<&str>,
    ) -> Result<LoadOutcome, NetworkError> {
        let Some(script) = desired else { return self.ensure_none().await };
        let loaded = self.loaded.take();
        let damage = self.find_damage(0)?;
        let mut outcome = match (loaded, damage) {
            (Some(loaded), None) if loaded == script => {
                self.loaded = Some(loaded);
                return Ok(LoadOutcome::Unchanged);
            }
            (Some(loaded), None) => {
                if let Err(error) = self.update(in_place(&loaded, script)).await {
                    warn!(%error, "cannot update the packet rules in place; replacing them");
                    self.replace(script).await?;
                }
                LoadOutcome::New
            }
            (Some(_), Some(damage)) => {
                self.replace(script).await?;
                damage
            }
            (None, _) => {
                self.ruleset.load(script).await?;
                self.counted.clear();
                LoadOutcome::New
            }
        };
        let mut reloads = 0;
        while let Some(damage) = self.find_damage(1)? {
            if reloads == MAX_RELOADS {
                return Err(NetworkError::ContendedRules);
            }
            self.replace(script).await?;
            (outcome, reloads) = (damage, reloads + 1);
        }
        self.loaded = Some(script.to_owned());
        Ok(outcome)
    }

    async fn update(&mut self, update: RuleUpdate) -> Result<(), NetworkError> {
        if update.flushed_balancers.len() > MAX_SINGLE_QUERIES {
            self.collect_counters(None).await;
        } else {
            for chain in &update.flushed_balancers {
                self.collect_counters(Some(chain)).await;
            }
        }
        self.ruleset.load(&update.script).await?;
        for chain in &update.flushed_balancers {
            self.counted.remove(chain);
        }
        Ok(())
    }

    async fn replace(&mut self, script: &str) -> Result<(), NetworkError> {
        self.collect_counters(None).await;
        self.ruleset.load(script).await?;
        self.counted.clear();
        Ok(())
    }

    /// Returns the reason to replace the tables, if they had more transactions than shoal's own.
    fn find_damage(
        &mut self,
        own_transactions: usize,
    ) -> Result<Option<LoadOutcome>, NetworkError> {
        Ok(match self.ruleset.take_transactions()? {
            Some(count) if count <= own_transactions => None,
            Some(_) => Some(LoadOutcome::Repaired),
            None => Some(LoadOutcome::Unverified),
        })
    }

    /// Whether the kernel had the desired rules at the end of the last [`Self::ensure`].
    pub(super) fn is_loaded(&self) -> bool {
        self.loaded.is_some()
    }

    pub(super) fn connections(&self) -> &Connections {
        &self.connections
    }

    /// Brings [`Self::connections`] up to date.
    pub(super) async fn count_connections(&mut self) {
        if !self.is_loaded() {
            return;
        }
        self.collect_counters(None).await;
        if self.connections.len() > MAX_TRACKED_SERVICES {
            let here =
                BTreeSet::from_iter(self.counted.keys().filter_map(|chain| service_of(chain)));
            self.connections.retain(|id, _| here.contains(id.as_str()));
        }
    }

    /// Accumulates the counter of one chain, or those of all. These chains see only the first packet of each connection.
    async fn collect_counters(&mut self, chain: Option<&str>) {
        let counters = self.ruleset.read_counters(chain).await;
        if let (Err(error), false) = (&counters, self.has_counter_error) {
            warn!(%error, "cannot read the packet rules' counters, so metrics will miss connections");
        }
        self.has_counter_error = counters.is_err();
        for (chain, count) in counters.into_iter().flatten() {
            let Some(service) = service_of(&chain) else { continue };
            let total = self.connections.entry(service.to_owned()).or_default();
            let before = self.counted.insert(chain, count).unwrap_or(0);
            *total += count.checked_sub(before).unwrap_or(count);
        }
    }

    async fn ensure_none(&mut self) -> Result<LoadOutcome, NetworkError> {
        let tables = run("nft", &["list", "tables"], None).await?;
        self.loaded = None;
        // This ends the subscription, whose queue nothing would read.
        self.ruleset = R::default();
        if !tables.lines().any(|line| line.split(' ').next_back() == Some(TABLE)) {
            return Ok(LoadOutcome::Unchanged);
        }
        self.ruleset.load(&no_rules()).await?;
        Ok(LoadOutcome::New)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Default)]
    struct FakeRuleset {
        script: String,
        transactions: Vec<Option<usize>>,
    }

    impl Ruleset for FakeRuleset {
        async fn load(&mut self, script: &str) -> Result<(), NetworkError> {
            self.script = script.to_owned();
            Ok(())
        }

        fn take_transactions(&mut self) -> Result<Option<usize>, NetworkError> {
            Ok(self.transactions.remove(0))
        }

        async fn read_counters(&mut self, _: Option<&str>) -> std::io::Result<Vec<(String, u64)>> {
            Ok(vec![("v_web_sh1".to_owned(), 7)])
        }
    }

    #[tokio::test]
    async fn tables_are_replaced_unless_they_are_known_to_be_intact() {
        let mut tables = Tables::<FakeRuleset>::default();
        // The replica, the transactions before and after each load, the outcome, a full load, and the connections.
        for (replica, transactions, expected) in [
            (1, vec![Some(0), Some(1)], (Some(LoadOutcome::New), true, 7)),
            (1, vec![Some(0)], (Some(LoadOutcome::Unchanged), false, 7)),
            (2, vec![Some(0), Some(1)], (Some(LoadOutcome::New), false, 14)),
            (2, vec![Some(1), Some(1)], (Some(LoadOutcome::Repaired), true, 21)),
            (3, vec![Some(0), Some(2), Some(1)], (Some(LoadOutcome::Repaired), true, 35)),
            (3, vec![None, None, Some(1)], (Some(LoadOutcome::Unverified), true, 49)),
            (3, vec![Some(0)], (Some(LoadOutcome::Unchanged), false, 49)),
            (3, vec![Some(1), Some(2), None, Some(2)], (None, true, 63)),
            (3, vec![Some(0), Some(1)], (Some(LoadOutcome::New), true, 70)),
        ] {
            let script = format!("\tchain v_web_sh1 {{\n\t\tdnat to 10.1.9.{replica}\n\t}}\n");
            tables.ruleset = FakeRuleset { script: String::new(), transactions };
            let outcome = tables.ensure(Some(&script)).await.ok();
            tables.count_connections().await;
            let is_full_load = tables.ruleset.script == script;
            assert_eq!((outcome, is_full_load, tables.connections()["web"]), expected);
            assert_eq!(tables.is_loaded(), outcome.is_some());
        }
    }
}
