//! A thread-local pool of I/O buffers that connections share, so that an idle connection holds no buffer.

use std::cell::RefCell;
use std::ops::{Deref, DerefMut};

const BUFFER_BYTES: usize = 64 << 10;
/// Maximum number of free buffers that each thread retains.
const MAX_FREE_BUFFERS: usize = 4;

thread_local! {
    static FREE_BUFFERS: RefCell<Vec<Vec<u8>>> = const { RefCell::new(Vec::new()) };
}

/// A buffer that returns to the pool when dropped. It is not zeroed, so it may contain another connection's data.
pub struct PooledBuffer(Vec<u8>);

impl PooledBuffer {
    pub fn acquire() -> Self {
        let free = FREE_BUFFERS.with_borrow_mut(Vec::pop);
        Self(free.unwrap_or_else(|| vec![0; BUFFER_BYTES]))
    }
}

impl Deref for PooledBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl DerefMut for PooledBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.0
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        let bytes = std::mem::take(&mut self.0);
        // If the thread is exiting, the pool is already destroyed and the buffer is freed.
        let _ = FREE_BUFFERS.try_with(|free| {
            let mut free = free.borrow_mut();
            if free.len() < MAX_FREE_BUFFERS {
                free.push(bytes);
            }
        });
    }
}
