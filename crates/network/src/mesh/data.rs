//! Connections between workers themselves, for the data of volumes. The mesh only carries them: from the worker that
//! opens one to the socket where this node's worker listens.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::core::Core;
use super::peer::reply;
use super::preamble::{DATA, PING, Status, TO_WORKER};
use super::relay;
use super::tls::{BoxStream, MeshTls};

const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn serve(core: &Arc<Core>, mut peer: BoxStream) -> io::Result<()> {
    let socket = core.config.worker.as_ref();
    let worker = match socket {
        Some(socket) => UnixStream::connect(socket).await,
        None => Err(io::ErrorKind::NotFound.into()),
    };
    let Ok(mut worker) = worker else {
        reply(&mut peer, Status::NotHere as u8).await?;
        return peer.shutdown().await;
    };
    if core.config.names_senders
        && let Some(node_id) = peer.caller()
    {
        worker.write_all(format!("{node_id}\n").as_bytes()).await?;
    }
    reply(&mut peer, Status::Connected as u8).await?;
    relay::worker(core, peer, worker).await
}

/// A connection to another node's worker.
pub async fn connect_worker(
    tls: &dyn MeshTls,
    node_id: &str,
    addr: SocketAddr,
) -> io::Result<BoxStream> {
    let connect = async {
        let mut stream = tls.connect(addr, node_id, TIMEOUT).await?;
        let mut ask = async |request: &[u8]| {
            stream.write_all(request).await?;
            stream.flush().await?;
            stream.read_u8().await
        };
        if ask(&PING).await? < DATA {
            let older = "its worker is of an older release, which takes in no data of volumes";
            return Err(io::Error::other(older));
        }
        match Status::decode(ask(&TO_WORKER).await?) {
            Some(Status::Connected) => Ok(stream),
            _ => Err(io::Error::other("its worker does not run")),
        }
    };
    timeout(TIMEOUT * 2, connect).await?
}
