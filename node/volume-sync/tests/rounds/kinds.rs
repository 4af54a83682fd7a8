//! Tests of every file type that a volume can hold, and of every transition between types.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::os::unix::net::UnixListener;

use rustix::fs::{CWD, FileType, Mode, XattrFlags, mknodat, setxattr};

use crate::pair::Pair;

#[test]
fn all_file_types_are_replicated_with_their_metadata() {
    let mut pair = Pair::new();
    fs::create_dir_all(pair.at("folder/inner")).unwrap();
    fs::write(pair.at("folder/file"), "text").unwrap();
    fs::set_permissions(pair.at("folder/file"), PermissionsExt::from_mode(0o4751)).unwrap();
    File::open(pair.at("folder/file")).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    setxattr(pair.at("folder/file"), "user.note", b"\0any", XattrFlags::empty()).unwrap();
    setxattr(pair.at("folder"), "user.note", b"", XattrFlags::empty()).unwrap();
    fs::hard_link(pair.at("folder/file"), pair.at("also")).unwrap();
    symlink("../nowhere", pair.at("link")).unwrap();
    mknodat(CWD, pair.at("pipe"), FileType::Fifo, Mode::RUSR, 0).unwrap();
    fs::write(pair.at(OsStr::from_bytes(b"\xff\xfe no text")), [7; 5000]).unwrap();
    let socket = UnixListener::bind(pair.at("socket")).unwrap();
    let sparse = File::create(pair.at("sparse")).unwrap();
    sparse.write_all_at(b"island", 1 << 38).unwrap();
    sparse.set_len(1 << 39).unwrap();

    pair.original.prescan().unwrap();
    let mut stream = Vec::new();
    let difference = pair.original.difference(&mut stream, None).unwrap();
    assert_eq!(difference.skipped, 1, "the socket");
    assert!(stream.len() < 10_000, "holes are not sent: {}", stream.len());
    pair.copy.round(&mut stream.as_slice(), shoal_volume_sync::Position::default()).unwrap();
    let sparse = fs::metadata(pair.in_copy("sparse")).unwrap();
    assert_eq!(sparse.len(), 1 << 39);
    assert!(sparse.blocks() < 100, "holes use no disk space");
    assert!(!pair.in_copy("socket").exists());
    pair.original.accept(difference);
    // Too long to compare byte by byte.
    fs::remove_file(pair.at("sparse")).unwrap();
    drop(socket);
    pair.replicate_and_accept();
}

#[test]
fn file_type_changes_are_replicated() {
    let mut pair = Pair::in_memory();
    let make: [fn(&std::path::Path); 6] = [
        |path| fs::write(path, "a file").unwrap(),
        |path| {
            fs::create_dir(path).unwrap();
            fs::write(path.join("inner"), "in a folder").unwrap();
        },
        |path| symlink("/", path).unwrap(),
        |path| mknodat(CWD, path, FileType::Fifo, Mode::RUSR, 0).unwrap(),
        |path| drop(UnixListener::bind(path).unwrap()),
        |_| {},
    ];
    for from in make {
        for to in make {
            from(&pair.at("it"));
            pair.replicate_and_accept();
            let _ = fs::remove_dir_all(pair.at("it")).or_else(|_| fs::remove_file(pair.at("it")));
            to(&pair.at("it"));
            pair.replicate_and_accept();
            let _ = fs::remove_dir_all(pair.at("it")).or_else(|_| fs::remove_file(pair.at("it")));
        }
    }
}

#[test]
fn only_pages_that_differ_are_sent() {
    let mut pair = Pair::in_memory();
    // Long enough to be read by several threads.
    let content: Vec<u8> = (0..12_000u32).flat_map(|n| [n.to_le_bytes(); 250].concat()).collect();
    fs::write(pair.at("data"), &content).unwrap();
    pair.replicate_and_accept();
    let file = File::options().write(true).open(pair.at("data")).unwrap();
    file.write_all_at(&[1; 8192], 40 * 4096).unwrap();
    file.write_all_at(&[0; 4096], 99 * 4096).unwrap();
    file.write_all_at(b"end", 11_999_000).unwrap();
    let difference = pair.replicate();
    assert_eq!(difference.changed_bytes, 8192 + (12_000_000 - 2929 * 4096));
    pair.original.accept(difference);
    // The same content under another name, and as another file.
    fs::rename(pair.at("data"), pair.at("moved")).unwrap();
    let difference = pair.replicate();
    assert_eq!(difference.changed_bytes, 0);
    pair.original.accept(difference);
    fs::copy(pair.at("moved"), pair.at("new")).unwrap();
    fs::rename(pair.at("new"), pair.at("moved")).unwrap();
    assert_eq!(pair.replicate().changed_bytes, 0);
}
