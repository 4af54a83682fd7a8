//! Units of work for a pair of testbeds: one script section with one docker CLI, or the Python SDK script. Parts are
//! independent, so they can run concurrently, in any order, and be retried.

use std::path::PathBuf;

use anyhow::{Context, Result};

use super::clients::Cli;
use super::script::{Section, Step, parse};
use super::scripts_dir;

/// The section title used for the SDK part.
const SDK: &str = "python sdk";

/// One unit of work.
#[derive(Clone, Debug)]
pub enum Part {
    Section(Section, Cli),
    Sdk,
}

impl Part {
    /// Returns the name used in progress output.
    pub fn name(&self) -> String {
        match self {
            Part::Section(section, cli) => format!("{} ({})", section.title, cli.version),
            Part::Sdk => SDK.to_owned(),
        }
    }

    /// Estimates the relative duration. Commands are quick; waits are not.
    fn weight(&self) -> usize {
        // The SDK runs late, so that no testbed waits for its installation.
        let Part::Section(section, _) = self else { return 20 };
        let of = |step: &Step| match step {
            Step::Wait { .. } | Step::Until { .. } => 4,
            // Without -d, the CLI spends five seconds verifying that the service is stable.
            Step::Docker { line, .. } if waits_for_convergence(line) => 12,
            _ => 1,
        };
        section.steps.iter().map(of).sum()
    }
}

fn waits_for_convergence(line: &str) -> bool {
    let changes = ["service create ", "service update ", "service scale ", "service rollback "];
    changes.iter().any(|word| line.starts_with(word))
        && ![" -d ", " --detach "].iter().any(|word| line.contains(word))
}

/// Returns all parts whose titles contain `only`, longest first so that no long part delays the end of the run.
///
/// # Errors
/// Fails if a script cannot be read or parsed.
pub fn parts(only: &str, clis: &[Cli]) -> Result<Vec<Part>> {
    let mut files: Vec<PathBuf> =
        std::fs::read_dir(scripts_dir())?.map(|entry| Ok(entry?.path())).collect::<Result<_>>()?;
    files.sort();
    let mut parts = Vec::new();
    for file in files.iter().filter(|file| file.extension().is_some_and(|ext| ext == "cmds")) {
        let read =
            parse(&std::fs::read_to_string(file)?).with_context(|| file.display().to_string())?;
        for section in read.into_iter().filter(|section| section.title.contains(only)) {
            let used = if section.all_clients { clis } else { &clis[..1] };
            parts.extend(used.iter().map(|cli| Part::Section(section.clone(), cli.clone())));
        }
    }
    if SDK.contains(only) {
        parts.push(Part::Sdk);
    }
    parts.sort_by_key(|part| std::cmp::Reverse(part.weight()));
    Ok(parts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sections_yield_one_part_per_requested_client() -> Result<()> {
        let cli = |version: &str| Cli { path: "docker".into(), version: version.into() };
        let (item, two) = (parts("", &[cli("2")])?, parts("", &[cli("2"), cli("1")])?);
        let wants_all =
            |part: &&Part| matches!(part, Part::Section(section, _) if section.all_clients);
        assert_eq!(two.len(), item.len() + item.iter().filter(wants_all).count());
        assert_eq!(item.iter().filter(|part| matches!(part, Part::Sdk)).count(), 1);
        assert_eq!(parts("python", &[cli("2")])?.len(), 1);
        Ok(())
    }
}
