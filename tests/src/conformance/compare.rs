//! Line-by-line comparison of two transcripts.

use std::collections::BTreeMap;
use std::fmt;

/// The output of one command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandOutput {
    pub section: String,
    /// The command line as written in the script.
    pub command: String,
    /// The normalised output lines.
    pub lines: Vec<String>,
}

/// The system that printed a line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    Swarm,
    Shoal,
}

/// A line that only one of the two systems printed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    pub section: String,
    pub command: String,
    pub side: Side,
    pub line: String,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let side_label = match self.side {
            Side::Swarm => "only Swarm",
            Side::Shoal => "only shoal",
        };
        write!(f, "{} | {} | {side_label}: {}", self.section, self.command, self.line)
    }
}

/// Returns the lines that only one side has. Order is ignored, because most lists are unordered.
pub fn differences(swarm: &[CommandOutput], shoal: &[CommandOutput]) -> Vec<Difference> {
    let mut out = Vec::new();
    for pair in 0..swarm.len().max(shoal.len()) {
        let (a, b) = (swarm.get(pair), shoal.get(pair));
        let Some(shown) = a.or(b) else { continue };
        let mut balance: BTreeMap<&str, i64> = BTreeMap::new();
        for line in a.iter().flat_map(|output| &output.lines) {
            *balance.entry(line).or_default() -= 1;
        }
        for line in b.iter().flat_map(|output| &output.lines) {
            *balance.entry(line).or_default() += 1;
        }
        for (line, surplus) in balance {
            let side = match surplus {
                0 => continue,
                ..0 => Side::Swarm,
                _ => Side::Shoal,
            };
            out.push(Difference {
                section: shown.section.clone(),
                command: shown.command.clone(),
                side,
                line: line.to_owned(),
            });
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_only_lines_missing_from_one_side() {
        let output = |lines: &[&str]| {
            vec![CommandOutput {
                section: "s".into(),
                command: "c".into(),
                lines: lines.iter().map(|line| (*line).to_owned()).collect(),
            }]
        };
        let found = differences(&output(&["a", "b", "b"]), &output(&["b", "c", "a"]));
        let shown: Vec<(Side, &str)> = found.iter().map(|d| (d.side, d.line.as_str())).collect();
        assert_eq!(shown, [(Side::Swarm, "b"), (Side::Shoal, "c")]);
    }
}
