//! The client-only build explains the commands that it lacks.

use std::process::Command;

/// Returns the exit code and all output.
fn run(line: &str) -> (Option<i32>, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_shoal-client-only"));
    command.args(line.split(' ')).env_clear().env("DOCKER_HOST", "unix:///nonexistent/docker.sock");
    let output = command.output().expect("cargo has built the client");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code(), text)
}

#[test]
fn commands_that_need_the_node_say_what_to_do() {
    for (line, expected_code, advice) in [
        ("up --name a", 2, "shoal node add --from"),
        ("up -d", 2, "shoal deploy"),
        ("demo", 2, "Linux"),
        ("lock --systemd", 2, "on the server"),
        ("node upgrade", 2, "--from DIRECTORY"),
        ("node add --from /nonexistent host.invalid", 2, "no such file"),
        ("doctor", 4, "cannot reach"),
        ("--version", 0, "client only"),
    ] {
        let (code, text) = run(line);
        assert!(code == Some(expected_code) && text.contains(advice), "{line}: {code:?} {text}");
    }
}
