//! The schedule file format: TOML, starting with a version.

use std::path::{Path, PathBuf};

use super::{Schedule, VERSION};

/// The maximum file size: about 100,000 steps.
const MAX_FILE_BYTES: u64 = 16 << 20;
/// The maximum number of hosts in a schedule file, limited by what one process can simulate.
const MAX_HOSTS: u32 = 2_000;

/// Why a schedule could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("cannot read the schedule {path}: {error}")]
    Read { path: PathBuf, error: shoal_files::TextError },
    #[error(
        "cannot write the schedule {path}: {error}; it was not saved, but can be regenerated from the run's seed"
    )]
    Write { path: PathBuf, error: std::io::Error },
    #[error("{path} is not a valid schedule: {error}")]
    Parse { path: PathBuf, error: Box<toml::de::Error> },
    #[error(
        "{path} has version {found}, but this binary supports version {VERSION}: use the binary that wrote it"
    )]
    Version { path: PathBuf, found: u16 },
    #[error("{path} has {found} hosts: a schedule must have 1 to {MAX_HOSTS}")]
    Hosts { path: PathBuf, found: u64 },
    #[error("cannot serialize the schedule: {0}")]
    Format(#[from] toml::ser::Error),
}

impl Schedule {
    /// Serializes the schedule to TOML.
    ///
    /// # Errors
    /// When a number is too large for TOML.
    pub fn text(&self) -> Result<String, FileError> {
        Ok(toml::to_string(self)?)
    }

    /// # Errors
    /// See [`FileError`].
    pub fn save(&self, path: &Path) -> Result<(), FileError> {
        let text = self.text()?;
        let failed = |error| FileError::Write { path: path.to_owned(), error };
        if let Some(dir) = path.parent().filter(|dir| !dir.as_os_str().is_empty()) {
            std::fs::create_dir_all(dir).map_err(failed)?;
        }
        std::fs::write(path, text).map_err(failed)
    }

    /// # Errors
    /// See [`FileError`].
    pub fn load(path: &Path) -> Result<Self, FileError> {
        let text = shoal_files::read_text(path, MAX_FILE_BYTES)
            .map_err(|error| FileError::Read { path: path.to_owned(), error })?;
        let schedule: Self = toml::from_str(&text)
            .map_err(|error| FileError::Parse { path: path.to_owned(), error: Box::new(error) })?;
        if schedule.version != VERSION {
            return Err(FileError::Version { path: path.to_owned(), found: schedule.version });
        }
        let hosts = u64::from(schedule.hosts) + u64::from(schedule.spare);
        if schedule.hosts == 0 || hosts > u64::from(MAX_HOSTS) {
            return Err(FileError::Hosts { path: path.to_owned(), found: hosts });
        }
        Ok(schedule)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a failing test should panic with its location")]

    use super::*;

    #[test]
    fn schedules_round_trip_and_invalid_files_are_rejected() {
        let dir = std::env::temp_dir().join(format!("shoal-schedule-{}", std::process::id()));
        // A missing directory is created.
        let path = dir.join("deeper").join("some.toml");
        for seed in 1..40 {
            let schedule = Schedule::draw(seed);
            schedule.save(&path).unwrap();
            assert_eq!(Schedule::load(&path).unwrap(), schedule);
        }
        let refused = |text: &str| {
            std::fs::write(&path, text).unwrap();
            Schedule::load(&path).unwrap_err().to_string()
        };
        assert!(refused("version = 2\nseed = 1\nhosts = 3\nheal_ms = 5").contains("version 2"));
        assert!(refused("version = 1\nseed = 1\nhosts = 0\nheal_ms = 5").contains("0 hosts"));
        assert!(refused("version = 1\nseed = 1\nhosts = 3\nheal_ms = 5\nx = 1").contains("`x`"));
        assert!(refused("\u{0}").contains("a NUL byte"));
        std::fs::remove_dir_all(&dir).unwrap();
        assert!(Schedule::load(&path).unwrap_err().to_string().contains("cannot read"));
    }

    #[test]
    fn the_format_is_frozen() {
        let text = "\
version = 1
seed = 7
hosts = 3
spare = 0
zones = 0
per_rack = 0
clocks_off_ms = 20
events_lost = 0
start_fails = 0
heal_ms = 60000

[[steps]]
at_ms = 9000

[steps.do.operator]
on = 1

[steps.do.operator.act.create]
service = 1

[steps.do.operator.act.create.draft]
image = \"sim/web\"
replicas = 4

[[steps]]
at_ms = 30000

[steps.do.fault]
kind = \"crash\"
hosts = [2]
lasts_ms = 5000
amount = 0
";
        let schedule: Schedule = toml::from_str(text).unwrap();
        assert_eq!(schedule.steps.len(), 2);
        assert_eq!(schedule.text().unwrap(), text);
    }
}
