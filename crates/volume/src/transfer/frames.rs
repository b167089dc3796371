//! Framing of the receiving worker's response: the output of its rsync in length-prefixed frames, then its result,
//! which confirms that the data is on its disk. A connection that closes without the result confirms nothing.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

const MAX_FRAME_BYTES: usize = 64 << 10;

/// Copies `from` to `to` as frames, until end of file.
pub async fn encode(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    let mut buffer = vec![0; MAX_FRAME_BYTES];
    loop {
        let read = from.read(&mut buffer).await?;
        if read == 0 {
            return Ok(());
        }
        to.write_u32(u32::try_from(read).map_err(io::Error::other)?).await?;
        to.write_all(&buffer[..read]).await?;
        to.flush().await?;
    }
}

/// Writes the result, which is an error message or empty for success, and closes the stream.
pub async fn write_result(to: &mut (impl AsyncWrite + Unpin), error: &str) -> io::Result<()> {
    let result: String = error.chars().take(1000).collect();
    to.write_u32(0).await?;
    to.write_u32(u32::try_from(result.len()).map_err(io::Error::other)?).await?;
    to.write_all(result.as_bytes()).await?;
    to.shutdown().await
}

/// Copies the payload of frames to `to`, and returns the result that follows them.
pub async fn decode(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
) -> io::Result<String> {
    let mut buffer = vec![0; MAX_FRAME_BYTES];
    loop {
        let length = from.read_u32().await? as usize;
        let is_last = length == 0;
        let length = if is_last { from.read_u32().await? as usize } else { length };
        let frame = buffer.get_mut(..length).ok_or(io::ErrorKind::InvalidData)?;
        from.read_exact(frame).await?;
        if is_last {
            return Ok(String::from_utf8_lossy(frame).into_owned());
        }
        // Write errors are ignored: the local rsync may exit early, and the result is still needed.
        let _ = to.write_all(frame).await;
        let _ = to.flush().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn result_is_delivered_and_truncated_stream_fails() {
        let mut frames = Vec::new();
        let bytes = vec![7; MAX_FRAME_BYTES + 1];
        encode(&mut bytes.as_slice(), &mut frames).await.expect("encoded");
        let truncated = frames.clone();
        write_result(&mut frames, "the disk is full").await.expect("written");
        let mut payload = Vec::new();
        let result = decode(&mut frames.as_slice(), &mut payload).await.expect("decoded");
        assert_eq!((result.as_str(), payload == bytes), ("the disk is full", true));
        decode(&mut truncated.as_slice(), &mut Vec::new())
            .await
            .expect_err("the stream is truncated");
    }
}
