//! Real databases under load keep their acknowledged transactions through failures and routine operations.
//! Each crash is a power cut, which loses the writes that were not synced.

use anyhow::{Context, Result, ensure};
use tests::database::{Database, Dbms};
use tests::endurance::{EnduranceTest, Operation};
use tests::postgres::POSTGRES;
use tests::sqlite::SQLITE;
use tests::{Options, Testbed};

const SIZED: &str = "--label shoal.copies.size=1g";

#[test]
fn postgres_survives_failures_and_a_drain_to_a_damaged_copy() -> Result<()> {
    use Operation::{Crash, EditCopy, Outage, Partition};
    survives(&POSTGRES, "", &[Crash, Partition, Outage, EditCopy])
}

#[test]
fn sqlite_on_two_volumes_survives_a_crash_a_rename_and_a_reboot() -> Result<()> {
    survives(&SQLITE, "", &[Operation::Crash, Operation::Rename, Operation::Reboot])
}

#[test]
fn postgres_on_a_sized_volume_survives_power_cuts() -> Result<()> {
    survives(&POSTGRES, SIZED, &[Operation::Outage, Operation::Crash, Operation::Outage])
}

fn survives(
    dbms: &'static Dbms,
    service_flags: &'static str,
    operations: &[Operation],
) -> Result<()> {
    // Compressing a backup of the database's image is expensive, and every host has the image.
    let flags = vec!["--backup-images=false".into()];
    let mut bed = Testbed::cluster_with(Options { flags, power_cuts: true, ..Options::hosts(3) })?;
    let mut test = EnduranceTest::start_with(&mut bed, dbms, 15, service_flags)?;
    for operation in operations {
        test.perform(*operation).with_context(|| format!("{operation:?}"))?;
    }
    // A host that cannot make an image keeps a plain directory.
    if service_flags == SIZED {
        let writer = bed.host(Database::of(&bed, "db", dbms).host()?);
        let volume = writer.directory().join("docker/volumes/db");
        let kind = writer.tool(&["stat", "-f", "-c", "%T", &volume.to_string_lossy()])?;
        ensure!(kind.trim() == "btrfs", "the volume is on {kind}");
    }
    bed.done()
}
