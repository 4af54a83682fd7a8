//! Test harness: a directory as the home of a machine without a node, with an ssh that reaches nodes on this machine.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use tokio::process::Command;

use crate::run::{Output, output_of, words};

/// Logs its destination, and forwards to `HOST.sock` by a link. The files `HOST.slow` and `HOST.denied` change the login.
const SSH: &str = r#"#!/bin/sh
[ "$1" != -G ] || exit
while [ "$1" != -L ]; do shift; done
echo "$4" >>logins
host="${4#ssh://}"
host="${host##*@}"
host="${host%:*}"
if [ -e "$host.slow" ]; then sleep 5; fi
if [ -e "$host.denied" ]; then echo "$host: Permission denied (publickey)." >&2; exit 255; fi
if [ ! -e "$host.sock" ]; then echo "ssh: connect to host $host: Connection timed out" >&2; exit 255; fi
ln -s "$PWD/$host.sock" "${2%%:*}"
echo shoal-socket:ready
read -r end"#;

pub(crate) struct Laptop {
    dir: PathBuf,
}

impl Laptop {
    pub(crate) fn new(dir: &Path) -> Self {
        fs::write(dir.join("ssh"), SSH).unwrap();
        fs::set_permissions(dir.join("ssh"), fs::Permissions::from_mode(0o755)).unwrap();
        Self { dir: dir.to_owned() }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Makes `ssh://USER@HOST` lead to this socket.
    pub(crate) fn link(&self, host: &str, socket: &Path) {
        let link = self.path(&format!("{host}.sock"));
        let _ = fs::remove_file(&link);
        symlink(socket, link).unwrap();
    }

    /// Runs `command`, which is shoal without arguments.
    pub(crate) async fn run_with(&self, mut command: Command, line: &str) -> Output {
        fs::write(self.path("logins"), "").unwrap();
        command.args(words(line)).current_dir(&self.dir).env_remove("SHOAL_CONTEXT");
        command.env("XDG_CONFIG_HOME", &self.dir).env("DOCKER_CONFIG", &self.dir);
        output_of(command.env("PATH", format!("{}:/usr/bin:/bin", self.dir.display()))).await
    }

    /// Checks the exit code and a part of the output.
    pub(crate) async fn expect(&self, line: &str, code: i32, text: &str) -> Output {
        let output = self.run_with(Command::new(env!("CARGO_BIN_EXE_shoal")), line).await;
        let has_text = output.out.contains(text) || output.err.contains(text);
        assert!(output.code == code && has_text, "{line}: {output:#?}");
        output
    }

    /// The destinations of the last command.
    pub(crate) fn logins(&self) -> Vec<String> {
        fs::read_to_string(self.path("logins")).unwrap().lines().map(str::to_owned).collect()
    }
}
