//! Worker-to-worker connections for volume data. The mesh only relays them, from the remote worker to the Unix socket
//! of this node's worker.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::core::MeshCore;
use super::peer::reply;
use super::preamble::{FORMAT_VOLUME_DATA, PING, ReplyStatus, VOLUME_DATA_REQUEST};
use super::relay;
use super::tls::{BoxStream, MeshTls};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn serve(core: &Arc<MeshCore>, mut peer: BoxStream) -> io::Result<()> {
    let socket_path = core.config.volume_data_socket.as_ref();
    let local_worker = match socket_path {
        Some(socket_path) => UnixStream::connect(socket_path).await,
        None => Err(io::ErrorKind::NotFound.into()),
    };
    let Ok(mut local_worker) = local_worker else {
        reply(&mut peer, ReplyStatus::Unavailable as u8).await?;
        return peer.shutdown().await;
    };
    if core.config.sends_peer_id
        && let Some(node_id) = peer.client_node_id()
    {
        local_worker.write_all(format!("{node_id}\n").as_bytes()).await?;
    }
    reply(&mut peer, ReplyStatus::Connected as u8).await?;
    relay::peer_to_local_worker(core, peer, local_worker).await
}

/// Connects to another node's worker through its mesh port.
pub async fn connect_for_volume_data(
    tls: &dyn MeshTls,
    node_id: &str,
    addr: SocketAddr,
) -> io::Result<BoxStream> {
    let connect = async {
        let mut stream = tls.connect(addr, node_id, CONNECT_TIMEOUT).await?;
        let mut exchange = async |request: &[u8]| {
            stream.write_all(request).await?;
            stream.flush().await?;
            stream.read_u8().await
        };
        if exchange(&PING).await? < FORMAT_VOLUME_DATA {
            let message = "its worker is of an older release, which takes in no data of volumes";
            return Err(io::Error::other(message));
        }
        match ReplyStatus::decode(exchange(&VOLUME_DATA_REQUEST).await?) {
            Some(ReplyStatus::Connected) => Ok(stream),
            _ => Err(io::Error::other("its worker does not run")),
        }
    };
    timeout(CONNECT_TIMEOUT * 2, connect).await?
}
