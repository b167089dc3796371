//! Copies the container's stdout and stderr from two FIFOs into one rotated log file, line by line.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;

use crate::bookmark::line_numbers::LineCounter;
use crate::logs::{MAX_TEXT_BYTES, OutputStream, encode_record};
use crate::process::unix_nanos;
use crate::shim::files::ContainerDir;
use crate::spec::LogRotation;

/// Maximum number of bytes read from a FIFO at once, which bounds one iteration of the event loop.
const CHUNK_BYTES: usize = 16 << 10;

/// Maximum time to wait, after the container exits, for the remaining output of its terminal.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Reads the container's output FIFOs and writes their lines to the log.
pub struct OutputCollector {
    pipes: [OutputPipe; 2],
    log: LogFileWriter,
}

struct OutputPipe {
    stream: OutputStream,
    path: PathBuf,
    reader: File,
    /// The line that is not complete yet, at most [`MAX_TEXT_BYTES`] bytes long.
    partial_line: Vec<u8>,
}

struct LogFileWriter {
    dir: ContainerDir,
    rotation: LogRotation,
    file: File,
    size: u64,
    line_counter: LineCounter,
    /// Whether the last write failed and may have left a partial record.
    has_torn_record: bool,
    /// The error that has caused output to be dropped since the last successful write.
    loss_reason: Option<String>,
    /// Whether the loss of output has been reported on the shim's stderr.
    loss_reported: bool,
}

impl OutputCollector {
    /// Opens the FIFOs and the log, and creates them if they are missing. An adopting shim thus resumes where the
    /// previous shim stopped.
    pub fn open(dir: &ContainerDir, rotation: LogRotation) -> io::Result<Self> {
        let pipe = |name: &str, stream| -> io::Result<OutputPipe> {
            let path = dir.join(name);
            create_fifo(&path)?;
            let reader = open_fifo(&path, true)?;
            Ok(OutputPipe { stream, path, reader, partial_line: Vec::new() })
        };
        Ok(Self {
            pipes: [pipe("out", OutputStream::Stdout)?, pipe("err", OutputStream::Stderr)?],
            log: LogFileWriter::open(dir.clone(), rotation)?,
        })
    }

    /// Returns the descriptors to poll for new output.
    pub fn readers(&self) -> [BorrowedFd<'_>; 2] {
        [self.pipes[0].reader.as_fd(), self.pipes[1].reader.as_fd()]
    }

    /// Opens new write ends for the container's stdout and stderr.
    pub fn open_writers(&self) -> io::Result<[File; 2]> {
        Ok([open_fifo(&self.pipes[0].path, false)?, open_fifo(&self.pipes[1].path, false)?])
    }

    /// Copies one chunk from the FIFO `index` to the log. Returns `false` if the FIFO was empty.
    pub fn copy_chunk(&mut self, index: usize) -> io::Result<bool> {
        let mut chunk = [0; CHUNK_BYTES];
        let pipe = &mut self.pipes[index];
        let length = match pipe.reader.read(&mut chunk) {
            Ok(0) => return Ok(false),
            Ok(length) => length,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(true),
            Err(error) => return Err(error),
        };
        let records = pipe.split_into_records(&chunk[..length]);
        self.log.write_or_drop(&records);
        Ok(true)
    }

