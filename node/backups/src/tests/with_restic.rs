//! These tests run the first restic on the PATH.

mod released;

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::process::{Command, Stdio};
use std::sync::Arc;

use rustix::fs::{CWD, FileType, Mode, mknodat};

use super::history::{check_built_in_history, check_history, first_seed};
use super::*;
use crate::cipher::{MAX_CONTENT_BYTES, random_bytes};
use crate::{ResticBackend, ResticLocation};

/// A repository, and a volume to back up.
pub(super) struct Fixture {
    root: TempDir,
    pub(super) target: Target,
}

fn restic_target(path: PathBuf, append_only: bool) -> Target {
    target(Location::Restic(ResticLocation {
        backend: ResticBackend::Directory(path),
        append_only,
    }))
}

fn noise(blocks: usize) -> Vec<u8> {
    (0..blocks).flat_map(|_| random_bytes::<4096>().unwrap()).collect()
}

impl Fixture {
    pub(super) async fn new(append_only: bool) -> Self {
        let root = tempfile::tempdir().unwrap();
        // The key of this empty repository has the lowest cost for scrypt, which saves half a second for each command.
        let empty = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/restic-empty");
        let fixture = Self { target: restic_target(root.path().join("repo"), append_only), root };
        assert!(
            Command::new("cp")
                .args(["-r", empty])
                .arg(fixture.path("repo"))
                .status()
                .unwrap()
                .success()
        );
        for directory in ["repo/locks", "repo/data", "repo/index", "repo/snapshots", "db/_data"] {
            fs::create_dir_all(fixture.path(directory)).unwrap();
        }
        fs::write(fixture.path("db/_data/rows"), "rows").unwrap();
        Repository::create(&fixture.target, &owner()).await.unwrap();
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn files(&self, directory: &str) -> Vec<PathBuf> {
        let found = Command::new("find").arg(self.path(directory)).args(["-type", "f"]).output();
        String::from_utf8(found.unwrap().stdout).unwrap().lines().map(PathBuf::from).collect()
    }

    async fn open(&self) -> Repository {
        Repository::open(&self.target).await.unwrap()
    }

    /// Opens the repository with a shell script in place of restic.
    async fn open_with(&self, script: &str) -> Repository {
        self.wrap(self.open().await, script)
    }

    /// Opens the repository as a host does, with a cache directory of its own.
    async fn open_on(&self, host: &str) -> Repository {
        Repository::open_cached(&self.target, &self.path(host)).await.unwrap()
    }

    fn wrap(&self, mut repository: Repository, script: &str) -> Repository {
        let path = self.path("wrapper");
        // A file that this process has written could still be open in the child of another test.
        let write = r#"printf '#!/bin/sh\n%s\n' "$1" >"$0"; chmod +x "$0""#;
        assert!(
            Command::new("sh")
                .args(["-c", write])
                .arg(&path)
                .arg(script)
                .status()
                .unwrap()
                .success()
        );
        Arc::get_mut(&mut repository.storage).unwrap().restic_mut().unwrap().launcher.program =
            path;
        repository
    }

    fn restic(&self, line: &str) -> Command {
        let mut command = Command::new("restic");
        command
            .args(["--no-cache", "--repo", "repo"])
            .args(line.split(' '))
            .current_dir(&self.root);
        command.env("RESTIC_PASSWORD", self.target.key.reveal()).stdout(Stdio::null());
        command
    }

    fn run(&self, line: &str) {
        assert!(self.restic(line).status().unwrap().success(), "restic {line}");
    }

    async fn back_up_to(&self, repository: &Repository, tick: u64) -> Result<Manifest, Error> {
        let mut upload = repository.begin(&owner(), "db", Wall(tick * MINUTE)).await?;
        let written = upload.write_directory("db", &self.path("db/_data"), false).await;
        let finished = upload.finish().await;
        assert_eq!(written.is_ok(), finished.is_ok());
        finished
    }

    async fn back_up(&self, tick: u64) -> Manifest {
        self.back_up_to(&self.open().await, tick).await.unwrap()
    }

    fn export(&self) -> Vec<u8> {
        let mut archive = Vec::new();
        shoal_volume_sync::export(&self.path("db/_data"), &mut archive, &mut |_| {}).unwrap();
        archive
    }

    /// Leaves the exclusive lock of a prune that was killed.
    fn kill_a_prune(&self) {
        let has_lock =
            || self.files("repo/locks").iter().any(|lock| lock.file_name().unwrap().len() == 64);
        while !has_lock() {
            let mut prune = self.restic("prune").spawn().unwrap();
            while !has_lock() && prune.try_wait().unwrap().is_none() {}
            prune.kill().and_then(|()| prune.wait()).unwrap();
        }
    }
}

async fn store_dump(
    repository: &Repository,
    identity: &Identity,
    tick: u64,
    data: &[u8],
) -> Manifest {
    let mut upload = repository.begin(identity, "db", Wall(tick * MINUTE)).await.unwrap();
    upload.start_stream(StreamKind::Dump, "db.1").await.unwrap();
    upload.write(data).await.unwrap();
    upload.finish().await.unwrap()
}

#[tokio::test]
async fn a_repository_is_created_only_in_an_existing_directory_and_belongs_to_one_cluster() {
    let root = tempfile::tempdir().unwrap();
    let target = restic_target(root.path().join("share"), false);
    assert!(Repository::create(&target, &owner()).await.is_err());
    fs::create_dir(root.path().join("share")).unwrap();
    assert!(matches!(Repository::open(&target).await, Err(Error::NoRepository(_))));
    assert!(!Repository::is_mounted(&target).await);
    Repository::create(&target, &owner()).await.unwrap();
    assert!(Repository::is_mounted(&target).await);
    let other = Repository::create(&target, &identity("two", &["b"])).await;
    assert!(matches!(other, Err(Error::OtherCluster { .. })), "{other:?}");
    let wrong = Target { key: SecretKey::parse(&"w".repeat(32)).unwrap(), ..target };
    assert!(matches!(Repository::create(&wrong, &owner()).await, Err(Error::WrongKey(_))));
}

#[tokio::test]
async fn the_latest_backup_survives_a_count_policy_of_plain_restic() {
    let fixture = Fixture::new(false).await;
    let (backup, repository) = (fixture.back_up(1).await, fixture.open().await);
    let mut upload = repository.begin(&owner(), "other", Wall(MINUTE)).await.unwrap();
    fs::create_dir(fixture.path("other")).unwrap();
    upload.write_directory("other", &fixture.path("other"), false).await.unwrap();
    upload.finish().await.unwrap();
    fixture.run("forget --keep-daily 7");
    let repository = fixture.open().await;
    assert_eq!(repository.list().await.unwrap().backups.len(), 2);
    let chunks: Vec<_> = TryStreamExt::try_collect(repository.read(&backup, 0)).await.unwrap();
    assert!(chunks.concat() == fixture.export());
}

#[tokio::test]
async fn live_files_return_as_they_were_at_the_end_although_a_pass_was_partial() {
    let fixture = Fixture::new(false).await;
    let data = fixture.path("-photos");
    fs::create_dir(&data).unwrap();
    for name in ["kept", "log", "removed"] {
        fs::write(data.join(name), name).unwrap();
    }
    // The first pass is partial, and too much changes during the second. restic runs in the fixture's directory.
    let script = r#"restic "$@" || exit
        case "$*" in *-photos) echo "$*" >>passes; echo more >>./-photos/log; rm -f ./-photos/removed
            case $(wc -l <passes) in 1) exit 3;; 2) truncate -s 17M ./-photos/video;; esac
        esac"#;
    let repository = fixture.open_with(script).await;
    let mut upload = repository.begin(&owner(), "live/app", Wall(MINUTE)).await.unwrap();
    upload.write_directory("/srv/a,b", &data, true).await.unwrap();
    let backup = upload.finish().await.unwrap();
    let passes = fs::read_to_string(fixture.path("passes")).unwrap();
    assert_eq!((passes.lines().count(), passes.matches("--parent").count()), (3, 2), "{passes}");

    let mut expected = Vec::new();
    shoal_volume_sync::export(&data, &mut expected, &mut |_| {}).unwrap();
    let repository = fixture.open().await;
    repository.free_space(Wall(DAY)).await.unwrap();
    let chunks: Vec<_> = TryStreamExt::try_collect(repository.read(&backup, 0)).await.unwrap();
    assert!(chunks.concat() == expected);
    let (_, log) = repository.read_file(&backup, 0, "log".as_ref()).await.unwrap().unwrap();
    let log: Vec<_> = TryStreamExt::try_collect(log).await.unwrap();
    assert_eq!(log.concat(), b"logmore\nmore\n");
    fixture.run("restore latest --tag directory=/srv/a_b --target out");
    assert_eq!(fs::read(fixture.path("out/-photos/kept")).unwrap(), b"kept");
}

