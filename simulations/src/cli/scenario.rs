//! `scenario` and `scenarios`: run a scenario, and list the built-in ones.

use std::path::Path;

use clap::Args;

use super::run_flags::{PlayFlags, compare_traces};
use super::{CommandStatus, Program, fail, print_violations, run_twice};
use crate::models::node_factory;
use crate::report::{GossipMode, ReportInput};
use crate::workloads::scenario::from_cluster::{ClusterResponses, ImportedCluster};
use crate::workloads::scenario::play::play;
use crate::workloads::scenario::{MAX_BYTES, Scenario, ScenarioError, file, library};
use crate::world::Fidelity;

#[derive(Args, Clone, Debug)]
pub struct ScenarioFlags {
    /// Name of a built-in scenario (see `scenarios`), or path to a scenario file.
    #[arg(value_name = "NAME|FILE")]
    scenario: String,
    /// Override the scenario's seed.
    #[arg(long)]
    seed: Option<u64>,
    /// Start from the nodes and services of a running cluster instead of the scenario's own.
    #[arg(long)]
    pub(super) from_cluster: bool,
    #[command(flatten)]
    play: PlayFlags,
}

/// Loads the built-in scenario or the file with this name.
fn load_file(name: &str) -> Result<file::File, ScenarioError> {
    if library::text(name).is_some() || !Path::new(name).exists() {
        return library::file(name);
    }
    let text = shoal_files::read_text(Path::new(name), MAX_BYTES as u64);
    Scenario::read(name, &text.map_err(|error| ScenarioError::one(name, error.to_string()))?)
}

impl ScenarioFlags {
    /// Returns the seed of the run. An unreadable scenario is reported later, when it is run.
    pub(super) fn seed(&self) -> u64 {
        let own = || Scenario::on(&self.scenario, &load_file(&self.scenario).ok()?, None).ok();
        self.seed.or_else(|| own().map(|scenario| scenario.seed)).unwrap_or_default()
    }
}

/// Loads the scenario and applies it to the running cluster, if given.
fn read(
    flags: &ScenarioFlags,
    responses: Option<&ClusterResponses>,
) -> Result<Scenario, ScenarioError> {
    let file = load_file(&flags.scenario)?;
    let cluster = responses.map(ImportedCluster::read).transpose();
    let cluster = cluster.map_err(|error| ScenarioError::one("the running cluster", error))?;
    Scenario::on(&flags.scenario, &file, cluster)
}

pub(super) fn run(
    flags: &ScenarioFlags,
    program: Program,
    responses: Option<&ClusterResponses>,
) -> CommandStatus {
    let scenario = match read(flags, responses) {
        Ok(scenario) => scenario,
        Err(error) => return fail(error),
    };
    scenario.notes.iter().for_each(|note| eprintln!("{note}"));
    if flags.play.twice && scenario.gossip == Fidelity::Real {
        return run_twice();
    }
    let seed = flags.seed.unwrap_or(scenario.seed);
    let Some((watcher, history)) = flags.play.watch.watchers(&scenario.title) else {
        return CommandStatus::Error;
    };
    let factory = || node_factory::real(node_factory::settings());
    let mut result = play(&scenario, seed, flags.play.verbose, Some(watcher), factory());
    if flags.play.twice {
        compare_traces(&mut result.outcome, &play(&scenario, seed, false, None, factory()).outcome);
        result.sheet.violations = result.outcome.count;
    }
    let from = if flags.from_cluster { " --from-cluster" } else { "" };
    let replay =
        format!("{} scenario {}{from} --seed {seed}", program.replay_prefix(), flags.scenario);
    let about = format!("{} {}", scenario.about, join_sentences(&scenario.notes)).trim().to_owned();
    let saved = flags.play.output.write_files(&ReportInput {
        title: &scenario.title,
        about: &about,
        look_at: &scenario.look_at,
        summary: &result.sheet,
        metrics: &result.outcome.metrics,
        violations: &result.outcome.violations,
        history: &history.borrow(),
        origin: result.origin,
        start_ms: (scenario.engine.start.0.as_ms(), scenario.engine.start.1.as_ms()),
        gossip_mode: GossipMode::from_fidelity(scenario.gossip),
        replay: &replay,
    });
    if !flags.play.output.is_json() {
        outln!("{}: {}", scenario.name, scenario.title);
    }
    flags.play.output.print(&result.sheet);
    print_violations(&result.outcome, program, &format!("scenario {}{from}", flags.scenario));
    outln!("{}", result.outcome.line());
    flags.play.output.finish(&result.sheet, saved)
}

/// Joins notes into sentences.
fn join_sentences(notes: &[String]) -> String {
    notes.iter().map(|note| format!("{note}.")).collect::<Vec<_>>().join(" ")
}

/// Lists the built-in scenarios with their titles.
pub(super) fn list(full: bool) -> CommandStatus {
    for (name, text) in library::LIBRARY {
        match Scenario::parse(name, text) {
            Ok(scenario) if full => {
                outln!(
                    "{name}: {}\n  {}\n  Look at: {}\n",
                    scenario.title,
                    scenario.about,
                    scenario.look_at
                );
            }
            Ok(scenario) => outln!("{name:<18}  {}", scenario.title),
            Err(error) => outln!("{error}"),
        }
    }
    CommandStatus::Success
}
