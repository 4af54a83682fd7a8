//! The result of the comparison: listed differences, unlisted differences, and table rows that match nothing.
//!
//! On a busy machine, a line can occasionally appear early or late on either side. A part with an unlisted difference
//! is therefore retried, and a command only counts if it differs in every attempt, even if its output varies between
//! attempts. Parts that an unmatched row applies to are retried too.

use std::collections::{BTreeMap, BTreeSet};

use super::compare::{CommandOutput, differences};
use super::listed::Row;
use super::parts::Part;
use super::pool::Transcripts;

/// Maximum number of attempts per part.
pub const MAX_ATTEMPTS: usize = 3;

/// The findings so far.
#[derive(Debug)]
pub struct Verdict<'a> {
    rows: &'a [Row],
    /// Number of differences that each row explained, over all attempts.
    used: Vec<usize>,
    parts: BTreeMap<usize, PartFindings>,
}

/// The findings for one part.
#[derive(Debug)]
struct PartFindings {
    /// The commands of the last attempt, in order.
    commands: Vec<String>,
    /// Differences in the last attempt that the table explains.
    listed: Vec<String>,
    /// Unexplained differences by command index, for commands that differed in every attempt.
    unlisted: BTreeMap<usize, Vec<String>>,
    /// Differences that occurred in only some attempts.
    intermittent: BTreeSet<String>,
}

impl<'a> Verdict<'a> {
    pub fn new(rows: &'a [Row]) -> Verdict<'a> {
        Verdict { rows, used: vec![0; rows.len()], parts: BTreeMap::new() }
    }

    /// Records an attempt of a part.
    pub fn record(&mut self, part: usize, pair: &Transcripts) {
        let mut now = PartFindings {
            commands: pair.swarm.iter().map(|outputs| outputs.command.clone()).collect(),
            listed: Vec::new(),
            unlisted: BTreeMap::new(),
            intermittent: BTreeSet::new(),
        };
        for index in 0..pair.swarm.len().max(pair.shoal.len()) {
            let only =
                |outputs: &'_ [CommandOutput]| outputs.get(index).cloned().into_iter().collect();
            let (swarm, shoal): (Vec<CommandOutput>, Vec<CommandOutput>) =
                (only(&pair.swarm), only(&pair.shoal));
            for difference in differences(&swarm, &shoal) {
                match self.rows.iter().position(|row| row.explains(&difference)) {
                    Some(row) => {
                        self.used[row] += 1;
                        let reason = &self.rows[row].reason;
                        now.listed.push(format!("{difference}\n    because: {reason}"));
                    }
                    None => {
                        now.unlisted.entry(index).or_default().push(difference.to_string());
                    }
                }
            }
            // A step that fails on both sides is not agreement: the script expects something impossible.
            let failed =
                |outputs: &CommandOutput| outputs.lines.iter().any(|l| l.starts_with("in vain: "));
            if let ([a], [b]) = (swarm.as_slice(), shoal.as_slice())
                && failed(a)
                && failed(b)
            {
                let text = format!("{} | {} | failed on both sides", a.section, a.command);
                now.unlisted.entry(index).or_default().push(text);
            }
        }
        if let Some(before) = self.parts.remove(&part) {
            now.intermittent = before.intermittent;
            let (again, once): (BTreeMap<_, _>, BTreeMap<_, _>) = std::mem::take(&mut now.unlisted)
                .into_iter()
                .partition(|(index, _)| before.unlisted.contains_key(index));
            let gone = before.unlisted.into_iter().filter(|(index, _)| !again.contains_key(index));
            now.intermittent.extend(once.into_iter().chain(gone).flat_map(|(_, texts)| texts));
            now.unlisted = again;
        }
        self.parts.insert(part, now);
    }

    /// Returns the parts to retry: those with unlisted differences, and those that an unmatched row applies to.
    pub fn parts_to_retry(&self) -> Vec<usize> {
        let unmatched = self.unmatched();
        let about = |found: &PartFindings| {
            found.commands.iter().any(|command| unmatched.iter().any(|row| row.applies_to(command)))
        };
        let again = self.parts.iter().filter(|(_, f)| !f.unlisted.is_empty() || about(f));
        again.map(|(part, _)| *part).collect()
    }

    /// Returns the rows that explained no difference, except engine-dependent ones.
    pub fn unmatched(&self) -> Vec<&'a Row> {
        let unused = self.rows.iter().zip(&self.used).filter(|(_, count)| **count == 0);
        unused.map(|(row, _)| row).filter(|row| row.is_for_all_engines()).collect()
    }

