//! Bundles of volumes, their seals, and snapshots.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use shoal_volume_sync::{
    Dirs, Error, FreezeError, Frozen, Mark, Original, Position, Source, Target, Writers, inspect,
    snapshot, unmark,
};

use crate::pair::{in_memory, read_tree};

/// Both sides of a bundle.
pub(crate) struct VolumeBundle {
    dir: tempfile::TempDir,
    pub(crate) local: Vec<Dirs>,
    pub(crate) remote: Vec<Dirs>,
    pub(crate) source: Source,
    pub(crate) target: Target,
    pub(crate) position: Position,
}

fn dirs(root: &Path, name: &str) -> Dirs {
    let dirs =
        Dirs { data: root.join(name).join("data"), meta_dir: root.join(name).join("beside") };
    fs::create_dir_all(&dirs.data).unwrap();
    dirs
}

fn connect(local: &[Dirs], remote: &[Dirs]) -> (Source, Target) {
    let (target, mut inventory) = (Target::open(remote).unwrap(), Vec::new());
    target.inventory(&mut inventory).unwrap();
    (Source::from_inventory(local, &mut inventory.as_slice()).unwrap(), target)
}

impl VolumeBundle {
    /// Volumes with a few files, not copied yet.
    pub(crate) fn new(volumes: usize) -> Self {
        let dir = in_memory();
        let side =
            |side| Vec::from_iter((0..volumes).map(|n| dirs(dir.path(), &format!("{side}{n}"))));
        let (local, remote) = (side("here"), side("there"));
        for Dirs { data, .. } in &local {
            fs::create_dir(data.join("dir")).unwrap();
            fs::write(data.join("dir/idle"), "idle").unwrap();
            fs::write(data.join("busy"), "busy").unwrap();
            fs::write(data.join("large"), [7; 100_000]).unwrap();
        }
        let (source, target) = connect(&local, &remote);
        Self { dir, local, remote, source, target, position: Position::default() }
    }

    fn in_sync(volumes: usize) -> Self {
        let mut bundle = Self::new(volumes);
        bundle.round().unwrap();
        bundle
    }

    pub(crate) fn reconnect(&mut self) {
        (self.source, self.target) = connect(&self.local, &self.remote);
    }

    fn write_everywhere(&self, text: &str) {
        self.local.iter().for_each(|dirs| fs::write(dirs.data.join("busy"), text).unwrap());
    }

    pub(crate) fn stream(&mut self) -> Vec<u8> {
        let mut stream = Vec::new();
        self.source.difference(&mut stream, None).unwrap();
        stream
    }

    pub(crate) fn apply(&mut self, max_growth: u64, from: &mut dyn Read) -> Result<(), Error> {
        self.position.round += 1;
        self.target.round_within(max_growth, from, self.position)
    }

    /// A successful round must leave equal, intact copies.
    pub(crate) fn round(&mut self) -> Result<(), Error> {
        self.source.prescan().unwrap();
        let mut stream = Vec::new();
        let difference = self.source.difference(&mut stream, None).unwrap();
        self.apply(u64::MAX, &mut stream.as_slice())?;
        self.source.accept(difference);
        assert_eq!(self.target.position(), Some(self.position));
        assert!(contents(&self.local) == contents(&self.remote));
        assert_eq!(self.intact(), vec![Some(true); self.remote.len()]);
        Ok(())
    }

    /// Whether each seal matches.
    pub(crate) fn intact(&self) -> Vec<Option<bool>> {
        let found = inspect(&self.remote).unwrap();
        found.iter().map(|volume| volume.seal.map(|seal| seal == volume.fingerprint)).collect()
    }
}

fn contents(bundle: &[Dirs]) -> impl PartialEq + use<> {
    Vec::from_iter(bundle.iter().map(|dirs| read_tree(&dirs.data)))
}

/// Runs an action just before the end of the stream is read.
struct Interrupted<'a, F: FnOnce()>(&'a [u8], Option<F>);

impl<F: FnOnce()> Read for Interrupted<'_, F> {
    fn read(&mut self, into: &mut [u8]) -> std::io::Result<usize> {
        if let Some(action) = self.1.take_if(|_| self.0.len() <= 8) {
            action();
        }
        self.0.read(into)
    }
}

fn overwrite_keeping_the_time(path: PathBuf) {
    let file = File::options().write(true).open(path).unwrap();
    let time = file.metadata().unwrap().modified().unwrap();
    file.write_all_at(b"X", 0).unwrap();
    file.set_modified(time).unwrap();
}

const EXTERNAL_CHANGES: [fn(&Path); 7] = [
    |data| overwrite_keeping_the_time(data.join("dir/idle")),
    |data| overwrite_keeping_the_time(data.join("busy")),
    |data| fs::remove_file(data.join("large")).unwrap(),
    |data| fs::rename(data.join("dir"), data.join("moved")).unwrap(),
    |data| symlink("new", data.join("new")).unwrap(),
    |data| fs::set_permissions(data.join("dir"), PermissionsExt::from_mode(0o711)).unwrap(),
    |data| fs::remove_dir_all(data).and_then(|()| fs::create_dir(data)).unwrap(),
];

