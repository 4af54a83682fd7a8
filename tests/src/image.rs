//! The busybox images that the tests run, loaded into the engines without a registry.
//!
//! A tarball of a statically linked busybox with one symlink per applet provides `sh`, `sleep`, `httpd`, `nc` and
//! `wget`. It is built once per testbed. Every engine loads the same archive, so the images have the same digests
//! everywhere; `docker import` would generate different ones on each host.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use crate::engine::Engine;
use crate::run;
use crate::wait::secs;

/// Plain busybox; does nothing by itself.
pub const BUSYBOX: &str = "shoal/busybox:1";

/// Busybox with a health check: unhealthy within about two seconds of `touch /sick` in the container.
pub const HEALTHY: &str = "shoal/healthy:1";

/// Builds the tarball in `directory` and returns its path.
pub fn make_tarball(directory: &Path) -> Result<PathBuf> {
    let busybox = crate::prerequisites::find("busybox").context("busybox is not on PATH")?;
    let program = fs::read(&busybox)?;
    if program.windows(9).any(|bytes| bytes == b"/ld-linux") {
        bail!(
            "{} is linked dynamically and cannot run alone in an image: \
             apt-get install busybox-static",
            busybox.display()
        );
    }
    let root = directory.join("image");
    for dir in ["bin", "etc", "proc", "sys", "dev", "tmp", "run", "root", "www"] {
        fs::create_dir_all(root.join(dir))?;
    }
    fs::write(root.join("etc/passwd"), "root:x:0:0:root:/root:/bin/sh\n")?;
    fs::write(root.join("etc/group"), "root:x:0:\n")?;
    fs::copy(&busybox, root.join("bin/busybox"))?;
    let applets = run::succeed(Command::new(&busybox).arg("--list"), b"", run::TOOL_TIMEOUT)?;
    for applet in applets.lines().filter(|applet| *applet != "busybox") {
        std::os::unix::fs::symlink("busybox", root.join("bin").join(applet))?;
    }
    let tarball = directory.join("image.tar");
    let (from, to) = (root.to_string_lossy(), tarball.to_string_lossy());
    run::tool(["tar", "--owner=0", "--group=0", "-C", &from, "-cf", &to, "."])?;
    fs::remove_dir_all(&root)?;
    Ok(tarball)
}

/// Builds an archive of both images in `docker save` format and returns its path.
pub fn make_archive(directory: &Path, tarball: &Path) -> Result<PathBuf> {
    let second = 1_000_000_000_u64;
    let check = json!({
        "Test": ["CMD-SHELL", "test ! -e /sick"],
        "Interval": second, "Timeout": 30 * second, "Retries": 2,
    });
    let images = [
        (BUSYBOX, json!({ "Cmd": ["sh"] })),
        (HEALTHY, json!({ "Cmd": ["sleep", "1000000"], "Healthcheck": check })),
    ];
    write_archive(directory, &[tarball], &images)
}

/// Writes images, each a name and a configuration, in `docker save` format. They share the layers, which are tarballs in
/// `directory`.
pub(crate) fn write_archive(
    directory: &Path,
    layers: &[&Path],
    images: &[(&str, Value)],
) -> Result<PathBuf> {
    let (mut layer_files, mut layer_ids) = (Vec::new(), Vec::new());
    for layer in layers {
        layer_files.push(layer.strip_prefix(directory)?.display().to_string());
        layer_ids.push(format!("sha256:{}", digest(&fs::read(layer)?)));
    }
    let mut manifest = Vec::new();
    let mut files = vec!["manifest.json".to_owned()];
    files.extend_from_slice(&layer_files);
    for (name, config) in images {
        let image = json!({
            "architecture": architecture(),
            "os": "linux",
            "created": "2026-01-01T00:00:00Z",
            "config": config,
            "rootfs": { "type": "layers", "diff_ids": layer_ids },
        });
        let image = image.to_string();
        let file = format!("{}.json", digest(image.as_bytes()));
        fs::write(directory.join(&file), image)?;
        manifest.push(json!({ "Config": file, "RepoTags": [name], "Layers": layer_files }));
        files.push(file);
    }
    fs::write(directory.join("manifest.json"), Value::from(manifest).to_string())?;
    let archive = directory.join("images.tar");
    let (from, to) = (directory.to_string_lossy(), archive.to_string_lossy());
    let mut args = vec!["tar", "-C", &from, "-cf", &to];
    args.extend(files.iter().map(String::as_str));
    run::tool_with_input(&args, b"")?;
    Ok(archive)
}

/// Returns this machine's architecture as image manifests name it.
pub(crate) fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

fn digest(bytes: &[u8]) -> String {
    let hash = Sha256::digest(bytes);
    hex::encode(hash)
}

/// Loads an archive into an engine.
pub fn load(engine: &Engine, archive: &Path) -> Result<()> {
    let archive = archive.to_string_lossy();
    let mut command = Command::new("docker");
    command.args(["-H", &engine.url(), "load", "--quiet", "--input", &archive]);
    run::succeed(&mut command, b"", secs(180))?;
    Ok(())
}
