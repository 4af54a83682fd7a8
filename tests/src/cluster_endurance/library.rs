//! A photo library that is adopted from Compose: many files in a directory of the project, and their rows in stock MariaDB.
//!
//! The two services share no volume, so only their bundle keeps them in one state. The application replaces one photo a second: it
//! syncs the new file, commits the row, and deletes the old file. A row therefore lacks its file whichever volume is behind.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::json;

use super::TIMEOUT;
use crate::database::{Database, Dbms};
use crate::direct_io;
use crate::kubernetes::Workstation;
use crate::loaded_database::LoadedDatabase;
use crate::testbed::Testbed;
use crate::wait::{require, wait_for};
use crate::watch::now;

pub(super) const APPLICATION: &str = "library_app";
/// More than the number from which hosts track changes instead of checking every file.
const PHOTOS: usize = 6_000;
const DIRECTORIES: usize = 100;

pub(super) static MARIADB: Dbms = Dbms {
    image: direct_io::MARIADB,
    load_image: direct_io::load_mariadb,
    volumes: &[("rows", "/data")],
    rate: 1,
    user: "root",
    client: &["sql", "-e"],
    history: "library.history",
    seconds: "mtime",
    // The tables are created under Compose, before there is a service.
    fill: |_, _| Ok(()),
    check: check_tables,
};

/// Expands to the plugin of the docker CLI, or else to the standalone program.
const FIND_COMPOSE: &str =
    "$(docker compose version >/dev/null 2>&1 && echo docker compose || echo docker-compose)";

/// The account comes last, so that the application finds all tables.
const SCHEMA: &str = "drop database if exists library; create database library; use library; \
    create table photos (id int primary key, path varchar(64), edits int, key (path)); \
    create table history (id serial primary key, mtime decimal(20, 6), key (mtime)); \
    insert into photos select seq, concat(seq % {directories}, '/', seq), 0 from seq_1_to_{photos}; \
    grant all on library.* to app identified by 'app'";

/// Each file contains its own path.
const REPLACE_PHOTOS: &str = r#"
cat >/tmp/ask <<'END'
exec timeout 30 mariadb --no-defaults -h db -u app -papp --skip-ssl --batch --skip-column-names library -e "$1"
END
cd /photos; own_log=/log/writer-$(hostname)-$(date +%s)
while sleep 1; do
    id=$((RANDOM % PHOTOS + 1)); directory=$((id % DIRECTORIES)); path=$directory/$id-$(date +%s)
    echo $path >$path && sync $path $directory || continue
    result=$(sh /tmp/ask "begin; select path into @old from photos where id = $id for update;
        update photos set path = '$path', edits = edits + 1 where id = $id;
        insert into history (mtime) values (unix_timestamp(now(6))); commit;
        select mtime, @old from history where id = last_insert_id()") || continue
    set -- $result
    echo $1 | tee -a $own_log >>/log/acknowledged
    rm $2
done
"#;

/// Prints the number of rows, and then the paths that lack their file. A photo that was replaced meanwhile does not count.
const FIND_MISSING_FILES: &str = r#"
cd /photos; sh /tmp/ask 'select path from photos' >/tmp/paths; wc -l </tmp/paths
while read -r path; do
    { read -r content <$path; } 2>/dev/null && [ "$content" = $path ] || echo "'$path',"
done </tmp/paths >/tmp/missing
sh /tmp/ask "select path from photos where path in ($(head -n 500 /tmp/missing) '')"
"#;

/// Starts the project with Compose on the workstation's host, and adopts it while it is being written.
pub(super) fn adopt(bed: &Testbed, workstation: &Workstation) -> Result<LoadedDatabase> {
    let loaded = LoadedDatabase::new(bed, &MARIADB, "library_")?;
    write_project(bed, &loaded)?;
    let engine = bed.host(workstation.host).engine().url();
    let compose = format!("cd ../library; DOCKER_HOST={engine} {FIND_COMPOSE}");
    let schema = SCHEMA.replace("{directories}", &DIRECTORIES.to_string());
    let schema = schema.replace("{photos}", &PHOTOS.to_string());
    workstation.play(bed, &format!("$ {compose} up -d"))?;
    workstation.play(bed, &format!("? {compose} exec -T db sql -e \"{schema}\""))?;
    loaded.wait_acknowledged(now())?;
    workstation.play(bed, "$ cd ../library; shoal deploy --adopt --yes")?;
    Ok(loaded)
}

fn write_project(bed: &Testbed, loaded: &LoadedDatabase) -> Result<()> {
    let directory = bed.directory().join("library");
    for number in 0..DIRECTORIES {
        fs::create_dir_all(directory.join(format!("photos/{number}")))?;
    }
    for id in 1..=PHOTOS {
        let path = format!("{}/{id}", id % DIRECTORIES);
        fs::write(directory.join("photos").join(&path), format!("{path}\n"))?;
    }
    let log = loaded.log_directory().display().to_string();
    let project = json!({
        "name": "library",
        "services": {
            "db": { "image": MARIADB.image, "restart": "unless-stopped", "volumes": ["rows:/data"] },
            "app": {
                "image": MARIADB.image,
                "restart": "unless-stopped",
                "command": ["sh", "-c", REPLACE_PHOTOS.replace('$', "$$")],
                "environment": { "PHOTOS": PHOTOS.to_string(), "DIRECTORIES": DIRECTORIES.to_string() },
                "volumes": ["./photos:/photos", format!("{log}:/log")],
                "deploy": { "labels": { "shoal.backup.exclude": "/log" } },
            },
        },
        "volumes": { "rows": {} },
        "x-shoal": { "host_paths": [log] },
    });
    Ok(fs::write(directory.join("compose.yaml"), project.to_string())?)
}

/// Fails unless every row has its file.
pub(super) fn check_files(bed: &Testbed) -> Result<()> {
    let application = Database::of(bed, APPLICATION, &MARIADB);
    let output = wait_for("the application to list its photos", TIMEOUT, || {
        application.run(&["sh", "-ec", FIND_MISSING_FILES])
    })?;
    let mut lines = output.lines();
    let (rows, missing) = (lines.next().unwrap_or_default(), Vec::from_iter(lines));
    ensure!(rows.trim().parse() == Ok(PHOTOS), "there are {rows} rows instead of {PHOTOS}");
    require(missing.is_empty(), format!("these rows lack their files: {missing:?}"))
}

fn check_tables(database: &Database<'_>) -> Result<()> {
    let found = database.query("check table library.photos, library.history extended")?;
    ensure!(found.lines().all(|line| line.ends_with("\tstatus\tOK")), "{found}");
    let sums = database.query(
        "select (select sum(edits) from library.photos), (select count(*) from library.history)",
    )?;
    let are_equal = sums.split_once('\t').is_some_and(|(edits, history)| edits == history);
    require(are_equal, format!("the sums differ: {sums}"))
}