#[test]
fn a_modified_copy_is_reported_and_left_alone() {
    for change in EXTERNAL_CHANGES {
        let mut bundle = VolumeBundle::new(2);
        let stream = bundle.stream();
        bundle.apply(u64::MAX, &mut stream.as_slice()).unwrap();
        // Change it immediately: within the same clock tick, unless sealing waited.
        change(&bundle.remote[1].data);
        assert_eq!(bundle.intact(), [Some(true), Some(false)]);
        let (before, marks) = (contents(&bundle.remote), inspect(&bundle.remote).unwrap());
        bundle.write_everywhere("next");
        bundle.reconnect();
        assert!(matches!(bundle.round(), Err(Error::Modified)));
        let stream = bundle.stream();
        let filled = bundle.target.fill(&mut stream.as_slice(), &mut |_| {});
        assert!(matches!(filled, Err(Error::Modified)));
        bundle.target.adopt_seal().unwrap();
        assert!(contents(&bundle.remote) == before && inspect(&bundle.remote).unwrap() == marks);

        unmark(&bundle.remote[1..]).unwrap();
        assert_eq!(inspect(&bundle.remote).unwrap()[1].mark, None);
        bundle.round().unwrap();
    }
}

#[test]
fn external_change_during_a_round_breaks_the_seal() {
    for change in EXTERNAL_CHANGES {
        let mut bundle = VolumeBundle::in_sync(1);
        bundle.write_everywhere("next");
        let (stream, data) = (bundle.stream(), bundle.remote[0].data.clone());
        let result = bundle.apply(u64::MAX, &mut Interrupted(&stream, Some(|| change(&data))));
        assert!(matches!(result, Err(Error::Modified)), "{result:?}");
        assert_eq!(bundle.intact(), [Some(false)]);
    }
}

#[test]
fn a_change_to_an_unsealed_directory_voids_the_inventory() {
    // During the fill, or between the fill and the first round.
    for (during_the_fill, name) in [(true, "busy"), (false, "dir/idle")] {
        let mut bundle = VolumeBundle::new(1);
        let mut stream = Vec::new();
        let difference = bundle.source.difference(&mut stream, None).unwrap();
        let path = bundle.remote[0].data.join(name);
        let change = || fs::write(&path, "foreign").unwrap();
        let mut from = Interrupted(&stream, during_the_fill.then_some(change));
        let mut result = bundle.target.fill(&mut from, &mut |_| {});
        if !during_the_fill {
            result.unwrap();
            bundle.source.accept(difference);
            change();
            result = bundle.round();
        }
        assert!(matches!(result, Err(Error::BasisMismatch)), "{result:?}");
        bundle.reconnect();
        bundle.round().unwrap();
    }
}

#[test]
fn a_round_that_fails_in_the_last_volume_changes_none() {
    let mut bundle = VolumeBundle::in_sync(3);
    for Dirs { data, .. } in &bundle.local {
        fs::rename(data.join("large"), data.join("moved")).unwrap();
        fs::write(data.join("new"), [1; 150_000]).unwrap();
    }
    let (stream, before) = (bundle.stream(), inspect(&bundle.remote).unwrap());
    assert!(bundle.apply(u64::MAX, &mut &stream[..stream.len() - 1]).is_err());
    assert_eq!(inspect(&bundle.remote).unwrap(), before);
    // Each volume alone would fit.
    assert!(bundle.apply(120_000, &mut stream.as_slice()).unwrap_err().is_full());
    assert_eq!(inspect(&bundle.remote).unwrap(), before);
    bundle.round().unwrap();
}

#[test]
fn the_stream_of_a_bundle_is_the_streams_of_its_volumes() {
    let mut bundle = VolumeBundle::new(2);
    let mut separate = Vec::new();
    for (local, remote) in bundle.local.iter().zip(&bundle.remote) {
        let mut inventory = Vec::new();
        shoal_volume_sync::Copy::open(&remote.data, &remote.meta_dir)
            .unwrap()
            .inventory(&mut inventory)
            .unwrap();
        let mut original =
            Original::from_inventory(&local.data, &mut inventory.as_slice()).unwrap();
        original.difference(&mut separate, None).unwrap();
    }
    assert_eq!(bundle.stream(), separate);
}

