//! Tests what a small repository does not need yet: parts of the full size, and listings of several pages.

use bytes::Bytes;

use super::Bucket;
use crate::cipher::MAX_CONTENT_BYTES;

/// Incompressible content grows by less than this when it is compressed and encrypted.
const OVERHEAD_BYTES: usize = 1024;

impl Bucket {
    /// Writes, lists and deletes two objects whose names begin with `prefix`.
    pub(crate) async fn probe_limits(&self, prefix: &str) -> Result<(), String> {
        let names = [format!("{prefix}.0"), format!("{prefix}.1")];
        let mut result = self.write_and_list(prefix, &names).await;
        for name in &names {
            result = result.and(self.delete(name).await);
        }
        result
    }

    async fn write_and_list(&self, prefix: &str, names: &[String; 2]) -> Result<(), String> {
        let part = Bytes::from(vec![0; MAX_CONTENT_BYTES + OVERHEAD_BYTES]);
        // An empty body would be sent without the Content-Length that servers require.
        self.put(&names[0], part.slice(..1)).await?;
        self.put(&names[1], part).await.map_err(|reason| {
            format!("{reason}. The server, and any proxy before it, must accept requests of 9 MiB")
        })?;
        let listed = self.list_in_pages(prefix, Some(1)).await.and_then(|listed| {
            if names.iter().all(|name| listed.contains_key(name)) {
                Ok(())
            } else {
                Err("a listing lacks an object".to_owned())
            }
        });
        listed.map_err(|reason| {
            format!("{reason}. The server must support ListObjectsV2 with continuation tokens")
        })
    }
}
