//! Parsing and validation of the simulator's command line.

use clap::Parser;
use simulations::cli::Simulate;

#[derive(Parser)]
struct Cli {
    #[command(subcommand)]
    command: Simulate,
}

fn parse(line: &str) -> String {
    let args = std::iter::once("simulations").chain(line.split(' '));
    format!("{:?}", Cli::try_parse_from(args).expect(line).command)
}

#[test]
fn released_flag_names_remain_aliases() {
    for (old, new) in [
        ("random --seed 1 --tell", "random --seed 1 --verbose"),
        ("run --tell --back 5", "run --verbose --restart-after 5"),
        ("fleet --tell", "fleet --verbose"),
        ("soak --seed 1 --count 1 --folder out", "soak --seed 1 --count 1 --output-dir out"),
    ] {
        assert_eq!(parse(old), parse(new));
    }
}
