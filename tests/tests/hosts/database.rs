//! Real databases under load keep their acknowledged transactions through failures and routine operations.

use anyhow::Result;
use tests::database::Dbms;
use tests::endurance::{EnduranceTest, Operation};
use tests::postgres::POSTGRES;
use tests::sqlite::SQLITE;
use tests::{Options, Testbed};

#[test]
fn postgres_survives_failures_and_a_drain_to_a_damaged_copy() -> Result<()> {
    use Operation::{Crash, EditCopy, Outage, Partition};
    survives(&POSTGRES, &[Crash, Partition, Outage, EditCopy])
}

#[test]
fn sqlite_on_two_volumes_survives_a_crash_a_rename_and_a_reboot() -> Result<()> {
    survives(&SQLITE, &[Operation::Crash, Operation::Rename, Operation::Reboot])
}

fn survives(dbms: &'static Dbms, operations: &[Operation]) -> Result<()> {
    // Compressing a backup of the database's image is expensive, and every host has the image.
    let flags = vec!["--backup-images=false".into()];
    let mut bed = Testbed::cluster_with(Options { flags, ..Options::hosts(3) })?;
    let mut test = EnduranceTest::start(&mut bed, dbms, 15)?;
    for operation in operations {
        test.perform(*operation)?;
    }
    bed.done()
}
