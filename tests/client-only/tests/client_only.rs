//! The client-only build explains the commands that it lacks.

use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::process::Command;
use std::{fs, thread};

use shoal_backups::{Identity, Location, Repository, Target};
use shoal_secrets::secret_key::SecretKey;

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

/// Responds like a node that has backup targets, but cannot plan a restore.
fn serve_older_node(listener: &UnixListener) -> io::Result<()> {
    loop {
        let (mut stream, mut line) = (BufReader::new(listener.accept()?.0), String::new());
        stream.read_line(&mut line)?;
        let status = if line.contains("/backup-credentials") { "200 OK" } else { "404 Not Found" };
        let response =
            format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: 2\r\n\r\n{{}}");
        stream.get_mut().write_all(response.as_bytes())?;
        io::copy(&mut stream, &mut io::sink())?;
    }
}

#[tokio::test]
async fn a_restore_on_an_older_node_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let [socket, backups, key_file] =
        ["api.sock", "backups", "key"].map(|name| dir.path().join(name));
    fs::create_dir(&backups).unwrap();
    fs::write(&key_file, "k".repeat(32)).unwrap();
    let key = SecretKey::read(&key_file).unwrap();
    let target = Target { location: Location::Directory(backups.clone()), key };
    let identity =
        Identity { cluster: "c".into(), members: ["m".into()].into(), ..Identity::default() };
    Repository::create(&target, &identity).await.unwrap();
    let listener = UnixListener::bind(&socket).unwrap();
    thread::spawn(move || serve_older_node(&listener));

    let [socket, backups, key_file] = [&socket, &backups, &key_file].map(|path| path.display());
    let (code, text) =
        run(&format!("--host unix://{socket} restore --from {backups} --key-file {key_file}"));
    assert!(
        code == Some(1) && text.contains("Run the command on the node's host"),
        "{code:?} {text}"
    );
}
