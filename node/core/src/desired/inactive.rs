//! Kubernetes objects that an earlier version stored without giving them any effect.
//!
//! Such a document has no definition. It gets one when it is written again, so an upgrade alone changes no behaviour.

use crate::desired::documents::{Document, Documents};

/// The plural of each kind that always has a definition now, and the consequence of lacking one.
const KINDS: &[(&str, &str)] = &[
    ("rolebindings", "grant nothing"),
    ("clusterrolebindings", "grant nothing"),
    ("poddisruptionbudgets", "limit no drain or eviction"),
    ("networkpolicies", "block no traffic"),
];
/// Maximum number of objects that one warning names.
const MAX_LISTED: usize = 20;

impl Document {
    /// The namespace, which may be empty, the plural of the kind, and the name of its Kubernetes object.
    pub(crate) fn object_path(&self) -> Option<(&str, &str, &str)> {
        let (namespace, rest) = self.name.split_once('_')?;
        rest.split_once('/').map(|(plural, name)| (namespace, plural, name))
    }

    /// Whether it has no effect until it is written again.
    pub fn is_inactive(&self) -> bool {
        let plural = self.object_path().map(|(_, plural, _)| plural);
        self.definition.is_none() && KINDS.iter().any(|(kind, _)| Some(*kind) == plural)
    }
}

/// Returns one warning for each kind that has inactive objects.
pub(crate) fn warnings(documents: &Documents) -> Vec<String> {
    let inactive = documents.with_prefix("").filter(|document| document.is_inactive());
    let paths = Vec::from_iter(inactive.filter_map(|document| document.object_path()));
    let mut warnings = Vec::new();
    for (kind, consequence) in KINDS {
        let of_kind = paths.iter().filter(|(_, plural, _)| plural == kind);
        let mut names = Vec::from_iter(of_kind.map(|(namespace, _, name)| {
            format!("{namespace}/{name}").trim_start_matches('/').to_owned()
        }));
        if names.len() > MAX_LISTED {
            let omitted = names.split_off(MAX_LISTED).len();
            names.push(format!("and {omitted} more"));
        }
        if !names.is_empty() {
            warnings.push(format!(
                "these {kind} were stored by an earlier version of shoal, and {consequence}: {}. Review each and activate it with `kubectl get {kind} NAME -n NAMESPACE -o yaml | kubectl replace -f -`",
                names.join(", ")
            ));
        }
    }
    warnings
}
