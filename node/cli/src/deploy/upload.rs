//! Sends an image from this machine's engine to the node, without the layers that its namespace has sent before.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flate2::Compression;
use flate2::bufread::GzEncoder;
use futures_util::stream;
use http_body_util::StreamBody;
use hyper::Method;
use hyper::body::Frame;
use serde_json::{Value, json};
use shoal_model::images::ImageDigest;
use shoal_model::units::format_size;
use shoal_wire::v1::{ImageOffer, ImageUpload};
use tokio::sync::Notify;
use tokio::time::timeout;

use super::local_engine::LocalEngine;
use super::release::stack_path;
use crate::client::{Client, ClientError, decode, url_encode};
use crate::exit::{Failure, Outcome};
use crate::interrupt;
use crate::json::{items, text};
use crate::output::note;

/// A node that restarts, or whose cache is full, loses layers that it has received.
const MAX_ROUNDS: usize = 3;
const CHUNK_BYTES: u64 = 128 * 1024;
/// TCP's keepalive does not notice a dead host while data waits to be sent.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// An image in the node's engine.
pub(super) struct Uploaded {
    pub(super) id: ImageDigest,
    pub(super) os: String,
    pub(super) architecture: String,
}

/// The files that `docker save` has written for one image.
struct SavedImage {
    config: String,
    fields: Value,
    /// Each layer's file, after the digest of its uncompressed content.
    layers: Vec<(String, PathBuf)>,
}

impl SavedImage {
    /// Every version of Docker writes `manifest.json`, with either image store.
    fn read(directory: &Path) -> io::Result<Self> {
        let manifests: Value = serde_json::from_slice(&fs::read(directory.join("manifest.json"))?)?;
        let manifest = &manifests[0];
        let config = fs::read_to_string(directory.join(text(&manifest["Config"])))?;
        let fields: Value = serde_json::from_str(&config)?;
        let (digests, files) = (items(&fields["rootfs"]["diff_ids"]), items(&manifest["Layers"]));
        if digests.len() != files.len() {
            return Err(io::Error::other("`docker save` has not listed all layers"));
        }
        let layers = digests
            .zip(files)
            .map(|(digest, file)| (text(digest).to_owned(), directory.join(text(file))))
            .collect();
        Ok(Self { config, fields, layers })
    }
}

/// Uploads the build with the tag `built` as the image `name` of a stack.
pub(super) async fn run(
    client: &Client,
    engine: &LocalEngine,
    stack: &str,
    name: &str,
    built: &str,
) -> Result<Uploaded, Failure> {
    let sent = Box::pin(save_and_send(client, engine, stack, name, built)).await;
    sent.map_err(|failure| {
        let message = format!("cannot upload the image {name}: {failure}");
        Failure::new(failure.code, message).with_state("No service was changed")
    })
}

pub(super) async fn save_and_send(
    client: &Client,
    engine: &LocalEngine,
    stack: &str,
    name: &str,
    built: &str,
) -> Result<Uploaded, Failure> {
    let directory = engine.save(built);
    interrupt::check()?;
    let directory = directory.map_err(cannot_read)?;
    let image = SavedImage::read(directory.path()).map_err(cannot_read)?;
    let path = format!("{}/image-uploads", stack_path(stack));
    let offer = json!(ImageOffer { name: name.to_owned(), config: image.config.clone() });
    let mut rounds = 0;
    loop {
        // The node responds when its engine has unpacked the image.
        let ImageUpload { id, missing } = decode(client.post_and_wait(&path, &offer).await?)?;
        if let Some(id) = id {
            let id = id
                .parse::<ImageDigest>()
                .map_err(|error| ClientError::Malformed(error.to_string()))?;
            let [os, architecture] =
                ["os", "architecture"].map(|key| text(&image.fields[key]).to_owned());
            return Ok(Uploaded { id, os, architecture });
        }
        if rounds == MAX_ROUNDS {
            return Err(Failure::failed(
                "the node keeps losing its layers. An image may take at most 10 GB and a tenth of the host's free disk space",
            ));
        }
        rounds += 1;
        send_layers(client, stack, name, &image, &missing).await?;
    }
}

fn cannot_read(error: io::Error) -> Failure {
    Failure::failed(format!("cannot export it from this machine's engine: {error}"))
}

