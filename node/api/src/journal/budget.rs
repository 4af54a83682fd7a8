//! Keeps one account, such as a user or a service, from displacing the others' lines. The lines beyond its daily budget go
//! to a second series of segments, which has its own size limit.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use super::Policy;
use super::files::{Segment, Segments, today};

const OVERFLOW_DIR: &str = "overflow";

#[derive(Debug)]
pub(super) struct BudgetedWriter {
    pub(super) policy: &'static Policy,
    main: Segments,
    overflow: Segments,
    day: u64,
    /// The bytes of each account on that day, including the copies from other members.
    written: BTreeMap<String, usize>,
}

impl BudgetedWriter {
    pub(super) fn new(dir: &Path, policy: &'static Policy) -> Self {
        Self {
            policy,
            main: Segments::new(dir.to_owned(), policy.main_bytes),
            overflow: Segments::new(dir.join(OVERFLOW_DIR), policy.overflow_bytes),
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

    /// Returns whether the line is within its account's budget.
    fn charge(&mut self, line: &str) -> bool {
        let Some(account) = (self.policy.account)(line) else { return true };
        let written = self.written.entry(account.clone()).or_default();
        if *written >= self.policy.daily_bytes {
            return false;
        }
        *written += line.len();
        if *written >= self.policy.daily_bytes {
            tracing::warn!(
                account,
                "today's further lines of this account go to the overflow of the {}, and may expire early",
                self.policy.name
            );
        }
        true
    }
}

/// The segments of both series.
pub(super) fn segments(dir: &Path) -> io::Result<Vec<Segment>> {
    Ok(Segment::all(dir)?.into_iter().chain(Segment::all(&dir.join(OVERFLOW_DIR))?).collect())
}

#[cfg(test)]
mod tests {
    use shoal_handle::peer_request::PeerRequest;

    use super::super::files::tests::lines;
    use super::*;

    static POLICY: Policy = Policy {
        name: "test",
        main_bytes: u64::MAX,
        overflow_bytes: u64::MAX,
        daily_bytes: 5,
        account: |line| Some(line[..3].to_owned()),
        sync_interval: None,
        gap_line: None,
        request: |lines, sync| PeerRequest::Audit { lines, sync },
    };

    #[test]
    fn lines_beyond_a_budget_are_kept_apart_and_still_found() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let written = ["ann 1", "ann 2", "bob 1"].map(str::to_owned);
        BudgetedWriter::new(dir.path(), &POLICY).append(written.into(), true)?;
        assert_eq!(lines(&Segment::all(dir.path())?)?, ["ann 1", "bob 1"]);
        assert_eq!(lines(&segments(dir.path())?)?, ["ann 1", "bob 1", "ann 2"]);
        Ok(())
    }
}
