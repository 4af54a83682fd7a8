//! SQLite in containers, under load: two files, on two volumes, that change together.
//!
//! The image is made of this machine's own program (Debian's package `sqlite3`). A transaction adds an amount to an account in one
//! file and writes it down in the history in another. SQLite commits both or none, by a journal for each and one that names them: a
//! copy in which one file is of another moment than the rest does not open whole.

use anyhow::{Context, Result, ensure};

use crate::bed::Testbed;
use crate::database::{Database, Program};
use crate::needs;
use crate::packed::Packed;

const IMAGE: &str = "shoal/sqlite:1";

/// With a client of its own: some `RATE` transactions a second, none without that variable.
pub static SQLITE: Program = Program {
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

/// Both clients wait for each other. Who cannot begin a transaction must not go on with the next line.
const START: &str = r#"#!/bin/sh
cat >/ask <<'END'
#!/bin/sh
exec sqlite3 -batch -bail -cmd '.timeout 30000' -cmd "attach '/history/history.db' as h" /data/accounts.db "$@"
END
chmod 755 /ask
[ -z "$RATE" ] || while :; do
    while :; do
        echo "begin immediate;
            insert into h.history values (abs(random()) % 1000, (julianday('now') - 2440587.5) * 86400);
            update accounts set balance = balance + (select delta from h.history where rowid = last_insert_rowid())
                where id = (select delta from h.history where rowid = last_insert_rowid());
            commit;
            select mtime from h.history where rowid = last_insert_rowid();" || break
        usleep $((1000000 / RATE))
    done | /ask >>/log/acknowledged 2>/dev/null
    sleep 0.1
done &
exec sleep 1000000
"#;

fn load_image(bed: &Testbed) -> Result<()> {
    let program = needs::find("sqlite3").context("apt-get install sqlite3")?;
    let lines = "ENV PATH=/bin:/usr/bin\nSTOPSIGNAL SIGKILL".to_owned();
    Packed { name: IMAGE, programs: [program].into(), data: [].into(), start: START, lines }
        .load(bed)
}

/// Accounts with a kilobyte of something each.
fn fill(database: &Database<'_>, megabytes: u32) -> Result<()> {
    let rows = megabytes * 1000;
    database.ask(&format!(
        "begin; create table h.history (delta integer, mtime real); \
         create table accounts (id integer primary key, balance integer, filler blob); \
         with recursive n(i) as (select 0 union all select i + 1 from n where i < {rows}) \
         insert into accounts select i, 0, randomblob(1000) from n; \
         create index balances on accounts (balance); commit;"
    ))?;
    Ok(())
}

fn check(database: &Database<'_>) -> Result<()> {
    let found = database.ask("pragma main.integrity_check; pragma h.integrity_check;")?;
    ensure!(found == "ok\nok", "{found}");
    let sums = database
        .ask("select (select sum(balance) from accounts), (select sum(delta) from h.history)")?;
    ensure!(
        sums.split_once('|').is_some_and(|(one, other)| one == other),
        "the sums differ: {sums}"
    );
    Ok(())
}