    pub fn commands(&self) -> usize {
        self.parts.values().map(|found| found.commands.len()).sum()
    }

    pub fn listed(&self) -> Vec<&str> {
        self.parts.values().flat_map(|found| &found.listed).map(String::as_str).collect()
    }

    /// Returns the unexplained differences, each prefixed with its part's name.
    pub fn unlisted(&self, parts: &[Part]) -> Vec<String> {
        let texts = |(part, found): (&usize, &PartFindings)| {
            let name = parts.get(*part).map(Part::name).unwrap_or_default();
            let lines = found.unlisted.values().flatten();
            lines.map(|line| format!("{name}: {line}")).collect::<Vec<_>>()
        };
        self.parts.iter().flat_map(texts).collect()
    }

    /// Returns the differences that occurred in only some attempts.
    pub fn intermittent(&self) -> Vec<&str> {
        self.parts.values().flat_map(|found| &found.intermittent).map(String::as_str).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(swarm: &[&str], shoal: &[&str]) -> Transcripts {
        let outputs = |texts: &[&str]| {
            let item = |(index, line): (usize, &&str)| CommandOutput {
                section: "s".into(),
                command: format!("c{index}"),
                lines: vec![(*line).to_owned()],
            };
            texts.iter().enumerate().map(item).collect()
        };
        Transcripts { swarm: outputs(swarm), shoal: outputs(shoal) }
    }

    fn row(commands: &str, shoal: &str) -> Row {
        Row {
            commands: commands.into(),
            swarm: "*".into(),
            shoal: shoal.into(),
            reason: "so".into(),
        }
    }

    #[test]
    fn persistent_differences_fail_and_intermittent_ones_are_reported() {
        let mut verdict = Verdict::new(&[]);
        verdict.record(0, &pair(&["a", "b", "c"], &["a", "x", "y"]));
        assert_eq!(verdict.parts_to_retry(), [0]);
        // c1 now agrees; c2 differs again, with different output.
        verdict.record(0, &pair(&["a", "b", "c"], &["a", "b", "z"]));
        assert_eq!(verdict.unlisted(&[]).len(), 2, "{verdict:?}");
        assert!(verdict.intermittent().iter().all(|line| line.contains("c1")), "{verdict:?}");
        // A command that agreed once stays accepted.
        verdict.record(0, &pair(&["a", "b", "c"], &["a", "x", "c"]));
        assert!(verdict.unlisted(&[]).is_empty() && verdict.parts_to_retry().is_empty());
    }

    #[test]
    fn unmatched_row_retries_the_parts_it_applies_to() {
        let rows = [row("c0", "x"), row("c1", "y")];
        let mut verdict = Verdict::new(&rows);
        verdict.record(0, &pair(&["a"], &["x"]));
        verdict.record(1, &pair(&["a", "b"], &["a", "b"]));
        assert_eq!((verdict.parts_to_retry(), verdict.unmatched()), (vec![1], vec![&rows[1]]));
        verdict.record(1, &pair(&["a", "b"], &["a", "y"]));
        assert!(verdict.parts_to_retry().is_empty() && verdict.listed().len() == 4);
    }

    #[test]
    fn engine_dependent_row_need_not_match() {
        let rows = [Row { reason: "some engines: newer ones".into(), ..row("c0", "x") }];
        let mut verdict = Verdict::new(&rows);
        verdict.record(0, &pair(&["a"], &["a"]));
        assert!(verdict.unmatched().is_empty() && verdict.parts_to_retry().is_empty());
        verdict.record(0, &pair(&["a"], &["x"]));
        assert!(verdict.unlisted(&[]).is_empty());
    }

    #[test]
    fn failure_on_both_sides_is_a_difference() {
        let mut verdict = Verdict::new(&[]);
        verdict.record(0, &pair(&["in vain: x"], &["in vain: x"]));
        assert_eq!(verdict.unlisted(&[]).len(), 1);
    }
}
