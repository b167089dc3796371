//! A LIFO queue of connections that wait for a TLS handshake.
//!
//! Clients time out after a few seconds and retry. If thousands arrived at once and were served in FIFO order, each
//! would time out before its turn, and no handshake would complete until the burst was over. The newest client is
//! served first, because it has the most time left.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Maximum queue length. A full queue drops its oldest connection.
const MAX_QUEUE_LEN: usize = 4096;
/// Maximum time in the queue. Clients do not wait longer for a response.
const MAX_WAIT: Duration = Duration::from_secs(5);

pub struct HandshakeQueue<T> {
    /// The clients and their arrival times, oldest first.
    clients: VecDeque<(Instant, T)>,
}

impl<T> HandshakeQueue<T> {
    pub fn new() -> Self {
        Self { clients: VecDeque::new() }
    }

    /// Adds a client. Returns the oldest client if it was evicted because the queue is full.
    pub fn push(&mut self, client: T, now: Instant) -> Option<T> {
        let oldest =
            if self.clients.len() >= MAX_QUEUE_LEN { self.clients.pop_front() } else { None };
        self.clients.push_back((now, client));
        oldest.map(|(_, client)| client)
    }

    pub fn pop(&mut self, now: Instant) -> Option<T> {
        let (arrived_at, client) = self.clients.pop_back()?;
        if now.saturating_duration_since(arrived_at) > MAX_WAIT {
            // All remaining clients are older, so they have timed out too.
            self.clients.clear();
            return None;
        }
        Some(client)
    }

    pub fn is_empty(&self) -> bool {
        self.clients.is_empty()
    }

    pub fn clear(&mut self) {
        self.clients.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pops_newest_first_and_drops_expired_clients() {
        let start = Instant::now();
        let mut queue = HandshakeQueue::new();
        queue.push("expired", start);
        queue.push("first", start + MAX_WAIT);
        queue.push("second", start + MAX_WAIT);
        let now = start + MAX_WAIT * 2;
        assert_eq!(queue.pop(now), Some("second"));
        queue.push("third", now);
        assert_eq!(queue.pop(now), Some("third"));
        assert_eq!(queue.pop(now), Some("first"));
        assert_eq!(queue.pop(now), None);
        assert!(queue.is_empty());
    }

    #[test]
    fn full_queue_evicts_the_oldest_client() {
        let now = Instant::now();
        let mut queue = HandshakeQueue::new();
        for number in 0..MAX_QUEUE_LEN {
            assert_eq!(queue.push(number, now), None);
        }
        assert_eq!(queue.push(MAX_QUEUE_LEN, now), Some(0));
        let remaining: Vec<usize> = std::iter::from_fn(|| queue.pop(now)).collect();
        assert_eq!(
            (remaining.len(), remaining.first(), remaining.last()),
            (MAX_QUEUE_LEN, Some(&MAX_QUEUE_LEN), Some(&1))
        );
    }
}
