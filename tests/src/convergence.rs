//! Waits for the nodes' views to catch up.
//!
//! A change is acknowledged once two nodes have stored it, and a task is reported some time after its container has started. A test
//! has to wait for the other nodes before it relies on what they know.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::engine::block_on;
use crate::host::{Host, Power};
use crate::testbed::Testbed;
use crate::wait::{secs, wait_for};

const TIMEOUT: Duration = secs(60);
const TASK_ID_LABEL: &str = "com.docker.swarm.task.id";

impl Testbed {
    /// Waits until all running nodes have the same services, node settings, secrets, configs and networks.
    pub fn wait_synced(&self) -> Result<()> {
        wait_for("all nodes to have the same objects", TIMEOUT, || {
            let mut nodes = self.running_nodes();
            let first = nodes.next().context("no node is running")?;
            let expected = objects(first)?;
            for node in nodes {
                let different = &objects(node)? ^ &expected;
                ensure!(
                    different.is_empty(),
                    "{} and {} differ in {different:?}",
                    first.name(),
                    node.name()
                );
            }
            Ok(())
        })
    }

    /// Like [`Testbed::wait_synced`], and then waits until every node reports exactly the tasks that the engines run.
    pub fn wait_settled(&self) -> Result<()> {
        self.wait_synced()?;
        wait_for("all nodes to report the running tasks", TIMEOUT, || {
            let mut running = BTreeSet::new();
            for node in self.running_nodes() {
                let containers = block_on(node.engine().containers(TASK_ID_LABEL, false))?;
                running.extend(
                    containers.iter().map(|container| container.labels[TASK_ID_LABEL].clone()),
                );
            }
            for node in self.running_nodes() {
                let different = &reported_tasks(node)? ^ &running;
                ensure!(
                    different.is_empty(),
                    "{} and the engines differ in {different:?}",
                    node.name()
                );
            }
            Ok(())
        })
    }

    /// Waits until no running node sees a member in its initial sync. Such a member is ready, but claims no slot yet.
    pub fn wait_initial_sync(&self) -> Result<()> {
        wait_for("the initial sync", TIMEOUT, || {
            for node in self.running_nodes() {
                for member in node.shoal_api().list("/shoal/v1/members")? {
                    let is_syncing = member["state"] == "alive" && member["initial_sync"] != false;
                    ensure!(!is_syncing, "{} reports {member}", node.name());
                }
            }
            Ok(())
        })
    }

    fn running_nodes(&self) -> impl Iterator<Item = &Host> {
        self.hosts()
            .iter()
            .filter(|host| host.power() == Power::On && host.shoal_process().is_some())
    }
}

fn objects(node: &Host) -> Result<BTreeSet<String>> {
    let (api, mut all) = (node.shoal_api(), BTreeSet::new());
    let describe = |object: &Value| {
        format!("{} {} {}", object["ID"], object["Spec"], object["UpdateStatus"]["State"])
    };
    for path in ["/services", "/nodes", "/secrets", "/configs"] {
        all.extend(api.list(path)?.iter().map(describe));
    }
    let networks = api.list("/networks")?.into_iter().filter(|network| network["Scope"] == "swarm");
    all.extend(networks.map(|network| network["Name"].to_string()));
    Ok(all)
}

fn reported_tasks(node: &Host) -> Result<BTreeSet<String>> {
    let tasks = node.shoal_api().list("/tasks")?;
    let running = tasks
        .iter()
        .filter(|task| task["Status"]["State"] == "running" && task["DesiredState"] != "shutdown");
    Ok(running.filter_map(|task| task["ID"].as_str()).map(str::to_owned).collect())
}
