//! The pure built-in functions of Go templates, and Swarm's `join`.

use std::iter::Peekable;

use super::item::Item::{self, Bool, Map, Number, Text};
use super::{TemplateError, invalid};

const NAMES: &str = "and, or, not, eq, ne, lt, le, gt, ge, len, index, slice, join, print, printf, println, html, js, urlquery";
/// Maximum field width in `printf`.
const MAX_WIDTH: usize = 256;
/// Limit on the total size of intermediate strings. A loop can double a string in each iteration.
pub(super) const MAX_BYTES: usize = 32 << 20;

pub(super) fn too_much_text() -> TemplateError {
    invalid(format!("the template processes more than {} MiB of text", MAX_BYTES >> 20))
}

pub(super) fn call<'a>(name: &str, args: &[Item<'a>]) -> Result<Item<'a>, TemplateError> {
    let bad_args = || invalid(format!("{name} is called with invalid arguments"));
    let count = |len: usize| Number(i64::try_from(len).unwrap_or(i64::MAX));
    Ok(match (name, args) {
        ("index", [Map(map), Text(key)]) => {
            map.get(String::from_utf8_lossy(key).as_ref()).map_or(Text(Vec::new()), Item::of)
        }
        ("index", [Text(text), at @ Number(_)]) => {
            Number(i64::from(*position(at).and_then(|at| text.get(at)).ok_or_else(bad_args)?))
        }
        ("index", _) => {
            return Err(invalid("index takes a map and a name: index .Service.Labels \"x\""));
        }
        ("slice", [Text(text), ends @ ..]) if ends.len() <= 2 => {
            let end = |n: usize, default| {
                ends.get(n).map_or(Some(default), position).ok_or_else(bad_args)
            };
            let part = text.get(end(0, 0)?..end(1, text.len())?);
            Text(part.ok_or_else(|| invalid("slice index is out of range"))?.to_vec())
        }
        ("len", [Text(text)]) => count(text.len()),
        ("len", [Map(map)]) => count(map.len()),
        ("not", [one]) => Bool(!one.is_true()),
        ("eq", [first, rest @ ..]) if !rest.is_empty() => Bool(rest.contains(first)),
        ("ne", [a, b]) => Bool(a != b),
        ("lt" | "le" | "gt" | "ge", [a, b]) => {
            let order = match (a, b) {
                (Text(a), Text(b)) => a.cmp(b),
                (Number(a), Number(b)) => a.cmp(b),
                _ => {
                    return Err(invalid(format!(
                        "{name} compares two strings or two numbers; .Task.Slot is a string"
                    )));
                }
            };
            Bool(match name {
                "lt" => order.is_lt(),
                "le" => order.is_le(),
                "gt" => order.is_gt(),
                _ => order.is_ge(),
            })
        }
        ("join", [Text(separator), parts @ ..]) => Text(joined(parts, separator)?),
        ("print", _) => Text(printed(args)?),
        ("println", _) => Text([joined(args, b" ")?, vec![b'\n']].concat()),
        ("printf", [Text(format), args @ ..]) => Text(formatted(format, args)?),
        ("html", _) => Text(escaped(&printed(args)?, escape_html)),
        ("js", _) => Text(escaped(&printed(args)?, escape_js)),
        ("urlquery", _) => Text(escape_query(&printed(args)?).into_bytes()),
        _ if NAMES.split(", ").any(|known| known == name) => return Err(bad_args()),
        _ => {
            return Err(invalid(format!(
                "there is no function '{name}': the available functions are {NAMES}, and in configs and secrets env, config, secret"
            )));
        }
    })
}

fn position(item: &Item) -> Option<usize> {
    if let Number(number) = item { usize::try_from(*number).ok() } else { None }
}

fn joined(parts: &[Item], separator: &[u8]) -> Result<Vec<u8>, TemplateError> {
    if separator.len().saturating_mul(parts.len()) > MAX_BYTES {
        return Err(too_much_text());
    }
    Ok(parts.iter().map(Item::render).collect::<Result<Vec<_>, _>>()?.join(separator))
}

/// Implements `print`, which puts a space between two arguments if neither is a string.
fn printed(args: &[Item]) -> Result<Vec<u8>, TemplateError> {
    let spaced = |a: &Item, b: &Item| !matches!(a, Text(_)) && !matches!(b, Text(_));
    let runs = args.chunk_by(spaced).map(|run| joined(run, b" "));
    Ok(runs.collect::<Result<Vec<_>, _>>()?.concat())
}

fn escaped(text: &[u8], escape: fn(u8) -> Option<String>) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    for byte in text {
        match escape(*byte) {
            Some(written) => out.extend(written.bytes()),
            None => out.push(*byte),
        }
    }
    out
}

