//! Compares the secrets and configs that Compose has copied into a container with the values that its service would get.

use std::io::Read;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::Method;
use shoal_compose::Stack;
use shoal_wire::containers::InspectedContainer;

use super::settings::Pair;
use crate::client::{Client, ClientError, url_encode};
use crate::exit::Failure;
use crate::json::text;

/// More than the archive of the largest secret or config.
const MAX_ARCHIVE_BYTES: usize = 4 << 20;

pub(super) async fn compare(
    client: &Client,
    container: &InspectedContainer,
    pair: &Pair<'_>,
    stack: &Stack,
) -> Result<Vec<String>, Failure> {
    let mut differences = Vec::new();
    // The engine would mount the directories of a stopped container, which an interrupted adoption may have moved.
    if !container.is_running() {
        return Ok(differences);
    }
    for (kind, target, definition) in pair.assets() {
        let name = text(&definition["name"]);
        let asset = stack.assets.iter().find(|asset| asset.kind == kind && asset.name == name);
        let target = target.to_string_lossy();
        // A file is mounted, and is compared by its path.
        if let Some(content) = asset.and_then(|asset| asset.content.as_ref())
            && definition["file"].is_null()
            && read_file(client, container, &target).await?.as_deref() != Some(content.bytes())
        {
            differences.push(format!("the {} at {target} would get another value", kind.name()));
        }
    }
    Ok(differences)
}

/// Returns `None` if the container has no such file, or it is too large.
async fn read_file(
    client: &Client,
    container: &InspectedContainer,
    path: &str,
) -> Result<Option<Vec<u8>>, Failure> {
    let url = format!("/containers/{}/archive?path={}", container.id, url_encode(path));
    let body = match client.transfer(Method::GET, &url, Empty::<Bytes>::new()).await {
        Ok(response) => response.into_body(),
        Err(ClientError::Refused { .. }) => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let archive = Limited::new(body, MAX_ARCHIVE_BYTES).collect().await;
    Ok(archive.ok().and_then(|archive| unpack(&archive.to_bytes())))
}

fn unpack(archive: &[u8]) -> Option<Vec<u8>> {
    let (mut archive, mut content) = (tar::Archive::new(archive), Vec::new());
    archive.entries().ok()?.next()?.ok()?.read_to_end(&mut content).ok()?;
    Some(content)
}
