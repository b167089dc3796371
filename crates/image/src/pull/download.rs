//! One blob from the registry into a file of ours: resumed, bounded, verified.

use std::fs::File;
use std::io::{Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::lock;

use crate::digest::{Digest, Hasher};
use crate::error::{Error, IoContext, Result};
use crate::manifest::Descriptor;
use crate::registry::Registry;
use crate::store::blocking;
use crate::store::layout::Layout;

/// In a row that bring nothing: proxies and storage cut off a long download more than once.
const ATTEMPTS_MAX: u32 = 3;
/// An attempt that brings one of so many parts of a blob counts as progress.
const PARTS: u64 = 1000;
const PAUSE: Duration = Duration::from_millis(200);
/// Collected before they are written and hashed, which blocks.
const PIECE_BYTES: usize = 1 << 20;

/// What lies in `partial/` for a blob, and what comes next.
struct Partial {
    path: PathBuf,
    written: Arc<Mutex<Written>>,
    /// The hasher of an empty one.
    nothing: Hasher,
    /// Written, and waiting to be.
    bytes: u64,
    piece: Vec<u8>,
}

/// A file and the digest of its content. Only one piece is written at a time.
struct Written {
    file: File,
    hasher: Hasher,
}

/// Downloads a blob and gives the file, which is the caller's. `count` hears of every byte, negative
/// when some have to be loaded again.
pub(super) async fn blob(
    layout: &Layout,
    registry: &Registry,
    descriptor: &Descriptor,
    count: &(dyn Fn(i64) + Sync),
) -> Result<PathBuf> {
    let path = layout.partial(&descriptor.digest);
    let (mut attempt, mut reached) = (0, None);
    loop {
        attempt += 1;
        let mut partial = Partial::open(&path, &descriptor.digest).await?;
        let resumed = partial.bytes > 0;
        let before = *reached.get_or_insert(partial.bytes);
        count(signed(partial.bytes));
        let fetched = fetch(registry, descriptor, &mut partial, count).await;
        let bytes = partial.bytes;
        // What came before an error is worth keeping, too.
        let written = partial.flush().await;
        let result = match (fetched, written) {
            (Ok(()), Ok(())) => partial.verify(descriptor),
            (Err(e), _) | (_, Err(e)) => Err(e),
        };
        let Err(error) = result else { return Ok(path) };
        if bytes > before + descriptor.size / PARTS {
            (attempt, reached) = (1, Some(bytes));
        }
        let ours_was_bad = resumed && matches!(error, Error::DigestMismatch { .. });
        if (error.is_permanent() && !ours_was_bad) || attempt == ATTEMPTS_MAX {
            return Err(error);
        }
        count(-signed(bytes));
        tracing::debug!(digest = %descriptor.digest, attempt, %error, "download goes on");
        tokio::time::sleep(PAUSE * attempt).await;
    }
}

async fn fetch(
    registry: &Registry,
    descriptor: &Descriptor,
    partial: &mut Partial,
    count: &(dyn Fn(i64) + Sync),
) -> Result<()> {
    if partial.bytes >= descriptor.size && partial.bytes > 0 {
        return Ok(()); // whole, or wrong: the digest tells
    }
    let mut blob = registry.blob(descriptor, partial.bytes).await?;
    if blob.from != partial.bytes {
        count(-signed(partial.bytes));
        partial.restart()?;
    }
    while let Some(chunk) = registry.piece(&mut blob).await? {
        partial.bytes += chunk.len() as u64;
        if partial.bytes > descriptor.size {
            partial.discard()?;
            return Err(Error::DigestMismatch {
                what: registry.name_blob(descriptor),
                expected: format!("{} of {} bytes", descriptor.digest, descriptor.size),
                actual: "a longer content".to_owned(),
            });
        }
        partial.piece.extend_from_slice(&chunk);
        count(signed(chunk.len() as u64));
        if partial.piece.len() >= PIECE_BYTES {
            partial.flush().await?;
        }
    }
    Ok(())
}

impl Partial {
    async fn open(path: &Path, digest: &Digest) -> Result<Self> {
        let (path, nothing) = (path.to_path_buf(), Hasher::like(digest));
        blocking("reading a partial download", move || {
            let mut options = File::options();
            options.create(true).read(true).write(true).truncate(false);
            let mut file = options.open(&path).at("opening", &path)?;
            let (mut hasher, mut bytes) = (nothing.clone(), 0);
            let mut piece = vec![0; PIECE_BYTES];
            loop {
                let n = file.read(&mut piece).at("reading", &path)?;
                if n == 0 {
                    break;
                }
                hasher.update(&piece[..n]);
                bytes += n as u64;
            }
            piece.clear();
            let written = Arc::new(Mutex::new(Written { file, hasher }));
            Ok(Self { path, written, nothing, bytes, piece })
        })
        .await
    }

    /// Writes and hashes what waits.
    async fn flush(&mut self) -> Result<()> {
        let mut piece = std::mem::take(&mut self.piece);
        let (written, path) = (Arc::clone(&self.written), self.path.clone());
        self.piece = blocking("writing a download", move || {
            let mut written = lock(&written);
            written.file.write_all(&piece).at("writing", &path)?;
            written.hasher.update(&piece);
            piece.clear();
            Ok(piece)
        })
        .await?;
        Ok(())
    }

    fn restart(&mut self) -> Result<()> {
        let mut written = lock(&self.written);
        written.file.set_len(0).at("truncating", &self.path)?;
        written.file.rewind().at("truncating", &self.path)?;
        written.hasher = self.nothing.clone();
        self.bytes = 0;
        Ok(())
    }

    fn discard(&self) -> Result<()> {
        std::fs::remove_file(&self.path).at("removing", &self.path)
    }

    fn verify(&self, descriptor: &Descriptor) -> Result<()> {
        let written = lock(&self.written);
        let actual = written.hasher.clone().digest();
        if actual == descriptor.digest {
            return Ok(());
        }
        self.discard()?;
        Err(Error::DigestMismatch {
            what: format!("the downloaded blob of {} bytes", self.bytes),
            expected: descriptor.digest.to_string(),
            actual: actual.to_string(),
        })
    }
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
