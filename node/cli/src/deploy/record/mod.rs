//! Reads and changes the [record](StackRecord) of a stack.
//!
//! A change writes only the configs of the parts that differ, and names the versions that it has read.

mod previous;
mod stored;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::{Value, json};
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::schema::STACK_LABEL;
use shoal_model::stack_record::{CONFIG_SUFFIX, Ownership, StackRecord};
use shoal_secrets::credentials;

use crate::client::docker::{self, Asset};
use crate::client::{Client, ClientError, Filters, Refusal};
use crate::escape;
use crate::exit::{Failure, Outcome};

const MAX_NAME_LENGTH: usize = 64;
const MAX_RETRIES: usize = 3;

const VOLUMES: &str = "volumes";
/// The fields of a [`StackRecord`], in the order in which they are written.
const PARTS: [&str; 5] = ["origins", "files", "directories", "adoption", VOLUMES];

#[derive(Default, Deserialize)]
#[serde(default)]
struct Content {
    #[serde(rename = "Data")]
    base64: String,
}

/// A name that no other stack shares. A long name is cut off, and those of previews may differ only at their ends.
fn unique_name(stack: &str, suffix: &str) -> String {
    let room = (MAX_NAME_LENGTH - 1 - suffix.len()).min(50);
    if stack.len() < room {
        return format!("{stack}_{suffix}");
    }
    let hash = credentials::hash(stack.as_bytes()).0;
    format!("{stack:.start$}-{hash:.8}_{suffix}", start = room - 9)
}

fn config_name(stack: &str, part: &str) -> String {
    unique_name(stack, &format!("{part}-{CONFIG_SUFFIX}"))
}

/// The names of the configs that may have parts of the record.
pub(super) fn list_names(stack: &str) -> Vec<String> {
    let old = PARTS.into_iter().filter_map(|part| stored::config_name(stack, part));
    PARTS.into_iter().map(|part| config_name(stack, part)).chain(old).collect()
}

async fn list_configs(client: &Client, stack: &str) -> Result<Vec<Asset>, ClientError> {
    client.assets(AssetKind::Config, Some(&Filters::by("names", list_names(stack)))).await
}

/// The record is empty for a user who may not deploy the stack, because the node hides the content of its configs.
pub(super) async fn read(client: &Client, stack: &str) -> Result<StackRecord, Failure> {
    parse(stack, &list_configs(client, stack).await?)
}

/// The name of the config that has the stack's [`StackRecord::volumes`].
pub(super) async fn locate_volumes(client: &Client, stack: &str) -> Result<String, Failure> {
    let configs = list_configs(client, stack).await?;
    let last = select(stack, VOLUMES, &configs).pop();
    Ok(last.map_or_else(|| config_name(stack, VOLUMES), |config| config.name().to_owned()))
}

/// Finds the stack's record among `configs`.
fn parse(stack: &str, configs: &[Asset]) -> Result<StackRecord, Failure> {
    parse_parts(stack, &PARTS, configs)
}

/// Succeeds even if the other parts are damaged.
pub(super) fn parse_volumes(stack: &str, configs: &[Asset]) -> Result<Option<Ownership>, Failure> {
    Ok(parse_parts(stack, &[VOLUMES], configs)?.volumes)
}

/// An unreadable part must not pass for an absent one, because it may protect data.
fn parse_parts(stack: &str, parts: &[&str], configs: &[Asset]) -> Result<StackRecord, Failure> {
    let mut record = json!({});
    for &part in parts {
        let Some(config) = select(stack, part, configs).pop() else { continue };
        let value = read_part(config, part).map_err(|error| {
            let name = config.name();
            Failure::failed(escape::line(&format!(
                "cannot read the state of stack {stack} in the config {name}: {error}. If a later version of shoal has written it, use that. Otherwise run `shoal config rm {name}`, which forgets the recorded {part}"
            )))
        })?;
        if !value.is_null() {
            record[part] = value;
        }
    }
    serde_json::from_value(record).map_err(|error| Failure::failed(error.to_string()))
}

/// The configs that have a part, of which the last one counts. There are several if nodes have created it at the same time, or
/// if an earlier release has stored it.
fn select<'a>(stack: &str, part: &str, configs: &'a [Asset]) -> Vec<&'a Asset> {
    let mut selected = Vec::new();
    for name in std::iter::once(config_name(stack, part)).chain(stored::config_name(stack, part)) {
        selected.extend(configs.iter().filter(|config| config.name() == name));
    }
    selected
}

