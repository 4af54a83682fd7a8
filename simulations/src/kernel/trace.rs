//! The fingerprint of a run: a 128-bit XXH3 hash of every core input, core effect and change to the world, with its
//! time. Two runs of one seed must produce the same hash, which CI verifies. Forgery is no concern, and a cryptographic
//! hash would cost a tenth of the run time.

use std::fmt;
use std::hash::{Hash, Hasher};

use twox_hash::XxHash3_128;

use crate::kernel::time::At;

/// Hashes the events of a run. If `verbose`, it also prints them to stderr, for debugging a failing seed.
#[derive(Default)]
pub struct Trace {
    hasher: XxHash3_128,
    /// A buffer for the current line: hashing it in one piece is much faster than hashing each fragment.
    line: String,
    encoded: Encoded,
    lines: u64,
    verbose: bool,
}

/// Collects the bytes that a value's [`Hash`] produces.
#[derive(Default)]
struct Encoded(Vec<u8>);

impl Hasher for Encoded {
    fn write(&mut self, bytes: &[u8]) {
        self.0.extend_from_slice(bytes);
    }

    fn finish(&self) -> u64 {
        twox_hash::XxHash3_64::oneshot(&self.0)
    }
}

impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trace").field("hex", &self.hex()).field("lines", &self.lines).finish()
    }
}

impl Trace {
    pub fn new(verbose: bool) -> Self {
        Self { verbose, ..Self::default() }
    }

    /// Records an event. In verbose mode, `printable` lines are also printed; the rest (pings, gossip) is only hashed.
    #[allow(clippy::print_stderr, reason = "verbose mode prints the trace")]
    pub fn record(&mut self, at: At, printable: bool, text: fmt::Arguments<'_>) {
        self.lines += 1;
        self.line.clear();
        // Writing into a string cannot fail.
        let _ = fmt::write(&mut self.line, text);
        self.hasher.write(&at.0.to_le_bytes());
        self.hasher.write(self.line.as_bytes());
        if printable && self.verbose {
            eprintln!("{at:>12}  {text}");
        }
    }

    /// Records an event that is never printed. For frequent events, because formatting costs more than hashing.
    pub fn hash(&mut self, at: At, event: impl Hash) {
        self.lines += 1;
        self.encoded.0.clear();
        (at.0, event).hash(&mut self.encoded);
        self.hasher.write(&self.encoded.0);
    }

    /// Hashes binary data that belongs to the last line and is not printed.
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.hasher.write(bytes);
    }

    pub fn lines(&self) -> u64 {
        self.lines
    }

    /// Returns the hash in hexadecimal.
    pub fn hex(&self) -> String {
        format!("{:032x}", self.hasher.finish_128())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_depends_on_time_content_and_order() {
        let hash = |notes: &[(u64, &str)]| {
            let mut trace = Trace::default();
            for (at, text) in notes {
                trace.record(At(*at), false, format_args!("{text}"));
            }
            trace.hex()
        };
        let base = hash(&[(1, "a"), (2, "b")]);
        assert_eq!(base, hash(&[(1, "a"), (2, "b")]));
        assert_ne!(base, hash(&[(2, "b"), (1, "a")]));
        assert_ne!(base, hash(&[(1, "a"), (3, "b")]));
        assert_ne!(base, hash(&[(1, "a"), (2, "c")]));
    }

    #[test]
    fn unprinted_events_change_the_hash() {
        let hash = |at, value: u32| {
            let mut trace = Trace::default();
            trace.hash(At(at), ("event", value));
            trace.hex()
        };
        assert_eq!(hash(1, 1), hash(1, 1));
        assert_ne!(hash(1, 1), hash(1, 2));
        assert_ne!(hash(1, 1), hash(2, 1));
    }
}
