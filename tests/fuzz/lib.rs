//! `cargo fuzz` support for the parsers in `node/cli/tests/commands/inputs`, with one target per parser.
#![allow(clippy::expect_used, reason = "a target without its samples is useless")]

use std::path::Path;

#[path = "../../node/cli/tests/commands/inputs/parsers.rs"]
pub mod parsers;
#[path = "../../node/cli/tests/commands/inputs/samples.rs"]
pub mod samples;

/// Seeds the corpus directory with the parser's sample inputs.
pub fn begin(samples: &[Vec<u8>]) {
    let Some(corpus) = std::env::args().skip(1).find(|word| Path::new(word).is_dir()) else { return };
    for (number, sample) in samples.iter().enumerate() {
        let file = Path::new(&corpus).join(format!("sample-{number}"));
        std::fs::write(file, sample).expect("the corpus directory is writable");
    }
}

/// Defines a target that links only one parser, because the fuzzer scans the coverage of the whole binary after every
/// input.
#[macro_export]
macro_rules! target {
    ($name:ident) => {
        libfuzzer_sys::fuzz_target!(init: fuzz::begin(&fuzz::samples::$name()), |bytes: &[u8]| {
            fuzz::parsers::$name(bytes);
        });
    };
}
