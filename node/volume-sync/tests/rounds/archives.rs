//! Export and import, against GNU tar and with archives that are truncated or try to leave the volume.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use rustix::fs::{CWD, FallocateFlags, FileType, Mode, XattrFlags, fallocate, mknodat, setxattr};
use shoal_archive::digest::DigestWriter;
use shoal_volume_sync::{Error, export, import};
use tempfile::TempDir;

use crate::pair::read_tree;

fn directory() -> TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

/// Runs a script in a directory, and returns its output.
fn shell(directory: &Path, script: &str) -> Vec<u8> {
    let output = Command::new("sh").args(["-ec", script]).current_dir(directory).output().unwrap();
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

fn exported(data: &Path) -> Vec<u8> {
    let (mut archive, mut reported) = (Vec::new(), 0);
    let total = export(data, &mut archive, &mut |bytes| reported = bytes).unwrap();
    assert_eq!([total, reported], [archive.len() as u64; 2]);
    archive
}

fn with_digest(archive: &[u8]) -> Vec<u8> {
    let mut writer = DigestWriter::new(Vec::new());
    archive.chunks(700).for_each(|chunk| writer.write_all(chunk).unwrap());
    writer.finish().unwrap()
}

fn imported(mut archive: &[u8]) -> TempDir {
    let into = directory();
    import(&mut archive, into.path(), &mut |_| {}).unwrap();
    into
}

/// Returns the error message with which an archive is rejected.
fn import_error(mut archive: &[u8]) -> String {
    let into = directory();
    let error = import(&mut archive, into.path(), &mut |_| {}).unwrap_err();
    assert_eq!(fs::read_dir(into.path()).unwrap().count(), 0, "{error}");
    error.to_string()
}

fn volume_with_every_kind() -> TempDir {
    let volume = directory();
    let at = |name: &str| volume.path().join(name);
    let long = format!("{0}/{0}\n=", "long".repeat(40));
    for name in ["dir/inner", "dir-2", &long] {
        fs::create_dir_all(at(name)).unwrap();
    }
    fs::write(at("dir/file"), "text").unwrap();
    fs::write(at(&format!("{long}/file")), [7; 5000]).unwrap();
    fs::write(at("dir").join(OsStr::from_bytes(b"\xff\xfe")), "").unwrap();
    fs::hard_link(at(&format!("{long}/file")), at("same")).unwrap();
    symlink(&long, at("link")).unwrap();
    symlink("/absolute", at("dir/link")).unwrap();
    mknodat(CWD, at("pipe"), FileType::Fifo, Mode::RUSR, 0).unwrap();
    let sparse = File::create(at("sparse")).unwrap();
    // More extents than GNU's first header holds.
    (0..30).for_each(|n| sparse.write_all_at(b"island", n * 131_072 + 9_000).unwrap());
    sparse.set_len(5 << 20).unwrap();
    sparse.set_modified(UNIX_EPOCH - Duration::from_secs(5)).unwrap();
    setxattr(at("dir/file"), "user.a=b%", b"\0\n9 x=y\n", XattrFlags::empty()).unwrap();
    let acl = [[1, 7, !0], [2, 5, 4321], [4, 5, !0], [16, 5, !0], [32, 0, !0]]
        .map(|[tag, bits, id]: [u32; 3]| [tag | bits << 16, id].map(u32::to_le_bytes));
    let acl = [&[2, 0, 0, 0], acl.as_flattened().as_flattened()].concat();
    for name in ["system.posix_acl_default", "system.posix_acl_access"] {
        setxattr(at("dir"), name, &acl, XattrFlags::empty()).unwrap();
    }
    // This succeeds only as root.
    let _ = lchown(at("dir/file"), Some(3_000_000), Some(70));
    let _ = lchown(at(""), Some(70), Some(70));
    fs::set_permissions(at("dir/file"), PermissionsExt::from_mode(0o4751)).unwrap();
    fs::set_permissions(at(""), PermissionsExt::from_mode(0o2750)).unwrap();
    volume
}

fn assert_equal(one: &Path, other: &Path, context: &str) {
    let (one, other) = (read_tree(one), read_tree(other));
    assert_eq!(Vec::from_iter(one.keys()), Vec::from_iter(other.keys()), "{context}");
    for (name, seen) in &one {
        let actual = &other[name];
        let metadata = |entry: &crate::pair::EntryState| {
            (entry.0, entry.1, entry.2, entry.3.clone(), entry.5.clone())
        };
        assert_eq!(metadata(seen), metadata(actual), "{context}: {name:?}");
        assert!(seen.4 == actual.4, "{context}: the content of {name:?}");
    }
}

#[test]
fn an_export_is_restored_exactly_by_import_and_by_gnu_tar() {
    let volume = volume_with_every_kind();
    let archive = with_digest(&exported(volume.path()));
    let restored = imported(&archive);
    assert_equal(volume.path(), restored.path(), "import");
    assert!(fs::metadata(restored.path().join("sparse")).unwrap().blocks() * 512 < 1 << 20);

    let work = directory();
    fs::write(work.path().join("archive"), &archive).unwrap();
    shell(work.path(), "mkdir out; tar -xpf archive -C out --acls --xattrs");
    assert_equal(volume.path(), &work.path().join("out"), "GNU tar");
}

#[test]
fn holes_take_no_space_in_an_archive() {
    let (volume, work) = (directory(), directory());
    let long = "long".repeat(40);
    let script = format!(
        "truncate -s 3000001 empty {long}; echo tail >>{long}; ln {long} same; echo head >head; truncate -s 3M head"
    );
    shell(volume.path(), &script);
    let archive = exported(volume.path());
    assert!(archive.len() < 300_000, "{}", archive.len());
    assert_equal(volume.path(), imported(&archive).path(), "import");
    fs::write(work.path().join("archive"), &archive).unwrap();
    shell(work.path(), "mkdir out; tar -xpf archive -C out");
    assert_equal(volume.path(), &work.path().join("out"), "GNU tar");
}

#[test]
fn archives_of_gnu_tar_are_imported() {
    let volume = volume_with_every_kind();
    for options in ["", "-S --sparse-version=0.0", "-S --sparse-version=0.1", "-S -z"] {
        let script = format!("tar -c --format=pax --acls --xattrs {options} .");
        assert_equal(volume.path(), imported(&shell(volume.path(), &script)).path(), options);
    }
    // This format has no attributes and no fractions of seconds.
    let restored = imported(&shell(volume.path(), "tar -cS --format=gnu ."));
    let plain = |root: &Path| {
        let entries = read_tree(root).into_iter();
        Vec::from_iter(
            entries.map(|(name, entry)| (name, entry.0, entry.1, entry.2.0, entry.4, entry.5)),
        )
    };
    assert!(plain(volume.path()) == plain(restored.path()));

    // A name that is split into a prefix, without entries for its parents; and a file that is named twice.
    let name = format!("{0}/{0}", "x".repeat(90));
    let script =
        format!("mkdir {0}; echo hi >{name}; : >a; tar -c --format=ustar {name} a a", &name[..90]);
    let restored = imported(&shell(directory().path(), &script));
    assert_eq!(fs::read(restored.path().join(name)).unwrap(), b"hi\n");
}

#[test]
fn a_truncated_or_damaged_archive_is_refused() {
    let volume = directory();
    shell(volume.path(), "mkdir dir; seq 300 >dir/one; : >two");
    let plain = exported(volume.path());
    for end in (512..plain.len()).step_by(256) {
        assert!(import_error(&plain[..end]).contains("truncated"), "{end}");
    }
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&plain).unwrap();
    let mut gzip = gzip.finish().unwrap();
    for packed in [&gzip, &zstd::encode_all(&plain[..], 1).unwrap()] {
        assert_equal(volume.path(), imported(packed).path(), "compressed");
        for end in [20, packed.len() / 2, packed.len() - 1] {
            assert!(import_error(&packed[..end]).contains("truncated"), "{end}");
        }
    }
    let members = plain.chunks(1_000).flat_map(|part| {
        let mut member = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        member.write_all(part).unwrap();
        member.finish().unwrap()
    });
    let padded: Vec<u8> = members.chain([0; 10_240]).collect();
    assert_equal(volume.path(), imported(&padded).path(), "several members, padded");
    let checksum = gzip.len() - 6;
    gzip[checksum] ^= 1;
    assert!(import_error(&gzip).contains("checksum"));

    let last = plain.len() - 3 * 512;
    let mut flipped = plain.clone();
    flipped[last + 3] ^= 1;
    for (input, expected) in [
        (flipped, "wrong checksum"),
        (plain.repeat(2), "data follows the end marker"),
        (vec![], "the input is empty"),
        (vec![0; 10_240], "no entries"),
        (b"-- PostgreSQL database dump\n".to_vec(), "not a tar archive"),
        (b"-- PostgreSQL database dump\n".repeat(99), "not a tar archive"),
        (b"\xfd7zXZ\0".repeat(99), "xz format"),
    ] {
        let message = import_error(&input);
        assert!(message.contains(expected), "{message}");
    }
    let occupied = import(&mut &plain[..], volume.path(), &mut |_| {});
    assert!(matches!(occupied, Err(Error::File { .. })) && volume.path().join("two").exists());
}

