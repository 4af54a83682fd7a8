#![no_main]

#[path = "../../../simulations/tests/runs/inputs/scenario_file.rs"]
mod scenario_file;

libfuzzer_sys::fuzz_target!(init: fuzz::begin(&scenario_file::samples()), |bytes: &[u8]| {
    scenario_file::parse(bytes);
});
