//! Feeds a parser deterministic mutations of its samples. The simulator's tests include this file too.

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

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

fn mutate(samples: &[Vec<u8>], rng: &mut ChaCha8Rng) -> Vec<u8> {
    let mut input = samples[rng.random_range(0..samples.len())].clone();
    for _ in 0..rng.random_range(1..=6) {
        let at = rng.random_range(0..=input.len());
        let end = (at + rng.random_range(0..12_usize)).min(input.len());
        match rng.random_range(0..6) {
            0 if at < input.len() => input[at] = rng.random(),
            1 => drop(input.drain(at..end)),
            2 => input.insert(at, rng.random()),
            3 => {
                let repeated = input[at..end].repeat(rng.random_range(0..60));
                input.splice(at..at, repeated);
            }
            4 => {
                let other = &samples[rng.random_range(0..samples.len())];
                let from = rng.random_range(0..=other.len());
                input.truncate(at);
                input.extend(&other[from..]);
            }
            _ => {
                let word = TOKENS[rng.random_range(0..TOKENS.len())];
                input.splice(at..end, word.bytes());
            }
        }
    }
    input
}

pub(super) fn assert_no_panic(name: &str, parse: fn(&[u8]) -> bool, samples: &[Vec<u8>]) {
    assert!(!samples.is_empty(), "{name} has no samples");
    let mut rng = ChaCha8Rng::seed_from_u64(1);
    for _ in 0..INPUTS {
        let input = mutate(samples, &mut rng);
        let result = std::panic::catch_unwind(|| parse(&input));
        assert!(result.is_ok(), "{name}: {:?}", String::from_utf8_lossy(&input));
    }
}