#[test]
fn the_digest_reveals_a_changed_bit_a_zeroed_tail_and_a_cut_anywhere() {
    let volume = directory();
    shell(volume.path(), "seq 200 >one; seq 100 >two");
    let archive = with_digest(&exported(volume.path()));
    assert_equal(volume.path(), imported(&archive).path(), "intact");
    assert_equal(volume.path(), imported(&[&archive[..], &[0; 50_000]].concat()).path(), "padded");
    let last = archive.iter().rposition(|byte| *byte != 0).unwrap();
    for at in (0..archive.len()).step_by(32) {
        let (mut flipped, mut zeroed) = (archive.clone(), archive.clone());
        flipped[at] ^= 1;
        zeroed[at.min(last)..].fill(0);
        for damaged in [&flipped[..], &zeroed, &archive[..at]] {
            import_error(damaged);
        }
    }
}

#[test]
fn zeros_in_the_place_of_entries_are_refused_without_a_digest_too() {
    let volume = directory();
    shell(volume.path(), "for n in $(seq 10); do seq 2000 >$n; done");
    let tar = |blocks: u32| shell(volume.path(), &format!("tar -c --format=pax -b {blocks} ."));
    for mut archive in [exported(volume.path()), tar(1), tar(20)] {
        let in_first_file = archive.windows(5).position(|bytes| bytes == b"\n100\n").unwrap();
        archive[in_first_file..].fill(0);
        assert!(import_error(&archive).contains("may have replaced files"));
    }
    for blocks in [1, 20, 64, 126, 2048] {
        assert_equal(volume.path(), imported(&tar(blocks)).path(), "padded");
    }
}

