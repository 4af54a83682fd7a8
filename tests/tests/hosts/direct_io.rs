//! Programs that write with direct I/O to a slow disk get a state that a power failure could leave: from a failover, an export and a backup.
#![expect(clippy::print_stdout, reason = "a long test shows its progress")]

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::direct_io::{self, IMITATION, MARIADB, MYSQL, slow_down_disk};
use tests::{Options, Testbed, require, secs, wait_for};

const TIMEOUT: Duration = secs(180);

/// Prints the checkpoint of the imitation's data in the current directory, and then the tables before it that lack their page.
const FIND_STALE_TABLES: &str = r#"read -r finished <checkpoint; echo $finished
    for table in $(seq 0 $((finished - 1))); do
        grep -qs n table-$table || echo $table
    done"#;

const CRASHES: usize = 10;
/// Every fifth transaction updates one of these tables, in turn.
const RARE_TABLES: u64 = 150;
/// The transactions before each backup, and again before the crash. Their rows fill the buffer pool.
const TRANSACTIONS: u64 = 1_000;

/// Each transaction's writes follow from its number, so the highest number determines every row.
const SCHEMA: &str = "create database shop; use shop;
    create table numbered (n int primary key, hash char(64), filler text, key (hash));
    create table busy (id int primary key, n int); insert into busy values (1, 0);
    delimiter //
    create procedure transact() loop
        start transaction;
        select n + 1 into @n from busy for update;
        insert into numbered values (@n, sha2(@n, 256), repeat(sha2(@n, 256), 100));
        update busy set n = @n;
        if @n % 5 = 0 then
            set @change = concat('update rare', (@n div 5) % 150, ' set n = ', @n);
            prepare change_rare from @change;
            execute change_rare;
        end if;
        commit;
    end loop //
    delimiter ;
";

fn start(current_hosts: usize, load: fn(&Testbed) -> Result<()>, image: &str) -> Result<Testbed> {
    let flags = vec!["--backup-images=false".into()];
    let options = Options { flags, current_hosts, power_cuts: true, ..Options::hosts(3) };
    let bed = Testbed::cluster_with(options)?;
    load(&bed)?;
    let mount = "--mount=type=volume,source=db,target=/data,volume-label=shoal.copies=1";
    bed.host(0).shoal(["service", "create", "--detach", "--name=db", mount, image])?;
    let repository = bed.directory().join("backups");
    std::fs::create_dir(&repository)?;
    bed.host(0).shoal(["backup", "target", "add", "nas", &repository.to_string_lossy()])?;
    bed.wait_running("db", 1, TIMEOUT)?;
    Ok(bed)
}

/// Runs a script in the service's container. shoal postpones freezes meanwhile, but not for as long as a busy machine may need.
fn exec(bed: &Testbed, script: &str) -> Result<String> {
    let host = bed.wait_host_of("db", TIMEOUT)?;
    let output = wait_for("the container to be thawed", TIMEOUT, || {
        let output = bed.host(host).shoal_try(&["exec", "db", "sh", "-ec", script], TIMEOUT)?;
        ensure!(!output.error_text().contains("cannot exec in a paused container"));
        Ok(output)
    })?;
    ensure!(output.status.success(), "{}", output.error_text());
    Ok(output.stdout.trim().to_owned())
}

fn fail_over(bed: &mut Testbed) -> Result<()> {
    let writer = bed.wait_host_of("db", TIMEOUT)?;
    bed.wait_standby("db", writer, TIMEOUT)?;
    bed.crash(writer)?;
    bed.wait_running("db", 1, TIMEOUT)?;
    bed.restart(writer)?;
    bed.wait_members(&[0, 1, 2], TIMEOUT)
}

fn restore(bed: &Testbed) -> Result<()> {
    bed.wait_copied("db", 1, TIMEOUT)?;
    let output = bed.host(0).shoal_try(&["volume", "restore", "db", "--stop"], TIMEOUT)?;
    require(output.status.success(), output.error_text())
}

fn back_up(bed: &Testbed) -> Result<()> {
    let output = bed.host(0).shoal_try(&["backup", "run"], TIMEOUT)?;
    require(output.status.success(), output.error_text())
}

/// Takes the output of [`FIND_STALE_TABLES`].
fn require_no_stale_tables(output: &str) -> Result<()> {
    let mut lines = output.lines();
    let (finished, stale) = (lines.next().context("no checkpoint")?, Vec::from_iter(lines));
    ensure!(finished.parse::<u32>()? > 0, "the data is from before the first write");
    require(stale.is_empty(), format!("of {finished} finished tables, these are stale: {stale:?}"))
}

