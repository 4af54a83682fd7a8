//! Full, read-only and inaccessible stores, on real file systems in a mount namespace private to the test's
//! thread. Mounting needs root.

mod thin;

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use super::*;

const MIB: usize = 1024 * 1024;

/// Runs `test` with a fresh tmpfs of `mib` mebibytes that only it can see.
fn on_small_disk(mib: usize, test: impl FnOnce(&Path) + Send + 'static) {
    let in_thread = std::thread::spawn(move || {
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        let none = None::<&str>;
        mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
        let dir = tempfile::tempdir().unwrap();
        let options = format!("size={mib}m");
        mount(Some("tmpfs"), dir.path(), Some("tmpfs"), MsFlags::empty(), Some(&*options)).unwrap();
        test(dir.path());
        nix::mount::umount2(dir.path(), nix::mount::MntFlags::MNT_DETACH).unwrap();
    });
    in_thread.join().unwrap();
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}

fn remount(dir: &Path, flags: MsFlags) {
    let none = None::<&str>;
    mount(none, dir, none, MsFlags::MS_REMOUNT | flags, none).unwrap();
}

#[test]
fn on_disk_full_writes_fail_and_recover_once_space_is_freed() {
    on_small_disk(8, |dir| {
        block_on(async {
            let store = Store::open(&dir.join("data")).unwrap();
            store.put(vec![record(0, b"first")]).await.unwrap();
            let ballast = dir.join("ballast");
            // Fill the disk: the write stops when no space is left.
            let _ = std::fs::write(&ballast, vec![1; 9 * MIB]);
            let mut acknowledged = vec![0];
            let mut failure = None;
            for id in 1..100 {
                match store.put(vec![record(id, &vec![id as u8; 200 * 1024])]).await {
                    Ok(()) => acknowledged.push(id),
                    Err(error) => {
                        failure = Some(error);
                        break;
                    }
                }
            }
            let failure = failure.expect("the disk never became full");
            assert!(matches!(failure, WriteError::Full { .. }), "{failure:?}");
            assert!(failure.to_string().contains("is full"), "{failure}");
            // Writes keep failing in the same way until the store can be rewritten.
            let again = store.put(vec![record(500, &vec![5; 200 * 1024])]).await;
            assert!(matches!(again, Err(WriteError::Full { .. })), "{again:?}");
            let body =
                |id: &u128| if *id == 0 { b"first".to_vec() } else { vec![*id as u8; 200 * 1024] };
            let all = || acknowledged.iter().map(|id| record(*id, &body(id))).collect::<Vec<_>>();
            let again = store.rewrite(all()).await;
            assert!(matches!(again, Err(WriteError::Full { .. })), "{again:?}");
            std::fs::remove_file(&ballast).unwrap();
            store.rewrite(all()).await.unwrap();
            store.put(vec![record(1000, b"after")]).await.unwrap();
            acknowledged.push(1000);
            let ids =
                |found: Vec<(u128, Vec<u8>)>| found.into_iter().map(|f| f.0).collect::<Vec<_>>();
            assert_eq!(ids(stored(&store).await), acknowledged);
            drop(store);
            let store = Store::open(&dir.join("data")).unwrap();
            assert_eq!(ids(stored(&store).await), acknowledged);
        });
    });
}

#[test]
fn on_disk_full_creation_fails_and_leaves_no_store() {
    on_small_disk(1, |dir| {
        let _ = std::fs::write(dir.join("ballast"), vec![1; 2 * MIB]);
        let error = Store::open(&dir.join("data")).unwrap_err();
        assert!(matches!(error, OpenError::Full { .. }), "{error:?}");
        assert!(!file(&dir.join("data")).exists());
        std::fs::remove_file(dir.join("ballast")).unwrap();
    });
}

#[test]
fn on_disk_read_only_opening_and_creation_fail() {
    on_small_disk(8, |dir| {
        block_on(async {
            filled(&dir.join("data")).await;
            remount(dir, MsFlags::MS_RDONLY);
            let error = Store::open(&dir.join("data")).unwrap_err();
            assert!(matches!(error, OpenError::ReadOnly { .. }), "{error:?}");
            assert!(error.to_string().contains("read-only"), "{error}");
            let error = Store::open(&dir.join("other")).unwrap_err();
            assert!(matches!(error, OpenError::ReadOnly { .. }), "{error:?}");
            remount(dir, MsFlags::empty());
            assert_eq!(stored(&Store::open(&dir.join("data")).unwrap()).await.len(), 20);
        });
    });
}

/// Root can open anything, so the test switches to another user.
#[test]
fn on_disk_of_another_user_a_store_does_not_open() {
    on_small_disk(8, |dir| {
        block_on(filled(&dir.join("data")));
        use std::os::unix::fs::PermissionsExt;
        std::fs::set_permissions(dir, std::fs::Permissions::from_mode(0o755)).unwrap();
        // Changing the file system uid drops the capability to override permissions. It affects only this thread: the
        // raw call is per thread on Linux, unlike glibc's `setuid`.
        let nobody = nix::unistd::Uid::from_raw(65534);
        nix::unistd::setfsuid(nobody);
        let error = Store::open(&dir.join("data")).unwrap_err();
        nix::unistd::setfsuid(nix::unistd::Uid::from_raw(0));
        assert!(matches!(error, OpenError::Permission { .. }), "{error:?}");
        assert!(error.to_string().contains("chown"), "{error}");
    });
}
