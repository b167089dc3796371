//! The Unix socket through which `cluster-worker image …` reaches a running worker.
//!
//! Only one process can own the image store, so the command sends its request to the worker that owns it. The socket is
//! in the data directory, and only the socket's owner can open it. The request and the reply are each one line of JSON.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream as BlockingStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::error_chain;
use cluster_image::{ImageReference, ImageStore};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader as AsyncBufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;

use crate::images::images_in_use;
use crate::node::data_dir::DataDir;

const REQUEST_BYTES_MAX: u64 = 16 << 10;
const REPLY_BYTES_MAX: u64 = 16 << 20;
const CONNECTIONS_MAX: usize = 8;
/// Timeout for a client to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// An operation on the image store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImageRequest {
    /// Import the archive at an absolute path.
    Load(PathBuf),
    List,
    /// Add a name (the second field) to an image (the first field).
    Tag(String, String),
    Remove {
        images: Vec<String>,
        force: bool,
    },
    Prune {
        all: bool,
    },
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum ImageReply {
    /// The output lines for the user.
    Done(Vec<String>),
    Refused(String),
}

#[derive(Debug, thiserror::Error)]
pub enum ImageSocketError {
    #[error("listening on {}", path.display())]
    Listen {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("sending the request to the worker that uses {}", dir.display())]
    SendRequest {
        dir: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("{0}")]
    Refused(String),
}

/// Executes a request in the process that owns the store.
pub async fn execute(
    store: &ImageStore,
    data: &DataDir,
    request: ImageRequest,
) -> Result<Vec<String>, ImageSocketError> {
    let refused = |error: cluster_image::ImageError| ImageSocketError::Refused(error_chain(&error));
    match request {
        ImageRequest::Load(path) => {
            let imported = store.import(&path).await.map_err(refused)?;
            let names = imported.into_iter().flat_map(|image| image.names);
            Ok(names.map(|name| name.to_string()).collect())
        }
        ImageRequest::List => {
            let images = store.list().await.map_err(refused)?;
            let line = |image: cluster_image::ImageSummary| {
                let digest = image.manifest_digest.to_string();
                let short_digest = digest.get(..19).unwrap_or(&digest);
                format!("{}\t{short_digest}\t{} MiB", image.reference, image.unpacked_bytes >> 20)
            };
            Ok(images.into_iter().map(line).collect())
        }
        ImageRequest::Tag(image, name) => {
            let names = image.parse().and_then(|image| Ok((image, name.parse()?)));
            let (image, name) = names.map_err(refused)?;
            store.tag(&image, &name).await.map_err(refused)?;
            Ok(vec![name.to_string()])
        }
        ImageRequest::Remove { images, force } => remove(store, data, images, force).await,
        ImageRequest::Prune { all } => {
            let unused_for = if all { Duration::ZERO } else { Duration::MAX };
            let freed =
                store.prune(images_in_use(data).await, unused_for).await.map_err(refused)?;
            Ok(vec![format_freed(freed)])
        }
    }
}

async fn remove(
    store: &ImageStore,
    data: &DataDir,
    images: Vec<String>,
    force: bool,
) -> Result<Vec<String>, ImageSocketError> {
    let refused = |error: cluster_image::ImageError| ImageSocketError::Refused(error_chain(&error));
    let names: Result<Vec<ImageReference>, _> = images.iter().map(|name| name.parse()).collect();
    let (names, in_use) = (names.map_err(refused)?, images_in_use(data).await);
    let stored = store.list().await.map_err(refused)?;
    // Check all images first, so that either all or none are removed.
    for name in &names {
        let Some(image) = stored.iter().find(|image| image.reference == *name) else {
            return Err(ImageSocketError::Refused(format!(
                "there is no image `{name}` on this node"
            )));
        };
        if !force && in_use.digests.contains(&image.manifest_digest) {
            return Err(ImageSocketError::Refused(format!(
                "a container on this node uses `{name}`: remove its service first, or use --force"
            )));
        }
    }
    for name in &names {
        store.remove(name).await.map_err(refused)?;
    }
    let freed = store.prune(in_use, Duration::MAX).await.map_err(refused)?;
    let lines = names.iter().map(|name| format!("removed {name}"));
    Ok(lines.chain([format_freed(freed)]).collect())
}

