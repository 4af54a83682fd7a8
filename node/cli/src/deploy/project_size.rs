//! Names the file that makes a project too large, before Compose spends seconds on it.
//!
//! This sees only the top-level files and the paths without variables, and leaves every other error to Compose. The
//! [limits](super::compose_limits) of that process cover the rest.

use std::cell::Cell;
use std::fmt;
use std::path::{Path, PathBuf};

use serde::de::{
    self, DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor,
};
use yaml_serde::Value as Yaml;

/// Four times what the variables of a service may have together.
const MAX_ENV_FILE_BYTES: u64 = 4 << 20;
/// Parsing a larger Compose file would itself take much memory.
const MAX_PARSED_BYTES: u64 = 2 << 20;
/// The size of a file with its anchors expanded. Each value counts with its text and `BYTES_PER_VALUE`.
const MAX_EXPANDED_BYTES: usize = 32 << 20;
const BYTES_PER_VALUE: usize = 32;
/// The parser's time grows with the square of this depth.
const MAX_OPEN_BRACKETS: usize = 1_000;

/// Checks Compose files, and the env files that they name relative to `directory`.
pub(super) fn check_compose_files(files: &[PathBuf], directory: &Path) -> Result<(), String> {
    for file in files {
        let Ok(text) = shoal_files::read_text(file, MAX_PARSED_BYTES) else { continue };
        if count_open_brackets(&text) > MAX_OPEN_BRACKETS {
            continue;
        }
        match measure(&text) {
            Expansion::Fits => {}
            Expansion::Unknown => continue,
            Expansion::TooLarge => {
                return Err(format!(
                    "the YAML anchors in {} expand to more values than a project can have. Look for anchors that repeat each other",
                    file.display()
                ));
            }
        }
        for (service, path) in list_env_files(&text) {
            check_env_file(&directory.join(path))
                .map_err(|reason| format!("services.{service}.env_file: {reason}"))?;
        }
    }
    Ok(())
}

pub(super) fn check_env_file(path: &Path) -> Result<(), String> {
    let bytes = path.metadata().map_or(0, |metadata| metadata.len());
    if bytes > MAX_ENV_FILE_BYTES {
        return Err(format!(
            "{} has {bytes} bytes of variables, and an env file may have {MAX_ENV_FILE_BYTES}. Move large values into secrets or configs",
            path.display()
        ));
    }
    Ok(())
}

/// The deepest nesting of brackets, also of those in strings.
fn count_open_brackets(text: &str) -> usize {
    let depths = text.bytes().scan(0_usize, |depth, byte| {
        match byte {
            b'[' | b'{' => *depth += 1,
            b']' | b'}' => *depth = depth.saturating_sub(1),
            _ => {}
        }
        Some(*depth)
    });
    depths.max().unwrap_or(0)
}

/// Each env file with its service. A service with profiles may not be part of the deploy.
fn list_env_files(text: &str) -> Vec<(String, String)> {
    let mut project: Yaml = yaml_serde::from_str(text).unwrap_or_default();
    // Compose reports an invalid merge.
    let _ = project.apply_merge();
    let mut found = Vec::new();
    for (key, service) in project["services"].as_mapping().into_iter().flatten() {
        if !service["profiles"].is_null() {
            continue;
        }
        let listed = &service["env_file"];
        for entry in listed.as_sequence().map_or(std::slice::from_ref(listed), Vec::as_slice) {
            if let Some((key, path)) = key.as_str().zip(entry.as_str().or(entry["path"].as_str())) {
                found.push((key.to_owned(), path.to_owned()));
            }
        }
    }
    found
}

#[derive(Debug, PartialEq, Eq)]
enum Expansion {
    Fits,
    TooLarge,
    /// The text is malformed, or nested too deeply.
    Unknown,
}

