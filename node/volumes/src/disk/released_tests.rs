//! The volumes that a host of 0.7.0 has left in a crash. `node/store/tests/released-22` describes the fixture.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

use shoal_volume_sync::Mark;

use crate::fake_engine::{FakeEngine, names_in};

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../store/tests/released-22");
const WHOLE: &str = "shop_uploads.kept-20270110112615";
const PARTIAL: &str = "library.partial-20270110112615";

fn unpack(archive: &str, directory: &Path) {
    let mut tar = Command::new("tar");
    tar.arg("-xf").arg(Path::new(FIXTURE).join(archive)).current_dir(directory);
    assert!(tar.status().unwrap().success());
}

/// An engine that lists the fixture's volumes in `root`.
fn engine_at(root: &Path) -> FakeEngine {
    let labels = fs::read(Path::new(FIXTURE).join("volume-labels.json")).unwrap();
    let engine = FakeEngine::start();
    engine.take_over(root, serde_json::from_slice(&labels).unwrap());
    engine
}

fn read_rows(engine: &FakeEngine, volume: &str) -> String {
    fs::read_to_string(engine.dirs(volume).data.join("rows")).unwrap()
}

#[tokio::test]
async fn the_conflict_copies_of_protocol_22_are_listed_and_a_whole_one_is_promoted() {
    let root = tempfile::tempdir().unwrap();
    unpack("volumes.tar.gz", root.path());
    let engine = engine_at(root.path());
    let mut copies = engine.local.find_conflicts().await.unwrap();
    copies.sort();
    let volumes = Vec::from_iter(copies.iter().map(|(volume, _)| volume.as_str()));
    assert_eq!(volumes, ["ledger", "library", "shop_rows", "shop_uploads"]);
    for (_, copy) in &copies {
        assert_eq!(read_rows(&engine, copy), "sent\nunsent\n", "{copy}");
    }
    assert_eq!(names_in(&engine.dirs(PARTIAL).data), ["rows"]);

    let bundle = ["shop_rows", "shop_uploads"].map(str::to_owned);
    // The link to the log has an absolute path, which leads out of the test's directory.
    fs::remove_file(engine.dirs("shop_uploads").meta_dir.join("log")).unwrap();
    assert!(engine.local.restore(&bundle, "shop_uploads", PARTIAL).await.is_err());
    engine.local.restore(&bundle, "shop_uploads", WHOLE).await.unwrap();
    assert_eq!(read_rows(&engine, "shop_uploads"), "sent\nunsent\n");
    let inode = |name| engine.dirs("shop_uploads").data.join(name).metadata().unwrap().ino();
    assert_eq!(inode("link"), inode("dir/photo"));
}

#[tokio::test]
async fn the_volumes_of_a_stack_that_protocol_22_has_adopted_are_still_its_writers() {
    let root = tempfile::tempdir().unwrap();
    unpack("volumes.tar.gz", root.path());
    let engine = engine_at(root.path());
    let bundle = ["blog_dir-data", "blog_pages"].map(str::to_owned);
    let states = engine.local.inspect(&bundle).await.unwrap().volumes;
    assert!(matches!(states[0].mark, Some(Mark::Written { .. })), "{states:?}");
    assert_eq!(states[0].mark, states[1].mark);
    assert_eq!(bundle.map(|volume| read_rows(&engine, &volume)), ["post\n", "page\n"]);
}

#[cfg(feature = "own-disks")]
mod own_disk {
    use super::*;

    /// Logs have absolute paths, so the disk is mounted where it was, in a mount namespace of its own.
    const MOUNT: &str = r#"mkdir -p /var/lib/docker; mount -t tmpfs tmpfs /var/lib/docker; mkdir /var/lib/docker/volumes
        mount -o loop volumes.ext4 /var/lib/docker/volumes; exec "$0" "$@""#;
    /// Set for the process in that namespace.
    const IS_MOUNTED: &str = "SHOAL_TEST_DISK_IS_MOUNTED";

    fn run_again_with_disk() {
        let directory = tempfile::tempdir().unwrap();
        unpack("disk.tar.xz", directory.path());
        let mut command = Command::new("unshare");
        command.args(["--mount", "--propagation=private", "sh", "-ec", MOUNT]);
        command
            .arg(std::env::current_exe().unwrap())
            .arg("own_disk::the_standby_copies_of_protocol_22");
        let output = command.env(IS_MOUNTED, "1").current_dir(&directory).output().unwrap();
        let [out, err] =
            [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        assert!(output.status.success() && out.contains(" 1 passed"), "{out}\n{err}");
    }

    #[tokio::test]
    async fn the_standby_copies_of_protocol_22_keep_their_seals_and_their_logged_rounds() {
        if std::env::var_os(IS_MOUNTED).is_none() {
            return run_again_with_disk();
        }
        let engine = engine_at(Path::new("/var/lib/docker/volumes"));
        assert_eq!(read_rows(&engine, "shop_rows"), "sent\napplied\n");
        for (bundle, rows) in [
            (&["shop_rows", "shop_uploads"][..], "sent\napplied\nlogged\n"),
            (&["ledger"][..], "sent\napplied\nlogged\n"),
            (&["library"][..], "sent\napplied\n"),
        ] {
            let bundle = Vec::from_iter(bundle.iter().map(|volume| (*volume).to_owned()));
            let states = engine.local.inspect(&bundle).await.unwrap().volumes;
            for (volume, state) in bundle.iter().zip(&states) {
                assert!(matches!(state.mark, Some(Mark::Copy(_))), "{volume}: {state:?}");
                assert_eq!((state.mark, state.seal), (states[0].mark, Some(state.fingerprint)));
                assert_eq!((state.has_image, state.is_damaged), (volume == "ledger", false));
                assert_eq!(read_rows(&engine, volume), rows, "{volume}");
            }
        }
        for volume in ["shop_uploads", "ledger", WHOLE] {
            let photo = engine.dirs(volume).data.join("dir/photo");
            let found = photo.metadata().unwrap();
            assert_eq!(
                (found.uid(), found.gid(), found.mode(), found.nlink()),
                (70, 71, 0o100640, 2)
            );
            let mut camera = [0; 7];
            rustix::fs::getxattr(&photo, "user.camera", &mut camera[..]).unwrap();
            assert_eq!(&camera, b"pinhole");
        }
    }
}
