use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::Manifest;
use crate::json::Json;
use crate::schema::{self, Field, Form, Scalar, Shape, Type, Verdict};
use crate::stored::{template_of, template_path};
use crate::view::WORKLOADS;

/// An object with every field of the table. Its numbers are the lowest that admission accepts.
fn example(of: &'static Type) -> Value {
    let entry = |field: &Field| {
        let value = match field.shape {
            Shape::Any | Shape::Server => return None,
            Shape::Object(_) => example(field.object_type()?),
            Shape::Scalar(Scalar::Bool) => json!(true),
            Shape::Scalar(Scalar::Int) => json!(i32::MIN),
            Shape::Scalar(Scalar::Long) => json!(i64::MIN),
            Shape::Scalar(_) => json!("1"),
        };
        let value = match field.form {
            Form::Single => value,
            Form::List => json!([value]),
            Form::Map => json!({ "key": value }),
        };
        Some((field.name, value))
    };
    of.named_fields().filter_map(entry).collect()
}

#[derive(Default)]
struct Comparison {
    /// The honoured fields that parsing drops.
    dropped: BTreeSet<String>,
    /// The names of the structs' fields, and of those that got a value.
    declared: BTreeSet<String>,
    filled: BTreeSet<String>,
}

impl Comparison {
    fn add(&mut self, of: &'static Type, given: &Value, parsed: &Value) {
        self.declared.extend(parsed.entries().map(|(name, _)| name.clone()));
        for (name, given) in given.entries() {
            let Some(field) = of.field(name) else { continue };
            let Some(parsed) = parsed.get(name) else {
                if field.verdict == Verdict::Honoured {
                    self.dropped.insert(format!("{}.{name}", of.name));
                }
                continue;
            };
            self.filled.insert(name.clone());
            match field.object_type() {
                Some(inner) if field.form == Form::List => self.add(inner, &given[0], &parsed[0]),
                Some(inner) => self.add(inner, given, parsed),
                None => assert_eq!(given, parsed, "{}.{name}", of.name),
            }
        }
    }
}

#[test]
fn the_structs_have_the_honoured_fields_of_the_table_and_no_unknown_ones() {
    let mut comparison = Comparison::default();
    for kind in WORKLOADS {
        let of = schema::find(kind).unwrap();
        let mut object = example(of);
        object["kind"] = kind.into();
        let manifest = Manifest::parse(&object, template_of(&object)).unwrap();
        let mut parsed = json!({ "metadata": manifest.metadata, "spec": manifest.spec });
        json_patch::merge(&mut parsed["spec"], &json!(manifest.job));
        parsed["spec"]["jobTemplate"]["spec"] = json!(manifest.job);
        let path = template_path(kind).split('/').skip(1);
        *path.fold(&mut parsed, |parent, name| &mut parent[name]) = json!(manifest.template);
        comparison.add(of, &object, &parsed);
    }
    assert_eq!(comparison.declared, comparison.filled);
    // Admission deals with these, or they are copied into other objects.
    let expected = [
        "DeploymentSpec.replicas",
        "JobSpec.manualSelector",
        "JobSpec.selector",
        "JobTemplateSpec.metadata",
        "ObjectFieldSelector.apiVersion",
        "ObjectMeta.generateName",
        "ObjectMeta.resourceVersion",
        "ObjectMeta.uid",
        "PodSpec.os",
        "StatefulSetSpec.ordinals",
        "StatefulSetSpec.persistentVolumeClaimRetentionPolicy",
        "StatefulSetSpec.replicas",
    ];
    assert_eq!(Vec::from_iter(comparison.dropped), expected);
}
