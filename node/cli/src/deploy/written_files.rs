//! Finds the signs that an application writes a file which it mounts by itself. A read-only copy must not replace such a file.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use shoal_wire::containers::InspectedContainer;
use yaml_serde::Value as Yaml;

/// A change within this time after a file's creation is part of that creation.
const CREATION_TIME: Duration = Duration::from_millis(200);
const MAX_FILE_BYTES: u64 = 4 << 20;

fn lines_of(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.trim_start().starts_with('#'))
}

/// Reads these files, and the YAML files that they name, as `include`, `extends` and a `COMPOSE_FILE` in `.env` do.
pub(super) fn read_with_references(mut pending: Vec<PathBuf>) -> Vec<String> {
    let (mut texts, mut seen) = (Vec::new(), BTreeSet::new());
    while let Some(path) = pending.pop() {
        let is_new = fs::metadata(&path).is_ok_and(|file| {
            file.is_file() && file.len() <= MAX_FILE_BYTES && seen.insert((file.dev(), file.ino()))
        });
        if is_new && let Ok(text) = fs::read_to_string(&path) {
            let is_separator =
                |letter: char| letter.is_whitespace() || "\"'[]{},:=".contains(letter);
            let words = lines_of(&text).flat_map(|line| line.split(is_separator));
            let names = words.filter(|word| word.ends_with(".yaml") || word.ends_with(".yml"));
            pending.extend(names.map(|name| path.with_file_name("").join(name)));
            texts.push(text);
        }
    }
    texts
}

/// Whether a Compose file gives a mount at `target` the option `rw` or `read_only: false`, which Compose leaves out of its output.
pub(super) fn is_marked_writable(text: &str, target: &str) -> bool {
    let start = format!(":{target}:");
    let mut after_target = lines_of(text).flat_map(|line| line.split(&start).skip(1));
    let has_option = after_target.any(|rest| {
        let options =
            rest.split(|letter: char| !letter.is_ascii_alphabetic() && letter != ',').next();
        options.unwrap_or_default().split(',').any(|option| option == "rw")
    });
    has_option
        || text.contains("read_only")
            && yaml_serde::from_str::<Yaml>(text)
                .is_ok_and(|file| has_writable_mount(&file, target))
}

fn has_writable_mount(value: &Yaml, target: &str) -> bool {
    match value {
        Yaml::Mapping(fields) => {
            value["target"].as_str() == Some(target) && value["read_only"].as_bool() == Some(false)
                || fields.values().any(|field| has_writable_mount(field, target))
        }
        Yaml::Sequence(items) => items.iter().any(|item| has_writable_mount(item, target)),
        Yaml::Tagged(tagged) => has_writable_mount(&tagged.value, target),
        _ => false,
    }
}

/// Whether the file has changed since the container was created, or shows signs of a write by an earlier one.
pub(super) fn may_have_been_written(path: &str, container: &InspectedContainer) -> bool {
    let created = container.created().map(|wall| UNIX_EPOCH + Duration::from_millis(wall.0));
    let is_unchanged = || {
        let file = fs::metadata(path).ok()?;
        let modified = file.modified().ok()?;
        // A container cannot replace a mounted file. Editors write in place too, but their files belong to the project's owner.
        let is_changed_in_place = file.created().is_ok_and(|born| modified > born + CREATION_TIME);
        let directory = fs::metadata(Path::new(path).parent()?).ok()?;
        let is_given_away = file.uid() != 0 && file.uid() != directory.uid();
        let is_written_earlier = is_changed_in_place && is_given_away;
        Some(modified <= created? && !is_written_earlier)
    };
    is_unchanged() != Some(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_file_that_another_names_is_read_once() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("apps")).unwrap();
        let files = [
            (".env", "COMPOSE_FILE=main.yaml:missing.yaml\n# unused.yaml"),
            ("main.yaml", "include: ['apps/web.yml']"),
            ("apps/web.yml", "extends: {file: ../main.yaml}"),
            ("unused.yaml", ""),
        ];
        for (name, text) in files {
            fs::write(root.path().join(name), text).unwrap();
        }
        let texts = read_with_references(vec![root.path().join(".env")]);
        assert_eq!(texts, files.map(|(_, text)| text)[..3]);
    }

    #[test]
    fn only_the_option_rw_of_the_same_target_marks_a_file() {
        for (text, expected) in [
            ("- ./a.json:/a.json:rw", true),
            ("volumes: [./b:/b, '${A:-./a.json}:/a.json:z,rw']", true),
            ("volumes: [./a.json:/a.json:z, ./b:/b:rw]", false),
            ("volumes: [{target: /a.json, read_only: false}]", true),
            ("volumes: [{target: /a.json}, {target: /b, read_only: false}]", false),
            ("- ./a.json:/a.json", false),
            ("- ./a.json:/etc/a.json:rw", false),
            ("  # - ./a.json:/a.json:rw", false),
        ] {
            assert_eq!(is_marked_writable(text, "/a.json"), expected, "{text}");
        }
    }
}
