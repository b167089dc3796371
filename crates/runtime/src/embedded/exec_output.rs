//! The output of an exec in a sandbox. The exec's background processes cannot be killed there, and they would keep the
//! output open for as long as they run. This reader therefore ends once the exec has exited and its output was read.

use std::io;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::oneshot;

/// Maximum number of bytes that are read after the exit, which is the largest size of a pipe's buffer.
const MAX_REMAINING_BYTES: usize = 1 << 20;

/// Reads a non-blocking pipe or terminal until the sender from [`OutputUntilExit::new`] is dropped.
pub struct OutputUntilExit<R> {
    source: R,
    /// `None` once the exec has exited.
    exit: Option<oneshot::Receiver<()>>,
    remaining_bytes: usize,
}

impl<R> OutputUntilExit<R> {
    /// Returns the reader, and a sender that must be dropped when the exec has exited.
    pub fn new(source: R) -> (Self, oneshot::Sender<()>) {
        let (sender, receiver) = oneshot::channel();
        (Self { source, exit: Some(receiver), remaining_bytes: MAX_REMAINING_BYTES }, sender)
    }
}

impl<R: AsyncRead + AsFd + Unpin> AsyncRead for OutputUntilExit<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if let Some(exit) = &mut this.exit {
            if Pin::new(exit).poll(cx).is_pending() {
                return Pin::new(&mut this.source).poll_read(cx, buf);
            }
            this.exit = None;
        }
        // Read directly, because the reactor may not have noticed the last bytes yet. An empty source ends the output.
        let unfilled = buf.initialize_unfilled_to(buf.remaining().min(this.remaining_bytes));
        let length = nix::unistd::read(&this.source, unfilled).unwrap_or(0);
        buf.advance(length);
        this.remaining_bytes = if length == 0 { 0 } else { this.remaining_bytes - length };
        Poll::Ready(Ok(()))
    }
}
