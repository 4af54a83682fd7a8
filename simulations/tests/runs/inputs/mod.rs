//! Deterministic mutation tests: no scenario file may cause a panic.

#[path = "../../../../node/cli/tests/commands/inputs/mutation.rs"]
mod mutation;
mod scenario_file;

#[test]
fn the_scenario_parser_does_not_panic_on_mutated_input() {
    mutation::assert_no_panic("scenarios", scenario_file::parse, &scenario_file::samples());
}

/// Mutations of a sample that is rejected at its first token would never reach the rest of the parser.
#[test]
fn every_sample_parses() {
    for sample in scenario_file::samples() {
        assert!(scenario_file::parse(&sample), "{:?}", String::from_utf8_lossy(&sample));
    }
}
