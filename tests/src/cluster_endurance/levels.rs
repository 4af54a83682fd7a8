//! Measures the resources that the members use, and judges whether they have returned to an earlier level.

use std::fmt;

use anyhow::{Context, Result, ensure};

use super::MEMBERS;
use super::judges::ConflictCopies;
use crate::host::Host;
use crate::testbed::Testbed;

struct Resource {
    name: &'static str,
    /// Prints the amount. It runs on the host, in its directory, and `$0` is the pid of shoal.
    script: &'static str,
    /// Whether it moves with the tasks, so that only the sum of all hosts is comparable. Otherwise the largest amount counts.
    is_summed: bool,
    /// The growth that is not a leak.
    margin: u64,
}

const fn largest(name: &'static str, margin: u64, script: &'static str) -> Resource {
    Resource { name, script, is_summed: false, margin }
}

const fn summed(name: &'static str, margin: u64, script: &'static str) -> Resource {
    Resource { name, script, is_summed: true, margin }
}

const RESOURCES: [Resource; 10] = [
    largest("memory MiB", 32, "awk '/^RssAnon/ { print int($2 / 1024) }' /proc/$0/status"),
    largest("descriptors", 30, "ls /proc/$0/fd | wc -l"),
    summed("data MiB", 64, "du -smx shoal | cut -f1"),
    summed("engine MiB", 64, "du -smx docker | cut -f1"),
    // Below a mounted image is its file, which only a bind mount without the submounts reveals.
    summed(
        "volumes MiB",
        64,
        "unshare -m sh -c 'mount --bind docker/volumes /mnt && du -smx /mnt' | cut -f1",
    ),
    // A stack keeps the images of its last five good releases, and others stay for five minutes.
    largest("images", 7, "docker -H unix://$PWD/docker.sock images --quiet | sort -u | wc -l"),
    // Each slot keeps some ended tasks.
    summed("containers", 15, "docker -H unix://$PWD/docker.sock ps --all --quiet | wc -l"),
    summed("loop devices", 0, "losetup | grep -F $PWD/ | wc -l"),
    summed("rule lines", 30, "{ nft list ruleset; iptables-legacy-save; } 2>/dev/null | wc -l"),
    summed("interfaces", 4, "ip -oneline link | wc -l"),
];

/// The amount of each resource on each member.
#[derive(Clone, Debug)]
pub(super) struct Levels([[u64; MEMBERS]; RESOURCES.len()]);

impl Levels {
    pub(super) fn measure(bed: &Testbed) -> Result<Self> {
        let mut levels = [[0; MEMBERS]; RESOURCES.len()];
        for (resource, amounts) in RESOURCES.iter().zip(&mut levels) {
            for (host, amount) in bed.hosts().iter().zip(amounts) {
                *amount = measure_on(host, resource.script)
                    .with_context(|| format!("{} on {}", resource.name, host.name()))?;
            }
        }
        Ok(Self(levels))
    }

    pub(super) fn judge(&self, baseline: &Self) -> Result<()> {
        let mut grown = Vec::new();
        for (index, resource) in RESOURCES.iter().enumerate() {
            let level = |levels: &Self| {
                let amounts = levels.0[index].into_iter();
                if resource.is_summed { amounts.sum() } else { amounts.max().unwrap_or(0) }
            };
            let (before, after) = (level(baseline), level(self));
            if after > before + resource.margin {
                grown.push(format!("{} from {before} to {after}", resource.name));
            }
        }
        ensure!(grown.is_empty(), "grown: {}", grown.join(", "));
        Ok(())
    }
}

impl fmt::Display for Levels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let each = RESOURCES.iter().zip(&self.0).map(|(resource, amounts)| {
            format!("{} {}", resource.name, amounts.map(|amount| amount.to_string()).join("/"))
        });
        f.write_str(&Vec::from_iter(each).join(", "))
    }
}

fn measure_on(host: &Host, script: &str) -> Result<u64> {
    let pid = host.shoal_process().context("shoal is not running")?.pid.to_string();
    let script = format!("cd '{}'; {script}", host.directory().display());
    Ok(host.tool(&["sh", "-c", &script, &pid])?.trim().parse()?)
}

/// Finds the conflict copies on the members' disks. Without the mounted images, a sized one has the size of its file.
pub(super) fn find_conflict_copies(bed: &Testbed) -> Result<ConflictCopies> {
    let script = "mount --bind \"$0\"/docker/volumes /mnt && find /mnt -maxdepth 1 -name '*.kept-*' -exec du -sB1 {} +";
    let mut copies = ConflictCopies::default();
    for host in &bed.hosts()[..MEMBERS] {
        let directory = host.directory().to_string_lossy();
        for line in host.tool(&["unshare", "-m", "sh", "-c", script, &directory])?.lines() {
            copies.count += 1;
            copies.bytes += line.split('\t').next().unwrap_or_default().parse::<u64>()?;
        }
    }
    Ok(copies)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASELINE: Levels = Levels([[100; MEMBERS]; RESOURCES.len()]);

    #[test]
    fn each_resource_may_grow_by_its_margin_only() {
        for (index, resource) in RESOURCES.iter().enumerate() {
            let mut levels = BASELINE;
            levels.0[index][1] += resource.margin;
            assert!(levels.judge(&BASELINE).is_ok(), "{levels}");
            levels.0[index][1] += 1;
            let error = levels.judge(&BASELINE).expect_err("it has grown").to_string();
            assert!(error.contains(resource.name), "{error}");
        }
    }

    #[test]
    fn a_move_is_no_growth_but_another_host_does_not_make_up_for_a_leak() {
        for (index, resource) in RESOURCES.iter().enumerate() {
            let mut levels = BASELINE;
            levels.0[index] = [200, 0, 100];
            assert_eq!(levels.judge(&BASELINE).is_ok(), resource.is_summed, "{levels}");
        }
    }
}
