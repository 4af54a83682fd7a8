//! The core's commands for the changes that need no translation.

use serde_json::json;
use shoal_model::io::command::{Command, DocumentChange};
use shoal_model::spec::document::DOMAIN_LABEL;

use crate::names;
use crate::view::Document;

pub fn change_document(change: DocumentChange, is_dry_run: bool) -> Command {
    Command::Document { change: Box::new(change), is_dry_run }
}

/// The core refuses it if the document has changed.
pub fn remove_document(document: &Document) -> Command {
    let record = &document.info.document;
    change_document(
        DocumentChange::Remove { name: record.name.clone(), version: record.version() },
        false,
    )
}

/// Creates a network for pods.
pub fn create_network(name: &str) -> Command {
    let labels = json!({ DOMAIN_LABEL: names::DOMAIN });
    Command::CreateNetwork {
        spec: json!({ "Name": name, "Driver": "overlay", "Attachable": true, "Labels": labels }),
    }
}
