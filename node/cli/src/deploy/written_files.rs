//! Finds the signs that an application writes a file which it mounts by itself. A read-only copy must not replace such a file.

use std::fs;
use std::time::{Duration, UNIX_EPOCH};

use shoal_wire::containers::InspectedContainer;

/// A change within this time after a file's creation is part of that creation.
const CREATION_TIME: Duration = Duration::from_millis(200);

/// Whether the text of a Compose file has a mount at `target` with the option `rw`, which Compose leaves out of its output.
pub(super) fn is_marked_writable(text: &str, target: &str) -> bool {
    let start = format!(":{target}:");
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let mut after_target = lines.flat_map(|line| line.split(&start).skip(1));
    after_target.any(|rest| {
        let options =
            rest.split(|letter: char| !letter.is_ascii_alphabetic() && letter != ',').next();
        options.unwrap_or_default().split(',').any(|option| option == "rw")
    })
}

/// A container cannot replace a mounted file, so a write by this container or by an earlier one has changed the file in place.
pub(super) fn may_have_been_written(path: &str, container: &InspectedContainer) -> bool {
    let started = container.started().map(|wall| UNIX_EPOCH + Duration::from_millis(wall.0));
    let is_unchanged = || {
        let metadata = fs::metadata(path).ok()?;
        let modified = metadata.modified().ok()?;
        let is_changed_in_place =
            metadata.created().is_ok_and(|born| modified > born + CREATION_TIME);
        Some(modified <= started? && !is_changed_in_place)
    };
    is_unchanged() != Some(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_option_rw_of_the_same_target_marks_a_file() {
        for (text, expected) in [
            ("- ./a.json:/a.json:rw", true),
            ("volumes: [./b:/b, '${A:-./a.json}:/a.json:z,rw']", true),
            ("volumes: [./a.json:/a.json:z, ./b:/b:rw]", false),
            ("- ./a.json:/a.json", false),
            ("- ./a.json:/etc/a.json:rw", false),
            ("  # - ./a.json:/a.json:rw", false),
        ] {
            assert_eq!(is_marked_writable(text, "/a.json"), expected, "{text}");
        }
    }
}
