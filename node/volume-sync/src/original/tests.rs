use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use super::*;
use crate::pages::PageHashes;
use crate::{Copy, Position, reading};

/// A volume whose files were read while a write was in flight: their stamps are settled, and the copy has the old content.
struct InFlight {
    dir: tempfile::TempDir,
    original: Original,
    copy: Copy,
}

/// Enough for several threads.
const FILES: usize = 4 * FILES_PER_THREAD;

impl InFlight {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("volume");
        fs::create_dir(&volume).unwrap();
        (0..FILES).for_each(|n| fs::write(volume.join(n.to_string()), "new").unwrap());
        let copy = Copy::open(&dir.path().join("copy"), &dir.path().join("beside")).unwrap();
        let mut this = Self { original: Original::new(&volume), copy, dir };
        while this.original.prescan().unwrap() {
            this.round();
        }
        // No portable system call changes content without changing the stamp, so the past is rewritten instead.
        fs::remove_file(this.dir.path().join("beside/seal")).unwrap();
        let file = File::options().read(true).write(true).open(this.copied()).unwrap();
        file.write_all_at(b"old", 0).unwrap();
        let old: PageHashes = reading::pages(&file, 3).unwrap();
        let known = this.original.known.get_mut(&RelPath(b"7"[..].into())).unwrap();
        let RemoteState::File(body) = &mut known.state else { panic!("not a file") };
        body.pages = Arc::new(old);
        assert!(!this.original.prescan().unwrap());
        this
    }

    fn copied(&self) -> PathBuf {
        self.dir.path().join("copy/7")
    }

    /// Returns the number of files read.
    fn round(&mut self) -> u64 {
        let mut stream = Vec::new();
        let difference = self.original.difference(&mut stream, None).unwrap();
        self.copy.round(&mut stream.as_slice(), Position::default()).unwrap();
        let files = difference.files;
        self.original.accept(difference);
        files
    }
}

#[test]
fn a_file_is_read_again_once_when_its_stamp_is_old() {
    let mut volume = InFlight::new();
    volume.original.longest_write = Duration::ZERO;
    assert!(volume.original.prescan().unwrap());
    assert_eq!(volume.round(), 1, "unchanged files are not part of the round");
    assert_eq!(fs::read(volume.copied()).unwrap(), b"new");
    volume.original.distrust_recent();
    assert!(!volume.original.prescan().unwrap(), "confirmed stamps stay trusted");
}

#[test]
fn a_final_round_reads_all_recent_files() {
    for prescans in [true, false] {
        let mut volume = InFlight::new();
        volume.original.distrust_recent();
        assert!(!prescans || volume.original.prescan().unwrap());
        assert_eq!(volume.round(), FILES as u64);
        assert_eq!(fs::read(volume.copied()).unwrap(), b"new");
    }
}
