//! A disk whose space is promised and missing: ext4 on an image that is larger than what holds it, as on a thin
//! volume or a pool that is full. Writes are taken, their sync fails once, and reads show them all the same.

use std::io::Write;
use std::process::Command;

use files::Draft;

use super::disk::{MIB, block_on, on_small_disk};
use super::*;
use crate::store::content::Content;

fn tool(program: &str, words: &[&str]) {
    let output = Command::new(program).args(words).output();
    let output = output.unwrap_or_else(|error| panic!("{program}: {error}"));
    assert!(output.status.success(), "{program} {words:?}: {output:?}");
}

struct Thin {
    image: PathBuf,
    ballast: PathBuf,
    at: PathBuf,
}

impl Thin {
    /// Promises 64 MiB. What the file system itself needs is there: it is the files' space that is missing.
    fn make(dir: &Path) -> Self {
        let thin = Self {
            image: dir.join("image"),
            ballast: dir.join("ballast"),
            at: dir.join("mounted"),
        };
        let image = thin.image.to_str().unwrap();
        std::fs::File::create(&thin.image).unwrap().set_len(64 * MIB as u64).unwrap();
        let layout = ["-q", "-F", "-m", "0", "-b", "4096", "-J", "size=4,location=15000"];
        tool("mkfs.ext4", &[&layout[..], &[image]].concat());
        let journal = (15_000 * 4096).to_string();
        tool("fallocate", &["-n", "-l", "2M", image]);
        tool("fallocate", &["-n", "-o", &journal, "-l", "5M", image]);
        std::fs::create_dir(&thin.at).unwrap();
        // Nothing is written in the background while the image is copied.
        let options = "loop,noinit_itable,commit=300";
        tool("mount", &["-o", options, image, thin.at.to_str().unwrap()]);
        thin
    }

    fn fill(&self) {
        // As large as it gets: the write ends where the space does.
        let _ = std::fs::write(&self.ballast, vec![1; 64 * MIB]);
    }

    fn free(&self) {
        std::fs::remove_file(&self.ballast).unwrap();
    }

    /// The records that this host would find if its power failed now.
    async fn after_a_power_cut(&self) -> Vec<u128> {
        let dir = tempfile::tempdir().unwrap();
        let (image, at) = (dir.path().join("image"), dir.path().join("mounted"));
        tool("cp", &["--sparse=always", self.image.to_str().unwrap(), image.to_str().unwrap()]);
        std::fs::create_dir(&at).unwrap();
        tool("mount", &["-o", "loop", image.to_str().unwrap(), at.to_str().unwrap()]);
        let found = ids(&Store::open(&at.join("data")).unwrap()).await;
        tool("umount", &[at.to_str().unwrap()]);
        found
    }
}

/// What the next process would take for the disk's, were it not for [`files::forget_cache`].
fn what_is_read_is_on_the_disk(thin: &Thin) {
    let path = thin.at.join("other");
    std::fs::write(&path, vec![1; MIB]).unwrap();
    std::fs::File::open(&path).unwrap().sync_all().unwrap();
    thin.fill();
    let mut file = std::fs::File::options().read(true).append(true).open(&path).unwrap();
    file.write_all(&vec![2; 4 * MIB]).unwrap();
    assert!(file.sync_all().is_err() && file.sync_all().is_ok(), "it is told once");
    let there = || std::fs::read(&path).map(|all| all.iter().filter(|byte| **byte == 2).count());
    assert_eq!(there().unwrap(), 4 * MIB);
    files::forget_cache(&file);
    // Some kernels show zeros in its place, and others refuse to read there.
    match there() {
        Ok(bytes) => assert!(bytes < 4 * MIB, "it is shown, and is not on the disk"),
        Err(error) => assert_eq!(error.raw_os_error(), Some(nix::libc::EIO)),
    }
    thin.free();
}

async fn ids(store: &Store) -> Vec<u128> {
    stored(store).await.into_iter().map(|(id, _)| id).collect()
}

fn large(id: u128) -> Record {
    record(id, &vec![id as u8; 200 * 1024])
}

/// Stores records until one is refused, which it must be in the end.
async fn until_refused(store: &Store, acknowledged: &mut Vec<u128>) -> WriteError {
    for id in acknowledged.len() as u128.. {
        match store.put(vec![large(id)]).await {
            Ok(()) => acknowledged.push(id),
            Err(error) => return error,
        }
    }
    unreachable!("there are ids enough")
}

#[test]
fn on_disk_whose_space_is_missing_underneath_nothing_acknowledged_is_lost() {
    on_small_disk(24, |dir| {
        let thin = Thin::make(dir);
        what_is_read_is_on_the_disk(&thin);
        let data = thin.at.join("data");
        block_on(async {
            let store = Store::open(&data).unwrap();
            store.set_meta("name", b"host-a".to_vec()).await.unwrap();
            let mut acknowledged = Vec::new();
            store.put(vec![large(0)]).await.unwrap();
            acknowledged.push(0);
            thin.fill();
            let refused = until_refused(&store, &mut acknowledged).await;
            assert!(*store.failed().borrow(), "{refused}");
            assert_eq!(thin.after_a_power_cut().await, acknowledged, "after the failure");

            // There is room again, and the next process knows nothing of the failure. What it finds is what the disk
            // has, and it can build upon that.
            thin.free();
            drop(store);
            let store = Store::open(&data).unwrap();
            assert_eq!(ids(&store).await, acknowledged, "after a restart of shoal");
            let next = acknowledged.len() as u128;
            store.put(vec![large(next)]).await.unwrap();
            acknowledged.push(next);
            assert_eq!(thin.after_a_power_cut().await, acknowledged, "after the restart");

            // The same process goes on with a new file, and with no other.
            thin.fill();
            until_refused(&store, &mut acknowledged).await;
            let all = || acknowledged.iter().map(|id| large(*id)).collect::<Vec<_>>();
            thin.free();
            assert!(store.put(vec![large(900)]).await.is_err(), "nothing is written anew yet");
            let rows: Vec<_> = all().iter().map(|r| format::record_row(r).unwrap()).collect();
            let draft = Draft::new(&file(&data)).unwrap();
            Content::default().fill(draft.path(), &rows).unwrap();
            assert_eq!(thin.after_a_power_cut().await, acknowledged, "while a new file is written");
            drop(draft);
            store.renew(all()).await.unwrap();
            assert_eq!(thin.after_a_power_cut().await, acknowledged, "once it is in its place");
            store.put(vec![large(1000)]).await.unwrap();
            acknowledged.push(1000);
            assert_eq!(thin.after_a_power_cut().await, acknowledged, "with what came later");
            assert_eq!(store.meta("name").await.unwrap().as_deref(), Some(&b"host-a"[..]));
        });
        tool("umount", &[thin.at.to_str().unwrap()]);
    });
}
