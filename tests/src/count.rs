//! Running containers as reported by the engines: the ground truth for test assertions.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use anyhow::{Context, Result};
use futures_util::future::join_all;

use crate::engine::{Container, Engine, SERVICE_LABEL, block_on};
use crate::wait::require;

/// The running containers of one service on some hosts.
#[derive(Clone, Debug)]
pub struct RunningContainers {
    service: String,
    /// Each host's containers, or the error from its engine, by host index.
    hosts: BTreeMap<usize, Result<Vec<Container>, String>>,
}

impl RunningContainers {
    /// Queries the given engines concurrently.
    pub fn query(service: &str, engines: &[(usize, Engine)]) -> RunningContainers {
        let label = format!("{SERVICE_LABEL}={service}");
        let label = &label;
        let queries = engines.iter().map(|(host, engine)| async move {
            let response = engine.containers(label, false).await;
            // A container that is not running may still be listed while the engine starts or pauses it.
            let response = response.map(|list| {
                list.into_iter().filter(|item| item.running && item.is_main()).collect()
            });
            (*host, response.map_err(|error| format!("{error:#}")))
        });
        let hosts = block_on(join_all(queries)).into_iter().collect();
        RunningContainers { service: service.to_string(), hosts }
    }

    /// All running containers.
    pub fn containers(&self) -> impl Iterator<Item = (usize, &Container)> {
        self.hosts
            .iter()
            .flat_map(|(host, response)| response.iter().flatten().map(|item| (*host, item)))
    }

    /// The first running container and the index of its host.
    pub fn first(&self) -> Result<(usize, &Container)> {
        self.containers().next().with_context(|| self.to_string())
    }

    /// Returns the total number of running containers.
    pub fn total(&self) -> usize {
        self.containers().count()
    }

    /// Returns the number running on `host`.
    pub fn on(&self, host: usize) -> usize {
        self.containers().filter(|(on, _)| *on == host).count()
    }

    /// Returns the number running on each queried host.
    pub fn per_host(&self) -> BTreeMap<usize, usize> {
        self.hosts.keys().map(|host| (*host, self.on(*host))).collect()
    }

    /// Returns the difference between the highest and lowest per-host count. It is at most 1 for an even spread.
    pub fn imbalance(&self) -> usize {
        let per_host = self.per_host();
        let max = per_host.values().max().copied().unwrap_or(0);
        max - per_host.values().min().copied().unwrap_or(0)
    }

    /// Returns the number of running containers per slot.
    pub fn per_slot(&self) -> BTreeMap<u64, usize> {
        let mut slots = BTreeMap::new();
        for slot in self.containers().filter_map(|(_, item)| item.slot) {
            *slots.entry(slot).or_insert(0) += 1;
        }
        slots
    }

    /// Returns the container ids, for checking later that none was replaced.
    pub fn ids(&self) -> BTreeSet<String> {
        self.containers().map(|(_, item)| item.id.clone()).collect()
    }

    /// Returns the hosts whose engine did not respond.
    pub fn unresponsive(&self) -> Vec<usize> {
        self.hosts.iter().filter(|(_, response)| response.is_err()).map(|(host, _)| *host).collect()
    }

    /// Checks that exactly `expected` containers run and no slot runs twice. The error describes the actual state.
    pub fn is_exactly(&self, expected: usize) -> Result<()> {
        let twice = self.per_slot().values().any(|&times| times > 1);
        require(self.unresponsive().is_empty() && self.total() == expected && !twice, self)
    }
}

impl fmt::Display for RunningContainers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} running (", self.total(), self.service)?;
        for (nth, (host, response)) in self.hosts.iter().enumerate() {
            let comma = if nth == 0 { "" } else { ", " };
            match response {
                Ok(list) => write!(f, "{comma}h{host}: {}", list.len())?,
                Err(reason) => write!(f, "{comma}h{host}: {reason}")?,
            }
        }
        f.write_str(")")?;
        let slots = self.per_slot();
        let twice: Vec<u64> =
            slots.iter().filter(|(_, times)| **times > 1).map(|(slot, _)| *slot).collect();
        if !twice.is_empty() {
            write!(f, "; slots running more than once: {twice:?}")?;
        }
        Ok(())
    }
}
