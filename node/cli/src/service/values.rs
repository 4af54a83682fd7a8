//! Parsers for command-line values, in the docker CLI's syntax: `1m30s`, `64m`, `0.5`, `type=bind,source=/a,target=/b`.
//!
//! All results are in the API's units: nanoseconds, bytes, billionths of a core.

use serde_json::{Value, json};
use shoal_model::units::{parse_nanos, parse_size, scale_decimal};

pub(crate) fn duration(text: &str) -> Result<i64, String> {
    parse_nanos(text)
}

/// Parses a Go duration that limits how long a command waits.
pub(crate) fn timeout(text: &str) -> Result<std::time::Duration, String> {
    duration(text).map(|nanos| std::time::Duration::from_nanos(nanos.unsigned_abs()))
}

/// Parses a size (`64m`, `1.5g`, `512MiB`, `1000`) into bytes. Units are powers of 1024, as in Docker.
pub(crate) fn bytes(text: &str) -> Result<i64, String> {
    parse_size(text)
        .ok_or_else(|| format!("'{text}' is not an amount of memory: write it like 64m or 1.5g"))
}

/// Parses a decimal number of cores into nano-CPUs.
pub(crate) fn cpus(text: &str) -> Result<i64, String> {
    scale_decimal(text.trim(), 1_000_000_000)
        .ok_or_else(|| format!("'{text}' is not a number of cores: write it like 0.5 or 2"))
}

/// Parses a ratio from 0 to 1. It stays an `f64`, so that 0.4 is sent as 0.4.
pub(crate) fn ratio(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(ratio) if (0.0..=1.0).contains(&ratio) => Ok(ratio),
        _ => Err(format!("'{text}' is not a ratio: write a number from 0 to 1")),
    }
}

/// `KEY=VALUE`; a key alone has an empty value.
pub(crate) fn label(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    if key.is_empty() {
        Err(format!("'{text}' has no name"))
    } else {
        Ok((key.to_owned(), value.to_owned()))
    }
}

/// Parses `KEY=VALUE`, or `KEY`, which takes its value from this process's environment if it is set.
pub(crate) fn env(text: &str) -> Result<String, String> {
    if text.is_empty() || text.starts_with('=') {
        return Err(format!("invalid environment variable: '{text}'"));
    }
    if text.contains('=') {
        return Ok(text.to_owned());
    }
    Ok(std::env::var(text).map_or_else(|_| text.to_owned(), |value| format!("{text}={value}")))
}

/// Splits at commas, except inside double quotes.
pub(super) fn fields(text: &str) -> Vec<String> {
    let (mut out, mut field, mut quoted) = (Vec::new(), String::new(), false);
    for c in text.chars() {
        match c {
            '"' => quoted = !quoted,
            ',' if !quoted => out.push(std::mem::take(&mut field)),
            _ => field.push(c),
        }
    }
    out.push(field);
    out
}