async fn send_layers(
    client: &Client,
    stack: &str,
    name: &str,
    image: &SavedImage,
    missing: &[String],
) -> Outcome {
    let (mut layers, mut bytes) = (Vec::new(), 0);
    for digest in missing {
        if let Some((_, file)) = image.layers.iter().find(|(own, _)| own == digest) {
            bytes += fs::metadata(file).map_err(cannot_read)?.len();
            layers.push((digest, file));
        }
    }
    let (count, total) = (layers.len(), image.layers.len());
    note(format!("uploading {name}: {count} of {total} layers, {}", format_size(bytes)));
    for (digest, file) in layers {
        let path = format!("{}/image-layers/{}", stack_path(stack), url_encode(digest));
        send_layer(client, &path, open_compressed(file).map_err(cannot_read)?).await?;
    }
    Ok(())
}

async fn send_layer(client: &Client, path: &str, mut content: Box<dyn Read + Send>) -> Outcome {
    let progress = Arc::new(Notify::new());
    let reporter = Arc::clone(&progress);
    let chunks = std::iter::from_fn(move || {
        reporter.notify_one();
        read_chunk(&mut content).transpose()
    });
    let transfer = client.transfer(Method::POST, path, StreamBody::new(stream::iter(chunks)));
    let stall = async { while timeout(STALL_TIMEOUT, progress.notified()).await.is_ok() {} };
    tokio::select! {
        response = transfer => response?,
        () = stall => return Err(Failure::failed(format!(
            "{} has taken no data for {} s. Run the command again",
            client.address(),
            STALL_TIMEOUT.as_secs()
        ))),
    };
    Ok(())
}

/// Reads a layer in gzip format. The containerd store saves it compressed, and the classic store does not.
fn open_compressed(path: &Path) -> io::Result<Box<dyn Read + Send>> {
    let mut file = BufReader::new(File::open(path)?);
    let start = file.fill_buf()?;
    if start.starts_with(&ZSTD_MAGIC) {
        return Err(io::Error::other(
            "a layer is compressed with zstd, and only gzip can be uploaded. Use another base image, or a registry",
        ));
    }
    if start.starts_with(&GZIP_MAGIC) {
        return Ok(Box::new(file));
    }
    Ok(Box::new(GzEncoder::new(file, Compression::fast())))
}

/// Returns `None` at the end.
fn read_chunk(content: &mut impl Read) -> io::Result<Option<Frame<Bytes>>> {
    let mut chunk = Vec::new();
    content.take(CHUNK_BYTES).read_to_end(&mut chunk)?;
    Ok(if chunk.is_empty() { None } else { Some(Frame::data(Bytes::from(chunk))) })
}

#[cfg(test)]
mod tests {
    use flate2::read::GzDecoder;

    use super::*;

    fn read_all(mut content: impl Read) -> Vec<u8> {
        let mut bytes = Vec::new();
        while let Some(frame) = read_chunk(&mut content).unwrap() {
            bytes.extend_from_slice(frame.data_ref().unwrap());
        }
        bytes
    }

    #[test]
    fn a_layer_is_compressed_exactly_once() {
        let dir = tempfile::tempdir().unwrap();
        let (path, plain) = (dir.path().join("layer"), b"a layer ".repeat(50_000));
        fs::write(&path, &plain).unwrap();
        let compressed = read_all(open_compressed(&path).unwrap());
        assert_eq!(read_all(GzDecoder::new(&compressed[..])), plain);
        fs::write(&path, &compressed).unwrap();
        assert_eq!(read_all(open_compressed(&path).unwrap()), compressed);
        fs::write(&path, ZSTD_MAGIC).unwrap();
        assert!(open_compressed(&path).is_err());
    }

    #[test]
    fn each_layer_of_a_saved_image_needs_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let config = json!({"rootfs": {"diff_ids": ["sha256:a", "sha256:b"]}});
        fs::write(dir.path().join("c.json"), config.to_string()).unwrap();
        let read = |layers: &[&str]| {
            let manifest = json!([{"Config": "c.json", "Layers": layers}]);
            fs::write(dir.path().join("manifest.json"), manifest.to_string()).unwrap();
            SavedImage::read(dir.path())
        };
        let image = read(&["1/layer.tar", "2/layer.tar"]).unwrap();
        assert_eq!(image.layers[1], ("sha256:b".to_owned(), dir.path().join("2/layer.tar")));
        assert!(read(&["1/layer.tar"]).is_err());
    }
}
