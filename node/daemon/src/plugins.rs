//! Which plugins an engine has, as its node tells the others: in a label of the host, which every release carries along.
//! Panels offer people the drivers that they find there.

use std::sync::Arc;
use std::time::Duration;

use node::io::runtime::RuntimeEvent;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::daemon::Request;
use crate::runtime::Runtime;

/// How often the engine is asked. People install plugins while it runs.
const EVERY: Duration = Duration::from_secs(30);

/// The label. Its value has a word for each plugin, such as `Log/json-file`.
pub(crate) use placement::host::PLUGINS as LABEL;
/// The most that is told, in bytes: all that a host says of itself has to fit one message.
const MAX_BYTES: usize = 2048;

/// The label's value for plugins of these kinds, ordered as Swarm shows them.
pub(crate) fn told<'a>(kinds: impl IntoIterator<Item = (&'a str, Vec<String>)>) -> String {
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
pub(crate) fn shown(label: Option<&String>) -> Vec<Value> {
    let words = label.into_iter().flat_map(|text| text.split(' '));
    let plugins = words.filter_map(|word| word.split_once('/'));
    plugins.map(|(kind, name)| json!({ "Type": kind, "Name": name })).collect()
}

/// Tells the core of plugins that come and go, for ever. So of generic resources, which change with a restart of the engine, unless
/// the node's own settings name them.
pub(crate) async fn follow(
    runtime: Arc<dyn Runtime>,
    core: mpsc::Sender<Request>,
    with_resources: bool,
) {
    let mut known = None;
    loop {
        tokio::time::sleep(EVERY).await;
        let Ok(mut host) = runtime.host().await else { continue };
        let Some(plugins) = host.labels.remove(LABEL) else { return };
        let resources = host.labels.remove(crate::generic::LABEL).unwrap_or_default();
        let told = (plugins.clone(), resources.clone());
        if known.replace(told.clone()) == Some(told) {
            continue;
        }
        let resources = with_resources.then_some(RuntimeEvent::Resources(resources));
        for event in resources.into_iter().chain([RuntimeEvent::Plugins(plugins)]) {
            if core.send(Request::Runtime(event)).await.is_err() {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_told_is_shown() {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
        let text = told([
            ("Volume", names(&["local"])),
            ("Log", names(&["syslog", "a/b:1", "syslog", "x y"])),
        ]);
        assert_eq!(text, "Log/a/b:1 Log/syslog Volume/local");
        assert_eq!(shown(Some(&text))[0], json!({"Type": "Log", "Name": "a/b:1"}));
        assert_eq!((shown(Some(&text)).len(), shown(None).len()), (3, 0));
        let many = (0..500).map(|n| format!("plugin-{n}")).collect();
        assert!(told([("Log", many)]).len() <= MAX_BYTES);
    }
}