fn format_freed(freed: cluster_image::PruneStats) -> String {
    let names = match freed.references {
        0 => String::new(),
        1 => "removed 1 image, ".to_owned(),
        n => format!("removed {n} images, "),
    };
    format!("{names}freed {} MiB", freed.bytes >> 20)
}

/// Serves image requests in the running worker.
pub struct ImageServer {
    listener: UnixListener,
    store: ImageStore,
    data: DataDir,
}

impl ImageServer {
    /// Binds the socket. A leftover socket can safely be replaced, because this process holds the data directory's
    /// lock.
    pub fn bind(data: &DataDir, store: ImageStore) -> Result<Self, ImageSocketError> {
        let path = data.socket();
        let fail = |source| ImageSocketError::Listen { path: path.clone(), source };
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(fail(error)),
            _ => {}
        }
        let (short_path, _dir_fd) = short_socket_path(data.root()).map_err(fail)?;
        let listener = UnixListener::bind(short_path).map_err(fail)?;
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).map_err(fail)?;
        Ok(Self { listener, store, data: data.clone() })
    }

    /// Accepts and serves connections. Never returns.
    pub async fn run(self) {
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        loop {
            // The semaphore is never closed.
            let Ok(permit) = permits.clone().acquire_owned().await else { return };
            match self.listener.accept().await {
                Ok((stream, _)) => {
                    let (store, data) = (self.store.clone(), self.data.clone());
                    tokio::spawn(async move {
                        let _permit = permit;
                        if let Err(error) = serve_connection(stream, &store, &data).await {
                            tracing::debug!(%error, "failed to serve an image request");
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection on the image socket");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }
}

async fn serve_connection(
    mut stream: UnixStream,
    store: &ImageStore,
    data: &DataDir,
) -> std::io::Result<()> {
    let (read_half, mut write_half) = stream.split();
    let mut line = Vec::new();
    let mut reader = AsyncBufReader::new(read_half.take(REQUEST_BYTES_MAX));
    tokio::time::timeout(REQUEST_TIMEOUT, reader.read_until(b'\n', &mut line)).await??;
    let reply = match serde_json::from_slice(&line) {
        Ok(request) => match execute(store, data, request).await {
            Ok(lines) => ImageReply::Done(lines),
            Err(error) => ImageReply::Refused(error_chain(&error)),
        },
        Err(error) => ImageReply::Refused(format!("malformed request: {error}")),
    };
    let mut text = serde_json::to_vec(&reply)?;
    text.push(b'\n');
    write_half.write_all(&text).await
}

/// Sends a request to the running worker, and waits for the reply. Blocking.
pub fn send_request(
    data: &DataDir,
    request: &ImageRequest,
) -> Result<Vec<String>, ImageSocketError> {
    let failed = |source| ImageSocketError::SendRequest { dir: data.root().to_owned(), source };
    let exchange = || -> std::io::Result<ImageReply> {
        let (short_path, _dir_fd) = short_socket_path(data.root())?;
        let mut stream = BlockingStream::connect(short_path)?;
        let mut text = serde_json::to_vec(request)?;
        text.push(b'\n');
        stream.write_all(&text)?;
        let mut line = Vec::new();
        BufReader::new(stream.take(REPLY_BYTES_MAX)).read_until(b'\n', &mut line)?;
        Ok(serde_json::from_slice(&line)?)
    };
    match exchange().map_err(failed)? {
        ImageReply::Done(lines) => Ok(lines),
        ImageReply::Refused(error) => Err(ImageSocketError::Refused(error)),
    }
}

/// Returns a short path to the socket, which is valid while the returned descriptor is open. The kernel limits socket
/// paths to 107 bytes, and the data directory's path may be longer.
fn short_socket_path(dir: &Path) -> std::io::Result<(PathBuf, OwnedFd)> {
    let dir_fd = OwnedFd::from(File::open(dir)?);
    let path = PathBuf::from(format!("/proc/self/fd/{}/worker.sock", dir_fd.as_raw_fd()));
    Ok((path, dir_fd))
}

#[cfg(test)]
mod tests {
    use cluster_image::Digest;

    use super::*;

    /// Writes the OCI layout of an image without files. Two blocks of zeros are an empty tar archive.
    fn write_layout(dir: &Path) {
        let blob = |bytes: &[u8]| {
            let digest = Digest::sha256(bytes);
            let blobs = dir.join("blobs/sha256");
            std::fs::create_dir_all(&blobs).unwrap();
            std::fs::write(blobs.join(digest.hex()), bytes).unwrap();
            serde_json::json!({"digest": digest, "size": bytes.len()})
        };
        let layer = blob(&[0; 1024]);
        let config = serde_json::json!({"rootfs": {"diff_ids": [layer["digest"]]}});
        let config = blob(config.to_string().as_bytes());
        let manifest = serde_json::json!({"schemaVersion": 2, "config": config, "layers": [layer]});
        let mut entry = blob(manifest.to_string().as_bytes());
        entry["annotations"] = serde_json::json!({"org.opencontainers.image.ref.name": "app:1"});
        let index = serde_json::json!({"schemaVersion": 2, "manifests": [entry]});
        std::fs::write(dir.join("index.json"), index.to_string()).unwrap();
    }

    #[tokio::test]
    async fn images_are_loaded_tagged_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        write_layout(&dir.path().join("layout"));
        let data = DataDir::new(dir.path().join("data"));
        let store = ImageStore::open(&data.images_dir()).unwrap();
        let run = |request| execute(&store, &data, request);
        let remove =
            |name: &str, force| ImageRequest::Remove { images: vec![name.to_owned()], force };
        assert_eq!(run(ImageRequest::Load(dir.path().join("layout"))).await.unwrap(), ["app:1"]);
        run(ImageRequest::Tag("app:1".into(), "r.example/app:2".into())).await.unwrap();
        let all = run(ImageRequest::List).await.unwrap();
        assert_eq!(all.len(), 2, "{all:?}");

        // Simulate a container, running or stopped, that was created from the image.
        let image = store.list().await.unwrap().remove(0);
        let layer = data.images_dir().join("layers").join(image.diff_ids[0].hex()).join("fs");
        let container = data.containers_dir().join("c1");
        std::fs::create_dir_all(&container).unwrap();
        let spec = serde_json::json!({
            "image": {"name": "app:1", "layers": [layer]},
            "labels": {"cluster.image": image.manifest_digest},
        });
        std::fs::write(container.join("spec.json"), spec.to_string()).unwrap();
        run(ImageRequest::Prune { all: true }).await.unwrap();
        assert_eq!(run(ImageRequest::List).await.unwrap(), all);
        let refused = run(remove("app:1", false)).await.unwrap_err().to_string();
        assert!(refused.contains("--force"), "{refused}");
        run(remove("app:1", true)).await.unwrap();
        run(remove("r.example/app:2", true)).await.unwrap();
        assert!(layer.is_dir(), "the container's layer must remain");

        std::fs::remove_dir_all(&container).unwrap();
        run(ImageRequest::Prune { all: false }).await.unwrap();
        assert!(!layer.exists());
        assert!(run(remove("app:1", false)).await.unwrap_err().to_string().contains("no image"));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn socket_works_with_a_long_data_dir_path() {
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join("d".repeat(120));
        std::fs::create_dir(&deep).unwrap();
        let data = DataDir::new(deep);
        let store = ImageStore::open(&data.images_dir()).unwrap();
        let server = ImageServer::bind(&data, store).unwrap();
        let running = tokio::spawn(server.run());
        let replies = cluster_daemon::run_blocking({
            let data = data.clone();
            move || {
                (
                    send_request(&data, &ImageRequest::List),
                    send_request(&data, &ImageRequest::Load("/no/archive".into())),
                )
            }
        });
        let (listed, loaded) = replies.await.unwrap();
        assert_eq!(listed.unwrap(), Vec::<String>::new());
        assert!(loaded.unwrap_err().to_string().contains("/no/archive"));
        running.abort();
    }
}
