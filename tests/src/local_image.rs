//! Builds images from this machine's own binaries and their shared libraries.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::database::LONG_TIMEOUT;
use crate::image::BUSYBOX;
use crate::run;
use crate::testbed::Testbed;

/// The contents that an image adds to busybox.
#[derive(Debug)]
pub(crate) struct LocalImage {
    pub name: &'static str,
    /// Binaries, and the libraries that they load with `dlopen`.
    pub binaries: BTreeSet<PathBuf>,
    /// Data files and directories.
    pub data: BTreeSet<PathBuf>,
    /// The script that a container runs.
    pub start: &'static str,
    /// Extra Dockerfile lines.
    pub lines: String,
}

impl LocalImage {
    /// Builds the image on the first host and loads it into all engines.
    pub(crate) fn load(&self, bed: &Testbed) -> Result<()> {
        let dir = bed.directory().join("packed");
        let root = dir.join("root");
        fs::create_dir_all(root.join("etc"))?;
        self.copy_into(&root)?;
        fs::write(root.join("start"), self.start)?;
        run::tool(["chmod", "755", &root.join("start").to_string_lossy()])?;
        let users = "root:x:0:0::/root:/bin/sh\npostgres:x:70:70::/tmp:/bin/sh\n";
        fs::write(root.join("etc/passwd"), users)?;
        fs::write(root.join("etc/group"), "root:x:0:\npostgres:x:70:\n")?;
        let lines = format!("FROM {BUSYBOX}\nCOPY root /\n{}\nCMD [\"/start\"]\n", self.lines);
        fs::write(dir.join("Dockerfile"), lines)?;
        let docker = |host: usize, args: &[&str]| {
            let mut command = Command::new("docker");
            command.env("DOCKER_BUILDKIT", "0").args(["-H", &bed.host(host).engine().url()]);
            run::succeed(command.args(args), b"", LONG_TIMEOUT)
        };
        docker(0, &["build", "--quiet", "--tag", self.name, &dir.to_string_lossy()])?;
        let archive = dir.join("image.tar").to_string_lossy().into_owned();
        docker(0, &["save", "--output", &archive, self.name])?;
        for host in 1..bed.hosts().len() {
            docker(host, &["load", "--quiet", "--input", &archive])?;
        }
        fs::remove_dir_all(&dir)?;
        Ok(())
    }

    fn copy_into(&self, root: &Path) -> Result<()> {
        let mut all = &self.binaries | &self.data;
        for file in &self.binaries {
            // ldd prints `libpq.so.5 => /lib/x86_64-linux-gnu/libpq.so.5 (0x...)`, and a bare path for the loader.
            let output = run::tool(["ldd", &file.to_string_lossy()])?;
            let libraries = output.split_whitespace().filter(|word| word.starts_with('/'));
            all.extend(libraries.map(PathBuf::from));
        }
        let mut args = vec!["cp".to_owned(), "-rL".to_owned(), "--parents".to_owned()];
        args.extend(all.iter().map(|file| file.to_string_lossy().into_owned()));
        args.push(root.to_string_lossy().into_owned());
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        run::tool_with_input(&args, b"")?;
        Ok(())
    }
}