#[test]
fn no_copy_has_a_checkpoint_without_the_pages_before_it() -> Result<()> {
    let mut bed = start(0, direct_io::load_imitation, IMITATION)?;
    let wait_finished = |tables: u32| {
        wait_for(&format!("{tables} finished tables"), TIMEOUT, || {
            let finished = exec(&bed, "cat /data/checkpoint")?;
            require(finished.parse::<u32>()? >= tables, finished)
        })
    };
    wait_finished(0)?;
    bed.wait_copied("db", 1, TIMEOUT)?;
    slow_down_disk(&bed, "db", 10)?;
    exec(&bed, "touch /go")?;
    wait_finished(20)?;

    let (host, exported) = (bed.host(0), bed.directory().join("exported").display().to_string());
    host.shoal(["volume", "export", "db", "--output", &format!("{exported}.tar")])?;
    let unpack =
        format!("mkdir {exported}; cd {exported}; tar -xf {exported}.tar; {FIND_STALE_TABLES}");
    require_no_stale_tables(&host.tool(&["sh", "-ec", &unpack])?).context("the export")?;
    back_up(&bed)?;

    let check = |bed: &Testbed| {
        let script = format!("cd /data; {FIND_STALE_TABLES}");
        require_no_stale_tables(&wait_for("the service", TIMEOUT, || exec(bed, &script))?)
    };
    fail_over(&mut bed)?;
    check(&bed).context("the failover")?;
    restore(&bed)?;
    check(&bed).context("the backup")?;
    bed.done()
}

/// The newer engine of the first host denies io_uring, so MariaDB uses libaio there.
#[test]
fn stock_mariadb_keeps_every_row_through_crashes_and_restores() -> Result<()> {
    let bed = start(1, direct_io::load_mariadb, MARIADB)?;
    let uses_aio =
        wait_for("the server", TIMEOUT, || query(&bed, "select @@innodb_use_native_aio"));
    ensure!(uses_aio? == "1", "the server does not use asynchronous I/O");
    keeps_every_row(bed)
}

#[test]
fn stock_mysql_keeps_every_row_through_crashes_and_restores() -> Result<()> {
    keeps_every_row(start(0, direct_io::load_mysql, MYSQL)?)
}

fn query(bed: &Testbed, sql: &str) -> Result<String> {
    exec(bed, &format!("sql <<'END'\n{sql}\nEND"))
}

fn count_committed(bed: &Testbed) -> Result<u64> {
    Ok(query(bed, "select n from shop.busy")?.parse()?)
}

fn wait_committed(bed: &Testbed, transactions: u64) -> Result<()> {
    wait_for(&format!("over {transactions} transactions"), TIMEOUT * 3, || {
        let committed = count_committed(bed)?;
        require(committed > transactions, committed)
    })
}

fn keeps_every_row(mut bed: Testbed) -> Result<()> {
    wait_for("the server", TIMEOUT, || query(&bed, "select 1"))?;
    let rare = (0..RARE_TABLES).map(|table| {
        format!("create table rare{table} (id int primary key, n int); insert into rare{table} values (1, 0);")
    });
    query(&bed, &format!("{SCHEMA}{}", String::from_iter(rare)))?;
    let mut last = 0;
    for crash in 1..=CRASHES {
        bed.wait_copied("db", 1, TIMEOUT)?;
        slow_down_disk(&bed, "db", 200)?;
        exec(&bed, "setsid sql shop -e 'call transact()' </dev/null >/dev/null 2>&1 &")?;
        wait_committed(&bed, last + TRANSACTIONS)?;
        back_up(&bed)?;
        wait_committed(&bed, count_committed(&bed)? + TRANSACTIONS)?;
        fail_over(&mut bed)?;
        let kept = check_rows(&bed).with_context(|| format!("failover {crash}"))?;
        restore(&bed)?;
        let restored = check_rows(&bed).with_context(|| format!("restore {crash}"))?;
        println!("crash {crash}: {kept} transactions after the failover, {restored} in the backup");
        ensure!(kept >= restored && restored > last + TRANSACTIONS, "{last}, {kept}, {restored}");
        last = restored;
        bed.host(0).shoal(["volume", "prune", "--yes"])?;
    }
    bed.done()
}

/// Compares every row with what the transactions up to the last one must have left, and returns the number of that.
fn check_rows(bed: &Testbed) -> Result<u64> {
    let last = wait_for("the server", TIMEOUT, || count_committed(bed))?;
    let is_intact = "hash = sha2(n, 256) and filler = repeat(hash, 100)";
    let count = |index: &str, condition: &str| {
        format!("select count(*), max(n), sum({condition}) from numbered force index ({index});")
    };
    let counts = count("primary", is_intact) + &count("hash", "hash = sha2(n, 256)");
    let counts = query(bed, &format!("use shop; {counts}"))?;
    let expected = vec![last.to_string(); 6];
    ensure!(counts.split_whitespace().eq(expected), "not {last} intact rows: {counts}");

    let selects = (0..RARE_TABLES).map(|table| format!("select n from shop.rare{table};"));
    let found = query(bed, &String::from_iter(selects))?;
    let found = found.lines().map(str::parse).collect::<Result<Vec<u64>, _>>()?;
    let mut expected = vec![0; RARE_TABLES as usize];
    for turn in 1..=last / 5 {
        expected[(turn % RARE_TABLES) as usize] = turn * 5;
    }
    let wrong = found.iter().zip(&expected).filter(|(found, expected)| found != expected);
    ensure!(found == expected, "rare tables differ (found, expected): {:?}", Vec::from_iter(wrong));
    Ok(last)
}
