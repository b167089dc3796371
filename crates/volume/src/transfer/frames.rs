//! What comes back from the receiving worker: the bytes of its rsync in frames, then its own result, which confirms
//! that the data is on its disk. A connection that ends without that result proves nothing.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

const FRAME_MAX: usize = 64 << 10;

/// Passes on what is read, until it ends.
pub async fn wrap(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
) -> io::Result<()> {
    let mut buffer = vec![0; FRAME_MAX];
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

/// The result: what went wrong, or nothing.
pub async fn conclude(to: &mut (impl AsyncWrite + Unpin), error: &str) -> io::Result<()> {
    let word: String = error.chars().take(1000).collect();
    to.write_u32(0).await?;
    to.write_u32(u32::try_from(word.len()).map_err(io::Error::other)?).await?;
    to.write_all(word.as_bytes()).await?;
    to.shutdown().await
}

/// Passes on what the frames hold, and returns the result.
pub async fn unwrap(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
) -> io::Result<String> {
    let mut buffer = vec![0; FRAME_MAX];
    loop {
        let length = from.read_u32().await? as usize;
        let is_last = length == 0;
        let length = if is_last { from.read_u32().await? as usize } else { length };
        let frame = buffer.get_mut(..length).ok_or(io::ErrorKind::InvalidData)?;
        from.read_exact(frame).await?;
        if is_last {
            return Ok(String::from_utf8_lossy(frame).into_owned());
        }
        // The reader may leave early; the result still counts.
        let _ = to.write_all(frame).await;
        let _ = to.flush().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_last_word_comes_through_or_nothing_does() {
        let mut frames = Vec::new();
        let bytes = vec![7; FRAME_MAX + 1];
        wrap(&mut bytes.as_slice(), &mut frames).await.expect("wrapped");
        let cut = frames.clone();
        conclude(&mut frames, "the disk is full").await.expect("said");
        let mut heard = Vec::new();
        let word = unwrap(&mut frames.as_slice(), &mut heard).await.expect("heard");
        assert_eq!((word.as_str(), heard == bytes), ("the disk is full", true));
        unwrap(&mut cut.as_slice(), &mut Vec::new()).await.expect_err("it broke off");
    }
}