/// `--mount type=bind|volume|tmpfs,source=…,target=…[,readonly][,…]`
pub(crate) fn mount(text: &str) -> Result<Value, String> {
    let mut out = json!({"Type": "volume"});
    for field in fields(text) {
        let (key, value) = field.split_once('=').unwrap_or((&field, ""));
        let flag = || match value {
            "" | "true" | "1" => Ok(true),
            "false" | "0" => Ok(false),
            _ => Err(format!("invalid value for {key}: {value}")),
        };
        if !field.contains('=') && !matches!(key, "readonly" | "ro" | "volume-nocopy") {
            return Err(format!("invalid field '{field}' must be a key=value pair"));
        }
        match key {
            "type" if matches!(value, "bind" | "volume" | "tmpfs") => out["Type"] = json!(value),
            "source" | "src" => out["Source"] = json!(value),
            "target" | "dst" | "destination" => out["Target"] = json!(value),
            "readonly" | "ro" => out["ReadOnly"] = json!(flag()?),
            "bind-propagation" => out["BindOptions"]["Propagation"] = json!(value),
            "volume-nocopy" => out["VolumeOptions"]["NoCopy"] = json!(flag()?),
            "volume-subpath" => out["VolumeOptions"]["Subpath"] = json!(value),
            "volume-label" => {
                let (name, value) = label(value)?;
                out["VolumeOptions"]["Labels"][name] = json!(value);
            }
            "volume-driver" => {
                out["VolumeOptions"]["DriverConfig"]["Name"] = json!(value);
            }
            "volume-opt" => {
                let (name, value) = label(value)?;
                out["VolumeOptions"]["DriverConfig"]["Options"][name] = json!(value);
            }
            "tmpfs-size" => out["TmpfsOptions"]["SizeBytes"] = json!(bytes(value)?),
            "tmpfs-mode" => {
                let mode = u32::from_str_radix(value, 8)
                    .map_err(|_| format!("invalid value for tmpfs-mode: {value}"))?;
                out["TmpfsOptions"]["Mode"] = json!(mode);
            }
            _ => return Err(format!("unexpected key or value '{field}' in '{text}'")),
        }
    }
    if let Some(Value::Object(options)) = out.get_mut("VolumeOptions") {
        // The docker CLI sends this whenever any volume option is set.
        options.entry("DriverConfig").or_insert_with(|| json!({}));
    }
    if let Some(fields) = out.as_object_mut() {
        fields.retain(|key, value| key != "ReadOnly" || *value == true);
    }
    if out["Target"].is_null() { Err("target is required".to_owned()) } else { Ok(out) }
}

/// A secret or config to mount: its name, and the target file in the API's format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AssetMount {
    pub(crate) source: String,
    pub(crate) file: Value,
}

/// Parses `--secret` and `--config`: `NAME`, or `source=NAME[,target=FILE][,uid=0][,gid=0][,mode=0444]`. The target
/// defaults to the source name. Relative targets are in /run/secrets for secrets, and in / for configs.
pub(crate) fn asset_mount(text: &str) -> Result<AssetMount, String> {
    let (mut source, mut target) = (String::new(), String::new());
    let (mut uid, mut gid, mut mode) = ("0".to_owned(), "0".to_owned(), 0o444_u32);
    if !text.contains('=') && !text.contains(',') {
        text.clone_into(&mut source);
    } else {
        for field in fields(text) {
            let (key, value) = field
                .split_once('=')
                .ok_or_else(|| format!("invalid field '{field}' must be a key=value pair"))?;
            let id = || match value.parse::<u32>() {
                Ok(_) => Ok(value.to_owned()),
                Err(_) => Err(format!("invalid value for {key}: {value}")),
            };
            match key {
                "source" | "src" => value.clone_into(&mut source),
                "target" => value.clone_into(&mut target),
                "uid" => uid = id()?,
                "gid" => gid = id()?,
                "mode" => {
                    let digits = value.strip_prefix("0o").unwrap_or(value);
                    mode = u32::from_str_radix(digits, 8).map_err(|_| {
                        format!("invalid mode '{value}': write it in octal, such as 0440")
                    })?;
                }
                _ => return Err(format!("invalid field '{field}' in '{text}'")),
            }
        }
    }
    if source.is_empty() {
        return Err("source is required".to_owned());
    }
    if target.is_empty() {
        target.clone_from(&source);
    }
    Ok(AssetMount { source, file: json!({ "Name": target, "UID": uid, "GID": gid, "Mode": mode }) })
}

/// A network attachment and the service's aliases on that network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NetworkAttachment {
    pub(crate) name: String,
    pub(crate) aliases: Vec<String>,
}

/// `--network`: `NAME`, or `name=NAME[,alias=OTHER-NAME]...`
pub(crate) fn network_attachment(text: &str) -> Result<NetworkAttachment, String> {
    let mut out = NetworkAttachment { name: String::new(), aliases: Vec::new() };
    if !text.contains('=') {
        text.clone_into(&mut out.name);
    } else {
        for field in fields(text) {
            match field.split_once('=') {
                Some(("name", name)) => name.clone_into(&mut out.name),
                Some(("alias", alias)) => out.aliases.push(alias.to_owned()),
                _ => return Err(format!("invalid field '{field}' in '{text}'")),
            }
        }
    }
    if out.name.is_empty() { Err(format!("'{text}' has no network name")) } else { Ok(out) }
}

