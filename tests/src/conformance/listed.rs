//! Parses the table of intended differences in tests/conformance/differences.md.
//!
//! A row has four cells: the commands it applies to, the output only Swarm prints, the output only shoal prints, and
//! the reason. The first three are backquoted patterns in which `*` matches anything; an empty pattern matches nothing.
//! The table lies between the comments `<!-- differences -->` and `<!-- end of differences -->`. A reason that starts
//! with `some engines:` marks an engine-dependent difference, which need not occur with the installed engine.

use anyhow::{Context, Result, ensure};

use super::compare::{Difference, Side};

/// One intended difference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    pub commands: String,
    pub swarm: String,
    pub shoal: String,
    pub reason: String,
}

/// Parses the table from the document's text.
///
/// # Errors
/// Fails on a row that does not have four cells or has no reason.
pub fn rows(page: &str) -> Result<Vec<Row>> {
    let (_, rest) = page.split_once("<!-- differences -->").context("no `<!-- differences -->`")?;
    let (table, _) = rest
        .split_once("<!-- end of differences -->")
        .context("no `<!-- end of differences -->`")?;
    let mut rows = Vec::new();
    for line in table.lines().filter(|line| line.starts_with("| `")) {
        let cells: Vec<&str> = line.trim_matches('|').split(" | ").map(str::trim).collect();
        let [commands, swarm, shoal, reason] = cells.as_slice() else {
            anyhow::bail!("a row of {} cells, not four: {line}", cells.len());
        };
        let plain = |cell: &str| cell.trim_matches('`').replace("\\|", "|");
        ensure!(!reason.is_empty(), "a row without a reason: {line}");
        rows.push(Row {
            commands: plain(commands),
            swarm: plain(swarm),
            shoal: plain(shoal),
            reason: (*reason).to_owned(),
        });
    }
    Ok(rows)
}

/// Prefix of the reason for an engine-dependent difference.
const SOME_ENGINES: &str = "some engines:";

impl Row {
    /// Returns whether the row must match a difference regardless of the installed engine.
    pub fn is_for_all_engines(&self) -> bool {
        !self.reason.starts_with(SOME_ENGINES)
    }

    /// Returns whether the row applies to `command`.
    pub fn applies_to(&self, command: &str) -> bool {
        matches(&self.commands, command)
    }

    /// Whether this row gives the reason of a difference.
    pub fn explains(&self, difference: &Difference) -> bool {
        let pattern = match difference.side {
            Side::Swarm => &self.swarm,
            Side::Shoal => &self.shoal,
        };
        !pattern.is_empty()
            && matches(&self.commands, &difference.command)
            && matches(pattern, &difference.line)
    }
}

/// Returns whether `text` matches `pattern`, in which `*` matches any number of characters.
fn matches(pattern: &str, text: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(mut rest) = parts.next().and_then(|first| text.strip_prefix(first)) else {
        return false;
    };
    let mut last = None;
    for part in parts {
        if let Some(middle) = last.replace(part) {
            let Some(at) = rest.find(middle) else { return false };
            rest = &rest[at + middle.len()..];
        }
    }
    last.map_or(rest.is_empty(), |last| rest.ends_with(last))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn star_matches_any_text() {
        for (pattern, text) in [
            ("a*c", "abbc"),
            ("*", ""),
            ("a", "a"),
            ("*b*", "abc"),
            ("a*b*a", "a b a"),
            ("a*", "a"),
        ] {
            assert!(matches(pattern, text), "{pattern} {text}");
        }
        for (pattern, text) in
            [("a*c", "abcd"), ("a", "ab"), ("", "a"), ("a*a", "a"), ("*b*b", "ab")]
        {
            assert!(!matches(pattern, text), "{pattern} {text}");
        }
    }

    #[test]
    fn row_explains_only_its_own_side() -> Result<()> {
        let page = "x\n<!-- differences -->\n| commands | Swarm | shoal | why |\n| --- | --- | --- | --- |\n\
                    | `service ls*` | `a \\| b*` |  | it is so |\n<!-- end of differences -->\n";
        let rows = rows(page)?;
        assert_eq!(rows.len(), 1);
        let mut difference = Difference {
            section: "s".into(),
            command: "service ls -q".into(),
            side: Side::Swarm,
            line: "a | b c".into(),
        };
        assert!(rows[0].explains(&difference));
        difference.side = Side::Shoal;
        assert!(!rows[0].explains(&difference));
        Ok(())
    }

    #[test]
    fn compatibility_doc_parses() -> Result<()> {
        let page = std::fs::read_to_string(super::super::compatibility_doc())?;
        ensure!(!rows(&page)?.is_empty());
        Ok(())
    }
}
