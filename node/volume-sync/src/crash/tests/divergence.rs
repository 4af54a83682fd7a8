//! A former writer's data becomes a standby copy: what its conflict copies have, and what a crash at each point leaves.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use super::{NEW, in_memory, read_tree, run_until};
use crate::{
    ConflictCopyDir, Copy, Dirs, DivergentRound, DraftLimits, Error, Extent, Mark, Source, Target,
    inspect,
};

const VOLUMES: [&str; 2] = ["library", "db"];
const WRITTEN: Mark = Mark::Written { epoch: 0 };
const SHARED_BYTES: usize = 400_000;
const LIMITS: DraftLimits<'static> =
    DraftLimits { min_partial_bytes: 100_000, max_growth: &|_| u64::MAX, is_cancelled: &|| false };

fn bundle(home: &Path, host: &str) -> [Dirs; 2] {
    let dirs = |dir: PathBuf| Dirs { data: dir.join("data"), meta_dir: dir.join("meta") };
    VOLUMES.map(|name| dirs(home.join(host).join(name)))
}

/// Gives the hosts `returned` and `writer` equal volumes, from which they can diverge. Returns their libraries.
fn prepare_equal(home: &Path) -> [PathBuf; 2] {
    let (returned, writer) = (bundle(home, "returned"), bundle(home, "writer"));
    let [library, db] = returned.each_ref().map(|dirs| &dirs.data);
    for dir in [&library.join("album/inner"), &library.join("untouched"), db] {
        fs::create_dir_all(dir).unwrap();
    }
    // Its pages of zeros own their blocks, so the first round names it although it is equal.
    let video = [vec![1; SHARED_BYTES / 2], vec![0; SHARED_BYTES / 2]].concat();
    fs::write(library.join("untouched/video"), video).unwrap();
    for name in ["edited", "index", "index-wal", "album/inner/photo"] {
        fs::write(library.join(name), name).unwrap();
    }
    fs::hard_link(library.join("edited"), library.join("album/edited")).unwrap();
    fs::write(db.join("PG_VERSION"), "17").unwrap();
    fs::write(db.join("table"), vec![2; SHARED_BYTES]).unwrap();

    let mut stream = Vec::new();
    let (mut target, mut inventory) = (Target::open(&writer).unwrap(), Vec::new());
    target.inventory(&mut inventory).unwrap();
    let mut source = Source::from_inventory(&returned, &mut inventory.as_slice()).unwrap();
    source.difference(&mut stream, None).unwrap();
    target.fill(&mut stream.as_slice(), &mut |_| {}).unwrap();
    Target::open(&returned).unwrap().begin_writing(0).unwrap();
    [library.clone(), writer[0].data.clone()]
}

fn prepare_diverged(home: &Path) {
    let [returned, writer] = prepare_equal(home);
    fs::write(returned.join("album/unsent"), "only the returned host has this").unwrap();
    fs::write(returned.join("edited"), "and this").unwrap();
    fs::write(returned.join("index-wal"), "and this commit").unwrap();
    fs::write(returned.join("../../db/data/log"), "and this one").unwrap();
    fs::remove_dir_all(writer.join("album/inner")).unwrap();
    fs::write(writer.join("later"), "written after the failover").unwrap();
}

/// Sends an inventory and a catch-up. Returns the open copies, the first round, and how many bytes have differed.
fn connect(home: &Path) -> (Target, Vec<u8>, u64) {
    let (mut target, mut inventory) =
        (Target::open(&bundle(home, "returned")).unwrap(), Vec::new());
    target.inventory(&mut inventory).unwrap();
    let mut source =
        Source::from_inventory(&bundle(home, "writer"), &mut inventory.as_slice()).unwrap();
    let (mut pages, mut round) = (Vec::new(), Vec::new());
    let bytes = source.catch_up(&mut pages).unwrap();
    target.catch_up(&mut pages.as_slice()).unwrap();
    let difference = source.difference(&mut round, None).unwrap();
    (target, round, bytes + difference.changed_bytes)
}

fn receive(home: &Path, mut round: &[u8], limits: DraftLimits) -> Result<DivergentRound, Error> {
    DivergentRound::receive(&bundle(home, "returned"), &mut round, limits)
}

/// Makes the drafts the conflict copies of the host `kept`.
fn list(home: &Path, round: &DivergentRound, kept: &str) {
    let pairs = bundle(home, "returned").into_iter().zip(bundle(home, kept));
    for ((dirs, copy), _) in pairs.zip(round.extents()).filter(|(_, extent)| extent.is_some()) {
        fs::create_dir_all(&copy.data).unwrap();
        ConflictCopyDir::at(&copy.data, &copy.meta_dir).take_draft(&dirs.meta_dir).unwrap();
    }
}

