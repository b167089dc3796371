//! Hashes all events of a run into one number, so that two runs can be compared for determinism.

use std::sync::{Arc, Mutex};

use cluster_daemon::lock;

/// An FNV-1a hash of all recorded events. Clones share the same state.
#[derive(Clone)]
pub struct EventTrace(Arc<Mutex<TraceInner>>);

struct TraceInner {
    hash: u64,
    /// One line of text for each event. Kept only if the trace will be printed.
    lines: Option<Vec<String>>,
}

impl EventTrace {
    pub fn new(keep_lines: bool) -> Self {
        let lines = keep_lines.then(Vec::new);
        Self(Arc::new(Mutex::new(TraceInner { hash: 0xcbf2_9ce4_8422_2325, lines })))
    }

    fn update_hash(inner: &mut TraceInner, bytes: &[u8]) {
        for byte in bytes {
            inner.hash = (inner.hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }

    /// Records a network segment that was delivered.
    pub fn record_segment(&self, now: u64, from: usize, to: usize, bytes: &[u8]) {
        let mut inner = lock(&self.0);
        Self::update_hash(&mut inner, &now.to_le_bytes());
        Self::update_hash(&mut inner, &[from.to_le_bytes()[0], to.to_le_bytes()[0]]);
        Self::update_hash(&mut inner, bytes);
        let (hash, length) = (inner.hash, bytes.len());
        if let Some(lines) = &mut inner.lines {
            lines.push(format!("{:10.4} {from} -> {to} {length} bytes {hash:016x}", seconds(now)));
        }
    }

    /// Records any other event by its description.
    pub fn record_event(&self, now: u64, text: &str) {
        let mut inner = lock(&self.0);
        Self::update_hash(&mut inner, &now.to_le_bytes());
        Self::update_hash(&mut inner, text.as_bytes());
        if let Some(lines) = &mut inner.lines {
            lines.push(format!("{:10.4} {text}", seconds(now)));
        }
    }

    pub fn hash(&self) -> u64 {
        lock(&self.0).hash
    }

    pub fn lines(&self) -> Vec<String> {
        let inner = lock(&self.0);
        inner.lines.clone().unwrap_or_default()
    }
}

/// Converts nanoseconds to seconds, for display.
pub fn seconds(nanos: u64) -> f64 {
    std::time::Duration::from_nanos(nanos).as_secs_f64()
}