#[test]
fn no_entry_leaves_the_volume() {
    let (work, outside) = (directory(), directory());
    let out = outside.path().to_str().unwrap();
    let sibling = outside.path().file_name().unwrap().to_str().unwrap();
    fs::write(outside.path().join("victim"), "intact").unwrap();
    shell(
        work.path(),
        &format!("echo changed >file; ln file hard; ln -s '{out}' link; ln -s '{out}/victim' last"),
    );
    let before = read_tree(outside.path());
    let archive = |rule: &str, names: &str| {
        shell(work.path(), &format!("tar -cP --transform 's|^file$|{rule}' {names}"))
    };
    for (rule, names, expected) in [
        (format!("../{sibling}/victim|"), "file", "outside the volume"),
        (format!("{out}/victim|"), "file", "outside the volume"),
        ("link/victim|".into(), "link file", "through a symbolic link"),
        ("link/new/file|".into(), "link file", "through a symbolic link"),
        (format!("{out}/victim|RSh"), "file hard", "hard link"),
        (format!("../{sibling}/victim|RSh"), "file hard", "hard link"),
        ("link/victim|RSh".into(), "link file hard", "hard link"),
        (".|".into(), "file", "not a directory"),
    ] {
        let message = import_error(&archive(&rule, names));
        assert!(message.contains(expected), "{rule}: {message}");
    }
    // A file replaces a symbolic link of its name, and is not written through it.
    let restored = imported(&archive("last|", "last file"));
    assert!(!restored.path().join("last").is_symlink());
    assert_eq!(read_tree(outside.path()), before);
}

#[test]
fn a_file_that_changes_fails_the_export() {
    let volume = directory();
    let path = volume.path().join("file");
    fs::write(&path, "text").unwrap();
    let mut archive = Vec::new();
    let result = export(volume.path(), &mut archive, &mut |_| fs::write(&path, "longer").unwrap());
    assert!(result.unwrap_err().to_string().contains("changed during the export"));
    assert!(import_error(&archive).contains("truncated"));
}

#[test]
fn the_archive_of_a_preallocated_log_does_not_depend_on_the_page_cache() {
    const LEN: u64 = (8 << 20) + 100;
    let data = directory();
    let path = data.path().join("log");
    let log = File::create(&path).unwrap();
    fallocate(&log, FallocateFlags::empty(), 0, LEN).unwrap();
    // These make more extents than the kernel lists in one call.
    (0..100).for_each(|n| log.write_all_at(b"synced", n * 65_536).unwrap());
    log.sync_all().unwrap();
    log.write_all_at(b"only in the page cache", (7 << 20) + 4090).unwrap();
    let before = exported(data.path());
    let content = fs::read(&path).unwrap();
    let after = exported(data.path());
    assert_eq!(after.len(), before.len());

    let (restored, unpacked) = (directory(), directory());
    import(&mut after.as_slice(), restored.path(), &mut |_| {}).unwrap();
    assert!(fs::read(restored.path().join("log")).unwrap() == content);
    assert!(fs::metadata(restored.path().join("log")).unwrap().blocks() * 512 >= LEN);
    fs::write(unpacked.path().join("archive"), after).unwrap();
    assert!(shell(unpacked.path(), "tar -xf archive 2>/dev/null; cat log") == content);
}
