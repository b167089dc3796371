//! A client that inserts rows continuously, and records each row that the database acknowledged.
//!
//! No row number is sent twice. A row without an acknowledgement may or may not exist, and is not recorded.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::TestDatabase;

/// Timeout of one insert. After a timeout, the writer reconnects through the next worker.
const INSERT_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The next row number. All writers share it, so that successive writers can use the same table.
static NEXT_NUMBER: AtomicU64 = AtomicU64::new(1);

/// A row that the database acknowledged.
#[derive(Clone, Copy, Debug)]
pub struct AckedRow {
    pub number: u64,
    pub sent: Instant,
    pub acknowledged: Instant,
}

#[derive(Default)]
struct WriteLog {
    rows: Vec<AckedRow>,
    last_error: String,
}

#[derive(Default)]
struct WriterState {
    stop_flag: AtomicBool,
    log: Mutex<WriteLog>,
}

impl WriterState {
    fn log(&self) -> MutexGuard<'_, WriteLog> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A thread that inserts rows until it is stopped or dropped.
pub struct RowWriter {
    pub database: TestDatabase,
    shared: Arc<WriterState>,
    thread: Option<JoinHandle<()>>,
}

impl RowWriter {
    /// Starts writing through the first worker, and waits for `delay` after each row.
    pub fn start(database: &TestDatabase, delay: Duration) -> Self {
        let shared = Arc::new(WriterState::default());
        let (target, state) = (database.clone(), Arc::clone(&shared));
        let thread = thread::spawn(move || write_rows(&target, delay, &state));
        Self { database: database.clone(), shared, thread: Some(thread) }
    }

    /// Returns all rows that were acknowledged so far, oldest first.
    pub fn rows(&self) -> Vec<AckedRow> {
        self.shared.log().rows.clone()
    }

    /// Returns the first row that was sent after `moment`, or an error if fewer than `count` such rows were
    /// acknowledged.
    pub fn first_row_since(&self, moment: Instant, count: usize) -> Result<AckedRow, String> {
        let log = self.shared.log();
        let later = &log.rows[log.rows.partition_point(|row| row.sent <= moment)..];
        let first = later.first().filter(|_| later.len() >= count);
        first.copied().ok_or_else(|| format!("{} rows; {}", later.len(), log.last_error))
    }

    /// Returns the acknowledged rows that the database does not have.
    pub fn missing_rows(&self) -> Result<Vec<AckedRow>, String> {
        let mut rows = self.rows();
        let stored = self.database.rows()?;
        rows.retain(|row| !stored.contains(&row.number));
        Ok(rows)
    }

    /// Stops the writer, and waits until its thread has exited.
    pub fn stop(&mut self) {
        self.shared.stop_flag.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            assert!(thread.join().is_ok() || thread::panicking(), "the writer panicked");
        }
    }
}

impl Drop for RowWriter {
    fn drop(&mut self) {
        self.stop();
    }
}

fn write_rows(database: &TestDatabase, delay: Duration, shared: &WriterState) {
    let is_running = || !shared.stop_flag.load(Ordering::Relaxed);
    for address in database.worker_addresses().into_iter().cycle().take_while(|_| is_running()) {
        let result = database.connect(address, INSERT_TIMEOUT).and_then(|mut session| {
            while is_running() {
                let (number, sent) = (NEXT_NUMBER.fetch_add(1, Ordering::Relaxed), Instant::now());
                session.insert(number)?;
                shared.log().rows.push(AckedRow { number, sent, acknowledged: Instant::now() });
                thread::sleep(delay);
            }
            Ok(())
        });
        if let Err(error) = result {
            shared.log().last_error = error;
            thread::sleep(RETRY_DELAY);
        }
    }
}

/// Returns the longest gap between two acknowledgements, among the gaps that ended after `since`.
pub fn longest_write_gap(rows: &[AckedRow], since: Instant) -> Duration {
    let later = rows.windows(2).filter(|pair| pair[1].acknowledged > since);
    later.map(|pair| pair[1].acknowledged - pair[0].acknowledged).max().unwrap_or_default()
}
