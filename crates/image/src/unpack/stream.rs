//! Reads, decompresses and hashes a layer's archive on a background thread, and enforces the size limits.
//!
//! The consumer writes files in the meantime, so each half of the work can use its own processor. The two threads
//! recycle a fixed pool of buffers, sized by `BUFFER_COUNT`.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::thread::JoinHandle;

use crate::compression;
use crate::digest::{Digest, DigestHasher};
use crate::error::{ImageError, Result};
use crate::limits::ImageLimits;
use crate::unpack::tar_reader::TarSource;

const BUFFER_COUNT: usize = 6;
const CHUNK_BYTES: usize = 256 << 10;

/// A flag that is set when the result is no longer needed. It is checked before every chunk.
pub(crate) type CancelFlag = Arc<AtomicBool>;

/// The limits, hasher and cancellation flag of a stream.
#[derive(Clone)]
pub(crate) struct StreamConfig {
    /// Name of the layer in error messages, such as "layer sha256:…".
    pub(crate) name: String,
    pub(crate) limits: ImageLimits,
    pub(crate) max_bytes: u64,
    /// A hasher for the algorithm of the layer's diff ID.
    pub(crate) hasher: DigestHasher,
    pub(crate) cancel: CancelFlag,
}

pub(crate) struct LayerStream {
    full_buffers: Receiver<Result<Vec<u8>>>,
    empty_buffers: Sender<Vec<u8>>,
    chunk: Vec<u8>,
    chunk_offset: usize,
    position: u64,
    producer_thread: JoinHandle<DigestHasher>,
}

impl LayerStream {
    pub(crate) fn open(input: impl Read + Send + 'static, config: StreamConfig) -> Result<Self> {
        let compressed_bytes = Arc::new(AtomicU64::new(0));
        let counted = CountingReader { inner: input, bytes: Arc::clone(&compressed_bytes) };
        let (_, decompressed) =
            compression::decompress(counted).map_err(|e| read_error(&config.name, e))?;
        // The channel has capacity for every buffer of the pool, so the producer never blocks when it sends a full
        // buffer.
        let (full_tx, full_buffers) = sync_channel(BUFFER_COUNT);
        let (empty_buffers, empty_rx) = channel();
        for _ in 0..BUFFER_COUNT {
            // The send cannot fail, because the receiver is still in scope.
            let _ = empty_buffers.send(Vec::new());
        }
        let producer = ChunkProducer {
            decompressed,
            compressed_bytes,
            config,
            nonzero_bytes: 0,
            total_bytes: 0,
        };
        let producer_thread = std::thread::Builder::new()
            .name("image-stream".to_owned())
            .stack_size(512 << 10)
            .spawn(move || producer.run(&full_tx, &empty_rx))
            .map_err(|e| ImageError::io("starting a thread for", "an archive", e))?;
        Ok(Self {
            full_buffers,
            empty_buffers,
            chunk: Vec::new(),
            chunk_offset: 0,
            position: 0,
            producer_thread,
        })
    }

    /// Reads the rest of the stream and returns the digest of the whole archive.
    pub(crate) fn finish(mut self) -> Result<Digest> {
        while !self.fill_buf()?.is_empty() {
            self.consume(self.chunk.len() - self.chunk_offset);
        }
        drop((self.full_buffers, self.empty_buffers));
        let hasher = self.producer_thread.join();
        Ok(hasher.map_err(|_| ImageError::Interrupted { action: "reading an archive" })?.finalize())
    }
}

impl TarSource for LayerStream {
    fn fill_buf(&mut self) -> Result<&[u8]> {
        if self.chunk_offset == self.chunk.len() {
            // The send fails only if the thread has exited, and then the buffer is not needed.
            let _ = self.empty_buffers.send(std::mem::take(&mut self.chunk));
            self.chunk_offset = 0;
            // A closed channel marks the end of the stream.
            if let Ok(chunk) = self.full_buffers.recv() {
                self.chunk = chunk?;
            }
        }
        Ok(&self.chunk[self.chunk_offset..])
    }

    fn consume(&mut self, bytes: usize) {
        self.chunk_offset += bytes;
        self.position += bytes as u64;
    }

    fn position(&self) -> u64 {
        self.position
    }
}

struct ChunkProducer {
    decompressed: Box<dyn Read + Send>,
    compressed_bytes: Arc<AtomicU64>,
    config: StreamConfig,
    total_bytes: u64,
    /// Bytes read, excluding all-zero chunks, which take no disk space.
    nonzero_bytes: u64,
}

impl ChunkProducer {
    fn run(
        mut self,
        full_buffers: &SyncSender<Result<Vec<u8>>>,
        empty_buffers: &Receiver<Vec<u8>>,
    ) -> DigestHasher {
        let mut hasher = self.config.hasher.clone();
        while let Ok(buffer) = empty_buffers.recv() {
            let chunk = self.read_chunk(buffer);
            if let Ok(chunk) = &chunk {
                if chunk.is_empty() {
                    break;
                }
                hasher.update(chunk);
            }
            let failed = chunk.is_err();
            if full_buffers.send(chunk).is_err() || failed {
                break;
            }
        }
        hasher
    }

    fn read_chunk(&mut self, mut buffer: Vec<u8>) -> Result<Vec<u8>> {
        let StreamConfig { name, limits, max_bytes, cancel, .. } = &self.config;
        if cancel.load(Ordering::Relaxed) {
            return Err(ImageError::Interrupted { action: "unpacking" });
        }
        buffer.clear();
        buffer.reserve_exact(CHUNK_BYTES);
        let read = self.decompressed.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut buffer);
        read.map_err(|e| read_error(name, e))?;
        self.total_bytes += buffer.len() as u64;
        if buffer.iter().any(|byte| *byte != 0) {
            self.nonzero_bytes += buffer.len() as u64;
        }
        let too_large =
            |limit, unit| Err(ImageError::TooLarge { subject: name.clone(), limit, unit });
        if self.total_bytes > *max_bytes {
            return too_large(*max_bytes, "bytes");
        }
        let compressed = self.compressed_bytes.load(Ordering::Relaxed);
        if self.nonzero_bytes > limits.ratio_exempt_bytes
            && self.nonzero_bytes / limits.max_compression_ratio.max(1) > compressed
        {
            return too_large(limits.max_compression_ratio, "times its packed size");
        }
        Ok(buffer)
    }
}

fn read_error(name: &str, source: io::Error) -> ImageError {
    ImageError::MalformedArchive {
        entry: name.to_owned(),
        reason: "it cannot be read on".to_owned(),
        source: Some(Arc::new(source)),
    }
}

struct CountingReader<R> {
    inner: R,
    bytes: Arc<AtomicU64>,
}

impl<R: Read> Read for CountingReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let n = self.inner.read(buf)?;
        self.bytes.fetch_add(n as u64, Ordering::Relaxed);
        Ok(n)
    }
}
