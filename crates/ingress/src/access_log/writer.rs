//! Buffers log lines in memory and writes them from a dedicated thread, so that requests never wait for the disk.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};
use std::thread::{self, Thread};
use std::time::{Duration, SystemTime};

use rustix::fs::{FlockOperation, flock};

use super::{AccessLogEntry, CURRENT_FILE, MAX_FILE_BYTES, ROTATED_FILE};
use crate::lock;

/// Maximum size of the queue. Further lines are dropped and counted.
const MAX_QUEUED_BYTES: usize = 2 * 1024 * 1024;
/// Time for which lines are batched before they are written.
const BATCH_DELAY: Duration = Duration::from_millis(25);

pub struct AccessLogWriter {
    state: Arc<WriterState>,
    // Must be dropped after `state`, so that the woken thread fails to upgrade its weak reference and exits.
    thread: WakeOnDrop,
}

struct WakeOnDrop(Thread);

struct WriterState {
    dir: PathBuf,
    queue: Mutex<LineQueue>,
    /// Whether the last write failed. The lock is held during each write, which keeps batches in order.
    is_failing: Mutex<bool>,
}

#[derive(Default)]
struct LineQueue {
    buffer: Vec<u8>,
    dropped_lines: u64,
}

impl AccessLogWriter {
    pub fn start(dir: PathBuf) -> Option<Self> {
        let state =
            Arc::new(WriterState { dir, queue: Mutex::default(), is_failing: Mutex::default() });
        let weak = Arc::downgrade(&state);
        let thread =
            thread::Builder::new().name("access-log".into()).spawn(move || flush_loop(&weak));
        let thread =
            thread.inspect_err(|error| tracing::warn!(%error, "failed to start the access log"));
        Some(Self { state, thread: WakeOnDrop(thread.ok()?.thread().clone()) })
    }

    pub fn write(&self, entry: &AccessLogEntry<'_>) {
        let mut queue = lock(&self.state.queue);
        let was_empty = queue.buffer.is_empty();
        // The timestamp is taken under the lock, so lines are in chronological order.
        if queue.buffer.len() >= MAX_QUEUED_BYTES
            || entry.write_json(&mut queue.buffer, SystemTime::now()).is_err()
        {
            queue.dropped_lines += 1;
        }
        drop(queue);
        if was_empty {
            self.thread.0.unpark();
        }
    }

    /// Blocks until all queued lines are written.
    pub fn flush(&self) {
        self.state.flush();
    }
}

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        self.0.unpark();
    }
}

fn flush_loop(state: &Weak<WriterState>) {
    loop {
        thread::park();
        thread::sleep(BATCH_DELAY);
        let Some(state) = state.upgrade() else { return };
        state.flush();
    }
}

impl WriterState {
    fn flush(&self) {
        let mut is_failing = lock(&self.is_failing);
        let LineQueue { buffer: lines, dropped_lines: dropped } =
            std::mem::take(&mut *lock(&self.queue));
        if dropped > 0 {
            tracing::warn!(dropped, "dropped access log lines because the disk is too slow");
        }
        if lines.is_empty() {
            return;
        }
        let result = self.append(&lines);
        if let (Err(error), false) = (&result, *is_failing) {
            tracing::warn!(folder = %self.dir.display(), %error, "failed to write the access log");
        }
        *is_failing = result.is_err();
    }

    /// Appends `lines`, rotating the file first if necessary. Two processes write the log during an upgrade, so each
    /// call reopens the file while holding a lock on the directory.
    fn append(&self, lines: &[u8]) -> io::Result<()> {
        let dir = File::open(&self.dir).or_else(|_| {
            fs::create_dir_all(&self.dir)?;
            File::open(&self.dir)
        })?;
        flock(&dir, FlockOperation::LockExclusive)?;
        let path = self.dir.join(CURRENT_FILE);
        let mut size = fs::metadata(&path).map_or(0, |file| file.len());
        if size + lines.len() as u64 > MAX_FILE_BYTES {
            fs::rename(&path, self.dir.join(ROTATED_FILE))?;
            size = 0;
        }
        let mut file = File::options().append(true).create(true).mode(0o600).open(&path)?;
        // Undo a partial write (on a full disk), because an incomplete line would corrupt the next line too.
        file.write_all(lines).inspect_err(|_| drop(file.set_len(size)))
    }
}
