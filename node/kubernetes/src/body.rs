//! Decodes request bodies: JSON, and the protobuf that kubectl and helm send for some kinds without a fallback.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value};

use crate::failure::ApiFailure;
use crate::json::Json;
use crate::resources::Resource;
use crate::schema::{self, Field, Form, Scalar, Shape, Type};

/// Kubernetes' own limit.
pub const MAX_BYTES: usize = 3 * 1024 * 1024;
/// Bounds the memory for a body of many small values.
pub const MAX_VALUES: usize = 200_000;
const MAGIC: &[u8] = b"k8s\0";

/// An empty body is null.
///
/// # Errors
/// The body is too large or malformed.
pub fn decode(content_type: &str, bytes: &[u8]) -> Result<Value, ApiFailure> {
    let too_large = || {
        ApiFailure::new(
            413,
            format!("a request has at most {MAX_BYTES} bytes and {MAX_VALUES} values"),
        )
    };
    if bytes.len() > MAX_BYTES {
        return Err(too_large());
    }
    if content_type.starts_with("application/vnd.kubernetes.protobuf") {
        let mut decoder = Decoder { budget: MAX_VALUES };
        return decoder.envelope(bytes).ok_or_else(|| match decoder.budget {
            0 => too_large(),
            _ => ApiFailure::bad_request("the request body is not a valid protobuf object"),
        });
    }
    let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(bytes);
    if bytes.is_empty() {
        return Ok(Value::Null);
    }
    if count_values(bytes) > MAX_VALUES {
        return Err(too_large());
    }
    serde_json::from_slice(bytes).map_err(|error| match content_type.contains("yaml") {
        true => ApiFailure::new(415, "YAML is not supported: send JSON, as kubectl and helm do"),
        false => ApiFailure::bad_request(format!("the request body is not valid JSON: {error}")),
    })
}

/// Counts the values of a JSON text without parsing it, which takes hundreds of bytes for each.
pub fn count_values(json: &[u8]) -> usize {
    let mut count = 0;
    let mut is_quoted = false;
    let mut bytes = json.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => drop(bytes.next()),
            b'"' => is_quoted = !is_quoted,
            b',' | b'[' | b'{' if !is_quoted => count += 1,
            _ => {}
        }
    }
    count
}

#[derive(Clone, Copy)]
enum Wire<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

impl<'a> Wire<'a> {
    fn bytes(self) -> Option<&'a [u8]> {
        let Self::Bytes(bytes) = self else { return None };
        Some(bytes)
    }

    fn text(self) -> Option<&'a str> {
        std::str::from_utf8(self.bytes()?).ok()
    }

    /// A negative number is sent as its 64 bits.
    fn number(self) -> Option<i64> {
        let Self::Number(number) = self else { return None };
        Some(number.cast_signed())
    }
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let length = bytes.iter().take(10).position(|byte| byte & 0x80 == 0)? + 1;
    let digits = bytes.split_off(..length)?;
    Some(digits.iter().rev().fold(0, |number, byte| number << 7 | u64::from(byte & 0x7f)))
}

/// Recursion follows the schema, whose types do not contain themselves.
struct Decoder {
    budget: usize,
}

impl Decoder {
    fn fields<'a>(&mut self, mut bytes: &'a [u8]) -> Option<Vec<(u64, Wire<'a>)>> {
        let mut fields = Vec::new();
        while !bytes.is_empty() {
            self.budget = self.budget.checked_sub(1)?;
            let tag = varint(&mut bytes)?;
            let length = match tag & 7 {
                0 => None,
                1 => Some(8),
                2 => Some(usize::try_from(varint(&mut bytes)?).ok()?),
                5 => Some(4),
                _ => return None,
            };
            let value = match length {
                Some(length) => Wire::Bytes(bytes.split_off(..length)?),
                None => Wire::Number(varint(&mut bytes)?),
            };
            fields.push((tag >> 3, value));
        }
        Some(fields)
    }

    /// The first three fields of a message.
    fn parts<'a>(&mut self, bytes: &'a [u8]) -> Option<[Option<Wire<'a>>; 3]> {
        let fields = self.fields(bytes)?;
        Some([1, 2, 3].map(|wanted| {
            fields.iter().rfind(|(number, _)| *number == wanted).map(|(_, value)| *value)
        }))
    }

    fn envelope(&mut self, bytes: &[u8]) -> Option<Value> {
        let [names, raw, _] = self.parts(bytes.strip_prefix(MAGIC)?)?;
        let [version, kind, _] = self.parts(names?.bytes()?)?;
        let version = version.and_then(Wire::text).unwrap_or_default();
        let kind = kind?.text()?;
        let name = Resource::find(version, kind).map_or(kind, |resource| resource.type_name());
        // Of a kind that is refused, only the name is needed.
        let of = schema::find(name).or(schema::find("SelfSubjectReview"))?;
        let mut object = self.message(of, raw.map_or(Some(&[][..]), Wire::bytes)?)?;
        object
            .extend([("apiVersion".to_owned(), version.into()), ("kind".to_owned(), kind.into())]);
        Some(object.into())
    }

    fn message(&mut self, of: &Type, bytes: &[u8]) -> Option<Map<String, Value>> {
        let mut object = Map::new();
        for (number, wire) in self.fields(bytes)? {
            let Some(field) = of.fields.iter().find(|field| field.number == number) else {
                // It is reported like an unknown field in JSON, unless it is a zero that the client's version always sends.
                if !matches!(wire, Wire::Number(0) | Wire::Bytes([])) {
                    object.insert(format!("protobuf field {number}"), true.into());
                }
                continue;
            };
            match field.form {
                _ if field.shape == Shape::Server => {}
                Form::Single if field.is_embedded() => {
                    object.extend(self.message(field.object_type()?, wire.bytes()?)?)
                }
                Form::Single => {
                    drop(object.insert(field.name.to_owned(), self.value(field, wire)?))
                }
                Form::List => {
                    let list = object.entry(field.name).or_insert(Value::Array(Vec::new()));
                    list.as_array_mut()?.push(self.value(field, wire)?);
                }
                Form::Map => {
                    let [key, value, _] = self.parts(wire.bytes()?)?;
                    let value = self.value(field, value.unwrap_or(Wire::Bytes(&[])))?;
                    object
                        .entry(field.name)
                        .or_insert(Value::Null)
                        .object_at(&[])
                        .insert(key?.text()?.to_owned(), value);
                }
            }
        }
        Some(object)
    }

    fn value(&mut self, field: &Field, wire: Wire) -> Option<Value> {
        Some(match field.shape {
            Shape::Object(_) => self.message(field.object_type()?, wire.bytes()?)?.into(),
            Shape::Any | Shape::Server => Map::new().into(),
            Shape::Scalar(Scalar::Text) => wire.text()?.into(),
            Shape::Scalar(Scalar::Bytes) => STANDARD.encode(wire.bytes()?).into(),
            Shape::Scalar(Scalar::Bool) => (wire.number()? != 0).into(),
            Shape::Scalar(Scalar::Int | Scalar::Long) => wire.number()?.into(),
            Shape::Scalar(Scalar::Quantity) => {
                self.parts(wire.bytes()?)?[0].and_then(Wire::text).into()
            }
            Shape::Scalar(Scalar::IntOrText) => match self.parts(wire.bytes()?)? {
                [Some(Wire::Number(1)), _, text] => text.and_then(Wire::text).into(),
                [_, number, _] => number.and_then(Wire::number).unwrap_or(0).into(),
            },
        })
    }
}