fn escape_html(byte: u8) -> Option<String> {
    Some(match byte {
        b'"' | b'\'' => format!("&#{byte};"),
        b'&' => "&amp;".to_owned(),
        b'<' => "&lt;".to_owned(),
        b'>' => "&gt;".to_owned(),
        0 => char::REPLACEMENT_CHARACTER.to_string(),
        _ => return None,
    })
}

fn escape_js(byte: u8) -> Option<String> {
    match byte {
        b'\\' | b'\'' | b'"' => Some(format!("\\{}", char::from(byte))),
        b'<' | b'>' | b'&' | b'=' | ..b' ' => Some(format!("\\u{byte:04X}")),
        _ => None,
    }
}

fn escape_query(text: &[u8]) -> String {
    percent_encoding::percent_encode(text, &crate::percent::COMPONENT)
        .to_string()
        .replace("%20", "+")
}

fn escape_quoted(byte: u8) -> Option<String> {
    match byte {
        b'\\' | b'"' => Some(format!("\\{}", char::from(byte))),
        7..=13 => Some(format!("\\{}", char::from(b"abtnvfr"[usize::from(byte - 7)]))),
        _ => byte.is_ascii_control().then(|| format!("\\x{byte:02x}")),
    }
}

/// Implements `printf`. A verb may have the flags `-` and `0`, a width and, for strings, a precision: `%-8.3s`.
fn formatted(format: &[u8], args: &[Item]) -> Result<Vec<u8>, TemplateError> {
    let mut out = Vec::new();
    let mut args = args.iter();
    let mut bytes = format.iter().copied().peekable();
    while let Some(byte) = bytes.next() {
        if byte != b'%' || bytes.next_if_eq(&b'%').is_some() {
            out.push(byte);
            continue;
        }
        let flags =
            Vec::from_iter(std::iter::from_fn(|| bytes.next_if(|flag| b"-0".contains(flag))));
        let min_width = width(&mut bytes)?;
        let precision = bytes.next_if_eq(&b'.').map(|_| width(&mut bytes)).transpose()?;
        let arg = args.next().ok_or_else(|| invalid("printf has fewer arguments than verbs"))?;
        let mut text = match (arg, precision) {
            (Text(text), Some(precision)) => {
                let end = characters(text).nth(precision).unwrap_or(text.len());
                by_verb(bytes.next(), &Text(text[..end].to_vec()))?
            }
            (_, Some(_)) => {
                return Err(invalid(
                    "printf supports a precision only for strings; for a number write %03d",
                ));
            }
            (_, None) => by_verb(bytes.next(), arg)?,
        };
        let (at, filler) = if flags.contains(&b'-') {
            (text.len(), b' ')
        } else if flags.contains(&b'0') {
            (usize::from(matches!(arg, Number(..0))), b'0')
        } else {
            (0, b' ')
        };
        let missing = min_width.saturating_sub(characters(&text).count());
        text.splice(at..at, std::iter::repeat_n(filler, missing));
        out.extend(text);
    }
    match args.next() {
        None => Ok(out),
        Some(_) => Err(invalid("printf has more arguments than verbs")),
    }
}

/// Returns the byte offset of each UTF-8 character.
fn characters(text: &[u8]) -> impl Iterator<Item = usize> {
    (0..text.len()).filter(|at| text[*at] & 0xc0 != 0x80)
}

fn width(bytes: &mut Peekable<impl Iterator<Item = u8>>) -> Result<usize, TemplateError> {
    let mut width = 0;
    while let Some(digit) = bytes.next_if(u8::is_ascii_digit) {
        width = width * 10 + usize::from(digit - b'0');
        if width > MAX_WIDTH {
            return Err(invalid(format!("printf takes widths up to {MAX_WIDTH}")));
        }
    }
    Ok(width)
}

fn by_verb(verb: Option<u8>, arg: &Item) -> Result<Vec<u8>, TemplateError> {
    match (verb, arg) {
        (Some(b's' | b'd' | b'v' | b't'), _) => arg.render(),
        (Some(b'q'), Text(text)) => Ok([b"\"", &escaped(text, escape_quoted)[..], b"\""].concat()),
        (Some(b'x'), Text(text)) => Ok(hex::encode(text).into_bytes()),
        (Some(b'x'), Number(number @ 0..)) => Ok(format!("{number:x}").into_bytes()),
        (Some(b'o'), Number(number @ 0..)) => Ok(format!("{number:o}").into_bytes()),
        (Some(b'b'), Number(number @ 0..)) => Ok(format!("{number:b}").into_bytes()),
        (Some(b'c'), Number(number)) => {
            let letter = u32::try_from(*number).ok().and_then(char::from_u32);
            Ok(letter.unwrap_or(char::REPLACEMENT_CHARACTER).to_string().into_bytes())
        }
        (Some(b'X'), _) => Ok(by_verb(Some(b'x'), arg)?.to_ascii_uppercase()),
        _ => Err(invalid(
            "printf supports the verbs %s, %d, %v, %t, %x, %X, %o, %b, %c, %q for a string, and %%",
        )),
    }
}
