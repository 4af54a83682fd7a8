//! An application records each uploaded file in another service's database. Its stack is backed up under load, and restored both
//! as a twin and in place.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::image::BUSYBOX;
use tests::{Host, Testbed, require, secs, wait_for};

use crate::backup_restore::shoal;

const TIMEOUT: Duration = secs(120);
const DATABASE: &str = "touch /data/rows; nc -ll -p 5432 -e sh -c 'read n; echo $n >>/data/rows; sync /data/rows; echo ok'";
/// Each container has its own host name, so a restored application cannot write a lost file again.
const APPLICATION: &str = "n=0; while :; do n=$((n+1)); f=$(hostname)-$n; echo photo >/data/$f; sync /data/$f /data; \
    echo $f | nc -w 2 db 5432; usleep 20000; done";

fn create_stack(host: &Host) -> Result<()> {
    let stack = "--label com.docker.stack.namespace=shop";
    let network = format!("network create --driver overlay {stack} shop_default");
    host.docker_by_shoal_with(&Vec::from_iter(network.split(' ')))?;
    for (name, volume, flags, script) in
        [("db", "rows", "", DATABASE), ("web", "uploads", "--publish 8080:80", APPLICATION)]
    {
        let line = format!(
            "service create --detach --name shop_{name} {stack} --label shoal.copies.with=shop --stop-signal KILL {flags} \
            --network name=shop_default,alias={name} \
            --mount type=volume,source=shop_{volume},target=/data,volume-label=shoal.copies=1 {BUSYBOX} sh -c"
        );
        host.docker_by_shoal_with(&Vec::from_iter(line.split_whitespace().chain([script])))?;
    }
    Ok(())
}

/// Returns the recorded files, and then those that exist. A file is written before its row, so they are read in this order.
fn read_stack(host: &Host, stack: &str) -> Result<(Vec<String>, BTreeSet<String>)> {
    let rows = host.shoal(["exec", &format!("{stack}_db"), "cat", "/data/rows"])?;
    let files = host.shoal(["exec", &format!("{stack}_web"), "ls", "/data"])?;
    Ok((rows.lines().map(str::to_owned).collect(), files.lines().map(str::to_owned).collect()))
}

/// Waits until the stack has recorded more than `count` files. Returns its rows, and those of them whose files are missing.
fn wait_recorded(host: &Host, stack: &str, count: usize) -> Result<(Vec<String>, Vec<String>)> {
    wait_for(&format!("{stack} to record more than {count} files"), TIMEOUT, || {
        let (rows, files) = read_stack(host, stack)?;
        require(rows.len() > count, format!("{} rows", rows.len()))?;
        let missing = rows.iter().filter(|row| !row.is_empty() && !files.contains(*row));
        let missing = missing.cloned().collect();
        Ok((rows, missing))
    })
}

#[test]
fn a_stack_under_load_is_restored_as_a_twin_and_in_place_with_every_recorded_file() -> Result<()> {
    let bed = Testbed::cluster(3)?;
    let (host, target) = (bed.host(0), bed.directory().join("target"));
    create_stack(host)?;
    for volume in ["shop_rows", "shop_uploads"] {
        bed.wait_copied(volume, 1, TIMEOUT)?;
    }
    fs::create_dir(&target)?;
    shoal(host, &format!("backup target add nas {} --schedule @yearly", target.display()), 0)?;
    let mut saved = Vec::new();
    for _ in 0..3 {
        saved = wait_recorded(host, "shop", saved.len() + 20)?.0;
        let taken = shoal(host, "backup run --stack shop", 0)?;
        ensure!(taken.contains("volume/shop_rows,shop_uploads"), "{taken}");
        let restored = shoal(host, "restore --stack shop --as drill --yes", 0)?;
        ensure!(!(taken + &restored).contains("different moments"), "{restored}");
        let (rows, missing) = wait_recorded(host, "drill", 0)?;
        ensure!(rows.starts_with(&saved), "the twin has {} of {} rows", rows.len(), saved.len());
        ensure!(missing.is_empty(), "the twin lacks {missing:?}");
    }

    // The twin writes to its own database, and still has a file that production loses.
    let deleted = saved.first().context("no rows")?;
    host.shoal(["exec", "shop_web", "rm", &format!("/data/{deleted}")])?;
    let recorded = wait_recorded(host, "drill", 0)?.0.len();
    ensure!(wait_recorded(host, "drill", recorded)?.1.is_empty());
    let missing = wait_recorded(host, "shop", 0)?.1;
    ensure!(missing == [deleted.as_str()], "production lacks {missing:?}");
    ensure!(!shoal(host, "backup status", 0)?.contains("volume/drill"));
    shoal(host, "down -p drill --volumes --yes", 0)?;

    // A job keeps its replica count after it has run, and must not pass for a service that still uses the volume.
    let job = format!(
        "service create --name shop_report --label com.docker.stack.namespace=shop --mode replicated-job \
        --mount type=volume,source=shop_rows,target=/data {BUSYBOX} true"
    );
    host.docker_by_shoal_with(&Vec::from_iter(job.split_whitespace()))?;
    shoal(host, "restore --stack shop --yes", 0)?;
    let (rows, missing) = wait_recorded(host, "shop", 0)?;
    ensure!(rows.starts_with(&saved) && missing.is_empty(), "production lacks {missing:?}");

    // A single volume goes back alone.
    let newest = wait_recorded(host, "shop", rows.len())?.0;
    let restored = shoal(host, "volume restore shop_uploads --stop", 0)?;
    ensure!(restored.contains("keep their data, which may not match: shop_rows"), "{restored}");
    ensure!(wait_recorded(host, "shop", 0)?.0.starts_with(&newest), "the database was replaced");
    bed.done()
}
