//! Builds images from this machine's own binaries and their shared libraries.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;
use serde_json::json;

use crate::image;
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
    /// The directory that is on the `PATH` beside `/bin`.
    pub bin_dir: PathBuf,
    pub stop_signal: &'static str,
}

impl LocalImage {
    /// Builds the image and loads it into all engines.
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
        let (base, layer) = (image::make_tarball(&dir)?, dir.join("layer.tar"));
        run::tool(["tar", "-C", &root.to_string_lossy(), "-cf", &layer.to_string_lossy(), "."])?;
        let path = format!("PATH=/bin:{}", self.bin_dir.display());
        let config = json!({ "Cmd": ["/start"], "Env": [path], "StopSignal": self.stop_signal });
        let archive = image::write_archive(&dir, &[&base, &layer], &[(self.name, config)])?;
        for host in bed.hosts() {
            image::load(&host.engine(), &archive)?;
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
