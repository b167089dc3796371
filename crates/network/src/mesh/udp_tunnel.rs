//! Multiplexes the UDP flows of many clients over one connection between two workers.
//!
//! The worker that receives the client's datagrams opens the connection and starts flows; the other worker forwards
//! them to containers. A frame consists of flow id (4 bytes), kind (1), length (2) and payload, with big-endian
//! numbers. The first frame of a flow holds a preamble in format 2, which names the task and the client. A side that
//! cannot keep up drops datagrams, as any network may.

use std::collections::HashMap;
use std::io;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use cluster_daemon::lock;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader, BufWriter};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::core::MeshCore;
use super::preamble::PREAMBLE_LEN;
use super::tls::BoxStream;

/// Queue limits for the outgoing and incoming frames of a connection, and for the replies to one client.
const MAX_QUEUED_FRAMES: usize = 1024;
const MAX_QUEUED_REPLIES: usize = 64;

const BEGIN: u8 = 1;
const DATA: u8 = 2;
const END: u8 = 3;

/// A frame on the tunnel. The first field of each variant is the flow id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum TunnelFrame {
    Begin(u32, Box<[u8; PREAMBLE_LEN]>),
    Data(u32, Vec<u8>),
    /// The sender has closed the flow.
    End(u32),
}

impl TunnelFrame {
    fn encode(&self) -> Vec<u8> {
        let (flow_id, kind, payload): (u32, u8, &[u8]) = match self {
            TunnelFrame::Begin(flow_id, preamble) => (*flow_id, BEGIN, preamble.as_slice()),
            TunnelFrame::Data(flow_id, datagram) => (*flow_id, DATA, datagram),
            TunnelFrame::End(flow_id) => (*flow_id, END, &[]),
        };
        let mut bytes = Vec::with_capacity(7 + payload.len());
        bytes.extend(flow_id.to_be_bytes());
        bytes.push(kind);
        // A datagram's length always fits in 16 bits.
        bytes.extend(u16::try_from(payload.len()).unwrap_or(u16::MAX).to_be_bytes());
        bytes.extend(payload);
        bytes
    }

    async fn read(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let (flow_id, kind) = (reader.read_u32().await?, reader.read_u8().await?);
        let mut payload = vec![0; usize::from(reader.read_u16().await?)];
        reader.read_exact(&mut payload).await?;
        match kind {
            BEGIN => {
                let preamble = payload.try_into().map_err(|_| io::ErrorKind::InvalidData)?;
                Ok(TunnelFrame::Begin(flow_id, Box::new(preamble)))
            }
            DATA => Ok(TunnelFrame::Data(flow_id, payload)),
            END => Ok(TunnelFrame::End(flow_id)),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }
}

/// Parses arbitrary bytes as frames from another worker, and checks that they round-trip.
#[cfg(feature = "fuzzing")]
pub async fn read_all(mut bytes: &[u8]) {
    while let Ok(frame) = TunnelFrame::read(&mut bytes).await {
        let encoded = frame.encode();
        assert_eq!(TunnelFrame::read(&mut encoded.as_slice()).await.ok(), Some(frame));
    }
}

/// The queues of outgoing and incoming frames of one connection.
pub(super) struct FrameQueues {
    pub outgoing: mpsc::Sender<TunnelFrame>,
    pub incoming: mpsc::Receiver<TunnelFrame>,
}

impl FrameQueues {
    /// Spawns a task that writes and reads frames until either direction ends.
    pub fn spawn(core: &MeshCore, stream: BoxStream) -> Self {
        let (outgoing, mut outgoing_rx) = mpsc::channel::<TunnelFrame>(MAX_QUEUED_FRAMES);
        let (incoming_tx, incoming) = mpsc::channel(MAX_QUEUED_FRAMES);
        let stop = core.stop.clone();
        core.tracker.spawn(async move {
            let (reader, writer) = tokio::io::split(stream);
            let (mut reader, mut writer) = (BufReader::new(reader), BufWriter::new(writer));
            let read = async {
                loop {
                    let frame = TunnelFrame::read(&mut reader).await?;
                    if incoming_tx.send(frame).await.is_err() {
                        return io::Result::Ok(());
                    }
                }
            };
            let write = async {
                while let Some(frame) = outgoing_rx.recv().await {
                    writer.write_all(&frame.encode()).await?;
                    if outgoing_rx.is_empty() {
                        flush(&mut writer).await?;
                    }
                }
                writer.shutdown().await
            };
            tokio::select! {
                _ = read => {}
                _ = write => {}
                () = stop.cancelled() => {}
            }
        });
        FrameQueues { outgoing, incoming }
    }
}

async fn flush(writer: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    writer.flush().await
}

/// The client side of a tunnel, which opens the flows.
pub(super) struct UdpTunnel {
    outgoing: mpsc::Sender<TunnelFrame>,
    reply_senders: Mutex<HashMap<u32, mpsc::Sender<Vec<u8>>>>,
    next_flow_id: AtomicU32,
    closed: CancellationToken,
}

impl UdpTunnel {
    pub fn spawn(core: &MeshCore, stream: BoxStream) -> Arc<Self> {
        let FrameQueues { outgoing, mut incoming } = FrameQueues::spawn(core, stream);
        let tunnel = Arc::new(UdpTunnel {
            outgoing,
            reply_senders: Mutex::default(),
            next_flow_id: AtomicU32::new(0),
            closed: core.stop.child_token(),
        });
        // The task holds only a weak reference: it ends with the connection, which closes when the last handle to the
        // tunnel is dropped.
        let weak_tunnel = Arc::downgrade(&tunnel);
        // Mark the tunnel as closed even after a panic, so that new flows open another tunnel.
        let close_on_drop = tunnel.closed.clone().drop_guard();
        tokio::spawn(async move {
            let _close = close_on_drop;
            while let Some(frame) = incoming.recv().await {
                let Some(tunnel) = weak_tunnel.upgrade() else { return };
                match frame {
                    TunnelFrame::Data(flow_id, datagram) => {
                        if let Some(reply_sender) = lock(&tunnel.reply_senders).get(&flow_id) {
                            let _ = reply_sender.try_send(datagram);
                        }
                    }
                    TunnelFrame::End(flow_id) => drop(lock(&tunnel.reply_senders).remove(&flow_id)),
                    TunnelFrame::Begin(..) => break,
                }
            }
            if let Some(tunnel) = weak_tunnel.upgrade() {
                tunnel.closed.cancel();
                lock(&tunnel.reply_senders).clear();
            }
        });
        tunnel
    }

