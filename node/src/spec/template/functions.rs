//! The functions of Go's templates that need nothing but their arguments, and Swarm's `join`.

use std::iter::Peekable;

use super::item::Item::{self, Bool, Map, Number, Text};
use super::{TemplateError, wrong};

const NAMES: &str = "and, or, not, eq, ne, lt, le, gt, ge, len, index, slice, join, print, printf, println, html, js, urlquery";
/// Of one value in `printf`.
const MAX_WIDTH: usize = 256;
/// Of all texts that are made on the way: a loop can double one in each turn.
pub(super) const MAX_BYTES: usize = 32 << 20;

pub(super) fn too_much_text() -> TemplateError {
    wrong(format!("the template works through more than {} MiB of text", MAX_BYTES >> 20))
}

pub(super) fn call<'a>(name: &str, args: &[Item<'a>]) -> Result<Item<'a>, TemplateError> {
    let unfit = || wrong(format!("{name} is called with arguments that it does not take"));
    let count = |len: usize| Number(i64::try_from(len).unwrap_or(i64::MAX));
    Ok(match (name, args) {
        ("index", [Map(map), Text(key)]) => {
            map.get(String::from_utf8_lossy(key).as_ref()).map_or(Text(Vec::new()), Item::of)
        }
        ("index", [Text(text), at @ Number(_)]) => {
            Number(i64::from(*position(at).and_then(|at| text.get(at)).ok_or_else(unfit)?))
        }
        ("index", _) => {
            return Err(wrong("index takes a map and a name: index .Service.Labels \"x\""));
        }
        ("slice", [Text(text), ends @ ..]) if ends.len() <= 2 => {
            let end =
                |n: usize, default| ends.get(n).map_or(Some(default), position).ok_or_else(unfit);
            let part = text.get(end(0, 0)?..end(1, text.len())?);
            Text(part.ok_or_else(|| wrong("slice reaches beyond its text"))?.to_vec())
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
                    return Err(wrong(format!(
                        "{name} compares two texts or two numbers; .Task.Slot is a text"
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
        ("join", [Text(between), parts @ ..]) => Text(joined(parts, between)?),
        ("print", _) => Text(printed(args)?),
        ("println", _) => Text([joined(args, b" ")?, vec![b'\n']].concat()),
        ("printf", [Text(format), args @ ..]) => Text(formatted(format, args)?),
        ("html", _) => Text(escaped(&printed(args)?, for_html)),
        ("js", _) => Text(escaped(&printed(args)?, for_script)),
        ("urlquery", _) => Text(escaped(&printed(args)?, for_query)),
        _ if NAMES.split(", ").any(|known| known == name) => return Err(unfit()),
        _ => {
            return Err(wrong(format!(
                "there is no function '{name}': known are {NAMES}, and in configs and secrets env, config, secret"
            )));
        }
    })
}

fn position(item: &Item) -> Option<usize> {
    if let Number(number) = item { usize::try_from(*number).ok() } else { None }
}

fn joined(parts: &[Item], between: &[u8]) -> Result<Vec<u8>, TemplateError> {
    if between.len().saturating_mul(parts.len()) > MAX_BYTES {
        return Err(too_much_text());
    }
    Ok(parts.iter().map(Item::shown).collect::<Result<Vec<_>, _>>()?.join(between))
}

/// With a space between two arguments of which neither is a text.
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

fn for_html(byte: u8) -> Option<String> {
    Some(match byte {
        b'"' | b'\'' => format!("&#{byte};"),
        b'&' => "&amp;".to_owned(),
        b'<' => "&lt;".to_owned(),
        b'>' => "&gt;".to_owned(),
        0 => char::REPLACEMENT_CHARACTER.to_string(),
        _ => return None,
    })
}

fn for_script(byte: u8) -> Option<String> {
    match byte {
        b'\\' | b'\'' | b'"' => Some(format!("\\{}", char::from(byte))),
        b'<' | b'>' | b'&' | b'=' | ..b' ' => Some(format!("\\u{byte:04X}")),
        _ => None,
    }
}

fn for_query(byte: u8) -> Option<String> {
    match byte {
        b' ' => Some("+".to_owned()),
        b'-' | b'_' | b'.' | b'~' => None,
        _ => (!byte.is_ascii_alphanumeric()).then(|| format!("%{byte:02X}")),
    }
}

fn for_quotes(byte: u8) -> Option<String> {
    match byte {
        b'\\' | b'"' => Some(format!("\\{}", char::from(byte))),
        7..=13 => Some(format!("\\{}", char::from(b"abtnvfr"[usize::from(byte - 7)]))),
        _ => byte.is_ascii_control().then(|| format!("\\x{byte:02x}")),
    }
}

/// `printf`: each verb may have the flags `-` and `0`, a width, and for texts the most characters: `%-8.3s`.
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
        let least = width(&mut bytes)?;
        let most = bytes.next_if_eq(&b'.').map(|_| width(&mut bytes)).transpose()?;
        let arg = args.next().ok_or_else(|| wrong("printf has fewer arguments than verbs"))?;
        let mut text = match (arg, most) {
            (Text(text), Some(most)) => {
                let end = characters(text).nth(most).unwrap_or(text.len());
                by_verb(bytes.next(), &Text(text[..end].to_vec()))?
            }
            (_, Some(_)) => {
                return Err(wrong("printf cuts only texts short; for a number write %03d"));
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
        let missing = least.saturating_sub(characters(&text).count());
        text.splice(at..at, std::iter::repeat_n(filler, missing));
        out.extend(text);
    }
    match args.next() {
        None => Ok(out),
        Some(_) => Err(wrong("printf has more arguments than verbs")),
    }
}

/// Where each character of UTF-8 begins.
fn characters(text: &[u8]) -> impl Iterator<Item = usize> {
    (0..text.len()).filter(|at| text[*at] & 0xc0 != 0x80)
}

fn width(bytes: &mut Peekable<impl Iterator<Item = u8>>) -> Result<usize, TemplateError> {
    let mut width = 0;
    while let Some(digit) = bytes.next_if(u8::is_ascii_digit) {
        width = width * 10 + usize::from(digit - b'0');
        if width > MAX_WIDTH {
            return Err(wrong(format!("printf takes widths up to {MAX_WIDTH}")));
        }
    }
    Ok(width)
}

fn by_verb(verb: Option<u8>, arg: &Item) -> Result<Vec<u8>, TemplateError> {
    match (verb, arg) {
        (Some(b's' | b'd' | b'v' | b't'), _) => arg.shown(),
        (Some(b'q'), Text(text)) => Ok([b"\"", &escaped(text, for_quotes)[..], b"\""].concat()),
        (Some(b'x'), Text(text)) => Ok(escaped(text, |byte| Some(format!("{byte:02x}")))),
        (Some(b'x'), Number(number @ 0..)) => Ok(format!("{number:x}").into_bytes()),
        (Some(b'o'), Number(number @ 0..)) => Ok(format!("{number:o}").into_bytes()),
        (Some(b'b'), Number(number @ 0..)) => Ok(format!("{number:b}").into_bytes()),
        (Some(b'c'), Number(number)) => {
            let letter = u32::try_from(*number).ok().and_then(char::from_u32);
            Ok(letter.unwrap_or(char::REPLACEMENT_CHARACTER).to_string().into_bytes())
        }
        (Some(b'X'), _) => Ok(by_verb(Some(b'x'), arg)?.to_ascii_uppercase()),
        _ => Err(wrong(
            "printf knows the verbs %s, %d, %v, %t, %x, %X, %o, %b, %c, %q of a text, and %%",
        )),
    }
}
