//! A client that inserts row after row, and records each one that the database acknowledged.
//!
//! No number is sent twice. A row without an answer may be there or not, and is not recorded.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::Database;

/// Then it connects anew, through the next worker.
const PATIENCE: Duration = Duration::from_secs(3);
const RETRY_AFTER: Duration = Duration::from_millis(50);

/// Shared by all writers, so that one can follow another in the same table.
static NEXT_NUMBER: AtomicU64 = AtomicU64::new(1);

/// A row that was acknowledged.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    pub number: u64,
    pub sent: Instant,
    pub acknowledged: Instant,
}

#[derive(Default)]
struct Record {
    rows: Vec<Row>,
    last_error: String,
}

#[derive(Default)]
struct Shared {
    is_over: AtomicBool,
    record: Mutex<Record>,
}

impl Shared {
    fn record(&self) -> MutexGuard<'_, Record> {
        self.record.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Writes until it is stopped or dropped.
pub struct Writer {
    pub database: Database,
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Writer {
    /// Begins at the first worker, and waits for `pause` after each row.
    pub fn start(database: &Database, pause: Duration) -> Self {
        let shared = Arc::new(Shared::default());
        let (target, record) = (database.clone(), Arc::clone(&shared));
        let thread = thread::spawn(move || write(&target, pause, &record));
        Self { database: database.clone(), shared, thread: Some(thread) }
    }

    /// All so far, the oldest first.
    pub fn rows(&self) -> Vec<Row> {
        self.shared.record().rows.clone()
    }

    /// The first of the rows that were sent after `moment`, once there are `count` of them.
    pub fn wrote_since(&self, moment: Instant, count: usize) -> Result<Row, String> {
        let record = self.shared.record();
        let later = &record.rows[record.rows.partition_point(|row| row.sent <= moment)..];
        let first = later.first().filter(|_| later.len() >= count);
        first.copied().ok_or_else(|| format!("{} rows; {}", later.len(), record.last_error))
    }

    /// The acknowledged rows that the database does not have.
    pub fn missing(&self) -> Result<Vec<Row>, String> {
        let mut rows = self.rows();
        let there = self.database.rows()?;
        rows.retain(|row| !there.contains(&row.number));
        Ok(rows)
    }

    /// Returns when nothing more is sent.
    pub fn stop(&mut self) {
        self.shared.is_over.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            assert!(thread.join().is_ok() || thread::panicking(), "the writer panicked");
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.stop();
    }
}

fn write(database: &Database, pause: Duration, shared: &Shared) {
    let goes_on = || !shared.is_over.load(Ordering::Relaxed);
    for door in database.doors().into_iter().cycle().take_while(|_| goes_on()) {
        let written = database.connect(door, PATIENCE).and_then(|mut session| {
            while goes_on() {
                let (number, sent) = (NEXT_NUMBER.fetch_add(1, Ordering::Relaxed), Instant::now());
                session.insert(number)?;
                shared.record().rows.push(Row { number, sent, acknowledged: Instant::now() });
                thread::sleep(pause);
            }
            Ok(())
        });
        if let Err(error) = written {
            shared.record().last_error = error;
            thread::sleep(RETRY_AFTER);
        }
    }
}

/// The longest time between two acknowledgements that ended after `since`.
pub fn longest_stop(rows: &[Row], since: Instant) -> Duration {
    let later = rows.windows(2).filter(|pair| pair[1].acknowledged > since);
    later.map(|pair| pair[1].acknowledged - pair[0].acknowledged).max().unwrap_or_default()
}
