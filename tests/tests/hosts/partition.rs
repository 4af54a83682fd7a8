//! Network partitions: both sides keep running according to each service's policy, and their changes merge after
//! healing.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use tests::{EventKind, HOST_NETWORK, Options, Testbed, secs, wait_for};

const TIMEOUT: std::time::Duration = secs(60);
const ALL: [usize; 5] = [0, 1, 2, 3, 4];
const LARGER: [usize; 3] = [0, 1, 2];
const SMALLER: [usize; 2] = [3, 4];

#[test]
fn both_sides_keep_running_and_merge_after_healing() -> Result<()> {
    let mut bed =
        Testbed::cluster_with(Options { profile: Some("local".into()), ..Options::hosts(5) })?;
    bed.create(0, "web", 10, &[HOST_NETWORK])?;
    bed.create(1, "ledger", 5, &["--partition", "majority"])?;
    bed.create(2, "lone", 5, &["--label", "shoal.partition=fenced"])?;
    bed.wait_running("web", 10, TIMEOUT)?;
    bed.wait_running("ledger", 5, TIMEOUT)?;
    bed.wait_running("lone", 5, TIMEOUT)?;
    // A host that claims late gets its share through rebalancing.
    for (service, each) in [("web", 2), ("ledger", 1), ("lone", 1)] {
        wait_for("an even spread", TIMEOUT, || {
            ALL.iter().try_for_each(|&host| bed.running_on(&[host], service).is_exactly(each))
        })?;
    }
    bed.wait_settled()?;
    one_way_partition_moves_nothing(&mut bed)?;

    let watch = bed.watch();
    let kept = bed.running_on(&SMALLER, "ledger").ids();
    let lone = bed.running("lone").ids();
    bed.partition(&[&LARGER, &SMALLER])?;
    bed.wait_running_on(&LARGER, "web", 10, TIMEOUT).context("the majority side")?;
    bed.wait_running_on(&SMALLER, "web", 10, TIMEOUT).context("the minority side")?;
    bed.wait_running_on(&LARGER, "ledger", 5, TIMEOUT).context("majority, larger side")?;
    bed.wait_running_on(&LARGER, "lone", 5, TIMEOUT).context("fenced, larger side")?;
    // The minority keeps its `majority` replicas but starts no new ones, and has stopped its `fenced` replicas.
    let count = bed.running_on(&SMALLER, "ledger");
    ensure!(count.ids() == kept, "majority, smaller side: {count}");
    let started = watch.starts("ledger");
    ensure!(started.iter().all(|item| LARGER.contains(&item.host)), "{started:?}");
    ensure!(bed.running_on(&SMALLER, "lone").total() == 0, "fenced, smaller side");
    let (_, max) = watch.min_max_running("lone", &lone);
    ensure!(max <= 5, "{max} of a fenced service ran at once");
    minority_does_not_replace_replicas(&bed)?;

    changes_on_both_sides(&bed)?;
    bed.heal()?;
    bed.wait_members(&ALL, TIMEOUT)?;
    changes_are_merged(&bed)?;
    let never_down = watch.min_max_running("web", &BTreeSet::new());
    ensure!(never_down.1 <= 32, "10 and 12 desired on the two sides, {} ran at once", never_down.1);
    bed.done()
}

fn one_way_partition_moves_nothing(bed: &mut Testbed) -> Result<()> {
    let watch = bed.watch();
    let before = bed.running("web").ids();
    bed.partition_one_way(&[1], &[0])?;
    bed.assert_stable("web", &before, secs(8))
        .context("during a one-way partition between two of five hosts")?;
    bed.heal()?;
    bed.wait_members(&ALL, secs(30))?;
    ensure!(watch.of("web", EventKind::Started).is_empty(), "{:?}", watch.events());
    Ok(())
}

