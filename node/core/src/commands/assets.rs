//! Commands that create, relabel, replace and remove secrets and configs.

use std::collections::BTreeSet;

use membership::id::AssetId;
use membership::record::{Kind, MAX_BODY_BYTES};
use membership::time::Now;
use membership::wire;
use rand::RngExt;
use serde_json::Value;
use shoal_model::io::command::{
    CommandError, Outcome, Reply, conflict, done, invalid, not_found, require_version,
};
use shoal_model::spec::files::{AssetKind, KEYS_LABEL, KeyFormat, RedactedBytes, SecretDriver};
use shoal_model::spec::objects::AssetSpec;

use crate::commands::drafter::Drafter;
use crate::commands::namespaces::{ObjectKind, enforce_policy};
use crate::desired::assets::{
    Asset, AssetBody, ENCRYPTION_OVERHEAD, MAX_SPEC_BYTES, changed_fields, users,
};
use crate::desired::{assets, edits};
use crate::view::View;

/// Maximum length of a signal name.
const MAX_SIGNAL_BYTES: usize = 16;

impl Drafter<'_> {
    pub(crate) fn create_asset(
        &mut self,
        kind: AssetKind,
        spec: &Value,
        content: &RedactedBytes,
        now: Now,
    ) -> Outcome {
        let fields = AssetSpec::from(spec);
        let name = &fields.name;
        assets::check_name(name).map_err(invalid)?;
        enforce_policy(&self.env.view, ObjectKind::Asset(kind), spec)?;
        KeyFormat::of(&fields)?;
        // A driver supplies the secret's value, so there is no content whose size could be checked.
        if SecretDriver::of(kind, &fields).is_none() {
            check_size(kind, content)?;
        }
        if self.env.view.assets().named(kind, name).is_some() {
            let text = format!("{} {name} already exists", kind.name());
            return Err(conflict(text));
        }
        let id = AssetId(self.env.rng.random());
        let body = AssetBody {
            created: self.store.stamp(self.env, self.peers, now),
            spec: spec_text(spec)?,
            edition: 0,
            signal: None,
            data: content.bytes().to_vec(),
        };
        let record = self.draft(kind.record(), id.0, encode_body(&body)?, now)?;
        Ok((record.into_iter().collect(), Reply::AssetCreated { id }))
    }

    /// Updates a secret or config. Only its labels may change.
    pub(crate) fn update_asset(
        &mut self,
        kind: AssetKind,
        id: AssetId,
        version: u64,
        spec: &Value,
        now: Now,
    ) -> Outcome {
        let asset = asset_at(&self.env.view, kind, id, version)?;
        if !changed_fields(&asset.spec, spec).is_empty() {
            return Err(invalid("only updates to Labels are allowed"));
        }
        let keys = |spec: &AssetSpec| KeyFormat::of(spec).unwrap_or_default();
        if keys(&spec.into()) != keys(asset.spec.fields()) {
            let text = format!(
                "the label {KEYS_LABEL} cannot be changed, because it decides how tasks see the {}: create one with another name",
                kind.name()
            );
            return Err(invalid(text));
        }
        enforce_policy(&self.env.view, ObjectKind::Asset(kind), spec)?;
        let body = AssetBody { spec: spec_text(spec)?, ..asset.body() };
        let record = self.draft(kind.record(), id.0, encode_body(&body)?, now)?;
        Ok((record.into_iter().collect(), done()))
    }

    /// Replaces a config's content in place. Tasks that mount it receive the new content.
    pub(crate) fn replace_config(
        &mut self,
        id: AssetId,
        version: u64,
        content: &RedactedBytes,
        signal: Option<String>,
        now: Now,
    ) -> Outcome {
        let asset = asset_at(&self.env.view, AssetKind::Config, id, version)?;
        check_size(AssetKind::Config, content)?;
        if let Some(signal) = &signal {
            let plain = signal.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '+' | '-'));
            if signal.is_empty() || signal.len() > MAX_SIGNAL_BYTES || !plain {
                let text =
                    format!("'{}' is not a signal: use a name such as HUP", signal.escape_debug());
                return Err(invalid(text));
            }
        }
        if asset.content == *content {
            return Ok((Vec::new(), done()));
        }
        let body = AssetBody {
            edition: asset.edition.saturating_add(1),
            signal,
            data: content.bytes().to_vec(),
            ..asset.body()
        };
        let record = self.draft(Kind::Config, id.0, encode_body(&body)?, now)?;
        Ok((record.into_iter().collect(), done()))
    }

    pub(crate) fn remove_asset(&mut self, kind: AssetKind, id: AssetId, now: Now) -> Outcome {
        let Some(asset) = self.env.view.assets().get(kind, id) else {
            return Err(not_found(format!("{} {id} not found", kind.name())));
        };
        let names: BTreeSet<&str> =
            users(self.env.view.services(), kind, id).map(|(_, name)| name).collect();
        if !names.is_empty() {
            let services = if names.len() == 1 { "service" } else { "services" };
            let text = format!(
                "{} '{}' is in use by the following {services}: {}",
                kind.name(),
                asset.name(),
                names.into_iter().collect::<Vec<_>>().join(", ")
            );
            return Err(invalid(text));
        }
        let record = self.draft(kind.record(), id.0, None, now)?;
        Ok((record.into_iter().collect(), done()))
    }
}

/// Returns the secret or config, unless it has changed since the client read it at `version`.
fn asset_at(
    view: &View,
    kind: AssetKind,
    id: AssetId,
    version: u64,
) -> Result<Asset, CommandError> {
    let asset = view
        .assets()
        .get(kind, id)
        .ok_or_else(|| not_found(format!("{} {id} not found", kind.name())))?;
    require_version(asset.version(), version)?;
    Ok(asset.clone())
}

fn check_size(kind: AssetKind, content: &RedactedBytes) -> Result<(), CommandError> {
    let overhead = if kind == AssetKind::Secret { ENCRYPTION_OVERHEAD } else { 0 };
    let bytes = content.bytes().len();
    if bytes == 0 || bytes >= kind.limit() + overhead {
        let text = format!(
            "{} data must be larger than 0 and less than {} bytes",
            kind.name(),
            kind.limit()
        );
        return Err(invalid(text));
    }
    Ok(())
}

fn spec_text(spec: &Value) -> Result<String, CommandError> {
    let text = edits::without_data(spec).to_string();
    if text.len() > MAX_SPEC_BYTES {
        let text = format!(
            "the name, labels and options total {} bytes; the limit is {MAX_SPEC_BYTES}",
            text.len()
        );
        return Err(invalid(text));
    }
    Ok(text)
}

fn encode_body(body: &AssetBody) -> Result<Option<Vec<u8>>, CommandError> {
    debug_assert!(AssetKind::Config.limit() + MAX_SPEC_BYTES < MAX_BODY_BYTES);
    wire::encode(body).map(Some).map_err(|e| invalid(e.to_string()))
}
