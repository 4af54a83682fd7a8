//! Generates the page of Compose keys from the tables with which `shoal deploy` checks a file.

use std::collections::BTreeMap;

use shoal_compose::{accepted_keys, refused_keys};

use super::{assert_current, table_with_columns};

const INTRODUCTION: &str = "
Run `shoal diff` to check a file: it names each key that is refused. Compose first resolves variables, `env_file`, `extends` and
`include`, so those work as usual. In the result, shoal refuses every key that this page does not list, except for `x-` extensions.

An honoured key may [behave differently in a cluster](compose.md#keys-that-behave-differently-in-a-cluster), and
[some of its values](compose.md#refused-keys) may be refused. Below, `*` stands for a name that you choose.
";
const REFUSED_INTRODUCTION: &str =
    "These keys are refused wherever the tables above do not list them, and have an alternative.";

/// Each heading with the prefix that its table leaves out. A key belongs to the last one that matches.
const SECTIONS: [(&str, &str); 7] = [
    ("Top level", ""),
    ("Services", "services.*."),
    ("The deploy section of a service", "services.*.deploy."),
    ("Networks", "networks.*."),
    ("Volumes", "volumes.*."),
    ("Secrets", "secrets.*."),
    ("Configs", "configs.*."),
];

fn render_table(rows: BTreeMap<String, String>) -> String {
    let rows = rows.into_iter().map(|(key, support)| (format!("`{key}`"), support));
    table_with_columns(["Key", "In shoal"], rows)
}

#[test]
fn the_page_of_compose_keys_matches_the_translator() {
    let mut tables = SECTIONS.map(|_| BTreeMap::new());
    for (path, reason_to_ignore) in accepted_keys() {
        let section = SECTIONS.iter().rposition(|(_, prefix)| path.starts_with(prefix)).unwrap();
        let support = match reason_to_ignore {
            Some(reason) => format!("Ignored: {reason}"),
            None => "Honoured".to_owned(),
        };
        tables[section].insert(path[SECTIONS[section].1.len()..].to_owned(), support);
    }
    let mut page = INTRODUCTION.to_owned();
    for ((heading, _), rows) in SECTIONS.into_iter().zip(tables) {
        page += &format!("\n## {heading}\n{}", render_table(rows));
    }
    let refused =
        refused_keys().map(|(key, remedy)| (key.to_owned(), format!("Refused: {remedy}")));
    page += &format!("\n## Refused keys\n\n{REFUSED_INTRODUCTION}\n");
    page += &render_table(refused.collect());
    assert_current("compose-keys.md", &[page]);
}
