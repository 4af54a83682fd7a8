//! The fields of the objects that clients can write, and whether shoal honours each. `fields.txt` has the table.

mod check;

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::LazyLock;

use serde_json::Value;

pub(crate) use check::{complete, judge};

/// It is read on first use, so a node that never serves this API does not pay for it.
static TYPES: LazyLock<BTreeMap<&'static str, Type>> = LazyLock::new(|| {
    let blocks = include_str!("fields.txt").split("\n\n").filter(|block| !block.starts_with('#'));
    let parse = |block: &'static str| {
        let mut lines = block.lines();
        let name = lines.next().unwrap_or_default();
        let fields = lines.map(|line| Field::parse(line).expect("a test reads the whole table"));
        (name, Type { name, fields: fields.collect() })
    };
    blocks.map(parse).collect()
});

#[derive(Debug)]
pub struct Type {
    pub name: &'static str,
    pub fields: Vec<Field>,
}

#[derive(Debug)]
pub struct Field {
    pub name: &'static str,
    pub(crate) number: u64,
    pub form: Form,
    pub shape: Shape,
    pub(crate) keeps_zero: bool,
    pub is_required: bool,
    pub(crate) is_atomic: bool,
    pub default: Option<&'static str>,
    pub one_of: Vec<&'static str>,
    pub(crate) keys: Vec<&'static str>,
    pub allowed: Vec<&'static str>,
    pub verdict: Verdict,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    Single,
    List,
    Map,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    Scalar(Scalar),
    Object(&'static str),
    Any,
    Server,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scalar {
    Text,
    Bool,
    Int,
    Long,
    /// In base64.
    Bytes,
    Quantity,
    IntOrText,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Honoured,
    Ignored(&'static str),
    Refused(&'static str),
}

pub fn find(name: &str) -> Option<&'static Type> {
    TYPES.get(name)
}

impl Type {
    /// Its fields as JSON has them, with those of embedded types.
    pub fn named_fields(&'static self) -> impl Iterator<Item = &'static Field> {
        self.fields.iter().flat_map(|field| match field.object_type() {
            Some(embedded) if field.is_embedded() => embedded.fields.as_slice(),
            _ => std::slice::from_ref(field),
        })
    }

    pub fn field(&'static self, name: &str) -> Option<&'static Field> {
        self.named_fields().find(|field| field.name == name)
    }
}

impl Field {
    fn parse(line: &'static str) -> Option<Self> {
        let (line, verdict) = match (line.split_once(" ignored: "), line.split_once(" refused: ")) {
            (Some((line, reason)), _) => (line, Verdict::Ignored(reason)),
            (None, Some((line, reason))) => (line, Verdict::Refused(reason)),
            (None, None) => (line, Verdict::Honoured),
        };
        let mut words = line.split_whitespace();
        let name = words.next()?;
        let number = words.next()?.parse().ok()?;
        let kind = words.next()?;
        let form = match kind.get(..2) {
            Some("[]") => Form::List,
            Some("{}") => Form::Map,
            _ => Form::Single,
        };
        let shape = match kind.trim_matches(['[', ']', '{', '}', '?']) {
            "string" => Shape::Scalar(Scalar::Text),
            "bool" => Shape::Scalar(Scalar::Bool),
            "int" => Shape::Scalar(Scalar::Int),
            "long" => Shape::Scalar(Scalar::Long),
            "bytes" => Shape::Scalar(Scalar::Bytes),
            "quantity" => Shape::Scalar(Scalar::Quantity),
            "int-or-string" => Shape::Scalar(Scalar::IntOrText),
            "any" => Shape::Any,
            "server" => Shape::Server,
            other => Shape::Object(other),
        };
        let option =
            |name: &str| words.clone().find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
        let list =
            |name| option(name).map_or(Vec::new(), |values| values.split([',', '+']).collect());
        Some(Self {
            name,
            number,
            form,
            shape,
            keeps_zero: kind.ends_with('?'),
            is_required: words.clone().any(|word| word == "required"),
            is_atomic: words.clone().any(|word| word == "atomic"),
            default: option("default"),
            one_of: list("one-of"),
            keys: list("key"),
            allowed: list("allow"),
            verdict,
        })
    }

    pub(crate) fn is_embedded(&self) -> bool {
        self.name == "+"
    }

    pub fn object_type(&self) -> Option<&'static Type> {
        let Shape::Object(name) = self.shape else { return None };
        find(name)
    }

    /// Reads a value as the table spells it.
    pub fn value_of(&self, text: &str) -> Value {
        match self.shape {
            Shape::Scalar(Scalar::Text) => text.into(),
            _ => serde_json::from_str(text).unwrap_or_else(|_| text.into()),
        }
    }

    fn honoured_values(&self) -> &[&'static str] {
        if self.allowed.is_empty() { self.default.as_slice() } else { &self.allowed }
    }

    /// The verdict as a sentence.
    pub(crate) fn describe(&self) -> String {
        let (verdict, reason) = match self.verdict {
            Verdict::Honoured => return "Honoured.".to_owned(),
            Verdict::Ignored(reason) => ("No effect", reason),
            Verdict::Refused(reason) => ("Refused", reason),
        };
        match self.honoured_values() {
            [] => format!("{verdict}: {reason}."),
            values => format!("{verdict} unless `{}`: {reason}.", values.join("`, `")),
        }
    }
}

/// The rows of the manual's table of the fields that are not honoured.
pub fn support_matrix() -> String {
    let mut rows = String::new();
    for of in TYPES.values() {
        let mut by_verdict: Vec<(String, Vec<&str>)> = Vec::new();
        for field in of.fields.iter().filter(|field| field.verdict != Verdict::Honoured) {
            match by_verdict.iter_mut().find(|(text, _)| *text == field.describe()) {
                Some((_, names)) => names.push(field.name),
                None => by_verdict.push((field.describe(), vec![field.name])),
            }
        }
        for (text, names) in by_verdict {
            let _ = writeln!(rows, "| {} | `{}` | {text} |", of.name, names.join("`, `"));
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::{ALL, Storage};

    #[test]
    fn the_table_has_every_type_that_it_or_a_resource_names() {
        for field in TYPES.values().flat_map(|of| &of.fields) {
            assert_eq!(
                matches!(field.shape, Shape::Object(_)),
                field.object_type().is_some(),
                "{field:?}"
            );
        }
        for resource in ALL
            .iter()
            .filter(|resource| !matches!(resource.storage, Storage::View | Storage::Refused(_)))
        {
            assert!(find(resource.type_name()).is_some(), "{resource}");
        }
    }
}
