//! The socket through which `cluster-worker image …` reaches a running worker.
//!
//! The image store belongs to one process, so a second one asks the first over a socket in the data
//! folder, which only its owner can open. One JSON line in, one out.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream as BlockingStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::chain;
use cluster_image::{ImageStore, Reference};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader as AsyncBufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;

use crate::images::in_use;
use crate::node::data_dir::DataDir;

const REQUEST_BYTES_MAX: u64 = 16 << 10;
const ANSWER_BYTES_MAX: u64 = 16 << 20;
const CALLERS_MAX: usize = 8;
/// How long a caller may take to say what it wants.
const CALLER_PATIENCE: Duration = Duration::from_secs(5);

/// What may be asked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Import the archive at an absolute path.
    Load(PathBuf),
    List,
    /// Give an image, named first, one more name.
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
enum Reply {
    /// Lines for the user.
    Done(Vec<String>),
    Refused(String),
}

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("listening on {}", path.display())]
    Listen {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("asking the worker that uses {}", dir.display())]
    Ask {
        dir: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("{0}")]
    Refused(String),
}

/// Does what was asked, in whichever process owns the store.
pub async fn execute(
    store: &ImageStore,
    data: &DataDir,
    request: Request,
) -> Result<Vec<String>, Error> {
    let refused = |error: cluster_image::Error| Error::Refused(chain(&error));
    match request {
        Request::Load(path) => {
            let imported = store.import(&path).await.map_err(refused)?;
            let names = imported.into_iter().flat_map(|image| image.names);
            Ok(names.map(|name| name.to_string()).collect())
        }
        Request::List => {
            let images = store.list().await.map_err(refused)?;
            let line = |image: cluster_image::Summary| {
                let digest = image.manifest_digest.to_string();
                let short = digest.get(..19).unwrap_or(&digest);
                format!("{}\t{short}\t{} MiB", image.reference, image.size >> 20)
            };
            Ok(images.into_iter().map(line).collect())
        }
        Request::Tag(image, name) => {
            let names = image.parse().and_then(|image| Ok((image, name.parse()?)));
            let (image, name) = names.map_err(refused)?;
            store.tag(&image, &name).await.map_err(refused)?;
            Ok(vec![name.to_string()])
        }
        Request::Remove { images, force } => remove(store, data, images, force).await,
        Request::Prune { all } => {
            let unused_for = if all { Duration::ZERO } else { Duration::MAX };
            let freed = store.prune(in_use(data).await, unused_for).await.map_err(refused)?;
            Ok(vec![describe(freed)])
        }
    }
}

async fn remove(
    store: &ImageStore,
    data: &DataDir,
    images: Vec<String>,
    force: bool,
) -> Result<Vec<String>, Error> {
    let refused = |error: cluster_image::Error| Error::Refused(chain(&error));
    let names: Result<Vec<Reference>, _> = images.iter().map(|name| name.parse()).collect();
    let (names, needed) = (names.map_err(refused)?, in_use(data).await);
    let known = store.list().await.map_err(refused)?;
    // All or none.
    for name in &names {
        let Some(image) = known.iter().find(|image| image.reference == *name) else {
            return Err(Error::Refused(format!("there is no image `{name}` on this node")));
        };
        if !force && needed.digests.contains(&image.manifest_digest) {
            return Err(Error::Refused(format!(
                "a container on this node uses `{name}`: remove its service first, or use --force"
            )));
        }
    }
    for name in &names {
        store.remove(name).await.map_err(refused)?;
    }
    let freed = store.prune(needed, Duration::MAX).await.map_err(refused)?;
    let lines = names.iter().map(|name| format!("removed {name}"));
    Ok(lines.chain([describe(freed)]).collect())
}

fn describe(freed: cluster_image::Freed) -> String {
    let names = match freed.references {
        0 => String::new(),
        1 => "removed 1 image, ".to_owned(),
        n => format!("removed {n} images, "),
    };
    format!("{names}freed {} MiB", freed.bytes >> 20)
}

/// The running worker's side.
pub struct Listening {
    listener: UnixListener,
    store: ImageStore,
    data: DataDir,
}

