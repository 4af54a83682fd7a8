//! The log that a standby of 0.7.0 has left in a crash. `node/store/tests/released-22` describes the fixture.

use std::os::unix::fs::symlink;
use std::process::Command;

use super::*;
use crate::{inspect, peek};

const ARCHIVE: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../store/tests/released-22/volumes.tar.gz");
const VOLUMES: [&str; 2] = ["shop_rows", "shop_uploads"];

/// A log has absolute paths, and a seal covers inode numbers and change times, so an archive preserves neither. This writes
/// the same rounds into a log for the unpacked directories, with their present seals.
fn relocate(root: &Path, bundle: &[Dirs]) {
    let link = read_link(&bundle[0].meta_dir).unwrap().unwrap();
    let stored = LogFile::open(&root.join(link.file_name().unwrap())).unwrap().unwrap();
    let volumes = Path::new("/var/lib/docker/volumes");
    let members = Vec::from_iter(stored.members.iter().map(|dirs| dirs.data.clone()));
    assert_eq!(members, VOLUMES.map(|name| volumes.join(name).join("_data")));
    let records: Vec<Record> = stored.records().map(Result::unwrap).collect();

    let log = LogFile::create(root, bundle.to_vec()).unwrap();
    let mut seals = Vec::new();
    for (dirs, part) in bundle.iter().zip(&records[0].parts) {
        assert_eq!(read_base(&dirs.meta_dir).unwrap(), Some(part.base));
        let fingerprint = peek(dirs).unwrap().fingerprint;
        seal::write(&dirs.meta_dir, None, part.base.mark, fingerprint).unwrap();
        seals.push(fingerprint);
        fs::remove_file(link_path(&dirs.meta_dir)).unwrap();
        symlink(&log.path, link_path(&dirs.meta_dir)).unwrap();
    }
    let mut cursor = log.start;
    for mut record in records {
        for (part, seal) in record.parts.iter_mut().zip(&seals) {
            part.base.seal = *seal;
        }
        cursor = log.write(cursor, &record).unwrap().unwrap();
    }
}

#[test]
fn the_logged_rounds_of_protocol_22_are_applied() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    assert!(
        Command::new("tar").args(["-xzf", ARCHIVE]).current_dir(root).status().unwrap().success()
    );
    let bundle = VOLUMES.map(|name| Dirs {
        data: root.join(name).join("_data"),
        meta_dir: root.join(name).join("shoal"),
    });
    let rows = || bundle.each_ref().map(|dirs| fs::read_to_string(dirs.data.join("rows")).unwrap());
    relocate(root, &bundle);
    assert_eq!(rows(), ["sent\napplied\n"; 2]);
    let logged = position(&bundle[0].meta_dir).unwrap().unwrap();

    for found in inspect(&bundle).unwrap() {
        assert_eq!((found.mark, found.seal), (Some(Mark::Copy(logged)), Some(found.fingerprint)));
    }
    assert_eq!(rows(), ["sent\napplied\nlogged\n"; 2]);
    assert_eq!(fs::read(bundle[1].data.join("dir/photo")).unwrap(), b"photo\n");
}