#[test]
fn volumes_join_and_leave_a_bundle() {
    let mut bundle = VolumeBundle::in_sync(2);
    bundle.local[0] = dirs(bundle.dir.path(), "added here");
    bundle.remote[0] = dirs(bundle.dir.path(), "added there");
    bundle.write_everywhere("next");
    let added = inspect(&bundle.remote).unwrap()[0];
    assert_eq!((added.mark, added.empty, added.seal), (None, true, None));
    bundle.reconnect();
    assert_eq!(bundle.target.position(), None);
    bundle.round().unwrap();

    fs::remove_dir_all(&bundle.remote[0].data).unwrap();
    assert!(inspect(&bundle.remote).is_err(), "a missing volume is not an empty one");
}

#[test]
fn a_copy_that_is_marked_for_a_task_is_recognised_until_it_changes_or_is_marked_again() {
    let mut bundle = VolumeBundle::in_sync(2);
    let Some(Mark::Copy(position)) = inspect(&bundle.remote).unwrap()[0].mark else { panic!() };
    let former = |bundle: &VolumeBundle| -> Vec<_> {
        inspect(&bundle.remote).unwrap().iter().map(|volume| volume.former).collect()
    };
    assert_eq!(former(&bundle), [None, None]);
    bundle.target.begin_writing(2).unwrap();
    assert_eq!(former(&bundle), [Some(position); 2]);
    overwrite_keeping_the_time(bundle.remote[1].data.join("busy"));
    assert_eq!(former(&bundle), [Some(position), None]);
    bundle.target.begin_writing(2).unwrap();
    assert_eq!(former(&bundle), [None, None]);
}

#[test]
fn a_writer_seals_the_state_that_it_inspected() {
    let mut bundle = VolumeBundle::in_sync(2);
    bundle.target.begin_writing(2).unwrap();
    let found = inspect(&bundle.remote).unwrap();
    assert_eq!((found[0].mark, found[0].seal), (Some(Mark::Written { epoch: 2 }), None));
    assert!((100_000..150_000).contains(&found[0].bytes) && !found[0].empty);
    overwrite_keeping_the_time(bundle.remote[1].data.join("busy"));
    let position = Position { epoch: 2, round: 9 };
    assert!(bundle.target.seal(position, &[found[0].fingerprint]).is_err());
    bundle.target.seal(position, &[found[0].fingerprint, found[1].fingerprint]).unwrap();
    assert_eq!(bundle.intact(), [Some(true), Some(false)]);
    let found = inspect(&bundle.remote).unwrap();
    assert!(found.iter().all(|volume| volume.own && volume.mark == Some(Mark::Copy(position))));
}

#[test]
fn a_stored_copy_without_a_seal_gets_one() {
    let mut bundle = VolumeBundle::in_sync(1);
    let Dirs { data, meta_dir } = bundle.remote[0].clone();
    // The mark of a host's own copy of round 7 in epoch 1, to which no seal belongs.
    fs::write(data.join("busy"), "newer").unwrap();
    fs::write(meta_dir.join("mark"), [b'v', 1, 0, 1, 7, 0]).unwrap();
    assert_eq!(bundle.intact(), [None]);
    bundle.target.adopt_seal().unwrap();
    assert_eq!(bundle.intact(), [Some(true)]);
    assert!(inspect(&bundle.remote).unwrap()[0].own);

    // An empty round seals as well.
    bundle.reconnect();
    bundle.round().unwrap();
    fs::remove_file(meta_dir.join("seal")).unwrap();
    assert!(bundle.source.difference(&mut Vec::new(), None).unwrap().is_empty());
    bundle.round().unwrap();
}

/// Writers that modify the volume before each freeze, and whose first freezes fail.
struct Flaky<'a> {
    data: &'a Path,
    failures: u32,
}

impl Writers for Flaky<'_> {
    fn probe(&self) -> shoal_volume_sync::WriterProbe {
        std::sync::Arc::new(shoal_volume_sync::LateWrites::none)
    }

    fn with_frozen(
        &mut self,
        _: Duration,
        read: &mut dyn FnMut(Option<Frozen<'_>>),
    ) -> Result<(), FreezeError> {
        fs::write(self.data.join("busy"), self.failures.to_string()).unwrap();
        self.failures = self.failures.saturating_sub(1);
        if self.failures > 0 {
            return Err(FreezeError::Timeout("container".into()));
        }
        read(None);
        Ok(())
    }
}

#[test]
fn a_snapshot_retries_and_then_gives_up() {
    let bundle = VolumeBundle::new(2);
    let data = &bundle.local[0].data;
    let mut copied = 0;
    let mut writers = Flaky { data, failures: 3 };
    snapshot(&[data, &bundle.local[1].data], &bundle.remote, &mut writers, &mut |bytes| {
        copied = bytes
    })
    .unwrap();
    assert!(contents(&bundle.local) == contents(&bundle.remote) && copied > 0);

    let other = VolumeBundle::new(1);
    let result = snapshot(&[data], &other.remote, &mut Flaky { data, failures: 99 }, &mut |_| {});
    assert!(matches!(result, Err(Error::TooBusy { .. })), "{result:?}");
}
