//! Finds the signs that an application writes a file which it mounts by itself. A read-only copy must not replace such a file.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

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

/// Whether a Compose file gives the mount of `source` at `target` the option `rw` or `read_only: false`, which Compose leaves out of
/// its output. If the file's target has a variable, the mount is recognised by the name of its source.
pub(super) fn is_marked_writable(text: &str, source: &str, target: &str) -> bool {
    let has_rw = |rest: &str| {
        let options =
            rest.split(|letter: char| !letter.is_ascii_alphabetic() && letter != ',').next();
        options.unwrap_or_default().split(',').any(|option| option == "rw")
    };
    let after_target = format!(":{target}:");
    let after_source = format!("/{}:", source.rsplit('/').next().unwrap_or_default());
    let has_variable_target = |word: &str| {
        let rest = word.split_once(&after_source).and_then(|(_, rest)| rest.rsplit_once(':'));
        rest.is_some_and(|(target, options)| target.contains('$') && has_rw(options))
    };
    let has_option = lines_of(text).any(|line| {
        line.split(&after_target).skip(1).any(has_rw)
            || line.split_whitespace().any(has_variable_target)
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

/// Whether the file shows any sign that a container writes it. A write by an editor or by an earlier container cannot be told from one by
/// this container, so they all count. So does a file whose history is unknown.
pub(super) fn may_have_been_written(path: &str, container: &InspectedContainer) -> bool {
    let created = container.created().map(|wall| UNIX_EPOCH + Duration::from_millis(wall.0));
    created.and_then(|created| is_untouched(Path::new(path), created)) != Some(true)
}

fn is_untouched(path: &Path, container_created: SystemTime) -> Option<bool> {
    let (file, directory) = (fs::metadata(path).ok()?, fs::metadata(path.parent()?).ok()?);
    let modified = file.modified().ok()?;
    // A container cannot replace a mounted file.
    let is_changed_in_place = modified > file.created().ok()? + CREATION_TIME;
    let is_given_away = file.uid() != 0 && file.uid() != directory.uid();
    Some(modified <= container_created && !is_changed_in_place && !is_given_away)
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
    fn a_file_that_was_written_before_its_container_was_recreated_is_not_untouched() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("settings.json");
        let file = fs::File::create(&path).unwrap();
        let metadata = file.metadata().unwrap();
        let later = |seconds| metadata.modified().unwrap() + Duration::from_secs(seconds);
        assert_eq!(is_untouched(&path, later(60)), metadata.created().ok().map(|_| true));

        file.set_modified(later(30)).unwrap();
        assert_ne!(is_untouched(&path, later(60)), Some(true));
    }

    #[test]
    fn only_the_option_rw_of_the_same_target_marks_a_file() {
        for (text, expected) in [
            ("- ./a.json:/a.json:rw", true),
            ("volumes: [./b:/b, '${A:-./a.json}:/a.json:z,rw']", true),
            ("volumes: [./a.json:/a.json:z, ./b:/b:rw]", false),
            ("volumes: [{target: /a.json, read_only: false}]", true),
            ("volumes: [{target: /a.json}, {target: /b, read_only: false}]", false),
            ("- './a.json:${HOME:-/}a.json:rw'", true),
            ("- ./a.json:${HOME:-/}a.json", false),
            ("- ./b.json:${HOME:-/}b.json:rw", false),
            ("- ./a.json:/a.json", false),
            ("- ./a.json:/etc/a.json:rw", false),
            ("  # - ./a.json:/a.json:rw", false),
        ] {
            assert_eq!(is_marked_writable(text, "/app/a.json", "/a.json"), expected, "{text}");
        }
    }
}
