//! Names the volume that Compose would create for a `VOLUME` of an image, so that it outlasts a task and fails over.

use serde_json::{Value, json};
use shoal_model::spec::bundle::IMAGE_VOLUME_LABEL;

use crate::directories::name_part;
use crate::json::{push, text};
use crate::service_name;

/// Adds a volume at `path` to the service `key` of a project. Each replica gets its own, as under Compose.
pub fn mount_image_volume(project: &mut Value, key: &str, path: &str) {
    let service = service_name(text(&project["name"]), key);
    let name = format!("{service}_{}", name_part(path.trim_matches('/')));
    let source = format!("{name}.image");
    project["volumes"][&source] =
        json!({"name": format!("{name}.{{{{.Task.Slot}}}}"), "labels": {IMAGE_VOLUME_LABEL: path}});
    let mount = json!({"type": "volume", "source": source, "target": path});
    push(&mut project["services"][key]["volumes"], mount);
}
