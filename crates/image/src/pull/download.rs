//! Downloads one blob to a local file, with resumption, a size limit and digest verification.

use std::fs::File;
use std::io::{Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_daemon::lock;

use crate::digest::{Digest, DigestHasher};
use crate::error::{ImageError, IoContext, Result};
use crate::manifest::Descriptor;
use crate::registry::RegistryClient;
use crate::store::layout::StoreLayout;
use crate::store::run_blocking;

/// Maximum number of consecutive attempts without progress. Proxies and storage backends may cut off a long download
/// several times.
const MAX_ATTEMPTS: u32 = 3;
/// An attempt counts as progress if it downloads more than the blob's size divided by this number.
const PROGRESS_DIVISOR: u64 = 1000;
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Number of bytes that are buffered before each blocking write and hash update.
const BUFFER_BYTES: usize = 1 << 20;

/// A blob's file in `partial/`, and the received bytes that are not yet written to it.
struct PartialDownload {
    path: PathBuf,
    output: Arc<Mutex<HashedFile>>,
    /// A hasher in its initial state, used when the download restarts.
    initial_hasher: DigestHasher,
    /// Number of bytes received, whether written or still buffered.
    received_bytes: u64,
    buffer: Vec<u8>,
}

/// A file and the running hash of its content. Only one buffer is written at a time.
struct HashedFile {
    file: File,
    hasher: DigestHasher,
}

/// Downloads a blob and returns the path of its file, which the caller then owns. `on_progress` receives byte counts as
/// data arrives, and a negative count when bytes must be downloaded again.
pub(super) async fn download_blob(
    layout: &StoreLayout,
    registry: &RegistryClient,
    descriptor: &Descriptor,
    on_progress: &(dyn Fn(i64) + Sync),
) -> Result<PathBuf> {
    let path = layout.partial_path(&descriptor.digest);
    let (mut attempt, mut bytes_at_last_progress) = (0, None);
    loop {
        attempt += 1;
        let mut partial = PartialDownload::open(&path, &descriptor.digest).await?;
        let resumed = partial.received_bytes > 0;
        let baseline = *bytes_at_last_progress.get_or_insert(partial.received_bytes);
        on_progress(saturating_i64(partial.received_bytes));
        let fetched = fetch_remaining(registry, descriptor, &mut partial, on_progress).await;
        let received_bytes = partial.received_bytes;
        // Keep the bytes that arrived before an error, so that the next attempt can resume.
        let flushed = partial.flush().await;
        let result = match (fetched, flushed) {
            (Ok(()), Ok(())) => partial.verify(descriptor),
            (Err(e), _) | (_, Err(e)) => Err(e),
        };
        let Err(error) = result else { return Ok(path) };
        if received_bytes > baseline + descriptor.size / PROGRESS_DIVISOR {
            (attempt, bytes_at_last_progress) = (1, Some(received_bytes));
        }
        let partial_was_corrupt = resumed && matches!(error, ImageError::DigestMismatch { .. });
        if (error.is_permanent() && !partial_was_corrupt) || attempt == MAX_ATTEMPTS {
            return Err(error);
        }
        on_progress(-saturating_i64(received_bytes));
        tracing::debug!(digest = %descriptor.digest, attempt, %error, "retrying the download");
        tokio::time::sleep(RETRY_DELAY * attempt).await;
    }
}

async fn fetch_remaining(
    registry: &RegistryClient,
    descriptor: &Descriptor,
    partial: &mut PartialDownload,
    on_progress: &(dyn Fn(i64) + Sync),
) -> Result<()> {
    if partial.received_bytes >= descriptor.size && partial.received_bytes > 0 {
        return Ok(()); // complete or corrupt; the digest check decides
    }
    let mut blob = registry.open_blob(descriptor, partial.received_bytes).await?;
    if blob.offset != partial.received_bytes {
        on_progress(-saturating_i64(partial.received_bytes));
        partial.restart()?;
    }
    while let Some(chunk) = registry.next_chunk(&mut blob).await? {
        partial.received_bytes += chunk.len() as u64;
        if partial.received_bytes > descriptor.size {
            partial.remove_file()?;
            return Err(ImageError::DigestMismatch {
                subject: registry.describe_blob(descriptor),
                expected: format!("{} of {} bytes", descriptor.digest, descriptor.size),
                actual: "a longer content".to_owned(),
            });
        }
        partial.buffer.extend_from_slice(&chunk);
        on_progress(saturating_i64(chunk.len() as u64));
        if partial.buffer.len() >= BUFFER_BYTES {
            partial.flush().await?;
        }
    }
    Ok(())
}

impl PartialDownload {
    async fn open(path: &Path, digest: &Digest) -> Result<Self> {
        let (path, initial_hasher) = (path.to_path_buf(), DigestHasher::for_digest(digest));
        run_blocking("reading a partial download", move || {
            let mut options = File::options();
            options.create(true).read(true).write(true).truncate(false);
            let mut file = options.open(&path).io_context("opening", &path)?;
            let (mut hasher, mut received_bytes) = (initial_hasher.clone(), 0);
            let mut buffer = vec![0; BUFFER_BYTES];
            loop {
                let n = file.read(&mut buffer).io_context("reading", &path)?;
                if n == 0 {
                    break;
                }
                hasher.update(&buffer[..n]);
                received_bytes += n as u64;
            }
            buffer.clear();
            let output = Arc::new(Mutex::new(HashedFile { file, hasher }));
            Ok(Self { path, output, initial_hasher, received_bytes, buffer })
        })
        .await
    }

    /// Writes and hashes the buffered bytes.
    async fn flush(&mut self) -> Result<()> {
        let mut buffer = std::mem::take(&mut self.buffer);
        let (output, path) = (Arc::clone(&self.output), self.path.clone());
        self.buffer = run_blocking("writing a download", move || {
            let mut output = lock(&output);
            output.file.write_all(&buffer).io_context("writing", &path)?;
            output.hasher.update(&buffer);
            buffer.clear();
            Ok(buffer)
        })
        .await?;
        Ok(())
    }

    fn restart(&mut self) -> Result<()> {
        let mut output = lock(&self.output);
        output.file.set_len(0).io_context("truncating", &self.path)?;
        output.file.rewind().io_context("truncating", &self.path)?;
        output.hasher = self.initial_hasher.clone();
        self.received_bytes = 0;
        Ok(())
    }

    fn remove_file(&self) -> Result<()> {
        std::fs::remove_file(&self.path).io_context("removing", &self.path)
    }

    fn verify(&self, descriptor: &Descriptor) -> Result<()> {
        let output = lock(&self.output);
        let actual = output.hasher.clone().finalize();
        if actual == descriptor.digest {
            return Ok(());
        }
        self.remove_file()?;
        Err(ImageError::DigestMismatch {
            subject: format!("the downloaded blob of {} bytes", self.received_bytes),
            expected: descriptor.digest.to_string(),
            actual: actual.to_string(),
        })
    }
}

fn saturating_i64(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
