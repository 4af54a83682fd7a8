//! The parsers of `node/cli/tests/commands/inputs`, for `cargo fuzz`: each target is one of them.
#![allow(clippy::expect_used, reason = "a target without its samples is of no use")]

use std::path::Path;

#[path = "../../node/cli/tests/commands/inputs/parsers.rs"]
pub mod parsers;
#[path = "../../node/cli/tests/commands/inputs/samples.rs"]
pub mod samples;

/// Puts what the parser is usually given into the folder from which the fuzzer begins.
pub fn begin(samples: &[Vec<u8>]) {
    let Some(corpus) = std::env::args().skip(1).find(|word| Path::new(word).is_dir()) else { return };
    for (number, sample) in samples.iter().enumerate() {
        let file = Path::new(&corpus).join(format!("sample-{number}"));
        std::fs::write(file, sample).expect("the corpus takes a sample");
    }
}

/// A target with this parser and no other: after every input the fuzzer looks at all the code in the program.
#[macro_export]
macro_rules! target {
    ($name:ident) => {
        libfuzzer_sys::fuzz_target!(init: fuzz::begin(&fuzz::samples::$name()), |bytes: &[u8]| {
            fuzz::parsers::$name(bytes);
        });
    };
}
