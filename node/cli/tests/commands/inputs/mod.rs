//! Deterministic mutation tests: no parser of untrusted input may panic.

#[allow(unreachable_pub, reason = "the fuzz targets are a crate of their own")]
mod parsers;
#[allow(unreachable_pub, reason = "the fuzz targets are a crate of their own")]
mod samples;

use simulations::kernel::rng::{SimRng, Stream};

use parsers::{PARSERS, Parser};

/// Number of inputs per parser. The fuzz targets try more.
const INPUTS: usize = 4_000;
/// Tokens that are significant to at least one parser.
const TOKENS: [&str; 24] = [
    "{{",
    "}}",
    "{",
    "}",
    "[",
    "]",
    "(",
    ")",
    "`",
    "'",
    "\"",
    "\\",
    "\0",
    "\n",
    "&&",
    "!",
    "=",
    "-",
    "%",
    "\u{feff}",
    "é",
    "18446744073709551616",
    "1e999",
    "null",
];

fn mutate(samples: &[Vec<u8>], rng: &mut SimRng) -> Vec<u8> {
    let mut input = rng.pick(samples).cloned().unwrap_or_default();
    for _ in 0..rng.between(1, 6) {
        let at = rng.index(input.len() + 1);
        let end = (at + rng.index(12)).min(input.len());
        match rng.below(6) {
            0 if at < input.len() => input[at] = rng.below(256) as u8,
            1 => drop(input.drain(at..end)),
            2 => input.insert(at, rng.below(256) as u8),
            3 => {
                let part = input[at..end].to_vec();
                (0..rng.below(60)).for_each(|_| drop(input.splice(at..at, part.iter().copied())));
            }
            4 => {
                let other = rng.pick(samples).cloned().unwrap_or_default();
                let from = rng.index(other.len() + 1);
                input.truncate(at);
                input.extend(&other[from..]);
            }
            _ => {
                let word = rng.pick(&TOKENS).copied().unwrap_or_default();
                input.splice(at..end, word.bytes());
            }
        }
    }
    input
}

#[test]
fn parsers_do_not_panic_on_mutated_input() {
    for Parser { name, run, samples } in PARSERS {
        let samples = samples();
        assert!(!samples.is_empty(), "{name} has no samples");
        let mut rng = SimRng::new(1, Stream::Workload);
        for _ in 0..INPUTS {
            let input = mutate(&samples, &mut rng);
            let result = std::panic::catch_unwind(|| run(&input));
            assert!(result.is_ok(), "{name}: {:?}", String::from_utf8_lossy(&input));
        }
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
