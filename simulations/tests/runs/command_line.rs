//! The simulator's command line: parsing, validation, exit codes and replay lines.
#![allow(clippy::unwrap_used, reason = "a panic shows where the test failed")]

use std::process::Command;

use clap::{CommandFactory, Parser};
use simulations::cli::Cli;

fn try_parse(line: &str) -> Result<Cli, clap::Error> {
    Cli::try_parse_from(std::iter::once("shoal-simulate").chain(line.split_whitespace()))
}

fn simulator() -> Command {
    Command::new(env!("CARGO_BIN_EXE_shoal-simulate"))
}

#[derive(Debug)]
struct Output {
    code: i32,
    out: String,
    err: String,
}

fn output(command: &mut Command) -> Output {
    let output = command.output().unwrap();
    Output {
        code: output.status.code().unwrap(),
        out: String::from_utf8(output.stdout).unwrap(),
        err: String::from_utf8(output.stderr).unwrap(),
    }
}

#[test]
fn only_valid_command_lines_are_accepted() {
    for line in [
        "scenarios",
        "scenario rack-loss --seed 7 --html report.html --twice",
        "scenario rack-loss --from-cluster --host unix:///x",
        "run --hosts 10 --replicas 100 --kill 30%",
    ] {
        assert!(try_parse(line).is_ok(), "{line}");
    }
    for line in ["", "scenario", "scenario rack-loss --speed 0"] {
        assert!(try_parse(line).is_err(), "{line}");
    }
}

/// The manual refers to `--help`.
#[test]
fn every_argument_has_a_description() {
    for command in Cli::command().get_subcommands() {
        for arg in command.get_arguments() {
            assert!(arg.get_help().is_some(), "{} {}", command.get_name(), arg.get_id());
        }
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
        let output = simulator().args(line.split(' ')).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(2), "{line}: {text}");
        assert!(text.contains(reason), "{line}: {text}");
    }
}

#[test]
fn invalid_simulations_are_rejected_with_a_reason() {
    let listed = output(simulator().arg("scenarios"));
    assert!(listed.code == 0 && listed.out.contains("rack-loss"), "{listed:?}");
    for (line, reason) in [
        ("scenario rack-los", "did you mean 'rack-loss'?"),
        ("scenario rack-loss --watch", "requires a terminal"),
        ("random --seed=1 --watch", "requires a terminal"),
        ("random --count 2 --watch", "--watch applies to a single run"),
        ("compare /no/a.json /no/b.json", "cannot be read"),
        ("scenario rack-loss --from-cluster", "cannot query the cluster through /no/shoal"),
    ] {
        let refused = output(simulator().args(line.split(' ')).env("SHOAL_LAUNCHER", "/no/shoal"));
        assert!(refused.code == 2 && refused.err.contains(reason), "{line}: {refused:?}");
    }
}

#[test]
fn random_run_replays_from_its_file_with_a_report() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let drawn = output(simulator().args(["random", "--seed", "4", "--schedules", &path("")]));
    assert_eq!(drawn.code, 0, "{drawn:?}");
    let (file, page) = (path("seed-4.toml"), path("page.html"));
    let replay = ["replay", &file, "--html", &page, "--twice"];
    let again = output(simulator().args(replay).env("SHOAL_LAUNCHER", "shoal"));
    assert_eq!(again.code, 0, "{again:?}");
    assert_eq!(drawn.out.lines().last(), again.out.lines().last(), "the same trace");
    let page = std::fs::read_to_string(page).unwrap();
    assert!(page.contains(&format!("shoal simulate replay {file}")));
}

#[test]
fn another_version_of_shoal_causes_a_warning() {
    let listed = output(simulator().arg("scenarios").env("SHOAL_LAUNCHER_VERSION", "99.0.0"));
    assert!(listed.code == 0 && listed.err.contains(", not 99.0.0"), "{listed:?}");
}

#[test]
fn closed_stdout_exits_silently() {
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let ended = simulator().arg("scenarios").stdout(writer).output().unwrap();
    assert!(ended.status.success() && ended.stderr.is_empty(), "{ended:?}");
}
