//! Client for a shim's control socket.

use std::io;
use std::path::Path;
use std::time::Duration;

use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

use crate::error::{Result, RuntimeError};
use crate::shim::protocol::{ShimReply, ShimRequest};
use crate::spec::ContainerId;
use crate::status::ContainerExit;

/// Timeout of a request. A shim normally replies within milliseconds. The timeout exceeds the 30 s that the shim allows
/// its forked helper processes, so the shim can report their timeout first.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(40);
/// Maximum size of a reply.
const MAX_REPLY_BYTES: u64 = 1 << 20;

/// Sends one request to the shim and returns its reply.
pub async fn send_request(
    socket: &Path,
    request: &ShimRequest,
    action: &'static str,
    id: &ContainerId,
) -> Result<ShimReply> {
    let exchange = async {
        let mut stream = connect_and_send(socket, request).await?;
        read_reply(&mut stream).await
    };
    let reply = tokio::time::timeout(REQUEST_TIMEOUT, exchange)
        .await
        .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    reply.map_err(|source| RuntimeError::Shim { id: id.clone(), action, source })
}

/// Waits for the container to exit. Fails if the shim is gone.
pub async fn wait_exit(socket: &Path) -> io::Result<ContainerExit> {
    let mut stream = connect_and_send(socket, &ShimRequest::Wait).await?;
    match read_reply(&mut stream).await? {
        ShimReply::Exited(exit) => Ok(exit),
        other => {
            Err(io::Error::new(io::ErrorKind::InvalidData, format!("the shim answered {other:?}")))
        }
    }
}

/// Reads one reply.
pub async fn read_reply(stream: &mut (impl AsyncBufRead + Unpin)) -> io::Result<ShimReply> {
    let mut line = Vec::new();
    stream.take(MAX_REPLY_BYTES).read_until(b'\n', &mut line).await?;
    if line.pop() != Some(b'\n') {
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the shim hung up"));
    }
    serde_json::from_slice(&line).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// Encodes a request as one line of JSON.
pub fn encode_request(request: &ShimRequest) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(request).map_err(io::Error::other)?;
    line.push(b'\n');
    Ok(line)
}

async fn connect_and_send(
    socket: &Path,
    request: &ShimRequest,
) -> io::Result<BufReader<UnixStream>> {
    let mut stream = UnixStream::connect(socket).await?;
    stream.write_all(&encode_request(request)?).await?;
    Ok(BufReader::with_capacity(512, stream))
}
