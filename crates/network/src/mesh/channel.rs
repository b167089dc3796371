//! One connection between two workers that carries the datagrams of many clients.
//!
//! The worker that the client reached opens it and begins flows; the other one leads them to containers. Frame: flow
//! (4), kind (1), length (2), content; numbers are big endian. A flow begins with a preamble of format 2 as its
//! content. A side that cannot keep up loses datagrams, as on any network.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use cluster_daemon::lock;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, BufWriter};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::core::Core;
use super::preamble::LEN;
use super::tls::BoxStream;

/// Datagrams that wait for the connection, and replies that wait for one client.
const WAITING_MAX: usize = 1024;
const WAITING_MAX_OF_ONE: usize = 64;

const BEGIN: u8 = 1;
const DATA: u8 = 2;
const END: u8 = 3;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Frame {
    Begin(u32, Box<[u8; LEN]>),
    Data(u32, Vec<u8>),
    /// Nobody listens there any more.
    End(u32),
}

impl Frame {
    fn encode(&self) -> Vec<u8> {
        let (flow, kind, content): (u32, u8, &[u8]) = match self {
            Frame::Begin(flow, preamble) => (*flow, BEGIN, preamble.as_slice()),
            Frame::Data(flow, datagram) => (*flow, DATA, datagram),
            Frame::End(flow) => (*flow, END, &[]),
        };
        let mut bytes = Vec::with_capacity(7 + content.len());
        bytes.extend(flow.to_be_bytes());
        bytes.push(kind);
        // Datagrams are shorter than that.
        bytes.extend(u16::try_from(content.len()).unwrap_or(u16::MAX).to_be_bytes());
        bytes.extend(content);
        bytes
    }

    async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let (flow, kind) = (from.read_u32().await?, from.read_u8().await?);
        let mut content = vec![0; usize::from(from.read_u16().await?)];
        from.read_exact(&mut content).await?;
        match kind {
            BEGIN => {
                let preamble = content.try_into().map_err(|_| io::ErrorKind::InvalidData)?;
                Ok(Frame::Begin(flow, Box::new(preamble)))
            }
            DATA => Ok(Frame::Data(flow, content)),
            END => Ok(Frame::End(flow)),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }
}

/// Reads frames as another worker might send them.
#[cfg(feature = "fuzzing")]
pub async fn read_all(mut bytes: &[u8]) {
    while let Ok(frame) = Frame::read(&mut bytes).await {
        let written = frame.encode();
        assert_eq!(Frame::read(&mut written.as_slice()).await.ok(), Some(frame));
    }
}

/// The ends of a connection's frames.
pub(super) struct Frames {
    pub out: mpsc::Sender<Frame>,
    pub come: mpsc::Receiver<Frame>,
}

impl Frames {
    /// Writes and reads until either side ends.
    pub fn over(core: &Core, stream: BoxStream) -> Self {
        let (out, mut waiting) = mpsc::channel::<Frame>(WAITING_MAX);
        let (arrived, come) = mpsc::channel(WAITING_MAX);
        let stop = core.stop.clone();
        core.serving.spawn(async move {
            let (reading, writing) = tokio::io::split(stream);
            let (mut reading, mut writing) = (BufReader::new(reading), BufWriter::new(writing));
            let read = async {
                loop {
                    let frame = Frame::read(&mut reading).await?;
                    if arrived.send(frame).await.is_err() {
                        return io::Result::Ok(());
                    }
                }
            };
            let write = async {
                while let Some(frame) = waiting.recv().await {
                    writing.write_all(&frame.encode()).await?;
                    if waiting.is_empty() {
                        flush(&mut writing).await?;
                    }
                }
                writing.shutdown().await
            };
            tokio::select! {
                _ = read => {}
                _ = write => {}
                () = stop.cancelled() => {}
            }
        });
        Frames { out, come }
    }
}

async fn flush(writing: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    writing.flush().await
}

/// The side that begins flows.
pub(super) struct Channel {
    out: mpsc::Sender<Frame>,
    answers: Mutex<HashMap<u32, mpsc::Sender<Vec<u8>>>>,
    next: AtomicU32,
    closed: CancellationToken,
}

impl Channel {
    pub fn over(core: &Core, stream: BoxStream) -> Arc<Self> {
        let Frames { out, mut come } = Frames::over(core, stream);
        let channel = Arc::new(Channel {
            out,
            answers: Mutex::default(),
            next: AtomicU32::new(0),
            closed: core.stop.child_token(),
        });
        // It ends with the connection, and that with the last flow that uses it.
        let answers = Arc::downgrade(&channel);
        // After a panic too, the channel must count as closed, so that new flows open another one.
        let close = channel.closed.clone().drop_guard();
        tokio::spawn(async move {
            let _close = close;
            while let Some(frame) = come.recv().await {
                let Some(channel) = answers.upgrade() else { return };
                match frame {
                    Frame::Data(flow, datagram) => {
                        if let Some(client) = lock(&channel.answers).get(&flow) {
                            let _ = client.try_send(datagram);
                        }
                    }
                    Frame::End(flow) => drop(lock(&channel.answers).remove(&flow)),
                    Frame::Begin(..) => break,
                }
            }
            if let Some(channel) = answers.upgrade() {
                channel.closed.cancel();
                lock(&channel.answers).clear();
            }
        });
        channel
    }

    pub fn is_open(&self) -> bool {
        !self.closed.is_cancelled() && !self.out.is_closed()
    }

    /// Begins to carry datagrams for one client.
    pub fn begin(self: &Arc<Self>, preamble: [u8; LEN]) -> io::Result<Flow> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let (sender, answers) = mpsc::channel(WAITING_MAX_OF_ONE);
        lock(&self.answers).insert(id, sender);
        let flow = Flow { channel: self.clone(), id, answers };
        let begun = self.out.try_send(Frame::Begin(id, Box::new(preamble)));
        begun.map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
        Ok(flow)
    }
}

/// The datagrams of one client, on their way to another worker.
pub(super) struct Flow {
    channel: Arc<Channel>,
    id: u32,
    answers: mpsc::Receiver<Vec<u8>>,
}

impl Flow {
    pub fn send(&self, datagram: Vec<u8>) {
        let _ = self.channel.out.try_send(Frame::Data(self.id, datagram));
    }

    /// `None` when the container is gone, or the other worker.
    pub async fn receive(&mut self) -> Option<Vec<u8>> {
        self.answers.recv().await
    }
}

impl Drop for Flow {
    fn drop(&mut self) {
        if lock(&self.channel.answers).remove(&self.id).is_some() {
            let _ = self.channel.out.try_send(Frame::End(self.id));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn frames_come_back_as_they_went() {
        let frames = [
            Frame::Begin(7, Box::new([3; LEN])),
            Frame::Data(7, Vec::new()),
            Frame::Data(u32::MAX, vec![1; 65_507]),
            Frame::End(7),
        ];
        let bytes: Vec<u8> = frames.iter().flat_map(Frame::encode).collect();
        let mut reading = bytes.as_slice();
        for frame in frames {
            assert_eq!(Frame::read(&mut reading).await.unwrap(), frame);
        }
        assert!(Frame::read(&mut reading).await.is_err());
        assert!(Frame::read(&mut [0u8, 0, 0, 0, 9, 0, 0].as_slice()).await.is_err());
        assert!(Frame::read(&mut [0u8, 0, 0, 0, BEGIN, 0, 1, 0].as_slice()).await.is_err());
    }
}