fn measure(text: &str) -> Expansion {
    let bytes = Cell::new(0);
    let mut documents = yaml_serde::Deserializer::from_str(text);
    match documents.try_for_each(|document| Counter(&bytes).deserialize(document)) {
        Ok(()) => Expansion::Fits,
        Err(_) if bytes.get() > MAX_EXPANDED_BYTES => Expansion::TooLarge,
        // The parser follows at most 100 aliases for each value in the text. Its errors have no kinds.
        Err(error) if error.to_string().contains("repetition limit") => Expansion::TooLarge,
        Err(_) => Expansion::Unknown,
    }
}

/// Adds up the expanded size of a document without building it, and stops at the limit.
#[derive(Clone, Copy)]
struct Counter<'a>(&'a Cell<usize>);

impl Counter<'_> {
    fn add<E: de::Error>(self, bytes: usize) -> Result<(), E> {
        self.0.set(self.0.get() + bytes);
        if self.0.get() > MAX_EXPANDED_BYTES { Err(E::custom("too large")) } else { Ok(()) }
    }
}

impl<'de> DeserializeSeed<'de> for Counter<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, value: D) -> Result<(), D::Error> {
        self.add(BYTES_PER_VALUE)?;
        value.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Counter<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a YAML value")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E>(self, _: bool) -> Result<(), E> {
        Ok(())
    }

    fn visit_i64<E>(self, _: i64) -> Result<(), E> {
        Ok(())
    }

    fn visit_u64<E>(self, _: u64) -> Result<(), E> {
        Ok(())
    }

    fn visit_f64<E>(self, _: f64) -> Result<(), E> {
        Ok(())
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<(), E> {
        self.add(text.len())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        while items.next_element_seed(self)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        while entries.next_entry_seed(self, self)?.is_some() {}
        Ok(())
    }

    /// A value with a tag such as `!override`.
    fn visit_enum<A: EnumAccess<'de>>(self, tagged: A) -> Result<(), A::Error> {
        tagged.variant_seed(self)?.1.newtype_variant_seed(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a project whose `big.env` is too large, as saved on Linux and on Windows.
    fn check(text: &str) -> Result<(), String> {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("compose.yaml");
        std::fs::File::create(dir.path().join("big.env")).unwrap().set_len(50 << 20).unwrap();
        let [plain, windows] = [text.to_owned(), format!("\u{feff}{}", text.replace('\n', "\r\n"))]
            .map(|text| {
                std::fs::write(&file, text).unwrap();
                check_compose_files(std::slice::from_ref(&file), dir.path())
            });
        assert_eq!(plain, windows);
        plain
    }

    #[test]
    fn anchors_that_multiply_are_refused() {
        let level = |n: u32| format!("x-{n}: &a{n} [{}]\n", format!("*a{},", n - 1).repeat(9));
        let deep = format!("x-0: &a0 [1]\n{}", String::from_iter((1..10).map(level)));
        let wide = format!("a: &a {}\nb: !override [{}]", "a".repeat(100_000), "*a,".repeat(1_000));
        for text in [deep, wide] {
            assert!(check(&text).unwrap_err().contains("anchors"));
        }
    }

    #[test]
    fn a_large_env_file_is_refused_with_its_service() {
        for entry in ["big.env", "[none.env, big.env]", "[{path: big.env}]"] {
            let text = format!("x-a: &a\n  env_file: {entry}\nservices:\n  web:\n    <<: *a\n");
            assert!(check(&text).unwrap_err().starts_with("services.web.env_file: "), "{entry}");
        }
    }

    #[test]
    fn other_files_are_left_to_compose() {
        let ordinary =
            "x-a: &a {b: 1.5, c: null}\nservices:\n  web:\n    <<: *a\n    ports: !reset []\n";
        assert_eq!(measure(ordinary), Expansion::Fits);
        let unused = "services: {web: {profiles: [a], env_file: big.env}}";
        for text in [ordinary, unused, "", "a: [", "a: *b", "a: &a [*a]", "a: 1\n---\nb: 2"] {
            assert_eq!(check(text), Ok(()), "{text}");
        }
    }
}
