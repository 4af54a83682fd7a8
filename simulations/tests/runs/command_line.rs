//! Parsing and validation of the simulator's command line.

use std::process::Command;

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
        ("vigil", "probe-soak"),
        ("fleet --tell", "fleet --verbose"),
        ("soak --seed 1 --count 1 --folder out", "soak --seed 1 --count 1 --output-dir out"),
    ] {
        assert_eq!(parse(old), parse(new));
    }
}

#[test]
fn too_few_hosts_are_rejected() {
    for (line, reason) in [
        ("fleet --hosts 1", "at least two hosts"),
        // Enough replicas for `run` to switch to shared views.
        ("run --hosts 1 --replicas 150001", "at least two hosts"),
        ("run --hosts 0", "invalid value '0'"),
        ("fleet --measure --hosts 0", "invalid value '0'"),
    ] {
        let output =
            Command::new(env!("CARGO_BIN_EXE_simulations")).args(line.split(' ')).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(2), "{line}: {text}");
        assert!(text.contains(reason), "{line}: {text}");
    }
}
