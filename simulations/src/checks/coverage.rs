//! Counts the cases that each check has judged or exempted. A check that exempts nearly everything passes without
//! proving anything.

use std::collections::BTreeMap;
use std::fmt;

use super::Invariant;

/// The cases of one invariant. A case is judged if wrong behaviour would have been reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cases {
    pub judged: u64,
    pub exempt: u64,
}

impl Cases {
    /// The judged share, rounded down; 0 if there was no case.
    pub fn percent(self) -> u64 {
        self.judged * 100 / (self.judged + self.exempt).max(1)
    }
}

/// The cases of one or more runs. It is displayed as a table.
#[derive(Clone, Debug, Default)]
pub struct Coverage(BTreeMap<Invariant, Cases>);

impl Coverage {
    pub fn of(&self, check: Invariant) -> Cases {
        self.0.get(&check).copied().unwrap_or_default()
    }

    pub(super) fn add(&mut self, check: Invariant, cases: Cases) {
        let total = self.0.entry(check).or_default();
        total.judged += cases.judged;
        total.exempt += cases.exempt;
    }

    pub fn merge(&mut self, other: &Self) {
        for (check, cases) in &other.0 {
            self.add(*check, *cases);
        }
    }

    /// Describes each check that is below its floor.
    pub fn shortfalls(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for check in Invariant::ALL {
            let Some(floor) = check.floor() else { continue };
            let cases = self.of(*check);
            if cases.judged < floor.judged || cases.percent() < floor.percent {
                lines.push(format!(
                    "`{check}` judged {} cases ({}%), but must judge at least {} ({}%)",
                    cases.judged,
                    cases.percent(),
                    floor.judged,
                    floor.percent
                ));
            }
        }
        lines
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:<18}{:>10}{:>10}{:>7}", "CHECK", "JUDGED", "EXEMPT", "SHARE")?;
        for check in Invariant::ALL.iter().filter(|check| check.floor().is_some()) {
            let cases = self.of(*check);
            write!(
                f,
                "\n{check:<18}{:>10}{:>10}{:>6}%",
                cases.judged,
                cases.exempt,
                cases.percent()
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_needs_both_enough_cases_and_a_large_enough_share() {
        let falls_short = |judged, exempt| {
            let mut coverage = Coverage::default();
            coverage.add(Invariant::LostData, Cases { judged, exempt });
            coverage.shortfalls().iter().any(|line| line.contains("`lost data`"))
        };
        assert!(!falls_short(1_000, 1_000));
        assert!(falls_short(1_000, 9_000));
        assert!(falls_short(1, 0));
    }
}
