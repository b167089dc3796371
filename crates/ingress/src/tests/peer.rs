//! A raw HTTP/1 peer that sends exactly the bytes that a test specifies. It acts as the client or as the backend (a
//! service's task).

use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use crate::ByteStream;

/// Awaits `future` with a timeout, so that a test fails instead of hanging.
pub async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    let hang_timeout = Duration::from_secs(60);
    tokio::time::timeout(hang_timeout, future).await.expect("the test timed out")
}

pub async fn wait_until(mut condition: impl FnMut() -> bool) {
    with_timeout(async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    })
    .await;
}

pub struct RawPeer(pub BufReader<Box<dyn ByteStream>>);

/// An HTTP/1 request or response.
#[derive(Debug)]
pub struct HttpMessage {
    pub start_line: String,
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl HttpMessage {
    /// Returns all values of a header, joined with ` | `.
    pub fn header(&self, name: &str) -> String {
        let lines = self.headers.iter().filter(|(key, _)| key == name);
        lines.map(|(_, value)| value.as_str()).collect::<Vec<_>>().join(" | ")
    }

    pub fn status(&self) -> u16 {
        self.start_line.split(' ').nth(1).unwrap().parse().unwrap()
    }

    /// Returns the status code followed by the `cluster-reason` header.
    pub fn status_and_reason(&self) -> String {
        format!("{} {}", self.status(), self.header("cluster-reason")).trim().to_owned()
    }

    pub fn text(&self) -> &str {
        str::from_utf8(&self.body).unwrap()
    }
}

impl RawPeer {
    pub fn new(stream: impl ByteStream + 'static) -> Self {
        Self(BufReader::new(Box::new(stream)))
    }

    pub async fn send_bytes(&mut self, bytes: &[u8]) {
        with_timeout(self.0.write_all(bytes)).await.unwrap();
        with_timeout(self.0.flush()).await.unwrap();
    }

    /// Sends `text` with each newline converted to CRLF.
    pub async fn send(&mut self, text: &str) {
        self.send_bytes(text.replace('\n', "\r\n").as_bytes()).await;
    }

    pub async fn round_trip(&mut self, text: &str) -> HttpMessage {
        self.send(text).await;
        self.read_message().await
    }

    pub async fn get(&mut self, host: &str, path: &str) -> HttpMessage {
        self.round_trip(&format!("GET {path} HTTP/1.1\nHost: {host}\n\n")).await
    }

    pub async fn send_ok(&mut self) {
        self.send("HTTP/1.1 200 OK\nContent-Length: 2\n\nok").await;
    }

    async fn read_line(&mut self) -> String {
        let mut line = String::new();
        assert!(
            with_timeout(self.0.read_line(&mut line)).await.unwrap() > 0,
            "the peer closed the connection"
        );
        line.trim_end().to_owned()
    }

    pub async fn read_bytes(&mut self, count: usize) -> Vec<u8> {
        let mut bytes = vec![0; count];
        with_timeout(self.0.read_exact(&mut bytes)).await.unwrap();
        bytes
    }

    pub async fn read_head(&mut self) -> HttpMessage {
        let (line, mut headers) = (self.read_line().await, Vec::new());
        while let Some((name, value)) = self.read_line().await.split_once(':') {
            headers.push((name.to_lowercase(), value.trim().to_owned()));
        }
        HttpMessage { start_line: line, headers, body: Vec::new() }
    }

    /// Reads one chunk of a chunked body. The final chunk is empty.
    pub async fn read_chunk(&mut self) -> Vec<u8> {
        let size = usize::from_str_radix(&self.read_line().await, 16).unwrap();
        let chunk = self.read_bytes(size).await;
        assert_eq!(self.read_line().await, "");
        chunk
    }

    pub async fn read_message(&mut self) -> HttpMessage {
        let mut message = self.read_head().await;
        if let Ok(length) = message.header("content-length").parse() {
            message.body = self.read_bytes(length).await;
        } else if message.header("transfer-encoding") == "chunked" {
            while let chunk @ [_, ..] = &self.read_chunk().await[..] {
                message.body.extend(chunk);
            }
        }
        message
    }

    /// Reads until the other side closes or resets the connection.
    pub async fn read_until_close(&mut self) -> String {
        let mut rest = Vec::new();
        let _ = with_timeout(self.0.read_to_end(&mut rest)).await;
        String::from_utf8_lossy(&rest).into_owned()
    }
}
