//! Percent-encodes literal quotes in the request line of a connection's first request.
//!
//! Go's HTTP server accepts such quotes, so scripts use `curl -g '…?filters={"label":["a"]}'`, but our HTTP parser
//! rejects them. Later requests need no fix: clients that reuse a connection use libraries that encode queries.

use std::io::{self, Cursor};

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};

use crate::server::ClientStream;

/// Maximum number of bytes that are rewritten. The rest of a longer line passes through unchanged.
const MAX_LINE_BYTES: u64 = 16 << 10;

/// Waits for the first line, and returns a connection that yields this line with its quotes encoded.
pub async fn encode_request_line(connection: impl ClientStream) -> io::Result<impl ClientStream> {
    let (reader, writer) = tokio::io::split(connection);
    let (mut reader, mut line) = (BufReader::new(reader), Vec::new());
    (&mut reader).take(MAX_LINE_BYTES).read_until(b'\n', &mut line).await?;
    let parts: Vec<&[u8]> = line.split(|byte| *byte == b'"').collect();
    Ok(tokio::io::join(Cursor::new(parts.join(&b"%22"[..])).chain(reader), writer))
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn quotes_are_encoded_only_in_first_line() {
        let (mut client, server) = tokio::io::duplex(1024);
        client.write_all(b"POST /a?b={\"c\"} HTTP/1.1\r\n\r\n{\"d\"}").await.unwrap();
        drop(client);
        let mut received = String::new();
        encode_request_line(server).await.unwrap().read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "POST /a?b={%22c%22} HTTP/1.1\r\n\r\n{\"d\"}");
    }
}