#[tokio::test]
async fn a_volume_returns_as_its_exact_archive_and_plain_restic_restores_its_files() {
    let fixture = Fixture::new(false).await;
    let data = fixture.path("db/_data");
    let long = "n".repeat(200);
    for name in [&b"dir/a"[..], b"dir-2", b"dir.x/b", b"odd\xff\\\"\n*", b"Z", long.as_bytes()] {
        let path = data.join(OsStr::from_bytes(name));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, name).unwrap();
    }
    fs::create_dir(data.join("empty")).unwrap();
    fs::hard_link(data.join("dir/a"), data.join("link")).unwrap();
    symlink(OsStr::from_bytes(b"to\xfe"), data.join("symlink")).unwrap();
    mknodat(CWD, data.join("pipe"), FileType::Fifo, Mode::RUSR, 0).unwrap();
    drop(std::os::unix::net::UnixListener::bind(data.join("socket")).unwrap());
    File::create(data.join("nothing")).unwrap();
    File::create(data.join("sparse")).unwrap().write_all_at(b"end", 5 << 20).unwrap();
    fs::set_permissions(data.join("rows"), fs::Permissions::from_mode(0o4750)).unwrap();
    fs::set_permissions(&data, fs::Permissions::from_mode(0o700)).unwrap();

    let (backup, repository) = (fixture.back_up(1).await, fixture.open().await);
    assert!(read(&repository, &backup, 0).await.unwrap() == fixture.export());
    let (len, file) = repository.read_file(&backup, 0, "./link".as_ref()).await.unwrap().unwrap();
    assert_eq!((len, file.try_collect::<Vec<_>>().await.unwrap().concat()), (5, b"dir/a".into()));
    for other in ["dir", "symlink", "../_data/rows"] {
        assert!(repository.read_file(&backup, 0, other.as_ref()).await.unwrap().is_none());
    }

    fixture.run("restore latest --tag volume=db --target out");
    let restored = |name: &str| fs::metadata(fixture.path("out/_data").join(name)).unwrap();
    assert_eq!((restored("").mode(), restored("rows").mode()), (0o40700, 0o104750));
    assert_eq!(restored("link").ino(), restored("dir/a").ino());
    assert_eq!(fs::read(fixture.path("out/_data/dir.x/b")).unwrap(), b"dir.x/b");
}

