//! Advertises the engine's plugins to peers in a host label, which every release propagates. Management UIs use the
//! list to offer drivers.

use serde_json::{Value, json};

/// The label. Its value has one word per plugin, such as `Log/json-file`.
pub use placement::host::PLUGINS as LABEL;
/// Maximum size of the label, in bytes, because a host's profile must fit in one message.
const MAX_BYTES: usize = 2048;

/// Builds the label's value from plugin names by kind, sorted as Swarm shows them.
pub fn to_label<'a>(kinds: impl IntoIterator<Item = (&'a str, Vec<String>)>) -> String {
    let words = kinds.into_iter().flat_map(|(kind, names)| {
        names
            .into_iter()
            .map(move |name| format!("{kind}/{name}"))
            .filter(|word| !word.contains(' '))
    });
    let mut words: Vec<String> = words.collect();
    words.sort();
    words.dedup();
    while words.iter().map(|word| word.len() + 1).sum::<usize>() > MAX_BYTES {
        words.pop();
    }
    words.join(" ")
}

/// `Description.Engine.Plugins` of a node.
pub fn to_json(label: Option<&String>) -> Vec<Value> {
    let words = label.into_iter().flat_map(|text| text.split(' '));
    let plugins = words.filter_map(|word| word.split_once('/'));
    plugins.map(|(kind, name)| json!({ "Type": kind, "Name": name })).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_round_trips_to_json() {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let text = to_label([
            ("Volume", names(&["local"])),
            ("Log", names(&["syslog", "a/b:1", "syslog", "x y"])),
        ]);
        assert_eq!(text, "Log/a/b:1 Log/syslog Volume/local");
        assert_eq!(to_json(Some(&text))[0], json!({"Type": "Log", "Name": "a/b:1"}));
        assert_eq!((to_json(Some(&text)).len(), to_json(None).len()), (3, 0));
        let many = (0..500).map(|n| format!("plugin-{n}")).collect();
        assert!(to_label([("Log", many)]).len() <= MAX_BYTES);
    }
}
