//! Bursts between two sockets that pass within the kernel, instead of through a buffer of this process.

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

const ROOM: usize = 1 << 20;
/// An empty pipe has room for so much in any case.
const PAGE: usize = 4096;
/// In this process. Each is two descriptors, and holds as much as it has room for while its reader is slow.
const PIPES_MAX: usize = 64;

static OPEN: AtomicUsize = AtomicUsize::new(0);
static IDLE: Mutex<Vec<Ends>> = Mutex::new(Vec::new());

/// Where bytes come out, and where they go in.
type Ends = (OwnedFd, OwnedFd);

/// Others use it again if it is empty when it is dropped.
pub(super) struct Pipe {
    ends: Option<Ends>,
    filled: usize,
}

impl Pipe {
    /// `None` when all are in use, or the kernel has none to give.
    pub fn take() -> Option<Self> {
        let idle = idle().pop();
        let ends = idle.or_else(|| {
            if OPEN.fetch_add(1, Ordering::Relaxed) < PIPES_MAX
                && let Ok(ends) = open()
            {
                return Some(ends);
            }
            OPEN.fetch_sub(1, Ordering::Relaxed);
            None
        });
        ends.map(|ends| Pipe { ends: Some(ends), filled: 0 })
    }

    pub fn is_empty(&self) -> bool {
        self.filled == 0
    }

    /// Moves what has arrived into the empty pipe; 0 is the end.
    pub fn poll_fill(
        &mut self,
        context: &mut Context<'_>,
        from: &TcpStream,
    ) -> Poll<io::Result<usize>> {
        let Some((_, into)) = &self.ends else { return Poll::Ready(Ok(0)) };
        loop {
            ready!(from.poll_read_ready(context))?;
            match from.try_io(Interest::READABLE, || fill(from, into)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => {
                    self.filled = *result.as_ref().unwrap_or(&0);
                    return Poll::Ready(result);
                }
            }
        }
    }

    /// Ready once it is empty.
    pub fn poll_drain(
        &mut self,
        context: &mut Context<'_>,
        to: &TcpStream,
    ) -> Poll<io::Result<()>> {
        let Some((out, _)) = &self.ends else { return Poll::Ready(Ok(())) };
        while self.filled > 0 {
            ready!(to.poll_write_ready(context))?;
            match to.try_io(Interest::WRITABLE, || pass(out, to, self.filled)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => self.filled -= result?,
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        let ends = mem::take(&mut self.ends);
        if self.is_empty() {
            idle().extend(ends);
        } else {
            OPEN.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

fn idle() -> MutexGuard<'static, Vec<Ends>> {
    lock(&IDLE)
}

fn open() -> nix::Result<Ends> {
    let (out, into) = pipe2(OFlag::O_CLOEXEC | OFlag::O_NONBLOCK)?;
    // One without so much room is still worth it.
    let _ = fcntl(&into, FcntlArg::F_SETPIPE_SZ(ROOM as i32));
    Ok((out, into))
}

/// The kernel passes nothing on at an urgent byte, as if that were all. Plain reading leaves the byte out and goes on.
fn fill(from: &TcpStream, into: &OwnedFd) -> io::Result<usize> {
    let passed = pass(from, into, ROOM);
    let is_all = match &passed {
        Ok(passed) => *passed == 0,
        Err(error) => error.kind() == io::ErrorKind::WouldBlock,
    };
    if !is_all {
        return passed;
    }
    let mut behind = [0; PAGE];
    let read = (&*SockRef::from(from)).read(&mut behind)?;
    Ok(write(into, &behind[..read])?)
}

fn pass(from: &impl AsFd, to: &impl AsFd, most: usize) -> io::Result<usize> {
    let flags = SpliceFFlags::SPLICE_F_MOVE | SpliceFFlags::SPLICE_F_NONBLOCK;
    Ok(splice(from, None, to, None, most, flags)?)
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::io::Write;
    use std::net::Ipv4Addr;

    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn what_lies_behind_an_urgent_byte_passes() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let mut client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (from, _) = listener.accept().await.unwrap();
        SockRef::from(&client).send_out_of_band(b"!").unwrap();
        client.write_all(b"behind").unwrap();
        drop(client);
        let mut pipe = Pipe::take().unwrap();
        let filled = poll_fn(|context| pipe.poll_fill(context, &from)).await.unwrap();
        let mut passed = [0; 16];
        let read = nix::unistd::read(&pipe.ends.as_ref().unwrap().0, &mut passed).unwrap();
        assert_eq!((filled, &passed[..read]), (6, &b"behind"[..]));
        pipe.filled = 0;
    }
}
