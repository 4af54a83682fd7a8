//! An overcommitted disk: ext4 on a sparse image larger than its backing storage, like a thin volume in a full pool.
//! Writes are accepted, their sync fails once, and reads still return them.

use std::io::Write;
use std::process::Command;

use shoal_files::AtomicFile;

use super::*;
use crate::content::StoreContent;

fn tool(program: &str, args: &[&str]) {
    let output = Command::new(program).args(args).output();
    let output = output.unwrap_or_else(|error| panic!("{program}: {error}"));
    assert!(output.status.success(), "{program} {args:?}: {output:?}");
}

struct ThinDisk {
    image: PathBuf,
    ballast: PathBuf,
    at: PathBuf,
}

impl ThinDisk {
    /// Creates a 64 MiB file system. Its metadata and journal are preallocated, so only file data lacks backing space.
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
        // Prevent background writes while the image is copied.
        let options = "loop,noinit_itable,commit=300";
        tool("mount", &["-o", options, image, thin.at.to_str().unwrap()]);
        thin
    }

    fn fill(&self) {
        // Fill the backing storage: the write stops when no space is left.
        let _ = std::fs::write(&self.ballast, vec![1; 64 * MIB]);
    }

    fn free(&self) {
        std::fs::remove_file(&self.ballast).unwrap();
    }

    /// The ids of the records that would survive a power failure now.
    async fn ids_after_power_failure(&self) -> Vec<u128> {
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

/// Shows that the page cache serves unwritten data after a failed sync, until [`shoal_files::drop_page_cache`] drops it.
fn check_stale_cache_is_dropped(thin: &ThinDisk) {
    let path = thin.at.join("other");
    std::fs::write(&path, vec![1; MIB]).unwrap();
    std::fs::File::open(&path).unwrap().sync_all().unwrap();
    thin.fill();
    let mut file = std::fs::File::options().read(true).append(true).open(&path).unwrap();
    file.write_all(&vec![2; 4 * MIB]).unwrap();
    assert!(file.sync_all().is_err() && file.sync_all().is_ok(), "the error is reported only once");
    let readable_bytes =
        || std::fs::read(&path).map(|all| all.iter().filter(|byte| **byte == 2).count());
    assert_eq!(readable_bytes().unwrap(), 4 * MIB);
    shoal_files::drop_page_cache(&file);
    // Some kernels return zeros for the lost data, others an IO error.
    match readable_bytes() {
        Ok(bytes) => assert!(bytes < 4 * MIB, "data that is not on disk is still readable"),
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

/// Stores records until a write fails, which must happen eventually.
async fn until_refused(store: &Store, acknowledged: &mut Vec<u128>) -> WriteError {
    for id in acknowledged.len() as u128.. {
        match store.put(vec![large(id)]).await {
            Ok(()) => acknowledged.push(id),
            Err(error) => return error,
        }
    }
    unreachable!("the id range is unbounded")
}

#[test]
fn on_disk_overcommitted_no_acknowledged_write_is_lost() {
    on_small_disk(24, |dir| {
        let thin = ThinDisk::make(dir);
        check_stale_cache_is_dropped(&thin);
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
            assert_eq!(thin.ids_after_power_failure().await, acknowledged, "after the failure");

            // Space is available again, and the next process does not know about the failure. It must see exactly what
            // is on disk, and be able to write on top of it.
            thin.free();
            drop(store);
            let store = Store::open(&data).unwrap();
            assert_eq!(ids(&store).await, acknowledged, "after a restart of shoal");
            let next = acknowledged.len() as u128;
            store.put(vec![large(next)]).await.unwrap();
            acknowledged.push(next);
            assert_eq!(thin.ids_after_power_failure().await, acknowledged, "after the restart");

            // The same process can continue only with a new file.
            thin.fill();
            until_refused(&store, &mut acknowledged).await;
            let all = || acknowledged.iter().map(|id| large(*id)).collect::<Vec<_>>();
            thin.free();
            assert!(
                store.put(vec![large(900)]).await.is_err(),
                "the store has not been rewritten yet"
            );
            let rows: Vec<_> = all().iter().map(|r| format::record_row(r).unwrap()).collect();
            let draft = AtomicFile::new(&file(&data)).unwrap();
            StoreContent::default().fill(draft.path(), &rows).unwrap();
            assert_eq!(
                thin.ids_after_power_failure().await,
                acknowledged,
                "while a new file is written"
            );
            drop(draft);
            store.rewrite(all()).await.unwrap();
            assert_eq!(
                thin.ids_after_power_failure().await,
                acknowledged,
                "after the new file is in place"
            );
            store.put(vec![large(1000)]).await.unwrap();
            acknowledged.push(1000);
            assert_eq!(thin.ids_after_power_failure().await, acknowledged, "after a later write");
            assert_eq!(store.meta("name").await.unwrap().as_deref(), Some(&b"host-a"[..]));
        });
        tool("umount", &[thin.at.to_str().unwrap()]);
    });
}