fn rejoin(home: &Path, kept: &str, limits: DraftLimits) -> Vec<Option<Extent>> {
    let (mut target, round, _) = connect(home);
    let round = receive(home, &round, limits).unwrap();
    let extents = round.extents().to_vec();
    list(home, &round, kept);
    round.commit(&mut target, &|_| u64::MAX, NEW).unwrap();
    extents
}

type Trees = [BTreeMap<PathBuf, (Option<Vec<u64>>, u64)>; 2];

fn read_trees(home: &Path, host: &str) -> Trees {
    bundle(home, host).map(|dirs| read_tree(&dirs.data))
}

/// What the conflict copies must have after [`prepare_diverged`].
fn expect_kept([mut library, db]: Trees) -> Trees {
    library.retain(|name, _| !name.starts_with("untouched"));
    [library, db]
}

fn is_untouched(home: &Path, before: &Trees) -> bool {
    let has_no_draft = |dirs: &Dirs| !dirs.meta_dir.join("conflict-draft").exists();
    let returned = bundle(home, "returned");
    read_trees(home, "returned") == *before
        && DivergentRound::has_left_untouched(&returned)
        && returned.iter().all(has_no_draft)
}

#[test]
fn rejoin_and_crash() {
    let Some(home) = std::env::var_os("SHOAL_CRASH_IN").map(PathBuf::from) else { return };
    rejoin(&home, "kept", LIMITS);
}

/// Crashes the first round at each point in turn, until it completes. `after` runs after each child process has exited.
pub(super) fn rejoin_until_each_point(disk: &Path, after: impl Fn()) {
    let (home, mut reached) = (disk.join("divergence"), Vec::new());
    for point in 0.. {
        prepare_diverged(&home);
        rustix::fs::syncfs(File::open(&home).unwrap()).unwrap();
        let (old, new) = (read_trees(&home, "returned"), read_trees(&home, "writer"));
        let expected = expect_kept(old.clone());
        let finished = run_until("divergence::rejoin_and_crash", &home, point);
        after();
        let found = inspect(&bundle(&home, "returned")).unwrap();
        let is_committed = found[0].mark == Some(Mark::Copy(NEW));
        assert!(found[1].mark == found[0].mark && (is_committed || !finished), "{point}");
        for (copy, expected) in bundle(&home, "kept").iter().zip(&expected) {
            let is_listed = ConflictCopyDir::at(&copy.data, &copy.meta_dir).is_listed();
            assert!(is_listed || !is_committed, "{point}");
            assert!(!is_listed || read_tree(&copy.data) == *expected, "{point}");
        }
        if !is_committed {
            assert!(
                found[0].mark == Some(WRITTEN) && read_trees(&home, "returned") == old,
                "{point}"
            );
            rejoin(&home, "kept-again", LIMITS);
            assert!(read_trees(&home, "kept-again") == expected, "{point}");
        }
        assert!(read_trees(&home, "returned") == new, "{point}");
        reached.push(is_committed);
        fs::remove_dir_all(&home).unwrap();
        if finished {
            break;
        }
    }
    assert!(reached.len() > 25 && !reached[0] && reached.is_sorted(), "{reached:?}");
}

#[test]
fn a_crash_at_any_point_loses_nothing_that_only_the_former_writer_had() {
    rejoin_until_each_point(in_memory().path(), || {});
}

#[test]
fn only_the_difference_is_sent_and_the_rest_stays_in_place() {
    let dir = in_memory();
    let home = dir.path();
    prepare_diverged(home);
    let inode = || home.join("returned/library/data/untouched/video").metadata().unwrap().ino();
    let before = inode();
    assert!(connect(home).2 < SHARED_BYTES as u64 / 10);
    assert_eq!(rejoin(home, "kept", LIMITS), [Some(Extent::Partial), Some(Extent::Whole)]);
    assert_eq!(inode(), before);
    assert!(!DivergentRound::has_left_untouched(&bundle(home, "returned")));
}

