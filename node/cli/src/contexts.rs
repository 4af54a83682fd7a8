//! The clusters that this machine knows by name, and the choice of the default among them.
//!
//! Each is a context of the docker CLI, with an `ssh://` address or with a [key for the TLS API](crate::remote). The choice is
//! shoal's own, because `docker context use` would also redirect the builds and containers of this machine.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;

use serde_json::Value;

use crate::client::Roster;
use crate::exit::{Failure, Outcome};
use crate::host::config_path;
use crate::remote::{Context, DESCRIPTION, format_metadata, read_file, write_file};
use crate::rosters::RosterFile;
use crate::tunnel::DEFAULT_SOCKET;

/// Stands for the remembered address, or else for this machine's node. No context can have this name.
pub(crate) const UNNAMED: &str = "default";

/// Returns the address of a context, in the form of `--host`.
pub(crate) fn read_address(name: &str) -> Result<String, Failure> {
    Ok(shorten(&Context::read_url(name)?).to_owned())
}

/// The docker CLI needs the path of shoal's socket.
fn shorten(url: &str) -> &str {
    if url.starts_with("ssh://") { url.strip_suffix(DEFAULT_SOCKET).unwrap_or(url) } else { url }
}

/// Returns the names of the contexts that shoal has created, in order. Other contexts may lead to plain engines.
pub(crate) fn list() -> Result<Vec<String>, Failure> {
    let directory = Context::root()?.join("meta");
    let entries = match fs::read_dir(&directory) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => {
            return Err(Failure::failed(format!("cannot read {}: {error}", directory.display())));
        }
    };
    let mut names = Vec::new();
    for entry in entries.flatten() {
        // Other programs keep their contexts here too.
        let text = read_file(&entry.path().join("meta.json")).unwrap_or_default();
        let metadata: Value = serde_json::from_str(&text).unwrap_or_default();
        if metadata["Metadata"]["Description"] == DESCRIPTION {
            names.extend(metadata["Name"].as_str().map(str::to_owned));
        }
    }
    names.sort_unstable();
    Ok(names)
}

/// Stores the roster's `ssh://` address as a context. Without `force`, it replaces only an ssh context for the same cluster.
pub(crate) fn save_ssh(name: &str, mut roster: Roster, force: bool) -> Outcome {
    let ((metadata, tls), file) = (Context::paths(name)?, RosterFile::for_context(name)?);
    roster.address = shorten(&roster.address).to_owned();
    if metadata.exists() && !force {
        let old = read_address(name)?;
        if !old.starts_with("ssh://") || !file.read(&old).is_same_cluster(&roster) {
            return Err(Failure::usage(format!(
                "context {name} already exists, for {old}. Choose another name with `shoal login {} --context NAME`, or replace it with `shoal login {0} --context {name} --force`",
                roster.address
            )));
        }
    }
    let has_socket = roster.address.trim_start_matches("ssh://").contains('/');
    let url = format!("{}{}", roster.address, if has_socket { "" } else { DEFAULT_SOCKET });
    write_file(&metadata, &format_metadata(name, &url))?;
    file.write(&roster);
    // The docker CLI would use the key of the context that this one replaces.
    match fs::remove_dir_all(&tls) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(Failure::failed(format!("cannot remove {}: {error}", tls.display())))
        }
        _ => Ok(()),
    }
}

fn selection_path() -> Option<PathBuf> {
    config_path("context")
}

/// Returns the context that `shoal cluster use` has made the default.
pub(crate) fn read_selected() -> Result<Option<String>, Failure> {
    let Some(path) = selection_path().filter(|path| path.exists()) else { return Ok(None) };
    let name = read_file(&path)?.trim().to_owned();
    Ok((name != UNNAMED).then_some(name))
}

/// Makes a context the default. It takes precedence over the remembered address, unless it is [`UNNAMED`].
pub(crate) fn select(name: &str) -> Outcome {
    let path = selection_path()
        .ok_or_else(|| Failure::failed("cannot remember the cluster: HOME is not set"))?;
    write_file(&path, &format!("{name}\n"))
}
