//! The restic repository of 0.7.0. `node/store/tests/released-22` describes the fixture.

use super::*;
use crate::state::ClusterState;

#[tokio::test]
async fn the_backups_of_protocol_22_are_restorable() {
    let root = tempfile::tempdir().unwrap();
    let path = |name: &str| root.path().join(name);
    let unpack = |archive: &str| {
        assert!(
            Command::new("tar")
                .args(["-xf", archive])
                .current_dir(&root)
                .status()
                .unwrap()
                .success()
        );
    };
    unpack(concat!(env!("CARGO_MANIFEST_DIR"), "/../store/tests/released-22/restic.tar.gz"));
    let repository = Repository::open(&restic_target(path("restic"), false)).await.unwrap();
    let listing = repository.list().await.unwrap();
    assert!(listing.unreadable.is_empty());
    let stream = async |kind, name: &str| {
        let backups = listing.backups.iter().filter(|backup| backup.find(kind, name).is_some());
        let latest = backups.max_by_key(|backup| backup.taken).unwrap();
        read(&repository, latest, latest.find(kind, name).unwrap()).await.unwrap()
    };
    let state = ClusterState::decode(&stream(StreamKind::State, "cluster").await).unwrap();
    assert_eq!(state.members().count(), 3);
    assert_eq!(stream(StreamKind::Dump, "shop_db.1").await, b"sent\napplied\n");
    for (volume, rows) in [
        ("blog_dir-data", "post\n"),
        ("blog_pages", "page\n"),
        ("shop_rows", "sent\napplied\n"),
        ("shop_uploads", "sent\napplied\n"),
        ("ledger", "sent\napplied\n"),
    ] {
        fs::write(path("archive"), stream(StreamKind::Volume, volume).await).unwrap();
        let _ = fs::remove_file(path("rows"));
        unpack("archive");
        assert_eq!(fs::read_to_string(path("rows")).unwrap(), rows, "{volume}");
    }
    let photo = fs::metadata(path("dir/photo")).unwrap();
    assert_eq!((photo.mode(), photo.uid(), photo.gid(), photo.nlink()), (0o100640, 70, 71, 2));
    assert!(fs::read(path("sparse")).unwrap() == [&[0; 1 << 20][..], b"end"].concat());
}
