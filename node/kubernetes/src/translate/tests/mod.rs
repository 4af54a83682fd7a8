//! Pins the translation of workloads. A different template id would restart pods after an upgrade.

use serde_json::Value;

use super::{Context, Translation, translate};
use crate::admit::{Change, Validation, admit};
use crate::json::Json;
use crate::resources::{Resource, Target};

/// The revision, the stored spec and the warnings of a manifest, or its error.
fn describe(manifest: &Value) -> Vec<String> {
    let target = Target::new(Resource::known(manifest["kind"].text()), "shop", "web");
    let change = Change::Create(manifest.clone());
    let mut admitted = admit(&target, &change, None, Validation::Strict).unwrap();
    let mut context = Context {
        priorities: [("high".to_owned(), 1_000)].into(),
        digests: [("app".to_owned(), "sha256:0a".to_owned())].into(),
        ..Context::default()
    };
    let spec = match translate(target.resource, &mut admitted, &context) {
        Ok(Translation::Service(spec)) => spec,
        other => return vec![other.unwrap_err().message],
    };
    context.current_spec = Some(spec.clone());
    context.digests.clear();
    let mut again = admitted.clone();
    let repeated = translate(target.resource, &mut again, &context);
    assert_eq!(repeated, Ok(Translation::Service(spec.clone())));
    assert_eq!(again.stored, admitted.stored);
    let revision = &admitted.stored.revisions[0];
    let identity = format!("{} {} {}", target.resource.kind, revision.hash, revision.id);
    [identity, spec.to_string()].into_iter().chain(admitted.warnings).collect()
}

#[test]
fn workloads_translate_to_the_released_bytes_and_template_ids() {
    let manifests: Vec<Value> = serde_json::from_str(include_str!("manifests.json")).unwrap();
    let mut expected = include_str!("translations.txt").lines();
    for line in manifests.iter().flat_map(describe) {
        assert_eq!(Some(line.as_str()), expected.next());
    }
    assert_eq!(expected.next(), None);
}
