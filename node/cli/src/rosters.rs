//! Stores what this machine knows of the members of its clusters, so that a command can use another one than that at its address.
//!
//! Each way to name a cluster has its own roster, because a host may be reinstalled and then lead to another cluster. A command works
//! without these files, so a failure is only a warning.

use std::io::Write;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use shoal_files::AtomicFile;
use shoal_secrets::credentials;

use crate::client::{Client, Destinations, Roster};
use crate::exit::Failure;
use crate::host::config_path;
use crate::output::note;
use crate::remote::{Context, create_parent};

const MAX_FILE_BYTES: u64 = 4 << 20;
const DESTINATIONS: &str = "destinations.json";

/// It has no path if nothing can be stored, or should be.
pub(crate) struct RosterFile(Option<PathBuf>);

impl RosterFile {
    pub(crate) const NONE: Self = Self(None);

    pub(crate) fn for_remembered_address() -> Self {
        Self(config_path("members/default.json"))
    }

    /// For the address in a variable.
    pub(crate) fn for_address(address: &str) -> Self {
        Self(config_path(&format!("members/{:.16}.json", credentials::hash(address.as_bytes()).0)))
    }

    /// `docker context rm` removes it too.
    pub(crate) fn for_context(name: &str) -> Result<Self, Failure> {
        Ok(Self(Some(Context::paths(name)?.0.with_file_name("members.json"))))
    }

    /// The roster of another address does not count, because the user has replaced that.
    pub(crate) fn read(&self, address: &str) -> Roster {
        match self.0.as_deref().and_then(read_json::<Roster>) {
            Some(roster) if roster.address == address => roster,
            _ => Roster::unknown(address),
        }
    }

    pub(crate) fn write(&self, roster: &Roster) {
        if let Some(path) = &self.0
            && !roster.members.is_empty()
        {
            write_json(path, roster);
        }
    }

    /// Stores the members that a client's node reports, for the cluster that is named by `address`.
    pub(crate) async fn refresh(&self, client: &Client, address: &str) {
        if self.0.is_none() {
            return;
        }
        match client.read_roster().await {
            Ok(Some(seen)) => {
                let mut roster = self.read(address);
                roster.update(seen);
                self.write(&roster);
            }
            Ok(None) => {}
            Err(error) => note(format!("warning: cannot remember the cluster's members: {error}")),
        }
    }
}

pub(crate) fn read_destinations() -> Destinations {
    config_path(DESTINATIONS).as_deref().and_then(read_json).unwrap_or_default()
}

/// Stores the ssh destination that the user has given for the member with this id.
pub(crate) fn remember_destination(member: &str, destination: &str) {
    let mut destinations = read_destinations();
    let address = format!("ssh://{}", destination.trim_start_matches("ssh://"));
    // A host that was reinstalled has another id.
    destinations.retain(|_, known| *known != address);
    destinations.insert(member.to_owned(), address);
    if let Some(path) = config_path(DESTINATIONS) {
        write_json(&path, &destinations);
    }
}

fn read_json<T: DeserializeOwned>(path: &Path) -> Option<T> {
    if !path.exists() {
        return None;
    }
    let text = shoal_files::read_text(path, MAX_FILE_BYTES).map_err(|error| error.to_string());
    match text.and_then(|text| serde_json::from_str(&text).map_err(|error| error.to_string())) {
        Ok(value) => Some(value),
        Err(reason) => {
            note(format!("warning: ignoring {}: {reason}", path.display()));
            None
        }
    }
}

/// Most commands find nothing new, and then write nothing.
fn write_json(path: &Path, value: &impl Serialize) {
    let text = format!("{:#}\n", json!(value));
    if std::fs::read_to_string(path).is_ok_and(|stored| stored == text) {
        return;
    }
    let written = create_parent(path).and_then(|()| {
        // Another command may be writing its own temporary file.
        let mut file = AtomicFile::among_user_files(path)?;
        file.file().write_all(text.as_bytes())?;
        file.commit()
    });
    if let Err(error) = written {
        note(format!(
            "warning: cannot remember the cluster's members in {}: {error}",
            path.display()
        ));
    }
}
