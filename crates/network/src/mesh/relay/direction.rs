//! One direction of a relay.

use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};

use cluster_identity::net::Room;
use tokio::io::ReadBuf;

use super::End;
use super::pipe::Pipe;

/// With what TLS adds it fits into one of the kernel's largest packets. A little more would need a second one, and each
/// passes all layers, filters and routers.
const PIECE: usize = 62 << 10;
/// Between two plain sockets so much is read before it is known to be a burst, whose rest passes within the kernel.
const BEGINNING: usize = 16 << 10;

/// Then others have their turn.
const TURN: u64 = 1 << 20;

pub(super) struct Direction {
    /// Bytes taken from the one end and given to the other.
    pub carried: u64,
    /// What lies between `start` and `end` was read and not written yet. There is no room while there is nothing.
    room: Option<Room>,
    start: usize,
    end: usize,
    /// As much came as there was room for.
    is_burst: bool,
    /// All pipes were in use.
    lacks_pipe: bool,
    is_flushed: bool,
    /// The rest of a burst passes there.
    pipe: Option<Pipe>,
    state: State,
    /// Why nothing more comes. What was read before goes out first.
    failure: Option<io::Error>,
}

#[derive(PartialEq, Eq)]
enum State {
    Open,
    /// Nothing more comes from the one end.
    Ended,
    /// The other end knows that.
    Done,
}

impl Direction {
    pub fn new() -> Self {
        Self {
            carried: 0,
            room: None,
            start: 0,
            end: 0,
            is_burst: false,
            lacks_pipe: false,
            is_flushed: true,
            pipe: None,
            state: State::Open,
            failure: None,
        }
    }

    /// Ready once the other end has got everything, and its end.
    pub fn poll<From: End, To: End>(
        &mut self,
        context: &mut Context<'_>,
        from: &mut From,
        to: &mut To,
    ) -> Poll<io::Result<()>> {
        let turn = self.carried + TURN;
        while self.state != State::Done {
            if self.carried >= turn {
                // tokio resumes a yielded task after it has polled sockets and timers. After `wake_by_ref` it would
                // do so only every 61 turns, and on a slow machine with one CPU the pings of other workers time out.
                ready!(pin!(tokio::task::yield_now()).poll(context));
            }
            if self.pipe.is_some() {
                ready!(self.poll_pass(context, from, to))?;
                continue;
            }
            self.read::<From, To>(context, from);
            if self.start < self.end {
                ready!(self.poll_write(context, to))?;
                (self.room, self.start, self.end) = (None, 0, 0);
                if self.is_burst && self.state == State::Open && From::IS_PLAIN && To::IS_PLAIN {
                    self.pipe = Pipe::take();
                    self.lacks_pipe = self.pipe.is_none();
                }
                continue;
            }
            if !self.is_flushed {
                ready!(Pin::new(&mut *to).poll_flush(context))?;
                self.is_flushed = true;
            }
            if self.state == State::Open {
                return Poll::Pending;
            }
            if let Some(failure) = self.failure.take() {
                return Poll::Ready(Err(failure));
            }
            ready!(Pin::new(&mut *to).poll_shutdown(context))?;
            self.state = State::Done;
        }
        Poll::Ready(Ok(()))
    }

    /// Reads what has arrived, as long as there is room. If nothing has, `from` wakes the task when it does.
    fn read<From: End, To: End>(&mut self, context: &mut Context<'_>, from: &mut From) {
        let mut room = self.room.take().unwrap_or_else(Room::take);
        let may_pass = From::IS_PLAIN && To::IS_PLAIN && !self.lacks_pipe;
        let most = if may_pass { BEGINNING } else { PIECE };
        while self.state == State::Open && self.end < most {
            let mut free = ReadBuf::new(&mut room[self.end..most]);
            let Poll::Ready(result) = Pin::new(&mut *from).poll_read(context, &mut free) else {
                break;
            };
            match result.map(|()| free.filled().len()) {
                Err(error) => {
                    self.failure = Some(error);
                    self.state = State::Ended;
                }
                Ok(0) => self.state = State::Ended,
                Ok(read) => {
                    self.end += read;
                    self.carried += read as u64;
                    if From::IS_PLAIN {
                        // It gives all at once, TLS a record at a time.
                        break;
                    }
                }
            }
        }
        self.is_burst = self.end == most;
        self.room = (self.end > 0).then_some(room);
    }

