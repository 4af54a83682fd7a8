//! Finds the base images of a build, and replaces them with others in a copy of its Dockerfile.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde_json::{Value, json};

use crate::json::text;

/// The images that a `build` section starts from or copies from.
pub(super) fn list_bases(build: &Value) -> BTreeSet<String> {
    let mut bases = BTreeSet::new();
    let collect = |image: &str| {
        bases.insert(image.to_owned());
        None
    };
    rewrite(&mut build.clone(), collect);
    bases
}

/// Makes a `build` section use the images that `redirect` returns. A changed Dockerfile is written to `copy`.
pub(super) fn redirect_bases(
    build: &mut Value,
    copy: &Path,
    redirect: impl FnMut(&str) -> Option<String>,
) -> io::Result<()> {
    let Some(changed) = rewrite(build, redirect) else { return Ok(()) };
    if build["dockerfile_inline"].is_string() {
        build["dockerfile_inline"] = json!(changed);
        return Ok(());
    }
    fs::write(copy, changed)?;
    let ignore_file = |dockerfile: &Path| format!("{}.dockerignore", dockerfile.display());
    let ignored = ignore_file(&path_of(build));
    if Path::new(&ignored).exists() {
        fs::copy(ignored, ignore_file(copy))?;
    }
    build["dockerfile"] = json!(copy.to_string_lossy());
    Ok(())
}

fn path_of(build: &Value) -> PathBuf {
    Path::new(text(&build["context"])).join(build["dockerfile"].as_str().unwrap_or("Dockerfile"))
}

/// Redirects the contexts that are images. Returns the new text of the Dockerfile, if that changes.
fn rewrite(build: &mut Value, mut redirect: impl FnMut(&str) -> Option<String>) -> Option<String> {
    // Such a build takes its bases from their registries.
    if build["pull"] == true {
        return None;
    }
    let mut local_names = BTreeSet::from(["scratch".to_owned()]);
    let contexts = build.get_mut("additional_contexts").and_then(Value::as_object_mut);
    for (name, source) in contexts.into_iter().flatten() {
        local_names.insert(name.to_lowercase());
        if let Some(tag) = text(source).strip_prefix("docker-image://").and_then(&mut redirect) {
            *source = json!(format!("docker-image://{tag}"));
        }
    }
    let original = match build["dockerfile_inline"].as_str() {
        Some(inline) => inline.to_owned(),
        // The context may be a URL. Otherwise Compose reports the error.
        None => fs::read_to_string(path_of(build)).ok()?,
    };
    rewrite_dockerfile(&original, &build["args"], local_names, redirect)
}

/// Replaces the images of `FROM` and `COPY --from`, except for names of stages and contexts. Returns `None` if nothing changes.
fn rewrite_dockerfile(
    original: &str,
    build_args: &Value,
    mut local_names: BTreeSet<String>,
    mut redirect: impl FnMut(&str) -> Option<String>,
) -> Option<String> {
    let original = original.trim_start_matches('\u{feff}');
    let (mut rewritten, mut variables, mut stages) = (String::new(), BTreeMap::new(), 0);
    for line in original.split_inclusive('\n') {
        let mut words = line.split_whitespace();
        let instruction = words.next().unwrap_or_default().to_uppercase();
        let (prefix, word, stage) = match instruction.as_str() {
            "FROM" => ("", words.find(|word| !word.starts_with("--")), words.nth(1)),
            "COPY" => ("--from=", words.find_map(|word| word.strip_prefix("--from=")), None),
            // Only the arguments before the first stage apply to `FROM`.
            "ARG" if stages == 0 => {
                for (name, default) in words.map(|word| word.split_once('=').unwrap_or((word, "")))
                {
                    let default = expand(default.trim_matches(['"', '\'']), &variables);
                    variables
                        .insert(name, build_args[name].as_str().map_or(default, str::to_owned));
                }
                ("", None, None)
            }
            _ => ("", None, None),
        };
        let image = word.map(|word| expand(word, &variables));
        let image = image.filter(|image| !local_names.contains(&image.to_lowercase()));
        match word.zip(image.and_then(|image| redirect(&image))) {
            Some((word, tag)) => {
                let (old, new) = (format!("{prefix}{word}"), format!("{prefix}{tag}"));
                let mut words = Vec::from_iter(line.split_whitespace().map(str::to_owned));
                if let Some(word) = words.iter_mut().find(|word| **word == old) {
                    *word = new;
                }
                rewritten.push_str(&words.join(" "));
                rewritten.push('\n');
            }
            None => rewritten.push_str(line),
        }
        local_names.extend(stage.map(str::to_lowercase));
        if instruction == "FROM" {
            local_names.insert(stages.to_string());
            stages += 1;
        }
    }
    (rewritten != original).then_some(rewritten)
}

/// Replaces `$NAME` and `${NAME}`. Any other form stays, and is then no valid name of an image.
fn expand(word: &str, variables: &BTreeMap<&str, String>) -> String {
    // In reverse order, `$BASE_TAG` comes before `$BASE`.
    variables.iter().rev().fold(word.to_owned(), |word, (name, value)| {
        word.replace(&format!("${{{name}}}"), value).replace(&format!("${name}"), value)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dockerfile_gets_the_new_build_of_its_base_unless_a_stage_has_that_name() {
        let rewrite = |original: &str| {
            let redirect = |image: &str| (image == "base").then(|| "new:1".to_owned());
            rewrite_dockerfile(original, &Value::Null, BTreeSet::new(), redirect)
        };
        assert_eq!(rewrite("FROM other\nRUN echo base\n"), None);
        assert_eq!(
            rewrite("FROM other\nCOPY --from=base base /\n").unwrap(),
            "FROM other\nCOPY --from=new:1 base /\n"
        );
        assert_eq!(
            rewrite("from --platform=linux base AS base\nFROM base\n").unwrap(),
            "from --platform=linux new:1 AS base\nFROM base\n"
        );
        assert_eq!(
            rewrite("\u{feff}ARG B=base\r\nFROM $B\r\n").unwrap(),
            "ARG B=base\r\nFROM new:1\n"
        );
    }

    #[test]
    fn the_bases_of_a_build_have_its_arguments_and_include_no_stage() {
        let dockerfile = "ARG BASE=\"acme/base\" BASE_TAG=1\nFROM ${BASE}:$BASE_TAG AS first\n\
            FROM scratch\nCOPY --from=0 a b\nCOPY --from=first a b\nCOPY --from=tools a b\n";
        let build = json!({ "dockerfile_inline": dockerfile, "args": { "BASE_TAG": "2" } });
        assert_eq!(Vec::from_iter(list_bases(&build)), ["acme/base:2", "tools"]);
    }
}
