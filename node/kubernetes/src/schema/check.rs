//! Applies the table of fields to an object.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value};

use super::{Field, Form, Scalar, Shape, Type, Verdict};
use crate::failure::Findings;
use crate::json::{Json, plain};
use crate::quantity::Quantity;

fn join(path: &str, name: &str) -> String {
    if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") }
}

/// Brings an object into its stored form: with defaults, and without empty and unknown fields. The paths of the unknown ones
/// are added to `unknown`.
///
/// # Errors
/// Names a field whose value has the wrong type. The value is not quoted, because it may be secret.
pub(crate) fn complete(
    of: &'static Type,
    path: &str,
    value: Value,
    unknown: &mut Vec<String>,
) -> Result<Value, String> {
    let given = match value {
        Value::Object(fields) => fields,
        Value::Null => Map::new(),
        _ => return Err(format!("{path}: expected an object")),
    };
    let mut fields = Map::new();
    for (name, value) in given {
        match of.field(&name) {
            None => unknown.push(join(path, &name)),
            Some(field) if field.shape == Shape::Server || value.is_null() => {}
            Some(field) => {
                let value = complete_field(field, &join(path, &name), value, unknown)?;
                if !is_unset(field, &value) {
                    fields.insert(name, value);
                }
            }
        }
    }
    for field in of.named_fields() {
        if let Some(default) = field.default
            && !fields.contains_key(field.name)
        {
            let value = complete_field(field, path, field.value_of(default), unknown)?;
            fields.insert(field.name.to_owned(), value);
        }
    }
    Ok(fields.into())
}

fn is_unset(field: &Field, value: &Value) -> bool {
    match value {
        Value::Array(items) => items.is_empty(),
        Value::Object(entries) => entries.is_empty() && field.form == Form::Map,
        Value::String(text) => text.is_empty() && (!field.keeps_zero || field.default.is_some()),
        zero => !field.keeps_zero && (*zero == 0 || *zero == false),
    }
}

fn complete_field(
    field: &Field,
    path: &str,
    value: Value,
    unknown: &mut Vec<String>,
) -> Result<Value, String> {
    let mut item = |path: &str, value: Value| match (field.shape, field.object_type()) {
        (_, Some(of)) => complete(of, path, value, unknown),
        (Shape::Scalar(scalar), _) => complete_scalar(scalar, value)
            .map_err(|expected| format!("{path}: expected {expected}")),
        _ => Ok(value),
    };
    match (field.form, value) {
        (Form::Single, value) => item(path, value),
        (Form::List, Value::Array(items)) => items
            .into_iter()
            .enumerate()
            .map(|(index, value)| item(&format!("{path}[{index}]"), value))
            .collect(),
        (Form::Map, Value::Object(entries)) => {
            let entry =
                |(key, value)| item(&format!("{path}[{key}]"), value).map(|value| (key, value));
            entries.into_iter().map(entry).collect::<Result<Map<_, _>, _>>().map(Value::from)
        }
        (Form::List, _) => Err(format!("{path}: expected a list")),
        (Form::Map, _) => Err(format!("{path}: expected a map")),
    }
}

/// The error describes the expected value.
fn complete_scalar(scalar: Scalar, value: Value) -> Result<Value, &'static str> {
    let is_int = value.as_i64().is_some_and(|number| i32::try_from(number).is_ok());
    let (is_valid, expected) = match scalar {
        Scalar::Text | Scalar::Bytes if value.is_null() => return Ok("".into()),
        Scalar::Text => {
            (value.is_string(), "a string. In YAML, put a number or a boolean in quotes")
        }
        Scalar::Bool => (value.is_boolean(), "true or false"),
        Scalar::Int => (is_int, "a whole number of 32 bits"),
        Scalar::Long => (value.is_i64(), "a whole number"),
        Scalar::IntOrText => (is_int || value.is_string(), "a whole number or a string"),
        Scalar::Bytes => {
            // `base64` wraps its output, and Go reads that.
            let bytes = value
                .as_str()
                .and_then(|text| STANDARD.decode(text.replace(['\r', '\n'], "")).ok());
            return bytes.map(|bytes| STANDARD.encode(bytes).into()).ok_or("base64");
        }
        Scalar::Quantity if value.is_null() => return Ok("0".into()),
        Scalar::Quantity => {
            return Quantity::parse(&value)
                .map(|quantity| quantity.to_string().into())
                .ok_or("an amount such as 500m or 2Gi");
        }
    };
    if is_valid { Ok(value) } else { Err(expected) }
}

/// Reports the fields of a completed object that are missing, invalid, refused or without effect.
pub(crate) fn judge(of: &'static Type, path: &str, object: &Value, findings: &mut Findings) {
    for field in of.named_fields() {
        let value = &object[field.name];
        let path = || join(path, field.name);
        if value.is_null() || *value == "" {
            if field.is_required {
                findings.require(&path());
            }
            continue;
        }
        if !field.one_of.is_empty() && !field.one_of.contains(&value.text()) {
            findings.unsupported(&path(), value, &field.one_of);
            continue;
        }
        let values =
            if field.form == Form::List { value.items() } else { std::slice::from_ref(value) };
        let is_honoured = |value: &Value| {
            value.as_object().map_or_else(
                || field.honoured_values().contains(&plain(value).as_str()),
                |fields| fields.is_empty() && matches!(field.verdict, Verdict::Ignored(_)),
            )
        };
        match (field.verdict, field.object_type()) {
            (Verdict::Honoured, Some(inner)) if field.form == Form::Single => {
                judge(inner, &path(), value, findings)
            }
            (Verdict::Honoured, Some(inner)) => {
                let path = path();
                values.iter().enumerate().for_each(|(index, value)| {
                    judge(inner, &format!("{path}[{index}]"), value, findings)
                });
            }
            (Verdict::Honoured, None) => {}
            _ if values.iter().all(is_honoured) => {}
            (Verdict::Ignored(reason), _) => findings.ignore(&path(), reason),
            (Verdict::Refused(reason), _) => findings.refuse(&path(), reason),
        }
    }
}
