//! Keeps one user from displacing the others' entries. The lines beyond a user's daily budget go to a second series of
//! segments, which has its own size limit.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use super::entry::{AuditEntry, AuditQuery};
use super::files::{self, Segments, today};

const MAIN_BYTES: u64 = 256 * 1024 * 1024;
const OVERFLOW_BYTES: u64 = 128 * 1024 * 1024;
const OVERFLOW_DIR: &str = "overflow";
/// About 2,000 changes. In 90 days one user then fills about a third of the main series.
const DAILY_BYTES: usize = 1024 * 1024;

#[derive(Debug)]
pub(super) struct BudgetedWriter {
    main: Segments,
    overflow: Segments,
    day: u64,
    /// The bytes of each user on that day, including the copies from other members.
    written: BTreeMap<String, usize>,
}

impl BudgetedWriter {
    pub(super) fn new(dir: &Path) -> Self {
        Self {
            main: Segments::new(dir.to_owned(), MAIN_BYTES),
            overflow: Segments::new(dir.join(OVERFLOW_DIR), OVERFLOW_BYTES),
            day: 0,
            written: BTreeMap::new(),
        }
    }

    /// See [`Segments::append`].
    pub(super) fn append(&mut self, lines: Vec<String>, sync: bool) -> io::Result<()> {
        if std::mem::replace(&mut self.day, today()) != self.day {
            self.written.clear();
        }
        let (within, beyond): (Vec<_>, Vec<_>) =
            lines.into_iter().partition(|line| self.charge(line));
        self.main.append(&within, sync).and(self.overflow.append(&beyond, sync))
    }

    /// Returns whether the line is within its user's budget.
    fn charge(&mut self, line: &str) -> bool {
        let AuditEntry { user, .. } = serde_json::from_str(line).unwrap_or_default();
        // A client of the socket could delete the files anyway.
        if user == "(socket)" {
            return true;
        }
        let written = self.written.entry(user.clone()).or_default();
        if *written >= DAILY_BYTES {
            return false;
        }
        *written += line.len();
        if *written >= DAILY_BYTES {
            tracing::warn!(
                user,
                "this user's further audit entries of today go to audit/{OVERFLOW_DIR}, and may expire early"
            );
        }
        true
    }
}

/// Searches both series.
pub(super) fn read(dir: &Path, query: &AuditQuery) -> io::Result<Vec<AuditEntry>> {
    let overflow = files::read(&dir.join(OVERFLOW_DIR), query)?;
    Ok(AuditQuery::merge(files::read(dir, query)?.into_iter().chain(overflow)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_beyond_a_budget_are_kept_apart_and_still_found() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let line = |id: &str, user: &str, source| {
            AuditEntry { id: id.into(), user: user.into(), source, ..AuditEntry::default() }
                .to_line()
        };
        let flood = line("1", "ann", "a".repeat(DAILY_BYTES));
        let lines = vec![flood, line("2", "ann", String::new()), line("3", "bob", String::new())];
        BudgetedWriter::new(dir.path()).append(lines, true)?;
        let ids =
            |entries: Vec<AuditEntry>| Vec::from_iter(entries.into_iter().map(|entry| entry.id));
        assert_eq!(ids(files::read(dir.path(), &AuditQuery::default())?), ["1", "3"]);
        assert_eq!(ids(read(dir.path(), &AuditQuery::default())?), ["1", "2", "3"]);
        Ok(())
    }
}