#[test]
fn a_volume_is_kept_whole_if_it_is_small_or_mostly_differs() {
    let extent = |min_partial_bytes, change: &dyn Fn(&Path)| {
        let dir = in_memory();
        let [library, _] = prepare_equal(dir.path());
        change(&library);
        let all = read_tree(&library);
        let extent = rejoin(dir.path(), "kept", DraftLimits { min_partial_bytes, ..LIMITS })[0];
        let kept = dir.path().join("kept/library/data");
        assert_eq!(kept.exists() && read_tree(&kept) == all, extent == Some(Extent::Whole));
        extent
    };
    let add = |bytes| move |library: &Path| fs::write(library.join("new"), vec![3; bytes]).unwrap();
    assert_eq!(extent(0, &|_| {}), None);
    assert_eq!(extent(0, &add(SHARED_BYTES / 2)), Some(Extent::Partial));
    assert_eq!(extent(0, &add(SHARED_BYTES * 2)), Some(Extent::Whole));
    assert_eq!(extent(1 << 30, &add(1)), Some(Extent::Whole));
    let edit_without_a_trace = |library: &Path| {
        let video = File::options().write(true).open(library.join("untouched/video")).unwrap();
        let time = video.metadata().unwrap().modified().unwrap();
        video.write_all_at(b"edit", 0).and_then(|()| video.set_modified(time)).unwrap();
    };
    assert_eq!(extent(0, &edit_without_a_trace), Some(Extent::Whole));
}

#[test]
fn a_partial_copy_keeps_metadata_links_and_holes() {
    let dir = in_memory();
    let [library, writer] = prepare_equal(dir.path());
    let sparse = File::create(library.join("sparse")).unwrap();
    sparse.write_all_at(b"middle", 1 << 20).and_then(|()| sparse.set_len(3 << 20)).unwrap();
    symlink("/nowhere", library.join("link")).unwrap();
    fs::set_permissions(library.join("album/inner"), Permissions::from_mode(0o751)).unwrap();
    fs::set_permissions(library.join("index"), Permissions::from_mode(0o604)).unwrap();
    fs::remove_file(writer.join("edited")).unwrap();
    fs::create_dir(writer.join("edited")).unwrap();
    let names = ["album", "album/edited", "album/inner", "edited", "index", "index-wal", "sparse"];
    let describe = |root: &Path| {
        let metadata = names.map(|name| root.join(name).metadata().unwrap());
        metadata.map(|found| {
            (found.mode(), found.modified().unwrap(), found.is_file().then(|| found.blocks()))
        })
    };
    let before = (describe(&library), fs::read(library.join("sparse")).unwrap());

    assert_eq!(rejoin(dir.path(), "kept", LIMITS)[0], Some(Extent::Partial));
    let kept = dir.path().join("kept/library/data");
    assert!((describe(&kept), fs::read(kept.join("sparse")).unwrap()) == before);
    assert_eq!(fs::read_link(kept.join("link")).unwrap(), Path::new("/nowhere"));
    assert_eq!(kept.join("edited").metadata().unwrap().nlink(), 2);
    assert!(!kept.join("album/inner/photo").exists());
}

#[test]
fn a_failed_attempt_changes_nothing_and_can_be_repeated() {
    let dir = in_memory();
    let home = dir.path();
    prepare_diverged(home);
    let old = read_trees(home, "returned");
    let (mut target, round, _) = connect(home);

    assert!(receive(home, &round[..round.len() - 1], LIMITS).is_err());
    // The library's draft fits, and the database's does not.
    let full = DraftLimits { max_growth: &|_| SHARED_BYTES as u64 / 2, ..LIMITS };
    assert!(receive(home, &round, full).unwrap_err().is_full());
    assert!(is_untouched(home, &old));
    assert!(receive(home, &round, DraftLimits { is_cancelled: &|| true, ..LIMITS }).is_err());
    let unlisted = receive(home, &round, LIMITS).unwrap();
    assert!(unlisted.commit(&mut target, &|_| u64::MAX, NEW).is_err());
    assert!(is_untouched(home, &old));

    rejoin(home, "kept", LIMITS);
    assert!(read_trees(home, "kept") == expect_kept(old));
}

#[test]
fn a_write_after_the_drafts_were_made_is_not_overwritten() {
    let dir = in_memory();
    let home = dir.path();
    prepare_diverged(home);
    let (mut target, round, _) = connect(home);
    let round = receive(home, &round, LIMITS).unwrap();
    list(home, &round, "kept");
    let file = File::options().append(true).open(home.join("returned/library/data/edited"));
    file.unwrap().write_all(b", and more").unwrap();
    let old = read_trees(home, "returned");
    assert!(round.commit(&mut target, &|_| u64::MAX, NEW).is_err());
    assert!(is_untouched(home, &old));
    assert_eq!(Copy::mark_of(&bundle(home, "returned")[0].meta_dir).unwrap(), Some(WRITTEN));
}