#[tokio::test]
async fn only_changes_are_read_and_uploaded_even_if_size_and_time_stay() {
    let fixture = Fixture::new(false).await;
    fs::write(fixture.path("db/_data/photo"), noise(512)).unwrap();
    let first = fixture.back_up(1).await;
    let rows = File::options().write(true).open(fixture.path("db/_data/rows")).unwrap();
    let modified = rows.metadata().unwrap().modified().unwrap();
    rows.write_all_at(b"cols", 0).and_then(|()| rows.set_modified(modified)).unwrap();

    let log = fixture.path("log").display().to_string();
    let repository =
        fixture.open_with(&format!(r#"echo "$@" >>{log}; restic "$@" | tee -a {log}"#)).await;
    let second = fixture.back_up_to(&repository, 2).await.unwrap();
    assert!(second.stored_bytes() < first.stored_bytes() / 100, "{first:?} {second:?}");
    let log = fs::read_to_string(log).unwrap();
    assert!(log.contains(r#""files_changed":1,"files_unmodified":1"#), "{log}");
    assert!(!log.contains(fixture.target.key.reveal()));
    assert!(read(&fixture.open().await, &second, 0).await.unwrap() == fixture.export());
}

#[tokio::test]
async fn the_retention_runs_restic_only_if_it_has_something_to_store() {
    let fixture = Fixture::new(false).await;
    let log = fixture.path("log");
    let script = format!(r#"echo "$@" >>{}; exec restic "$@""#, log.display());
    let repository = fixture.open_with(&script).await;
    for (tick, keep, runs) in [(1, 5, 1), (2, 5, 0), (3, 9, 1)] {
        let backup = store_dump(&repository, &owner(), tick, b"rows").await;
        fs::write(&log, "").unwrap();
        prune(&repository, &backup, keep).await;
        assert_eq!(fs::read_to_string(&log).unwrap().lines().count(), runs, "tick {tick}");
    }
}

#[tokio::test]
async fn a_snapshot_that_appears_during_a_listing_is_not_taken_for_unreadable() {
    let fixture = Fixture::new(false).await;
    fixture.back_up(1).await;
    let seen = fixture.path("seen").display().to_string();
    let script = format!(
        r#"case "$*" in *"snapshots --json") [ -e {seen} ] || {{ touch {seen}; echo null; exit; }};; esac; exec restic "$@""#
    );
    let repository = fixture.open_with(&script).await;
    // An upload makes it list the snapshots again.
    store_dump(&repository, &owner(), 2, b"rows").await;
    assert!(fixture.path("seen").exists());
    assert!(repository.list().await.unwrap().unreadable.is_empty());
}

#[tokio::test]
async fn a_partial_snapshot_is_no_backup() {
    let fixture = Fixture::new(false).await;
    // Not even root can read this file.
    for (arguments, reason) in [
        (r#""$@" /proc/self/mem"#, "left something out"),
        (r#"--exclude=rows "$@""#, "stored 0 of 1 files"),
    ] {
        let script =
            format!(r#"case "$*" in *_data) exec restic {arguments};; esac; exec restic "$@""#);
        let error = fixture.back_up_to(&fixture.open_with(&script).await, 1).await.unwrap_err();
        assert!(error.to_string().contains(reason), "{error}");
    }
    let repository = fixture.open().await;
    assert!(ticks(&repository).await.is_empty());
    assert!(repository.storage.list("data/").await.unwrap().is_empty());
}

#[tokio::test]
async fn a_long_dump_is_streamed_and_an_interrupted_one_leaves_no_snapshot() {
    let fixture = Fixture::new(false).await;
    let (repository, dump) = (fixture.open().await, noise(3).repeat(MAX_CONTENT_BYTES / 4096));
    let backup = store_dump(&repository, &owner(), 1, &dump).await;
    assert!(read(&repository, &backup, 0).await.unwrap() == dump);

    let before = fixture.files("repo/snapshots").len();
    let mut upload = repository.begin(&owner(), "db", Wall(MINUTE)).await.unwrap();
    upload.start_stream(StreamKind::Dump, "db.1").await.unwrap();
    upload.write(&dump).await.unwrap();
    assert_eq!(fixture.files("repo/locks").len(), 1);
    repository.free_space(Wall(DAY)).await.unwrap();
    upload.abort().await;
    while !fixture.files("repo/locks").is_empty() {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    }
    // The new one records that a prune is due.
    assert_eq!(fixture.files("repo/snapshots").len(), before + 1);
}

#[tokio::test]
async fn damage_that_restic_passes_over_is_reported() {
    let fixture = Fixture::new(false).await;
    fs::create_dir(fixture.path("db/_data/z")).unwrap();
    fs::write(fixture.path("db/_data/z/photo"), "photo").unwrap();
    let old = fixture.files("repo/data");
    fixture.back_up(1).await;
    let mut packs = fixture.files("repo/data");
    packs.retain(|pack| !old.contains(pack));
    fs::write(fixture.path("db/_data/rows"), "more rows").unwrap();
    let old = fixture.files("repo/snapshots");
    let backup = fixture.back_up(2).await;

    // The second backup shares two packs: that of the file's content, and that of its directory.
    let mut failures = 0;
    for pack in packs {
        let len = pack.metadata().unwrap().len();
        fs::rename(&pack, fixture.path("lost")).unwrap();
        File::create(&pack).unwrap().set_len(len).unwrap();
        match read(&fixture.open().await, &backup, 0).await {
            Ok(archive) => assert!(archive == fixture.export()),
            Err(_) => failures += 1,
        }
        fs::rename(fixture.path("lost"), pack).unwrap();
    }
    assert_eq!(failures, 2);

    for snapshot in fixture.files("repo/snapshots").iter().filter(|file| !old.contains(file)) {
        fs::remove_file(snapshot).and_then(|()| fs::write(snapshot, [0; 100])).unwrap();
    }
    let listing = fixture.open().await.list().await.unwrap();
    assert!(
        listing.backups.len() == 1 && listing.unreadable_latest().next().is_some(),
        "{listing:?}"
    );
}

#[tokio::test]
async fn a_backup_whose_manifest_is_unreadable_for_a_while_is_not_deleted_as_abandoned() {
    let fixture = Fixture::new(false).await;
    let first = fixture.back_up(1).await;
    let mut snapshots = fixture.files("repo/snapshots");
    snapshots.sort_by_key(|file| file.metadata().unwrap().modified().unwrap());
    let manifest = snapshots.pop().unwrap();
    fixture.back_up(2).await;
    fs::rename(&manifest, fixture.path("saved")).unwrap();
    fs::write(&manifest, [0; 100]).unwrap();

    let (last, repository) = (fixture.back_up(3).await, fixture.open().await);
    assert_eq!(ticks(&repository).await, [2, 3]);
    let (_, deleted) = repository.apply_retention(&owner(), &last, &rules(9), &|_| {}).await;
    fs::rename(fixture.path("saved"), manifest).unwrap();
    assert!(read(&fixture.open().await, &first, 0).await.unwrap() == fixture.export());
    assert!(deleted.unwrap_err().to_string().contains("is unreadable"));
}

#[tokio::test]
async fn the_lock_of_a_killed_prune_delays_no_restore_and_is_removed_once_it_is_old() {
    let fixture = Fixture::new(false).await;
    let backup = fixture.back_up(1).await;
    fixture.kill_a_prune();
    let repository = fixture.open().await;
    assert_eq!(ticks(&repository).await, [1]);
    assert!(read(&repository, &backup, 0).await.unwrap() == fixture.export());
    let refused = fixture.back_up_to(&repository, 2).await;
    assert!(
        matches!(&refused, Err(Error::Locked { holder, .. }) if holder.starts_with("PID")),
        "{refused:?}"
    );

    let lock = Repository::describe_lock(&fixture.target).await.unwrap();
    assert!(lock.unwrap().contains("is locked by PID"));

    let age = r#"case "$*" in *"cat lock"*) restic "$@" | sed 's/"time": "..../"time": "2001/'; exit;; esac; exec restic "$@""#;
    fixture.back_up_to(&fixture.open_with(age).await, 2).await.unwrap();
    assert_eq!(Repository::describe_lock(&fixture.target).await.unwrap(), None);

    // An old lock also goes while nothing waits for it, and no prune is due.
    fixture.open().await.free_space(Wall(DAY)).await.unwrap();
    fixture.kill_a_prune();
    fixture.open_with(age).await.free_space(Wall(DAY)).await.unwrap();
    fixture.run("check");
}

#[tokio::test]
async fn an_old_lock_stays_while_its_holder_refreshes_it() {
    let fixture = Fixture::new(false).await;
    fixture.kill_a_prune();
    // The holder's clock is far behind, and each listing shows a new lock.
    let refreshing = r#"case "$*" in
        *"list locks") echo $$; exit;;
        *"cat lock"*) echo '{"time":"2001-01-01T00:00:00Z","hostname":"slow","pid":1}'; exit;;
        esac; exec restic "$@""#;
    let refused = fixture.open_with(refreshing).await.put_json("object", &0).await;
    assert!(matches!(refused, Err(Error::Locked { .. })), "{refused:?}");
}

#[tokio::test]
async fn a_lock_that_was_just_released_is_not_read_until_restic_gives_up() {
    let fixture = Fixture::new(true).await;
    let [listed, gave_up] = ["listed", "gave-up"].map(|name| fixture.path(name));
    let script = format!(
        r#"case "$*" in
        *"list locks"*) mkdir {listed:?} 2>/dev/null && echo released; exit 0;;
        *"cat lock"*) for _ in $(seq 450); do sleep 0.1; done; touch {gave_up:?}; exit 1;;
        esac; exec restic "$@""#
    );
    fixture.open_with(&script).await.free_space(Wall(0)).await.unwrap();
    assert!(listed.exists() && !gave_up.exists());
}

#[tokio::test]
async fn a_target_that_forbids_the_deletion_of_locks_is_refused() {
    let fixture = Fixture::new(true).await;
    let probe = async |repository: Repository, name: &str| {
        repository.put_json(name, &0).await.unwrap();
        repository.storage.restic().unwrap().probe_deletion(name).await
    };
    // restic has its lock until its input ends. The script puts the lock back afterwards.
    let [locks, kept] = ["repo/locks", "kept"].map(|name| fixture.path(name).display().to_string());
    let keeping = format!(
        r#"case "$*" in *--stdin*) count() {{ ls {locks} | grep -cxE '.{{64}}'; }}; before=$(count)
            {{ until [ $(count) -gt $before ]; do sleep 0.01; done; cp -a {locks}/. {kept}; cat; }} | restic "$@" &&
            cp -a {kept}/. {locks}; exit;;
        esac; exec restic "$@""#
    );
    let refused = probe(fixture.open_with(&keeping).await, "data/probe-1").await.unwrap_err();
    assert!(refused.to_string().contains("Allow deletions below locks/"), "{refused}");
    // The locks that are left do not count once deletions are allowed.
    probe(fixture.open().await, "data/probe-2").await.unwrap();
}

#[tokio::test]
async fn only_the_host_of_a_killed_prune_removes_its_lock_at_once() {
    let fixture = Fixture::new(false).await;
    let locks = fixture.path("repo/locks").display().to_string();
    let killed = format!(
        r#"case "$*" in *prune*) restic --limit-download 1 "$@" &
            until ls {locks} | grep -qxE '.{{64}}'; do sleep 0.01; done; kill -9 $!; wait; exit 137;;
        esac; exec restic "$@""#
    );
    let repository = fixture.wrap(fixture.open_on("h0").await, &killed);
    assert!(repository.free_space(Wall(DAY)).await.unwrap_err().to_string().contains("137"));
    assert!(fixture.files("repo/locks").is_empty());

    // This time, the host dies too.
    let died = format!(r#"case "$*" in *unlock) exit 1;; esac; {killed}"#);
    fixture.wrap(fixture.open_on("h0").await, &died).free_space(Wall(DAY)).await.unwrap_err();
    let reused_pid = r#"case "$*" in *"cat lock"*) restic "$@" | sed 's/"pid": [0-9]*/"pid": 1/'; exit;; esac; exec restic "$@""#;
    // Both hosts have this machine's name.
    for repository in
        [fixture.open_on("h1").await, fixture.wrap(fixture.open_on("h0").await, reused_pid)]
    {
        let refused = repository.put_json("object", &0).await.unwrap_err();
        assert!(refused.to_string().contains("`restic unlock --remove-all`"), "{refused}");
    }
    fixture.back_up_to(&fixture.open_on("h0").await, 1).await.unwrap();
}

#[tokio::test]
async fn pruning_frees_only_the_space_of_deleted_backups() {
    let fixture = Fixture::new(false).await;
    fixture.run("backup --tag mine db/_data/rows");
    let mut last = None;
    for tick in 1..=2 {
        fs::write(fixture.path("db/_data/photo"), noise(256)).unwrap();
        let backup = last.insert(fixture.back_up(tick).await);
        prune(&fixture.open().await, backup, 1).await;
    }
    let mebibytes = || {
        fixture.files("repo/data").iter().map(|pack| pack.metadata().unwrap().len()).sum::<u64>()
            >> 20
    };
    assert_eq!(mebibytes(), 2);
    let refusing =
        fixture.open_with(r#"case "$*" in *forget*) exit 0;; esac; exec restic "$@""#).await;
    assert!(refusing.free_space(Wall(DAY)).await.unwrap_err().to_string().contains("still there"));
    fixture.open().await.free_space(Wall(DAY)).await.unwrap();
    assert_eq!(mebibytes(), 1);
    assert!(read(&fixture.open().await, &last.unwrap(), 0).await.unwrap() == fixture.export());
    fixture.run("dump latest --tag mine /db/_data/rows");

    fixture.kill_a_prune();
    let repository = fixture.open().await;
    repository.free_space(Wall(2 * DAY)).await.unwrap();
    assert!(matches!(repository.free_space(Wall(10 * DAY)).await, Err(Error::Locked { .. })));
}

#[tokio::test]
async fn nothing_is_deleted_from_an_append_only_repository() {
    let fixture = Fixture::new(true).await;
    let script =
        r#"case "$*" in *forget*|*prune*|*shoal-deleted*) exit 1;; esac; exec restic "$@""#;
    let repository = fixture.open_with(script).await;
    for tick in 1..=2 {
        prune(&repository, &store_dump(&repository, &owner(), tick, b"rows").await, 1).await;
    }
    repository.free_space(Wall(DAY)).await.unwrap();
    let plan = repository.plan_pruning(&owner(), "db", &rules(1), true).await.unwrap();
    assert_eq!(plan.released().count(), 0);
    assert_eq!(ticks(&fixture.open().await).await, [1, 2]);
}

#[tokio::test]
async fn a_history_in_restic_keeps_its_promises_and_the_same_backups_as_the_built_in_format() {
    let (fixture, seed, steps) = (Fixture::new(false).await, first_seed(), 12);
    let outcomes = check_history(&fixture.target, seed, steps).await;
    assert_eq!(outcomes, check_built_in_history(seed, steps).await);
    fixture.run("check --read-data");
    let volumes =
        fixture.restic("snapshots --json --tag volume=db").stdout(Stdio::piped()).output();
    let volumes: Vec<serde_json::Value> = serde_json::from_slice(&volumes.unwrap().stdout).unwrap();
    assert_eq!(volumes.len(), 1, "restic has not forgotten the deleted backups");
}

/// shoal 0.5.0 and restic 0.14 wrote the repository. It has a second backup, and a tombstone for the first.
#[tokio::test]
async fn restic_format_1_stays_restorable() {
    let target = restic_target(fs::canonicalize("tests/restic-1").unwrap(), false);
    let repository = Repository::open(&target).await.unwrap();
    let listing = repository.list().await.unwrap();
    assert!(listing.unreadable.is_empty());
    let [backup] = &listing.backups[..] else { panic!("{listing:?}") };
    assert_eq!((&*backup.series, backup.tick, backup.cluster()), ("db", Wall(2 * MINUTE), "one"));
    let stream = async |kind, name| {
        read(&repository, backup, backup.find(kind, name).unwrap()).await.unwrap()
    };
    assert_eq!(stream(StreamKind::Dump, "db.1").await, b"dump");
    assert_eq!(stream(StreamKind::State, "cluster").await, b"state");

    let out = tempfile::tempdir().unwrap();
    let path = |name: &str| out.path().join(name);
    fs::write(path("archive"), stream(StreamKind::Volume, "db").await).unwrap();
    assert!(
        Command::new("tar").args(["-xpf", "archive"]).current_dir(&out).status().unwrap().success()
    );
    let rows = fs::metadata(path("dir/rows")).unwrap();
    assert_eq!((rows.mode(), rows.uid(), rows.gid(), rows.mtime()), (0o100640, 70, 71, 1_000_000));
    assert_eq!(fs::read(path("dir/rows")).unwrap(), b"rows");
    assert_eq!(fs::metadata(path("link")).unwrap().ino(), rows.ino());
    assert_eq!(fs::read_link(path("symlink")).unwrap(), PathBuf::from("dir/rows"));
    assert!(fs::read(path("sparse")).unwrap() == [&[0; 1 << 20][..], b"end"].concat());
    assert_eq!(fs::read_dir(path("empty")).unwrap().count(), 0);

    // The marker admits the cluster, and the stored retention is understood.
    let plan = repository.plan_pruning(&owner(), "db", &rules(1), false).await.unwrap();
    assert_eq!(plan.released().count(), 0);
}
