//! Every built-in scenario passes all checks and its own expectations. The scenarios are split over several tests so
//! that they run in parallel.

use simulations::kernel::time::Span;
use simulations::workloads::scenario::Scenario;
use simulations::workloads::scenario::library::LIBRARY;
use simulations::workloads::scenario::play::{ScenarioResult, play};

use crate::harness::real;

/// Longer scenarios are truncated to this duration.
const SHORTENED: Span = Span::secs(1200);

fn run_scenario(name: &str, text: &str) -> ScenarioResult {
    let mut scenario = Scenario::parse(name, text).unwrap_or_else(|error| panic!("{error}"));
    // Hours take too long for a test; twenty minutes of churn are enough.
    if let Some(churn) = &mut scenario.churn
        && scenario.duration > SHORTENED
    {
        scenario.duration = SHORTENED;
        churn.until = SHORTENED;
    }
    play(&scenario, scenario.seed, false, None, real())
}

/// Runs every fourth scenario, starting at index `part`, and asserts that there are no violations.
fn assert_clean(part: usize) {
    for (name, text) in LIBRARY.into_iter().skip(part).step_by(4) {
        let played = run_scenario(name, text);
        assert!(
            played.outcome.count == 0,
            "{name}: {:#?}\nreplay: cargo run --release -p simulations -- scenario {name} --verbose",
            played.outcome.violations
        );
        assert!(played.outcome.line().ends_with("violations 0"), "{name}");
        assert_eq!(played.sheet.violations, 0);
    }
}

#[test]
fn the_first_quarter_of_the_library_is_clean() {
    assert_clean(0);
}

#[test]
fn the_second_quarter_of_the_library_is_clean() {
    assert_clean(1);
}

#[test]
fn the_third_quarter_of_the_library_is_clean() {
    assert_clean(2);
}

#[test]
fn the_fourth_quarter_of_the_library_is_clean() {
    assert_clean(3);
}

#[test]
fn scenario_is_deterministic_and_an_unmet_expectation_is_a_violation() {
    let (name, text) = LIBRARY[0];
    let trace = || run_scenario(name, text).outcome.trace;
    assert_eq!(trace(), trace());
    let strict = text.replace("recovered_within = \"15s\"", "recovered_within = \"1ms\"");
    let late = run_scenario(name, &strict);
    assert_eq!(late.outcome.count, 1, "{:#?}", late.outcome.violations);
    assert_eq!(late.outcome.violations[0].check.name(), "expected");
    assert!(late.outcome.violations[0].text.contains("recovered_within"));
}

/// The documentation covers every action, key and name that the simulator accepts.
#[test]
fn docs_list_every_action_key_and_name() {
    let page = include_str!("../../scenarios.md");
    let printed = simulations::workloads::scenario::library::keys();
    assert!(printed.len() < page.len(), "the heading of scenarios.md has changed");
    for word in simulations::workloads::scenario::action::ACTIONS {
        assert!(printed.contains(&format!("| `{}` |", word.name)), "the action {}", word.name);
        assert!(printed.contains(word.description), "the description of {}", word.name);
        for key in [word.required, word.optional].concat() {
            assert!(page.contains(&format!("`{key}`")), "the key {key}");
        }
    }
    for kind in simulations::run::faults::KINDS {
        let name = simulations::workloads::scenario::kind_name(kind);
        assert!(page.contains(&format!("`{name}`")), "the fault {name}");
    }
    for (name, _) in simulations::workloads::scenario::service::BEHAVIOURS {
        assert!(page.contains(&format!("`{name}`")), "the behaviour {name}");
    }
}

#[test]
fn the_example_in_the_guide_is_clean() {
    let guide = include_str!("../../../docs/guides/simulating.md");
    let (_, rest) = guide.split_once("```toml\n").unwrap();
    let (example, _) = rest.split_once("```").unwrap();
    let played = run_scenario("example", example);
    assert_eq!(played.outcome.count, 0, "{:#?}", played.outcome.violations);
}