/// The content of a part's config is a record without the other parts. Returns null if it is hidden.
fn read_part(config: &Asset, part: &str) -> serde_json::Result<Value> {
    let Content { base64 } = docker::parse(&config.spec);
    let record = match stored::read_label(config, part) {
        Some(record) => record?,
        None if base64.is_empty() => return Ok(Value::Null),
        None => serde_json::from_slice(&STANDARD.decode(base64).unwrap_or_default())?,
    };
    StackRecord::deserialize(&record)?;
    let mut parts: serde_json::Map<String, Value> = serde_json::from_value(record)?;
    Ok(parts.remove(part).unwrap_or_default())
}

/// Applies `change` to the stored record, and again if another command has come first. The config of an empty part is removed.
pub(super) async fn update(
    client: &Client,
    stack: &str,
    change: impl Fn(&mut StackRecord),
) -> Outcome {
    let mut retries = MAX_RETRIES;
    loop {
        let configs = list_configs(client, stack).await?;
        let mut record = parse(stack, &configs)?;
        let before = json!(record);
        change(&mut record);
        let after = json!(record);
        let stored = async {
            for part in PARTS.into_iter().filter(|part| before[*part] != after[*part]) {
                store(client, stack, part, &after[part], &configs).await?;
            }
            Ok::<_, ClientError>(())
        };
        match Box::pin(stored).await {
            Err(ClientError::Refused {
                reason: Refusal::OutOfSequence | Refusal::Conflict | Refusal::NotFound,
                ..
            }) if retries > 0 => retries -= 1,
            result => return Ok(result?),
        }
    }
}

/// The configs that override the first one are removed last, so the part has its old or its new value after an interruption.
async fn store(
    client: &Client,
    stack: &str,
    part: &str,
    value: &Value,
    configs: &[Asset],
) -> Result<(), ClientError> {
    let mut unused = select(stack, part, configs);
    if !value.is_null() {
        if previous::store_label(client, stack, part, value, &unused).await? {
            return Ok(());
        }
        let name = config_name(stack, part);
        let has_config = unused.first().is_some_and(|config| config.name() == name);
        let existing = has_config.then(|| unused.remove(0));
        write(client, stack, &name, existing, &json!({part: value})).await?;
    }
    for config in unused {
        client.delete(&format!("/configs/{}", config.id)).await?;
    }
    Ok(())
}

async fn write(
    client: &Client,
    stack: &str,
    name: &str,
    existing: Option<&Asset>,
    content: &Value,
) -> Result<(), ClientError> {
    let data = STANDARD.encode(content.to_string());
    let (path, body) = match existing {
        Some(Asset { id, version, .. }) => (
            format!("/shoal/v1/configs/{id}/data?version={}", version.index),
            json!({"Data": data}),
        ),
        None => {
            let labels = json!({STACK_LABEL: stack});
            ("/configs/create".to_owned(), json!({"Name": name, "Labels": labels, "Data": data}))
        }
    };
    client.post(&path, &body).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(part: &str, content: &str) -> Asset {
        let spec = json!({"Name": config_name("shop", part), "Data": STANDARD.encode(content)});
        docker::parse(&json!({"Spec": spec}))
    }

    #[test]
    fn every_part_is_read_from_its_own_config() {
        let record = StackRecord {
            origins: vec!["a".to_owned()],
            files: Some(Default::default()),
            directories: serde_json::from_value(json!({"./a": {"volume": "a"}})).unwrap(),
            adoption: Some(Default::default()),
            volumes: Some(Ownership::default()),
        };
        let whole = json!(record);
        let configs = PARTS.map(|part| config(part, &json!({part: whole[part]}).to_string()));
        assert_eq!(parse("shop", &configs).unwrap(), record);
        assert_eq!(parse("blog", &configs).unwrap(), StackRecord::default());
    }

    #[test]
    fn a_damaged_part_is_an_error_and_a_hidden_one_is_empty() {
        for content in ["{", "[]", r#"{"volumes": 1}"#] {
            let failure = parse("shop", &[config(VOLUMES, content)]).unwrap_err();
            let remedy = "shoal config rm shop_volumes-shoal-state";
            assert!(failure.message.contains(remedy), "{failure}");
        }
        assert_eq!(parse("shop", &[config(VOLUMES, "")]).unwrap(), StackRecord::default());
        assert_eq!(parse_volumes("shop", &[config("origins", "{")]).unwrap(), None);
    }

    #[test]
    fn long_names_that_differ_only_at_their_ends_have_their_own_records() {
        let [one, other] = [1, 2].map(|end| config_name(&format!("{end:0>60}"), "directories"));
        assert!(one != other && one.len() <= MAX_NAME_LENGTH, "{one}");
    }
}
