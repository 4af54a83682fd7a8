//! SQLite in a container under load, with transactions that span two files on two volumes.
//!
//! The image is built from this machine's binary (Debian's `sqlite3` package). A transaction adds an amount to an
//! account in one file and appends it to the history in the other. SQLite commits both atomically, using one journal
//! per file and a super-journal, so a copy whose files are from different points in time is inconsistent.

use anyhow::{Context, Result, ensure};

use crate::database::{Database, Dbms};
use crate::local_image::LocalImage;
use crate::prerequisites;
use crate::testbed::Testbed;

const IMAGE: &str = "shoal/sqlite:1";

/// SQLite with a built-in client that runs about `RATE` transactions per second, or none if that variable is unset.
/// `PAUSE` replaces the regular pause between them with a shell expression in microseconds.
pub static SQLITE: Dbms = Dbms {
    image: IMAGE,
    load_image,
    volumes: &[("db", "/data"), ("history", "/history")],
    rate: 20,
    user: "root",
    client: &["/ask"],
    history: "h.history",
    seconds: "mtime",
    fill,
    check,
};

/// The entrypoint. The load client and test queries wait for each other's locks; `-bail` stops a client that fails to
/// begin a transaction.
const START: &str = r#"#!/bin/sh
cat >/ask <<'END'
#!/bin/sh
exec sqlite3 -batch -bail -cmd '.timeout 30000' -cmd "attach '/history/history.db' as h" /data/accounts.db "$@"
END
chmod 755 /ask
own_log=/log/writer-$(hostname)-$(date +%s)
[ -z "$RATE" ] || while :; do
    while :; do
        echo "begin immediate;
            insert into h.history values (abs(random()) % 1000, (julianday('now') - 2440587.5) * 86400);
            update accounts set balance = balance + (select delta from h.history where rowid = last_insert_rowid())
                where id = (select delta from h.history where rowid = last_insert_rowid());
            commit;
            select mtime from h.history where rowid = last_insert_rowid();" || break
        usleep $((${PAUSE:-1000000 / RATE}))
    done | /ask 2>/dev/null | tee -a $own_log >>/log/acknowledged
    sleep 0.1
done &
exec sleep 1000000
"#;

fn load_image(bed: &Testbed) -> Result<()> {
    let program = prerequisites::find("sqlite3").context("apt-get install sqlite3")?;
    LocalImage {
        name: IMAGE,
        binaries: [program].into(),
        data: [].into(),
        start: START,
        bin_dir: "/usr/bin".into(),
        stop_signal: "SIGKILL",
    }
    .load(bed)
}

/// Creates accounts with 1 kB of filler each.
fn fill(database: &Database<'_>, megabytes: u32) -> Result<()> {
    database.wait_query("select 1", |output| output == "1")?;
    let rows = megabytes * 1000;
    database.query(&format!(
        "begin immediate; create table h.history (delta integer, mtime real); \
         create table accounts (id integer primary key, balance integer, filler blob); \
         with recursive n(i) as (select 0 union all select i + 1 from n where i < {rows}) \
         insert into accounts select i, 0, randomblob(1000) from n; \
         create index balances on accounts (balance); commit;"
    ))?;
    Ok(())
}

fn check(database: &Database<'_>) -> Result<()> {
    let found = database.query("pragma main.integrity_check; pragma h.integrity_check;")?;
    ensure!(found == "ok\nok", "{found}");
    let sums = database
        .query("select (select sum(balance) from accounts), (select sum(delta) from h.history)")?;
    ensure!(
        sums.split_once('|').is_some_and(|(one, other)| one == other),
        "the sums differ: {sums}"
    );
    Ok(())
}
