use std::path::Path;

use membership::clock::Stamp;
use membership::id::{CellId, NodeId};
use membership::record::{Key, Kind, Record};
use membership::time::Wall;

use super::*;

mod damage;
mod durability;
#[cfg(feature = "own-disks")]
mod own_disk;
mod released;

fn record(id: u128, body: &[u8]) -> Record {
    Record {
        cell: CellId(0),
        key: Key { kind: Kind::Service, id },
        stamp: Stamp { ms: 1_700_000_000_000, counter: 0 },
        writer: NodeId(1),
        ancestors: Vec::new(),
        body: Some(body.to_vec()),
    }
}

/// The stored records by id, all of which must be readable.
async fn stored(store: &Store) -> Vec<(u128, Vec<u8>)> {
    let (records, damaged) = store.load_records().await.unwrap();
    assert_eq!(damaged, []);
    records.into_iter().map(|r| (r.key.id, r.body.unwrap())).collect()
}

fn file(dir: &Path) -> PathBuf {
    dir.join(STORE_FILE)
}

/// Creates a store with some records, closes it, and returns the records.
async fn filled(dir: &Path) -> Vec<(u128, Vec<u8>)> {
    let store = Store::open(dir).unwrap();
    for id in 0..20 {
        store.put(vec![record(id, &vec![id as u8; 300])]).await.unwrap();
    }
    store.next_incarnation(Wall(7)).await.unwrap();
    stored(&store).await
}

#[tokio::test]
async fn existing_directory_is_restricted_unless_shared() {
    use std::os::unix::fs::PermissionsExt;
    let chmod = |path: &Path, mode| {
        std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).unwrap()
    };
    for (before, has_public_file, after) in
        [(0o777, false, 0o700), (0o755, true, 0o755), (0o1777, false, 0o1777)]
    {
        let dir = tempfile::tempdir().unwrap();
        filled(dir.path()).await;
        if has_public_file {
            std::fs::write(dir.path().join("index.html"), "").unwrap();
            chmod(&dir.path().join("index.html"), 0o644);
        }
        chmod(dir.path(), before);
        Store::open(dir.path()).unwrap();
        assert_eq!(dir.path().metadata().unwrap().permissions().mode() & 0o7777, after);
    }
}

pub(super) const KEY: [u8; 32] = [7; 32];

#[test]
fn in_use_error_names_the_owning_pid() {
    let dir = tempfile::tempdir().unwrap();
    let first = Store::open(dir.path()).unwrap();
    let error = Store::open(dir.path()).unwrap_err();
    let me = std::process::id();
    assert!(matches!(error, OpenError::InUse { pid: Some(pid), .. } if pid == me), "{error:?}");
    assert!(error.to_string().contains(&format!("another shoal (pid {me})")), "{error}");
    drop(first);
    Store::open(dir.path()).unwrap();
}

#[test]
fn store_is_accessible_only_to_its_owner() {
    use std::os::unix::fs::PermissionsExt;
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    drop(Store::open(&data).unwrap());
    let mode = |path: &Path| std::fs::metadata(path).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode(&data), mode(&file(&data))), (0o700, 0o600));
}
