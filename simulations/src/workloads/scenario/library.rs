//! The built-in scenarios. Each includes a description of what it shows.

use super::{Scenario, ScenarioError, file};

/// Pairs each scenario name with the text of its file.
macro_rules! named {
    ($($name:literal),* $(,)?) => {
        [$(($name, include_str!(concat!("../../../scenarios/", $name, ".toml")))),*]
    };
}

/// Names and texts, in the order in which they are listed.
pub const LIBRARY: [(&str, &str); 37] = named![
    "rack-loss",
    "zone-loss",
    "two-of-three",
    "crash-storm",
    "power-loss",
    "lost-and-replaced",
    "data-follows",
    "cloned-node",
    "restored-old-disk",
    "split-brain",
    "one-way-cut",
    "bridge-partition",
    "flip-flop",
    "lossy-network",
    "frozen-host",
    "overload",
    "clock-jump",
    "slow-engine",
    "disk-full",
    "crash-loop",
    "strangers",
    "rolling-reboot",
    "rolling-upgrade",
    "drain-in-turn",
    "priorities",
    "fair-shares",
    "affinity",
    "black-friday",
    "flash-crowd",
    "slow-start",
    "load-and-cut",
    "daily-curve",
    "noisy",
    "seesaw",
    "join-storm",
    "hosts-follow",
    "hours-of-churn",
];

/// Returns the description of the scenario file format, for `shoal simulate scenarios --keys`.
pub fn keys() -> &'static str {
    const PAGE: &str = include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios.md"));
    PAGE.split_once("# Scenario format\n\n").map_or(PAGE, |(_, section)| section.trim_end())
}

/// Returns the text of a built-in scenario.
pub fn text(name: &str) -> Option<&'static str> {
    LIBRARY.iter().find(|(known, _)| *known == name).map(|(_, text)| *text)
}

/// Returns a built-in scenario, parsed but not validated.
///
/// # Errors
/// Fails for an unknown name, listing the valid ones.
pub fn file(name: &str) -> Result<file::File, ScenarioError> {
    let Some(text) = text(name) else {
        let known: Vec<&str> = LIBRARY.iter().map(|(name, _)| *name).collect();
        let hint = super::problem::nearest(name, known.iter().copied())
            .map(|near| format!("did you mean '{near}'? "));
        return Err(ScenarioError::one(
            name,
            format!(
                "no built-in scenario or file has this name. {}Built-in scenarios: {}",
                hint.unwrap_or_default(),
                known.join(", ")
            ),
        ));
    };
    Scenario::read(name, text)
}
