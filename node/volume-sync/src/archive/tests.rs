use shoal_archive::Error;
use shoal_archive::header::{BLOCK, Header, padding};
use shoal_archive::outline::{Outline, fill_outline, find_in_outline};

fn tar(files: &[(&str, &str)]) -> Vec<u8> {
    let mut archive = Vec::new();
    for (name, text) in files {
        archive.extend(Header::new(b'0', name.as_bytes(), text.len() as u64).finish());
        archive.extend(text.as_bytes());
        archive.resize(archive.len() + padding(text.len() as u64), 0);
    }
    [archive, vec![0; 2 * BLOCK]].concat()
}

fn fill(encoded: &[u8], files: &[(&str, &str)]) -> Result<Vec<u8>, Error> {
    let mut out = Vec::new();
    fill_outline(encoded, "root", &mut tar(files).as_slice(), &mut out).map(|()| out)
}

#[test]
fn the_stored_format_stays_readable() {
    let records = b"F\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x04a\
            C\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02b\
            L\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\0<>\
            E\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x03";
    let frame = zstd::encode_all(&records[..], 1).unwrap();
    let encoded = [&b"shoal outline 1\n"[..], &frame].concat();
    assert_eq!(fill(&encoded, &[("root/a", "0123")]).unwrap(), b"<>12");
    assert!(fill(&encoded[..encoded.len() - 1], &[("root/a", "0123")]).is_err());
}

#[test]
fn a_filled_outline_is_the_exported_archive_or_an_error() {
    let root = tempfile::tempdir().unwrap();
    let (one, two) = (("root/a", "one"), ("root/b", "two"));
    std::fs::write(root.path().join("a"), one.1).unwrap();
    std::fs::write(root.path().join("b"), two.1).unwrap();
    let mut exported = Vec::new();
    crate::export(root.path(), &mut exported, &mut |_| {}).unwrap();
    let Outline { encoded, archive_bytes, files } = crate::outline(root.path()).unwrap();
    assert_eq!((archive_bytes, files), (exported.len() as u64, 2));
    assert_eq!(fill(&encoded, &[one, ("root/a-device", "x"), two]).unwrap(), exported);
    for files in [&[one][..], &[two], &[one, ("root/b", "tw")], &[two, one]] {
        assert!(fill(&encoded, files).is_err(), "{files:?}");
    }
    assert_eq!(find_in_outline(&encoded, b"b").unwrap().map(|file| file.len), Some(3));
    assert_eq!(find_in_outline(&encoded, b"").unwrap(), None);
}
