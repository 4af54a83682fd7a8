//! A volume whose changes cannot be read within a freeze. A small limit stands in for a large file.

use std::time::Duration;

use anyhow::{Result, ensure};
use tests::image::BUSYBOX;
use tests::{Options, Testbed, secs, words};

const TIMEOUT: Duration = secs(120);

/// Writes a counter to the first page of the table, and then to its last one. `found` has both pages as of the start.
const WRITE: &str = "cd /d; put() { echo $n | dd of=table bs=4k seek=$1 conv=notrunc,sync 2>/dev/null; }; \
    [ -f table ] && (head -c 4096 table; tail -c 4096 table) | tr -d '\\000' >found; \
    until [ -f table ]; do sleep 0.1; done; \
    while :; do n=$((n+1)); put 0; put 65535; usleep 5000; done";

#[test]
fn the_last_copy_stays_usable_and_its_lag_becomes_an_outage() -> Result<()> {
    let mut bed = Testbed::cluster_with(Options::current(3))?;
    let mut create = words(
        "service create --detach --name db --stop-signal KILL --mount {} --label shoal.copies.max-freeze=20s",
        &["type=volume,source=big,target=/d,volume-label=shoal.copies=1"],
    );
    create.extend([BUSYBOX, "sh", "-c", WRITE]);
    bed.host(0).docker_by_shoal_with(&create)?;
    let writer = bed.wait_host_of("db", TIMEOUT)?;
    let standby = bed.wait_copied("big", 1, TIMEOUT)?[0];
    let in_volume = |bed: &Testbed, host: usize, script: &str| {
        let directory = bed.host(host).directory().join("docker/volumes/big/_data");
        bed.host(host).tool(&["sh", "-c", &format!("cd {} && {script}", directory.display())])
    };
    let set_limits = |bed: &Testbed, freeze: &str, lag: &str| {
        let labels =
            [format!("shoal.copies.max-freeze={freeze}"), format!("shoal.copies.max-lag={lag}")];
        let update = "service update --detach --label-add {} --label-add {} db";
        bed.host(writer).docker_by_shoal_with(&words(update, &[&labels[0], &labels[1]]))
    };

    // Half of the table is preallocated. It appears at once, so that no round has a part of it.
    in_volume(&bed, writer, "(yes | head -c 128M; head -c 128M /dev/zero) >../table")?;
    set_limits(&bed, "10ms", "30s")?;
    in_volume(&bed, writer, "mv ../table table")?;
    bed.wait_output(standby, &["status"], "volume big: no standby copy could take over", TIMEOUT)?;
    bed.wait_output(standby, &["status"], "shoal.copies.max-freeze", TIMEOUT)?;
    let archive = bed.directory().join("big.tar").display().to_string();
    let from = bed.host(standby).name();
    bed.host(standby).shoal(["volume", "export", "big", "--node", &from, "-o", &archive])?;
    in_volume(&bed, standby, "test ! -e table")?;

    set_limits(&bed, "20s", "1h")?;
    let on_standby = |bed: &Testbed, script: &str| {
        tests::wait_for(script, TIMEOUT, || in_volume(bed, standby, script))
    };
    on_standby(&bed, "test -e table")?;
    bed.wait_copied("big", 1, TIMEOUT)?;
    bed.crash(writer)?;
    let found = on_standby(&bed, "test -s found && cat found")?;
    let counters = found.lines().map(str::parse).collect::<Result<Vec<u64>, _>>()?;
    ensure!(matches!(counters[..], [first, last] if (last..=last + 1).contains(&first)), "{found}");
    in_volume(&bed, standby, "test $(du -m table | cut -f 1) -ge 256")?;
    bed.done()
}