/// On the minority side, a lost replica of a `majority` service stays pending and reports why.
fn minority_does_not_replace_replicas(bed: &Testbed) -> Result<()> {
    let count = bed.running_on(&SMALLER, "ledger");
    let Some((host, container)) = count.containers().next() else {
        // Two of five hosts hold two of five replicas.
        anyhow::bail!("no ledger replica on the minority side: {count}");
    };
    bed.host(host).docker(["rm", "-f", &container.id])?;
    bed.wait_output(host, &["service", "ps", "--no-trunc", "ledger"], "no majority", secs(30))?;
    ensure!(
        bed.running_on(&SMALLER, "ledger").total() + 1 == count.total(),
        "the minority replaced a replica"
    );
    Ok(())
}

fn changes_on_both_sides(bed: &Testbed) -> Result<()> {
    let update = |host: usize, side: &str| {
        let label = format!("side={side}");
        bed.host(host).shoal(["service", "update", "--detach", "--label-add", &label, "web"])
    };
    update(0, "larger")?;
    update(3, "smaller")?;
    // The replica count is a separate register, so scaling does not conflict with the spec edits.
    bed.wait_output(1, &["service", "inspect", "web"], "larger", TIMEOUT)?;
    bed.host(1).shoal(["service", "scale", "--detach", "web=12"])?;
    bed.create(2, "made-in-larger", 3, &[HOST_NETWORK])?;
    bed.create(4, "made-in-smaller", 3, &[HOST_NETWORK])?;
    bed.wait_running_on(&LARGER, "made-in-larger", 3, TIMEOUT)?;
    bed.wait_running_on(&SMALLER, "made-in-smaller", 3, TIMEOUT)?;
    bed.wait_running_on(&LARGER, "web", 12, TIMEOUT)
}

fn changes_are_merged(bed: &Testbed) -> Result<()> {
    bed.wait_running("web", 12, TIMEOUT).context("scaled on one side")?;
    bed.wait_running("ledger", 5, TIMEOUT)?;
    bed.wait_running("lone", 5, TIMEOUT)?;
    bed.wait_running("made-in-larger", 3, TIMEOUT)?;
    bed.wait_running("made-in-smaller", 3, TIMEOUT)?;
    // The same edit wins on every node. The other is listed on every node as a conflict, with its full content.
    let winner = wait_for("one edit to win everywhere", secs(30), || {
        let sides = ALL.iter().map(|&host| side(bed, host)).collect::<Result<BTreeSet<_>>>()?;
        match sides.first() {
            Some(item) if sides.len() == 1 => Ok(item.clone()),
            _ => bail!("{sides:?}"),
        }
    })?;
    let lost = if winner == "larger" { "smaller" } else { "larger" };
    let mut conflict = String::new();
    for host in ALL {
        bed.wait_output(host, &["status"], "CONFLICT web", secs(30))?;
        let list = bed.host(host).shoal_json(["conflicts", "ls"])?;
        let list = list.as_array().context("expected a list")?;
        ensure!(list.len() == 1, "h{host} lists {list:?}");
        conflict = list[0]["id"].as_str().context("no id")?.to_string();
        let body = list[0]["body"].to_string();
        ensure!(body.contains(lost), "h{host} did not keep the losing edit: {list:?}");
    }
    bed.host(4).shoal(["conflicts", "dismiss", &conflict])?;
    for host in ALL {
        wait_for("the dismissed conflict to be gone", secs(30), || {
            match bed.host(host).shoal_json(["conflicts", "ls"])? {
                Value::Array(list) if list.is_empty() => Ok(()),
                other => bail!("h{host}: {other}"),
            }
        })?;
    }
    Ok(())
}

/// Returns which side's edit of `web` a node shows.
fn side(bed: &Testbed, host: usize) -> Result<String> {
    let shown = bed.host(host).shoal_json(["service", "inspect", "web"])?;
    let label = shown[0]["Spec"]["Labels"]["side"].as_str();
    Ok(label.with_context(|| format!("h{host} shows {shown}"))?.to_string())
}
