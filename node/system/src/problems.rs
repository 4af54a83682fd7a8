//! The persistent problems of the HTTPS and DNS servers, which start before the core and have no handle to it.
//! `shoal status` on every member shows them until they are resolved.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use crate::lock::locked;

/// Messages by the component that reports them. Clones share the messages.
#[derive(Clone, Debug, Default)]
pub struct Problems(Arc<Mutex<BTreeMap<&'static str, Vec<String>>>>);

impl Problems {
    /// Replaces the messages of a component, and logs those that are new.
    pub fn set(&self, component: &'static str, texts: impl IntoIterator<Item = String>) {
        let texts = Vec::from_iter(texts);
        let before = locked(&self.0).insert(component, texts.clone()).unwrap_or_default();
        for text in texts.iter().filter(|text| !before.contains(text)) {
            tracing::warn!("{text}");
        }
    }

    pub fn by_component(&self) -> BTreeMap<&'static str, Vec<String>> {
        locked(&self.0).clone()
    }

    pub fn list(&self) -> Vec<String> {
        locked(&self.0).values().flatten().cloned().collect()
    }
}
