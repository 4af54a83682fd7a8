//! The problems of the status and of the dashboard, each with its kind.

use shoal_model::io::problem::{self, Listing, ProblemKind};

use super::{Outage, Status};

responses! {
    pub struct Problem {
        /// docs/operations/troubleshooting.md lists the kinds.
        pub kind: String,
        /// `loss`, `outage` or `warning`.
        pub level: String,
        /// The name of the object that it is about. Empty for the cluster.
        pub subject: String,
        /// `cluster`, `host`, `service`, `task`, `volume` or `other`.
        pub subject_type: String,
        pub text: String,
        /// The text without a heading that names the subject.
        pub body: String,
    }
}

impl Problem {
    /// Returns `None` for a kind that the status does not list.
    pub fn of(problem: &problem::Problem) -> Option<Self> {
        let level = match problem.kind.listing() {
            Listing::Loss => "loss",
            Listing::Outage => "outage",
            Listing::Warning => "warning",
            Listing::Unlisted => return None,
        };
        Some(Self {
            kind: problem.kind.name().to_owned(),
            level: level.to_owned(),
            subject: problem.subject.name().to_owned(),
            subject_type: problem.subject.type_name().to_owned(),
            text: problem.to_string(),
            body: problem.body(),
        })
    }
}

impl From<&problem::Problem> for Outage {
    fn from(outage: &problem::Problem) -> Self {
        let (kind, subject) = (outage.kind.name().to_owned(), outage.subject.name().to_owned());
        Self { kind, subject, text: outage.to_string() }
    }
}

impl Status {
    /// The warning of a node that was removed from its cluster, with the remedy. Such a node keeps the cluster's id.
    pub fn removal(&self) -> Option<&String> {
        self.warnings.iter().find(|text| self.has_kind(text, ProblemKind::Removed))
    }

    /// Whether a warning only repeats one of the `lost_writes`.
    pub fn is_repeated_loss(&self, warning: &str) -> bool {
        self.has_kind(warning, ProblemKind::RepeatedLoss)
    }

    fn has_kind(&self, warning: &str, kind: ProblemKind) -> bool {
        self.problems.iter().any(|problem| problem.kind == kind.name() && problem.text == warning)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn the_manual_lists_the_kinds_of_each_level_and_no_others() {
        let page = include_str!("../../../../docs/operations/troubleshooting.md");
        let documented = |header: &str| {
            let rows = page.lines().skip_while(|line| !line.starts_with(header));
            let cells = rows.map_while(|row| row.split('|').nth(1));
            Vec::from_iter(cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)))
        };
        let defined = |listing| {
            let kinds = ProblemKind::ALL.iter().filter(|kind| kind.listing() == listing);
            let mut names = Vec::from_iter(kinds.map(|kind| kind.name()));
            names.dedup();
            names
        };
        // The page has the outages in the order of the status.
        assert_eq!(documented("| Outage |"), defined(Listing::Outage));
        assert_eq!(
            BTreeSet::from_iter(documented("| Warning |")),
            BTreeSet::from_iter(defined(Listing::Warning))
        );
        assert!(defined(Listing::Loss).iter().all(|name| page.contains(&format!("`{name}`"))));
    }

    #[test]
    fn a_removal_is_recognised_by_its_kind() {
        let problems = json!([{ "kind": "removed", "text": "it is out" }]);
        let status = json!({ "warnings": ["the disk is full", "it is out"], "problems": problems });
        assert_eq!(from_value::<Status>(status).unwrap().removal().unwrap(), "it is out");
    }
}
