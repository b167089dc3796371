//! One end of a connection that says exactly what a test tells it to: a client, or a task.

use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};

use crate::Connection;

/// Fails the test instead of hanging.
pub async fn soon<T>(future: impl Future<Output = T>) -> T {
    let hang_timeout = Duration::from_secs(60);
    tokio::time::timeout(hang_timeout, future).await.expect("waited in vain")
}

pub async fn until(mut holds: impl FnMut() -> bool) {
    soon(async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    })
    .await;
}

pub struct Peer(pub BufReader<Box<dyn Connection>>);

/// A request or response of HTTP/1.
#[derive(Debug)]
pub struct Message {
    pub line: String,
    pub headers: Vec<(String, String)>,
    pub body: Vec<u8>,
}

impl Message {
    /// All its lines, with ` | ` between them.
    pub fn header(&self, name: &str) -> String {
        let lines = self.headers.iter().filter(|(it, _)| it == name);
        lines.map(|(_, value)| value.as_str()).collect::<Vec<_>>().join(" | ")
    }

    pub fn status(&self) -> u16 {
        self.line.split(' ').nth(1).unwrap().parse().unwrap()
    }

    /// The status and `cluster-reason`.
    pub fn outcome(&self) -> String {
        format!("{} {}", self.status(), self.header("cluster-reason")).trim().to_owned()
    }

    pub fn text(&self) -> &str {
        str::from_utf8(&self.body).unwrap()
    }
}

impl Peer {
    pub fn new(stream: impl Connection + 'static) -> Self {
        Self(BufReader::new(Box::new(stream)))
    }

    pub async fn send_bytes(&mut self, bytes: &[u8]) {
        soon(self.0.write_all(bytes)).await.unwrap();
        soon(self.0.flush()).await.unwrap();
    }

    /// With CRLF for each line's end.
    pub async fn send(&mut self, text: &str) {
        self.send_bytes(text.replace('\n', "\r\n").as_bytes()).await;
    }

    pub async fn ask(&mut self, text: &str) -> Message {
        self.send(text).await;
        self.message().await
    }

    pub async fn get(&mut self, host: &str, path: &str) -> Message {
        self.ask(&format!("GET {path} HTTP/1.1\nHost: {host}\n\n")).await
    }

    pub async fn say_ok(&mut self) {
        self.send("HTTP/1.1 200 OK\nContent-Length: 2\n\nok").await;
    }

    async fn line(&mut self) -> String {
        let mut line = String::new();
        assert!(soon(self.0.read_line(&mut line)).await.unwrap() > 0, "it has closed");
        line.trim_end().to_owned()
    }

    pub async fn bytes(&mut self, count: usize) -> Vec<u8> {
        let mut bytes = vec![0; count];
        soon(self.0.read_exact(&mut bytes)).await.unwrap();
        bytes
    }

    pub async fn head(&mut self) -> Message {
        let (line, mut headers) = (self.line().await, Vec::new());
        while let Some((name, value)) = self.line().await.split_once(':') {
            headers.push((name.to_lowercase(), value.trim().to_owned()));
        }
        Message { line, headers, body: Vec::new() }
    }

    /// Empty at the end.
    pub async fn chunk(&mut self) -> Vec<u8> {
        let size = usize::from_str_radix(&self.line().await, 16).unwrap();
        let chunk = self.bytes(size).await;
        assert_eq!(self.line().await, "");
        chunk
    }

    pub async fn message(&mut self) -> Message {
        let mut message = self.head().await;
        if let Ok(length) = message.header("content-length").parse() {
            message.body = self.bytes(length).await;
        } else if message.header("transfer-encoding") == "chunked" {
            while let chunk @ [_, ..] = &self.chunk().await[..] {
                message.body.extend(chunk);
            }
        }
        message
    }

    /// What comes until the other end closes or resets.
    pub async fn rest(&mut self) -> String {
        let mut rest = Vec::new();
        let _ = soon(self.0.read_to_end(&mut rest)).await;
        String::from_utf8_lossy(&rest).into_owned()
    }
}