    /// Copies stdout to the log until `is_done` returns true or [`DRAIN_TIMEOUT`] expires.
    pub fn drain_until(&mut self, is_done: impl Fn() -> bool) -> io::Result<()> {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while !is_done() && Instant::now() < deadline {
            if !self.copy_chunk(0)? {
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        Ok(())
    }

    /// Copies all remaining output, including incomplete lines. Called after all writers have exited.
    pub fn finish(&mut self) -> io::Result<()> {
        for index in 0..self.pipes.len() {
            while self.copy_chunk(index)? {}
            let pipe = &mut self.pipes[index];
            if !pipe.partial_line.is_empty() {
                let mut record = Vec::new();
                encode_record(unix_nanos(), pipe.stream, true, &pipe.partial_line, &mut record);
                pipe.partial_line.clear();
                self.log.write_or_drop(&record);
            }
        }
        if self.log.loss_reason.is_some() {
            // Try to write the line that marks the lost output, because the disk may have free space again.
            self.log.write_or_drop(&[]);
        }
        Ok(())
    }
}

impl OutputPipe {
    /// Splits `bytes` into encoded log records, and buffers an incomplete last line.
    fn split_into_records(&mut self, mut bytes: &[u8]) -> Vec<u8> {
        let now = unix_nanos();
        let mut records = Vec::with_capacity(bytes.len() + 64);
        while !bytes.is_empty() {
            let capacity = MAX_TEXT_BYTES - self.partial_line.len();
            let end = bytes.iter().take(capacity + 1).position(|byte| *byte == b'\n');
            match end {
                Some(end) if self.partial_line.is_empty() => {
                    encode_record(now, self.stream, false, &bytes[..end], &mut records);
                    bytes = &bytes[end + 1..];
                }
                Some(end) => {
                    self.partial_line.extend_from_slice(&bytes[..end]);
                    encode_record(now, self.stream, false, &self.partial_line, &mut records);
                    self.partial_line.clear();
                    bytes = &bytes[end + 1..];
                }
                None if bytes.len() > capacity => {
                    self.partial_line.extend_from_slice(&bytes[..capacity]);
                    encode_record(now, self.stream, true, &self.partial_line, &mut records);
                    self.partial_line.clear();
                    bytes = &bytes[capacity..];
                }
                None => {
                    self.partial_line.extend_from_slice(bytes);
                    break;
                }
            }
        }
        records
    }
}

impl LogFileWriter {
    fn open(dir: ContainerDir, rotation: LogRotation) -> io::Result<Self> {
        let mut file = Self::open_for_append(&dir)?;
        let mut size = file.metadata()?.len();
        // A killed shim may have left a partial record. Terminate it, so that the next record starts on a new line.
        if size > 0 && !ends_with_newline(&dir, size)? {
            file.write_all(b"\n")?;
            size += 1;
        }
        let line_counter = LineCounter::open(&dir)?;
        Ok(Self {
            dir,
            rotation,
            file,
            size,
            line_counter,
            has_torn_record: false,
            loss_reason: None,
            loss_reported: false,
        })
    }

    fn open_for_append(dir: &ContainerDir) -> io::Result<File> {
        OpenOptions::new().append(true).create(true).mode(0o600).open(dir.log_path(0))
    }

    /// Writes the records, or drops them if the write fails: a full disk must not block the container. The next
    /// successful write begins with a line that marks the gap.
    fn write_or_drop(&mut self, records: &[u8]) {
        let mut with_gap_marker = Vec::new();
        if let Some(reason) = &self.loss_reason {
            let text =
                format!("[cluster] output is missing here: the log could not be written: {reason}");
            encode_record(
                unix_nanos(),
                OutputStream::Stderr,
                false,
                text.as_bytes(),
                &mut with_gap_marker,
            );
            with_gap_marker.extend_from_slice(records);
        }
        match self.write(if with_gap_marker.is_empty() { records } else { &with_gap_marker }) {
            Ok(()) => self.loss_reason = None,
            Err(error) => {
                self.has_torn_record = true;
                if !std::mem::replace(&mut self.loss_reported, true) {
                    let _ =
                        writeln!(io::stderr(), "failed to write the log; dropping output: {error}");
                }
                self.loss_reason.get_or_insert_with(|| error.to_string());
            }
        }
    }

    fn write(&mut self, records: &[u8]) -> io::Result<()> {
        if self.size > 0 && self.size + records.len() as u64 > self.rotation.max_bytes {
            self.rotate()?;
        }
        if self.size == 0 {
            self.line_counter.begin_file(&self.dir, records, self.rotation.max_files);
        }
        if self.has_torn_record {
            self.file.write_all(b"\n")?;
            self.has_torn_record = false;
        }
        self.file.write_all(records)?;
        self.size += records.len() as u64;
        self.line_counter.add_records(records);
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        let max_rotated = self.rotation.max_files.saturating_sub(1);
        for rotation_index in (0..max_rotated).rev() {
            match fs::rename(
                self.dir.log_path(rotation_index),
                self.dir.log_path(rotation_index + 1),
            ) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        if max_rotated == 0 {
            fs::remove_file(self.dir.log_path(0))?;
        }
        self.file = Self::open_for_append(&self.dir)?;
        self.size = 0;
        Ok(())
    }
}

fn ends_with_newline(dir: &ContainerDir, size: u64) -> io::Result<bool> {
    use std::os::unix::fs::FileExt;
    let mut last = [0];
    File::open(dir.log_path(0))?.read_exact_at(&mut last, size - 1)?;
    Ok(last == *b"\n")
}

/// Opens a stdin that never reaches EOF, because the reader also holds the FIFO's write end.
pub fn open_stdin_fifo(dir: &ContainerDir) -> io::Result<File> {
    let path = dir.join("in");
    create_fifo(&path)?;
    open_fifo(&path, false)
}

/// Opens a stdin that is at its end. A sandbox gets a pipe, because runsc changes the owner of its streams, which must not
/// happen to the host's `/dev/null`.
pub fn open_empty_stdin(is_sandbox: bool) -> io::Result<File> {
    if is_sandbox {
        Ok(std::os::fd::OwnedFd::from(io::pipe()?.0).into())
    } else {
        File::open("/dev/null")
    }
}

fn create_fifo(path: &Path) -> io::Result<()> {
    match mkfifo(path, Mode::from_bits_truncate(0o600)) {
        Ok(()) | Err(Errno::EEXIST) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// Opens a FIFO read-write, so that neither side sees EOF or EPIPE when the other side exits.
fn open_fifo(path: &Path, nonblocking: bool) -> io::Result<File> {
    let flags = if nonblocking { nix::libc::O_NONBLOCK } else { 0 };
    OpenOptions::new().read(true).write(true).custom_flags(flags).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logs::LogLine;

    fn read_log_lines(dir: &ContainerDir, rotation_index: u32) -> Vec<LogLine> {
        let text = fs::read(dir.log_path(rotation_index)).expect("log");
        text.split(|byte| *byte == b'\n')
            .filter(|line| !line.is_empty())
            .map(|line| LogLine::decode(line).expect("record"))
            .collect()
    }

    #[test]
    fn lines_are_reassembled_split_and_flushed() {
        let dir = tempfile::tempdir().expect("dir");
        let container_dir = ContainerDir::new(dir.path());
        let mut output =
            OutputCollector::open(&container_dir, LogRotation::default()).expect("open");
        let [mut out, mut err] = output.open_writers().expect("writers");
        out.write_all(b"a\nb").expect("write");
        assert!(output.copy_chunk(0).expect("pump"));
        out.write_all(b"c\n\nrest").expect("write");
        err.write_all(&vec![b'x'; MAX_TEXT_BYTES + 5]).expect("write");
        err.write_all(b"\n").expect("write");
        output.finish().expect("finish");
        let lines = read_log_lines(&container_dir, 0);
        let summary: Vec<_> =
            lines.iter().map(|line| (line.stream, line.partial, line.text.len())).collect();
        use OutputStream::{Stderr, Stdout};
        assert_eq!(
            summary,
            [
                (Stdout, false, 1),
                (Stdout, false, 2),
                (Stdout, false, 0),
                (Stdout, true, 4),
                (Stderr, true, MAX_TEXT_BYTES),
                (Stderr, false, 5)
            ]
        );
        assert_eq!(lines[1].text, b"bc");
    }

    #[test]
    fn rotation_drops_old_files_and_torn_record_is_terminated() {
        let dir = tempfile::tempdir().expect("dir");
        let container_dir = ContainerDir::new(dir.path());
        let rotation = LogRotation { max_bytes: 4096, max_files: 2 };
        for round in 0..20 {
            // Reopen in every round, as an adopting shim would.
            let mut output = OutputCollector::open(&container_dir, rotation).expect("open");
            let [mut out, _] = output.open_writers().expect("writers");
            out.write_all(format!("{round} {}\n", "y".repeat(1000)).as_bytes()).expect("write");
            output.finish().expect("finish");
        }
        assert!(!container_dir.log_path(2).exists());
        assert!(fs::metadata(container_dir.log_path(0)).expect("log").len() <= 4096);
        assert!(read_log_lines(&container_dir, 0).last().expect("line").text.starts_with(b"19 "));
        fs::write(container_dir.log_path(0), b"2000-01-01T00:00").expect("tear");
        let mut output = OutputCollector::open(&container_dir, rotation).expect("open");
        output.open_writers().expect("writers")[0].write_all(b"whole\n").expect("write");
        output.finish().expect("finish");
        let text = fs::read(container_dir.log_path(0)).expect("log");
        let last = text.split(|byte| *byte == b'\n').rfind(|line| !line.is_empty()).expect("line");
        assert_eq!(LogLine::decode(last).expect("record").text, b"whole");
    }

    #[test]
    fn full_disk_leaves_a_gap_marker() {
        let dir = tempfile::tempdir().expect("dir");
        let container_dir = ContainerDir::new(dir.path());
        let mut output =
            OutputCollector::open(&container_dir, LogRotation::default()).expect("open");
        let [mut out, _] = output.open_writers().expect("writers");
        let mut emit = |output: &mut OutputCollector, text: &[u8]| {
            out.write_all(text).expect("write");
            assert!(output.copy_chunk(0).expect("pump"));
        };
        emit(&mut output, b"before\n");
        let full = OpenOptions::new().write(true).open("/dev/full").expect("a device");
        let file = std::mem::replace(&mut output.log.file, full);
        emit(&mut output, b"lost\n");
        emit(&mut output, b"lost, too\n");
        output.log.file = file;
        emit(&mut output, b"after\n");
        output.finish().expect("finish");
        let texts: Vec<_> = read_log_lines(&container_dir, 0)
            .iter()
            .map(|line| String::from_utf8_lossy(&line.text).into_owned())
            .collect();
        assert_eq!((texts.len(), texts[0].as_str(), texts[2].as_str()), (3, "before", "after"));
        assert!(texts[1].contains("output is missing here") && texts[1].contains("No space left"));
    }
}
