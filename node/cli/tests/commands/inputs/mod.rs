//! Bytes from outside, spoilt in many ways, the same ones every time: whatever comes, parsers answer.

#[allow(unreachable_pub, reason = "the fuzz targets are a crate of their own")]
mod parsers;
#[allow(unreachable_pub, reason = "the fuzz targets are a crate of their own")]
mod samples;

use simulations::chance::{Chance, Stream};

use parsers::{PARSERS, Parser};

/// For each parser; the fuzz targets try more.
const INPUTS: usize = 4_000;
/// What means something to one parser or another.
const WORDS: [&str; 24] = [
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

fn spoilt(samples: &[Vec<u8>], chance: &mut Chance) -> Vec<u8> {
    let mut input = chance.pick(samples).cloned().unwrap_or_default();
    for _ in 0..chance.between(1, 6) {
        let at = chance.index(input.len() + 1);
        let end = (at + chance.index(12)).min(input.len());
        match chance.below(6) {
            0 if at < input.len() => input[at] = chance.below(256) as u8,
            1 => drop(input.drain(at..end)),
            2 => input.insert(at, chance.below(256) as u8),
            3 => {
                let part = input[at..end].to_vec();
                (0..chance.below(60))
                    .for_each(|_| drop(input.splice(at..at, part.iter().copied())));
            }
            4 => {
                let other = chance.pick(samples).cloned().unwrap_or_default();
                let from = chance.index(other.len() + 1);
                input.truncate(at);
                input.extend(&other[from..]);
            }
            _ => {
                let word = chance.pick(&WORDS).copied().unwrap_or_default();
                input.splice(at..end, word.bytes());
            }
        }
    }
    input
}

#[test]
fn whatever_comes_from_outside_is_answered() {
    for Parser { name, run, samples } in PARSERS {
        let samples = samples();
        assert!(!samples.is_empty(), "{name} has no samples");
        let mut chance = Chance::new(1, Stream::Workload);
        for _ in 0..INPUTS {
            let input = spoilt(&samples, &mut chance);
            let answers = std::panic::catch_unwind(|| run(&input));
            assert!(answers.is_ok(), "{name}: {:?}", String::from_utf8_lossy(&input));
        }
    }
}

/// From a sample that is refused at its first word, no spoilt input gets any further.
#[test]
fn every_sample_is_understood() {
    for Parser { name, run, samples } in PARSERS {
        for sample in samples() {
            assert!(run(&sample), "{name}: {:?}", String::from_utf8_lossy(&sample));
        }
    }
}
