//! Reads and changes the [record](StackRecord) of a stack.
//!
//! A change stores only the parts that differ, and names the version that it has read. It therefore keeps the parts that another
//! command has changed meanwhile, and those that only a later release knows.

mod previous;
mod stored;

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::schema::STACK_LABEL;
use shoal_model::stack_record::{CONFIG_SUFFIX, StackRecord};
use shoal_secrets::credentials;

use super::attempts;
use crate::client::docker::{self, Asset};
use crate::client::{Client, ClientError, Filters, Refusal};
use crate::escape;
use crate::exit::{Failure, Outcome};
use crate::output::note;

const MAX_NAME_LENGTH: usize = 64;
const MAX_RETRIES: usize = 3;

/// Some fields of a [`StackRecord`]. In a change, null removes a field.
type Parts = Map<String, Value>;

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

/// The names of the configs that may have parts of the record.
pub(super) fn list_names(stack: &str) -> Vec<String> {
    let mut names = vec![unique_name(stack, CONFIG_SUFFIX)];
    names.extend(stored::list_names(stack).map(|(_, name)| name));
    names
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
    let old = stored::locate_volumes(stack, &list_configs(client, stack).await?);
    Ok(old.unwrap_or_else(|| unique_name(stack, CONFIG_SUFFIX)))
}

/// Finds the stack's record among `configs`.
pub(super) fn parse(stack: &str, configs: &[Asset]) -> Result<StackRecord, Failure> {
    let mut parts = read_parts(stack, configs)?;
    parts.extend(stored::read_parts(stack, configs)?);
    serde_json::from_value(parts.into()).map_err(|error| Failure::failed(error.to_string()))
}

/// There are several if nodes have created the record at the same time.
fn select<'a>(stack: &str, configs: &'a [Asset]) -> Vec<&'a Asset> {
    let name = unique_name(stack, CONFIG_SUFFIX);
    configs.iter().filter(|config| config.name() == name).collect()
}

fn read_parts(stack: &str, configs: &[Asset]) -> Result<Parts, Failure> {
    let mut parts = Parts::new();
    for config in select(stack, configs) {
        let Content { base64 } = docker::parse(&config.spec);
        if !base64.is_empty() {
            let content = STANDARD.decode(base64).unwrap_or_default();
            parts.extend(check_parts(config, serde_json::from_slice(&content))?);
        }
    }
    Ok(parts)
}

/// An unreadable part must not pass for an absent one, because it may protect data.
fn check_parts(config: &Asset, json: serde_json::Result<Value>) -> Result<Parts, Failure> {
    let parts = json.and_then(|json| {
        StackRecord::deserialize(&json)?;
        serde_json::from_value(json)
    });
    parts.map_err(|error| {
        let name = config.name();
        Failure::failed(escape::line(&format!(
            "cannot read the state of a stack in the config {name}: {error}. If a later version of shoal has written it, use that. Otherwise run `shoal config rm {name}`"
        )))
    })
}

/// Applies `change` to the stored record, and again if another command has come first. An empty record is removed.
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
        let changes = compare(&before, &json!(record));
        if changes.is_empty() {
            return Ok(());
        }
        let parts = read_parts(stack, &configs)?;
        match Box::pin(store(client, stack, &configs, parts, changes)).await {
            Err(ClientError::Refused {
                reason: Refusal::OutOfSequence | Refusal::Conflict | Refusal::NotFound,
                ..
            }) if retries > 0 => retries -= 1,
            result => return Ok(result?),
        }
    }
}

fn compare(before: &Value, after: &Value) -> Parts {
    let objects = [before, after].into_iter().filter_map(Value::as_object);
    let fields = BTreeSet::from_iter(objects.flat_map(Map::keys));
    let changed = fields.into_iter().filter(|field| before[*field] != after[*field]);
    changed.map(|field| (field.clone(), after[field].clone())).collect()
}

/// The configs that override the first one are removed last, so each part has its old or its new value after an interruption.
async fn store(
    client: &Client,
    stack: &str,
    configs: &[Asset],
    mut parts: Parts,
    changes: Parts,
) -> Result<(), ClientError> {
    let changes = previous::store_labels(client, stack, configs, changes).await?;
    if changes.is_empty() {
        return Ok(());
    }
    let outdated = stored::list_outdated(stack, configs, &changes);
    parts.extend(changes);
    parts.retain(|_, value| !value.is_null());
    let mut unused = select(stack, configs);
    if !parts.is_empty() {
        let first = (!unused.is_empty()).then(|| unused.remove(0));
        write(client, stack, first, parts).await?;
    }
    for config in unused.into_iter().chain(outdated) {
        client.delete(&format!("/configs/{}", config.id)).await?;
    }
    Ok(())
}

async fn write(
    client: &Client,
    stack: &str,
    existing: Option<&Asset>,
    parts: Parts,
) -> Result<(), ClientError> {
    let data = STANDARD.encode(Value::from(parts).to_string());
    let (path, body) = match existing {
        Some(Asset { id, version, .. }) => (
            format!("/shoal/v1/configs/{id}/data?version={}", version.index),
            json!({"Data": data}),
        ),
        None => {
            let (name, labels) = (unique_name(stack, CONFIG_SUFFIX), json!({STACK_LABEL: stack}));
            ("/configs/create".to_owned(), json!({"Name": name, "Labels": labels, "Data": data}))
        }
    };
    client.post(&path, &body).await.map(drop)
}

/// Also shows the commit in a label of the record's config, for users and their programs.
pub(super) async fn store_commit(client: &Client, stack: &str, commit: &str) -> Outcome {
    update(client, stack, |record| record.last_commit = Some(commit.to_owned())).await?;
    let name = unique_name(stack, CONFIG_SUFFIX);
    let labelled = async {
        let Some(config) = attempts::find_config(client, &name).await? else { return Ok(()) };
        attempts::store_label(client, &name, Some(stack), Some(&config), commit).await
    };
    if let Err(error) = labelled.await {
        note(format!("warning: cannot show the commit in a label of the config {name}: {error}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(content: &str) -> Asset {
        let spec = json!({"Name": "shop_shoal-state", "Data": STANDARD.encode(content)});
        docker::parse(&json!({"Spec": spec}))
    }

    #[test]
    fn records_that_were_created_at_the_same_time_are_merged() {
        let configs = [config(r#"{"origins": ["a"]}"#), config(r#"{"last_commit": "b"}"#)];
        let record = parse("shop", &configs).unwrap();
        assert_eq!(json!(record), json!({"origins": ["a"], "last_commit": "b"}));
        assert_eq!(parse("blog", &configs).unwrap(), StackRecord::default());
    }

    #[test]
    fn a_damaged_record_is_an_error_and_a_hidden_one_is_empty() {
        for content in ["{", "[]", r#"{"volumes": 1}"#] {
            let failure = parse("shop", &[config(content)]).unwrap_err();
            assert!(failure.message.contains("shoal config rm shop_shoal-state"), "{failure}");
        }
        assert_eq!(parse("shop", &[config("")]).unwrap(), StackRecord::default());
    }

    #[test]
    fn long_names_that_differ_only_at_their_ends_have_their_own_records() {
        let [one, other] = [1, 2].map(|end| unique_name(&format!("{end:0>60}"), CONFIG_SUFFIX));
        assert!(one != other && one.len() <= MAX_NAME_LENGTH, "{one}");
    }
}