impl Listening {
    /// Takes the place of whatever an earlier run left; the data folder's lock is ours.
    pub fn open(data: &DataDir, store: ImageStore) -> Result<Self, Error> {
        let path = data.socket();
        let fail = |source| Error::Listen { path: path.clone(), source };
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(fail(error)),
            _ => {}
        }
        let (near, _held) = near(data.root()).map_err(fail)?;
        let listener = UnixListener::bind(near).map_err(fail)?;
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).map_err(fail)?;
        Ok(Self { listener, store, data: data.clone() })
    }

    /// Serves for ever.
    pub async fn run(self) {
        let places = Arc::new(Semaphore::new(CALLERS_MAX));
        loop {
            // Never closed.
            let Ok(place) = places.clone().acquire_owned().await else { return };
            match self.listener.accept().await {
                Ok((stream, _)) => {
                    let (store, data) = (self.store.clone(), self.data.clone());
                    tokio::spawn(async move {
                        let _place = place;
                        if let Err(error) = answer(stream, &store, &data).await {
                            tracing::debug!(%error, "a local request was not answered");
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "a local request could not be accepted");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }
}

async fn answer(mut stream: UnixStream, store: &ImageStore, data: &DataDir) -> std::io::Result<()> {
    let (reading, mut writing) = stream.split();
    let mut line = Vec::new();
    let mut reader = AsyncBufReader::new(reading.take(REQUEST_BYTES_MAX));
    tokio::time::timeout(CALLER_PATIENCE, reader.read_until(b'\n', &mut line)).await??;
    let answer = match serde_json::from_slice(&line) {
        Ok(request) => match execute(store, data, request).await {
            Ok(lines) => Reply::Done(lines),
            Err(error) => Reply::Refused(chain(&error)),
        },
        Err(error) => Reply::Refused(format!("the request cannot be understood: {error}")),
    };
    let mut text = serde_json::to_vec(&answer)?;
    text.push(b'\n');
    writing.write_all(&text).await
}

/// The caller's side; blocking.
pub fn ask(data: &DataDir, request: &Request) -> Result<Vec<String>, Error> {
    let failed = |source| Error::Ask { dir: data.root().to_owned(), source };
    let talk = || -> std::io::Result<Reply> {
        let (near, _held) = near(data.root())?;
        let mut stream = BlockingStream::connect(near)?;
        let mut text = serde_json::to_vec(request)?;
        text.push(b'\n');
        stream.write_all(&text)?;
        let mut line = Vec::new();
        BufReader::new(stream.take(ANSWER_BYTES_MAX)).read_until(b'\n', &mut line)?;
        Ok(serde_json::from_slice(&line)?)
    };
    match talk().map_err(failed)? {
        Reply::Done(lines) => Ok(lines),
        Reply::Refused(error) => Err(Error::Refused(error)),
    }
}

/// A short way to the socket: the kernel takes at most 107 bytes of path, and data folders may lie
/// deep. Valid while the returned descriptor is open.
fn near(dir: &Path) -> std::io::Result<(PathBuf, OwnedFd)> {
    let held = OwnedFd::from(File::open(dir)?);
    let path = PathBuf::from(format!("/proc/self/fd/{}/worker.sock", held.as_raw_fd()));
    Ok((path, held))
}

#[cfg(test)]
mod tests {
    use cluster_image::Digest;

    use super::*;

    /// An image without files, as a folder: two blocks of zeros are an empty archive.
    fn layout(folder: &Path) {
        let blob = |bytes: &[u8]| {
            let digest = Digest::of(bytes);
            let blobs = folder.join("blobs/sha256");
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
        std::fs::write(folder.join("index.json"), index.to_string()).unwrap();
    }

    #[tokio::test]
    async fn images_are_loaded_named_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        layout(&dir.path().join("layout"));
        let data = DataDir::new(dir.path().join("data"));
        let store = ImageStore::open(&data.images()).unwrap();
        let ask = |request| execute(&store, &data, request);
        let remove = |name: &str, force| Request::Remove { images: vec![name.to_owned()], force };
        assert_eq!(ask(Request::Load(dir.path().join("layout"))).await.unwrap(), ["app:1"]);
        ask(Request::Tag("app:1".into(), "r.example/app:2".into())).await.unwrap();
        let all = ask(Request::List).await.unwrap();
        assert_eq!(all.len(), 2, "{all:?}");

        // A container that was made of it, running or not.
        let image = store.list().await.unwrap().remove(0);
        let layer = data.images().join("layers").join(image.diff_ids[0].hex()).join("fs");
        let container = data.containers().join("c1");
        std::fs::create_dir_all(&container).unwrap();
        let spec = serde_json::json!({
            "image": {"name": "app:1", "layers": [layer]},
            "labels": {"cluster.image": image.manifest_digest},
        });
        std::fs::write(container.join("spec.json"), spec.to_string()).unwrap();
        ask(Request::Prune { all: true }).await.unwrap();
        assert_eq!(ask(Request::List).await.unwrap(), all);
        let refused = ask(remove("app:1", false)).await.unwrap_err().to_string();
        assert!(refused.contains("--force"), "{refused}");
        ask(remove("app:1", true)).await.unwrap();
        ask(remove("r.example/app:2", true)).await.unwrap();
        assert!(layer.is_dir(), "the container keeps what it needs");

        std::fs::remove_dir_all(&container).unwrap();
        ask(Request::Prune { all: false }).await.unwrap();
        assert!(!layer.exists());
        assert!(ask(remove("app:1", false)).await.unwrap_err().to_string().contains("no image"));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_second_process_asks_the_first_even_from_deep_folders() {
        let dir = tempfile::tempdir().unwrap();
        let deep = dir.path().join("d".repeat(120));
        std::fs::create_dir(&deep).unwrap();
        let data = DataDir::new(deep);
        let store = ImageStore::open(&data.images()).unwrap();
        let listening = Listening::open(&data, store).unwrap();
        let running = tokio::spawn(listening.run());
        let asked = cluster_daemon::blocking({
            let data = data.clone();
            move || (ask(&data, &Request::List), ask(&data, &Request::Load("/no/archive".into())))
        });
        let (listed, loaded) = asked.await.unwrap();
        assert_eq!(listed.unwrap(), Vec::<String>::new());
        assert!(loaded.unwrap_err().to_string().contains("/no/archive"));
        running.abort();
    }
}
