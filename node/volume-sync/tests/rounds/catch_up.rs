//! Pages that are sent ahead of a round, and the blocks of preallocated files.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;

use shoal_volume_sync::{Copy, Error, Position};

use crate::pair::{Pair, in_memory, read_tree};

const MIB: usize = 1 << 20;

fn allocated(path: PathBuf) -> usize {
    fs::metadata(path).unwrap().blocks() as usize * 512
}

fn spool_size(pair: &Pair) -> usize {
    let files = fs::read_dir(pair.dir.path().join("beside/spool")).into_iter().flatten();
    files.map(|file| allocated(file.unwrap().path())).sum()
}

fn with_changed_table() -> Pair {
    let mut pair = Pair::in_memory();
    fs::write(pair.at("table"), vec![1; 5 * MIB]).unwrap();
    pair.replicate_and_accept();
    fs::write(pair.at("table"), vec![2; 5 * MIB]).unwrap();
    pair
}

#[test]
fn a_round_carries_only_the_pages_that_changed_after_the_catch_up() {
    let mut pair = with_changed_table();
    assert_eq!([pair.catch_up(), pair.catch_up()], [5 * MIB as u64, 0]);
    File::options().write(true).open(pair.at("table")).unwrap().write_all_at(b"row", 9).unwrap();
    assert_eq!(pair.replicate().changed_bytes, 4096);
    assert_eq!(spool_size(&pair), 0);
}

#[test]
fn the_spool_does_not_outgrow_the_changed_data() {
    let mut pair = with_changed_table();
    for pass in 3..7 {
        fs::write(pair.at("table"), vec![pass; 5 * MIB]).unwrap();
        fs::write(pair.at("next"), vec![pass; MIB]).unwrap();
        fs::rename(pair.at("next"), pair.at("log")).unwrap();
        pair.catch_up();
        assert_eq!(spool_size(&pair), 6 * MIB);
    }
    pair.replicate();
}

#[test]
fn an_interrupted_catch_up_leaves_the_copy_and_frees_the_space() {
    let mut pair = with_changed_table();
    let before = (pair.copy.position(), read_tree(&pair.in_copy("")));
    let mut stream = Vec::new();
    pair.original.catch_up(&mut stream).unwrap();
    assert!(pair.copy.catch_up(&mut &stream[..stream.len() - 1]).is_err());
    assert_eq!(spool_size(&pair), 0);
    assert!((pair.copy.position(), read_tree(&pair.in_copy(""))) == before);
}

#[test]
fn a_round_whose_spool_is_gone_is_refused_before_its_commit() {
    let mut pair = with_changed_table();
    let before = pair.copy.position();
    pair.catch_up();
    pair.copy = Copy::open(&pair.in_copy(""), &pair.dir.path().join("beside")).unwrap();
    let mut stream = Vec::new();
    pair.original.difference(&mut stream, None).unwrap();
    let result = pair.copy.round(&mut stream.as_slice(), Position { epoch: 1, round: 9 });
    assert!(matches!(result, Err(Error::BasisMismatch)), "{result:?}");
    assert_eq!(pair.copy.position(), before);
}

#[test]
fn a_preallocated_file_keeps_its_blocks_and_a_sparse_one_its_holes() {
    let mut pair = Pair::in_memory();
    File::create(pair.at("sparse")).unwrap().set_len(MIB as u64).unwrap();
    for content in [0, 1, 0] {
        fs::write(pair.at("wal"), vec![content; MIB]).unwrap();
        pair.replicate_and_accept();
        assert_eq!(["wal", "sparse"].map(|name| allocated(pair.in_copy(name))), [MIB, 0]);
    }
    let (mut archive, restored) = (Vec::new(), in_memory());
    shoal_volume_sync::export(&pair.in_copy(""), &mut archive, &mut |_| {}).unwrap();
    shoal_volume_sync::import(&mut archive.as_slice(), restored.path(), &mut |_| {}).unwrap();
    assert_eq!(["wal", "sparse"].map(|name| allocated(restored.path().join(name))), [MIB, 0]);
}
