//! A pool of pipes for zero-copy transfer between two sockets with `splice`.

use std::io::{self, Read};
use std::mem;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::task::{Context, Poll, ready};

use cluster_daemon::lock;
use nix::fcntl::{FcntlArg, OFlag, SpliceFFlags, fcntl, splice};
use nix::unistd::{pipe2, write};
use socket2::SockRef;
use tokio::io::Interest;
use tokio::net::TcpStream;

const PIPE_CAPACITY: usize = 1 << 20;
/// The minimum capacity of a pipe.
const PAGE_SIZE: usize = 4096;
/// Maximum number of pipes in this process. Each uses two file descriptors, and stays full while the destination socket
/// is slow.
const MAX_PIPES: usize = 64;

static OPEN_PIPES: AtomicUsize = AtomicUsize::new(0);
static IDLE_PIPES: Mutex<Vec<PipeFds>> = Mutex::new(Vec::new());

/// The read end and the write end of a pipe.
type PipeFds = (OwnedFd, OwnedFd);

/// A pooled pipe. It returns to the pool if it is empty when dropped.
pub(super) struct SplicePipe {
    fds: Option<PipeFds>,
    buffered_bytes: usize,
}

impl SplicePipe {
    /// Returns an idle or new pipe, or `None` if the limit is reached or the kernel cannot create a pipe.
    pub fn acquire() -> Option<Self> {
        let idle = idle_pipes().pop();
        let fds = idle.or_else(|| {
            if OPEN_PIPES.fetch_add(1, Ordering::Relaxed) < MAX_PIPES
                && let Ok(fds) = open_pipe()
            {
                return Some(fds);
            }
            OPEN_PIPES.fetch_sub(1, Ordering::Relaxed);
            None
        });
        fds.map(|fds| SplicePipe { fds: Some(fds), buffered_bytes: 0 })
    }

    pub fn is_empty(&self) -> bool {
        self.buffered_bytes == 0
    }

    /// Splices the available data into the empty pipe. Returns 0 at EOF.
    pub fn poll_fill(
        &mut self,
        context: &mut Context<'_>,
        from: &TcpStream,
    ) -> Poll<io::Result<usize>> {
        let Some((_, write_end)) = &self.fds else { return Poll::Ready(Ok(0)) };
        loop {
            ready!(from.poll_read_ready(context))?;
            match from.try_io(Interest::READABLE, || fill_pipe(from, write_end)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => {
                    self.buffered_bytes = *result.as_ref().unwrap_or(&0);
                    return Poll::Ready(result);
                }
            }
        }
    }

    /// Splices the pipe's contents into `to`, and completes once the pipe is empty.
    pub fn poll_drain(
        &mut self,
        context: &mut Context<'_>,
        to: &TcpStream,
    ) -> Poll<io::Result<()>> {
        let Some((read_end, _)) = &self.fds else { return Poll::Ready(Ok(())) };
        while self.buffered_bytes > 0 {
            ready!(to.poll_write_ready(context))?;
            match to.try_io(Interest::WRITABLE, || {
                splice_nonblocking(read_end, to, self.buffered_bytes)
            }) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => self.buffered_bytes -= result?,
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl Drop for SplicePipe {
    fn drop(&mut self) {
        let fds = mem::take(&mut self.fds);
        if self.is_empty() {
            idle_pipes().extend(fds);
        } else {
            OPEN_PIPES.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

fn idle_pipes() -> MutexGuard<'static, Vec<PipeFds>> {
    lock(&IDLE_PIPES)
}

fn open_pipe() -> nix::Result<PipeFds> {
    let (read_end, write_end) = pipe2(OFlag::O_CLOEXEC | OFlag::O_NONBLOCK)?;
    // Ignore a failure, because a smaller pipe is still useful.
    let _ = fcntl(&write_end, FcntlArg::F_SETPIPE_SZ(PIPE_CAPACITY as i32));
    Ok((read_end, write_end))
}

/// Fills the pipe from a socket. `splice` stops at a TCP urgent byte as if there were no more data, so this falls back
/// to a plain read, which skips that byte.
fn fill_pipe(from: &TcpStream, write_end: &OwnedFd) -> io::Result<usize> {
    let spliced = splice_nonblocking(from, write_end, PIPE_CAPACITY);
    let appears_drained = match &spliced {
        Ok(spliced) => *spliced == 0,
        Err(error) => error.kind() == io::ErrorKind::WouldBlock,
    };
    if !appears_drained {
        return spliced;
    }
    let mut buffer = [0; PAGE_SIZE];
    let read = (&*SockRef::from(from)).read(&mut buffer)?;
    Ok(write(write_end, &buffer[..read])?)
}

fn splice_nonblocking(from: &impl AsFd, to: &impl AsFd, max_len: usize) -> io::Result<usize> {
    let flags = SpliceFFlags::SPLICE_F_MOVE | SpliceFFlags::SPLICE_F_NONBLOCK;
    Ok(splice(from, None, to, None, max_len, flags)?)
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::io::Write;
    use std::net::Ipv4Addr;

    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn data_after_urgent_byte_is_relayed() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let mut client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (from, _) = listener.accept().await.unwrap();
        SockRef::from(&client).send_out_of_band(b"!").unwrap();
        client.write_all(b"behind").unwrap();
        drop(client);
        let mut pipe = SplicePipe::acquire().unwrap();
        let filled = poll_fn(|context| pipe.poll_fill(context, &from)).await.unwrap();
        let mut spliced = [0; 16];
        let read = nix::unistd::read(&pipe.fds.as_ref().unwrap().0, &mut spliced).unwrap();
        assert_eq!((filled, &spliced[..read]), (6, &b"behind"[..]));
        pipe.buffered_bytes = 0;
    }
}
