//! Deterministic mutation tests: no parser of untrusted input may panic.

mod mutation;
#[allow(unreachable_pub, reason = "the fuzz targets are a crate of their own")]
mod parsers;
#[allow(unreachable_pub, reason = "the fuzz targets are a crate of their own")]
mod samples;

use parsers::{PARSERS, Parser};

#[test]
fn parsers_do_not_panic_on_mutated_input() {
    for Parser { name, run, samples } in PARSERS {
        mutation::assert_no_panic(name, run, &samples());
    }
}

/// Mutations of a sample that is rejected at its first token would never reach the rest of the parser.
#[test]
fn every_sample_parses() {
    for Parser { name, run, samples } in PARSERS {
        for sample in samples() {
            assert!(run(&sample), "{name}: {:?}", String::from_utf8_lossy(&sample));
        }
    }
}