    /// Ready once nothing is left.
    fn poll_write(&mut self, context: &mut Context<'_>, to: &mut impl End) -> Poll<io::Result<()>> {
        let Some(room) = &self.room else { return Poll::Ready(Ok(())) };
        while self.start < self.end {
            let bytes = &room[self.start..self.end];
            let written = ready!(Pin::new(&mut *to).poll_write(context, bytes))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.is_flushed = false;
            self.start += written;
        }
        Poll::Ready(Ok(()))
    }

    /// Passes on what has come, and gives the pipe back once there is nothing more.
    fn poll_pass(
        &mut self,
        context: &mut Context<'_>,
        from: &mut impl End,
        to: &mut impl End,
    ) -> Poll<io::Result<()>> {
        let Some(pipe) = &mut self.pipe else { return Poll::Ready(Ok(())) };
        if pipe.is_empty() {
            let Poll::Ready(result) = from.poll_fill(context, pipe) else {
                self.pipe = None;
                return Poll::Pending;
            };
            match result? {
                0 => {
                    self.state = State::Ended;
                    self.pipe = None;
                    return Poll::Ready(Ok(()));
                }
                read => self.carried += read as u64,
            }
        }
        to.poll_drain(context, pipe)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::{
        AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufWriter, DuplexStream, Join, duplex,
        empty, join, repeat, sink,
    };

    use super::*;

    struct Broken;

    impl AsyncRead for Broken {
        fn poll_read(
            self: Pin<&mut Self>,
            _: &mut Context<'_>,
            _: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()))
        }
    }

    impl<R: AsyncRead + Unpin, W: AsyncWrite + Unpin> End for Join<R, W> {}

    impl End for DuplexStream {}

    #[tokio::test]
    async fn a_burst_leaves_others_their_turn_and_no_room_behind() {
        let all = 3 * TURN;
        let (mut sender, mut from) = duplex(all as usize);
        sender.write_all(&vec![7; all as usize]).await.unwrap();
        let (mut to, _receiver) = duplex(all as usize);
        let mut way = Direction::new();
        let mut turns = Vec::new();
        while way.carried < all {
            poll_fn(|context| {
                assert!(way.poll(context, &mut from, &mut to).is_pending());
                Poll::Ready(())
            })
            .await;
            turns.push(way.carried);
        }
        assert!((TURN..TURN + PIECE as u64).contains(&turns[0]), "{turns:?}");
        poll_fn(|context| Poll::Ready(way.poll(context, &mut from, &mut to).is_pending())).await;
        assert!(way.room.is_none());
    }

    #[tokio::test]
    async fn an_endless_burst_does_not_starve_other_sockets() {
        let (mut peer, other) = std::os::unix::net::UnixStream::pair().unwrap();
        std::io::Write::write_all(&mut peer, b"ping").unwrap();
        other.set_nonblocking(true).unwrap();
        let relay = tokio::spawn(async move {
            // The runtime learns that this socket is readable only when it polls for I/O.
            let other = tokio::net::UnixStream::from_std(other).unwrap();
            let (mut from, mut to) = (join(repeat(7), sink()), join(empty(), sink()));
            let mut way = Direction::new();
            tokio::select! {
                biased;
                ready = other.readable() => ready.unwrap(),
                ended = poll_fn(|context| way.poll(context, &mut from, &mut to)) => panic!("{ended:?}"),
            }
            way.carried
        });
        let carried = relay.await.unwrap();
        assert!(carried < 3 * TURN, "{carried} bytes were relayed first");
    }

    #[tokio::test]
    async fn what_came_before_an_error_arrives() {
        let mut from = join((&b"last words"[..]).chain(Broken), sink());
        let mut to = join(empty(), BufWriter::new(Vec::new()));
        let mut way = Direction::new();
        let error = poll_fn(|context| way.poll(context, &mut from, &mut to)).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
        assert_eq!(to.writer().get_ref(), b"last words");
    }
}