    pub fn is_open(&self) -> bool {
        !self.closed.is_cancelled() && !self.outgoing.is_closed()
    }

    /// Opens a flow for the datagrams of one client.
    pub fn open_flow(self: &Arc<Self>, preamble: [u8; PREAMBLE_LEN]) -> io::Result<TunnelFlow> {
        let id = self.next_flow_id.fetch_add(1, Ordering::Relaxed);
        let (sender, replies) = mpsc::channel(MAX_QUEUED_REPLIES);
        lock(&self.reply_senders).insert(id, sender);
        let flow = TunnelFlow { tunnel: self.clone(), id, replies };
        let sent = self.outgoing.try_send(TunnelFrame::Begin(id, Box::new(preamble)));
        sent.map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe))?;
        Ok(flow)
    }
}

/// One client's UDP flow through a tunnel to another worker.
pub(super) struct TunnelFlow {
    tunnel: Arc<UdpTunnel>,
    id: u32,
    replies: mpsc::Receiver<Vec<u8>>,
}

impl TunnelFlow {
    pub fn send(&self, datagram: Vec<u8>) {
        let _ = self.tunnel.outgoing.try_send(TunnelFrame::Data(self.id, datagram));
    }

    /// Returns the next reply, or `None` once the container or the other worker is gone.
    pub async fn receive(&mut self) -> Option<Vec<u8>> {
        self.replies.recv().await
    }
}

impl Drop for TunnelFlow {
    fn drop(&mut self) {
        if lock(&self.tunnel.reply_senders).remove(&self.id).is_some() {
            let _ = self.tunnel.outgoing.try_send(TunnelFrame::End(self.id));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn frames_round_trip() {
        let frames = [
            TunnelFrame::Begin(7, Box::new([3; PREAMBLE_LEN])),
            TunnelFrame::Data(7, Vec::new()),
            TunnelFrame::Data(u32::MAX, vec![1; 65_507]),
            TunnelFrame::End(7),
        ];
        let bytes: Vec<u8> = frames.iter().flat_map(TunnelFrame::encode).collect();
        let mut reader = bytes.as_slice();
        for frame in frames {
            assert_eq!(TunnelFrame::read(&mut reader).await.unwrap(), frame);
        }
        assert!(TunnelFrame::read(&mut reader).await.is_err());
        assert!(TunnelFrame::read(&mut [0u8, 0, 0, 0, 9, 0, 0].as_slice()).await.is_err());
        assert!(TunnelFrame::read(&mut [0u8, 0, 0, 0, BEGIN, 0, 1, 0].as_slice()).await.is_err());
    }
}
