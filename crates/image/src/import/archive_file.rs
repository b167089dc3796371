//! Random access to an archive file, from several threads at once.

use std::fs::File;
use std::io::{self, Read, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::compression;
use crate::error::{ImageError, IoContext, Result};
use crate::limits::ImageLimits;
use crate::unpack::free_space::FreeSpaceGuard;
use crate::unpack::stream::CancelFlag;
use crate::unpack::tar_reader::TarSource;

const COPY_BUFFER_BYTES: usize = 256 << 10;

/// Decompresses an archive into an unlinked temporary file.
pub(super) fn decompress_to_temp_file(
    input: impl Read + Send + 'static,
    scratch: &Path,
    limits: ImageLimits,
    cancel: &CancelFlag,
) -> Result<File> {
    let decompress_error = |e: io::Error| ImageError::MalformedArchive {
        entry: "(start)".to_owned(),
        reason: "the archive cannot be unpacked; is it damaged or cut off?".to_owned(),
        source: Some(Arc::new(e)),
    };
    let (_, mut decompressed) = compression::decompress(input).map_err(decompress_error)?;
    let path = scratch.join("archive");
    let file = File::options().read(true).write(true).create_new(true).open(&path);
    let mut file = file.io_context("creating", &path)?;
    std::fs::remove_file(&path).io_context("removing", &path)?;
    let mut buffer = vec![0; COPY_BUFFER_BYTES];
    let (mut total, mut free_space) = (0, FreeSpaceGuard::default());
    loop {
        check_cancelled(cancel)?;
        let n = match decompressed.read(&mut buffer) {
            Ok(0) => break,
            Ok(n) => n,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
            Err(e) => return Err(decompress_error(e)),
        };
        total += n as u64;
        check_archive_size(total, limits)?;
        let result = file.write_all(&buffer[..n]).and_then(|()| free_space.record_write(&file, n));
        result.io_context("writing", &path)?;
    }
    Ok(file)
}

pub(super) fn check_archive_size(bytes: u64, limits: ImageLimits) -> Result<()> {
    if bytes > limits.max_archive_bytes {
        Err(ImageError::TooLarge {
            subject: "the archive".to_owned(),
            limit: limits.max_archive_bytes,
            unit: "bytes",
        })
    } else {
        Ok(())
    }
}

/// A reader for a byte range of a file that several threads share.
#[derive(Clone)]
pub(crate) struct FileSection {
    pub(super) file: Arc<File>,
    pub(super) offset: u64,
    pub(super) remaining: u64,
}

impl FileSection {
    /// Opens a whole file.
    pub(crate) fn open(path: &Path) -> Result<Self> {
        let file = File::open(path).io_context("opening", path)?;
        let remaining = file.metadata().io_context("inspecting", path)?.len();
        Ok(Self { file: Arc::new(file), offset: 0, remaining })
    }
}

impl Read for FileSection {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let max_len =
            usize::try_from(self.remaining).map_or(buf.len(), |remaining| remaining.min(buf.len()));
        let n = self.file.read_at(&mut buf[..max_len], self.offset)?;
        if n == 0 && max_len > 0 {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the file became shorter"));
        }
        self.offset += n as u64;
        self.remaining -= n as u64;
        Ok(n)
    }
}

/// A tar source that reads headers and seeks past the file data between them.
pub(super) struct SeekingSource {
    file: Arc<File>,
    length: u64,
    position: u64,
    buffer: Vec<u8>,
    consumed: usize,
}

impl SeekingSource {
    /// Size of one read: enough for a header, and often for its extension records.
    const READ_BYTES: usize = 4096;

    pub(super) fn new(file: Arc<File>, length: u64) -> Self {
        Self { file, length, position: 0, buffer: Vec::new(), consumed: 0 }
    }
}

impl TarSource for SeekingSource {
    fn fill_buf(&mut self) -> Result<&[u8]> {
        if self.consumed == self.buffer.len() {
            self.buffer.resize(Self::READ_BYTES, 0);
            self.consumed = 0;
            let n = self
                .file
                .read_at(&mut self.buffer, self.position)
                .io_context("reading", "the archive")?;
            self.buffer.truncate(n);
        }
        Ok(&self.buffer[self.consumed..])
    }

    fn consume(&mut self, bytes: usize) {
        self.consumed += bytes;
        self.position += bytes as u64;
    }

    fn position(&self) -> u64 {
        self.position
    }

    fn skip(&mut self, bytes: u64) -> Result<()> {
        let bytes = bytes.min(self.length.saturating_sub(self.position));
        match usize::try_from(bytes) {
            Ok(bytes) if bytes <= self.buffer.len() - self.consumed => self.consume(bytes),
            _ => {
                self.buffer.clear();
                self.consumed = 0;
                self.position += bytes;
            }
        }
        Ok(())
    }
}

pub(super) fn check_cancelled(cancel: &CancelFlag) -> Result<()> {
    if cancel.load(Ordering::Relaxed) {
        Err(ImageError::Interrupted { action: "importing" })
    } else {
        Ok(())
    }
}
