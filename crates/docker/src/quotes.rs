//! Lets the first request of a connection have raw quotes in its query.
//!
//! Go takes them, so scripts write `curl -g '…?filters={"label":["a"]}'`. Our HTTP parser does not. Programs that keep
//! their connection use libraries that encode queries.

use std::io::{self, Cursor};

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};

use crate::server::Connection;

/// What follows in a longer line stays as it is.
const LINE_BYTES_MAX: u64 = 16 << 10;

/// Waits for the first line.
pub async fn encoded(connection: impl Connection) -> io::Result<impl Connection> {
    let (from, to) = tokio::io::split(connection);
    let (mut from, mut line) = (BufReader::new(from), Vec::new());
    (&mut from).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await?;
    let parts: Vec<&[u8]> = line.split(|byte| *byte == b'"').collect();
    Ok(tokio::io::join(Cursor::new(parts.join(&b"%22"[..])).chain(from), to))
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn quotes_are_encoded_in_the_first_line_alone() {
        let (mut client, server) = tokio::io::duplex(1024);
        client.write_all(b"POST /a?b={\"c\"} HTTP/1.1\r\n\r\n{\"d\"}").await.unwrap();
        drop(client);
        let mut read = String::new();
        encoded(server).await.unwrap().read_to_string(&mut read).await.unwrap();
        assert_eq!(read, "POST /a?b={%22c%22} HTTP/1.1\r\n\r\n{\"d\"}");
    }
}