/// Splits the value of `--args` or `--entrypoint` into words, like a shell. `shell_words` would drop everything
/// from a word that begins with `#`.
pub(crate) fn split_words(text: &str) -> Result<Vec<String>, String> {
    let (mut out, mut word, mut quote) = (Vec::new(), None::<String>, None::<char>);
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        match (quote, c) {
            (Some(q), c) if c == q => quote = None,
            (Some('\''), c) => word.get_or_insert_default().push(c),
            (_, '\\') => {
                let next = chars.next().ok_or("trailing backslash")?;
                word.get_or_insert_default().push(next);
            }
            (None, '"' | '\'') => {
                quote = Some(c);
                word.get_or_insert_default();
            }
            (None, c) if c.is_whitespace() => out.extend(word.take()),
            (_, c) => word.get_or_insert_default().push(c),
        }
    }
    if quote.is_some() {
        return Err(format!("unterminated quote in: {text}"));
    }
    out.extend(word);
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_and_cores() {
        for (text, count) in [
            ("5", 5),
            ("64m", 64 << 20),
            ("1.5g", 3 << 29),
            ("512MiB", 512 << 20),
            ("1kb", 1024),
            ("0", 0),
        ] {
            assert_eq!(bytes(text), Ok(count), "{text}");
        }
        assert_eq!(cpus("0.25"), Ok(250_000_000));
        assert_eq!(cpus("0.000000001"), Ok(1));
        for bad in ["", "m", "1q", "-1", "1.2.3", "99999999999999p"] {
            assert!(bytes(bad).is_err(), "{bad}");
            assert!(cpus(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn mounts_use_docker_syntax() {
        assert_eq!(
            mount("src=v,dst=/x,ro,volume-nocopy,volume-label=a=b,volume-driver=d,volume-opt=o=p"),
            Ok(json!({
                "Type": "volume", "Source": "v", "Target": "/x", "ReadOnly": true,
                "VolumeOptions": {
                    "NoCopy": true, "Labels": {"a": "b"},
                    "DriverConfig": {"Name": "d", "Options": {"o": "p"}},
                },
            }))
        );
        assert_eq!(
            mount("type=tmpfs,target=/t,tmpfs-size=1m,tmpfs-mode=1777"),
            Ok(
                json!({"Type": "tmpfs", "Target": "/t", "TmpfsOptions": {"SizeBytes": 1 << 20, "Mode": 0o1777}})
            )
        );
        assert_eq!(mount("type=bind,source=\"/a,b\",target=/b").unwrap()["Source"], "/a,b");
        for bad in ["", "/a:/b", "type=bind,source=/a", "type=x,target=/a", "target=/a,what=1"] {
            assert!(mount(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn words_are_split_like_a_shell() {
        let split = |text| split_words(text).unwrap();
        assert_eq!(split("sh -c 'echo hi' \"a b\"c\\ d"), ["sh", "-c", "echo hi", "a bc d"]);
        assert_eq!(split("  "), Vec::<String>::new());
        assert_eq!(split("''"), [""]);
        assert!(split_words("'x").is_err());
        assert!(split_words("x\\").is_err());
    }

    #[test]
    fn secrets_and_configs_become_files() {
        let of = |name: &str, uid: &str, mode: u32| json!({"Name": name, "UID": uid, "GID": "0", "Mode": mode});
        let named = |name: &str, file| Ok(AssetMount { source: name.to_owned(), file });
        assert_eq!(asset_mount("key"), named("key", of("key", "0", 0o444)));
        assert_eq!(
            asset_mount("source=key,target=/etc/k,uid=7,mode=0400"),
            named("key", of("/etc/k", "7", 0o400))
        );
        for bad in ["", "target=x", "source=a,uid=b", "source=a,mode=9", "source=a,x=y", "a,b"] {
            assert!(asset_mount(bad).is_err(), "{bad}");
        }
    }
}
