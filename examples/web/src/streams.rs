//! Streaming responses, for tests and benchmarks of proxies. These requests are not logged.

use std::io::{self, Write};
use std::net::TcpStream;
use std::thread;
use std::time::{Duration, SystemTime};

use crate::http::HttpRequest;

const MAX_BYTES: u64 = 4 << 30;
const MAX_EVENTS: u64 = 10_000;
const MAX_GAP_MS: u64 = 60_000;

static FILLER: [u8; 64 * 1024] = [b'#'; 64 * 1024];

/// Handles `/bytes?count=N`, which returns N bytes of text.
pub fn write_bytes(
    mut stream: &TcpStream,
    request: &HttpRequest,
    keep_alive: bool,
) -> io::Result<()> {
    let count = request.query_number("count").unwrap_or(1024).min(MAX_BYTES);
    let connection = if keep_alive { "keep-alive" } else { "close" };
    let mut first_write = format!(
        "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: {count}\r\nConnection: {connection}\r\n\r\n"
    )
    .into_bytes();
    let count = if request.method == "HEAD" { 0 } else { count };
    let mut chunks = (0..count).step_by(FILLER.len()).map(|sent| {
        let rest = usize::try_from(count - sent).unwrap_or(usize::MAX);
        &FILLER[..rest.min(FILLER.len())]
    });
    // Send the first chunk together with the headers, so that a small response fits in one packet.
    first_write.extend(chunks.next().unwrap_or_default());
    stream.write_all(&first_write)?;
    chunks.try_for_each(|chunk| stream.write_all(chunk))
}

/// Handles `/events?count=N&ms=GAP`, which returns server-sent events. Each carries its send time in microseconds since
/// the Unix epoch.
pub fn write_events(mut stream: &TcpStream, request: &HttpRequest) -> io::Result<()> {
    let gap = Duration::from_millis(request.query_number("ms").unwrap_or(1000).min(MAX_GAP_MS));
    stream.write_all(
        b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nConnection: close\r\n\r\n",
    )?;
    for _ in 0..request.query_number("count").unwrap_or(10).min(MAX_EVENTS) {
        thread::sleep(gap);
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros();
        stream.write_all(format!("data: {now}\n\n").as_bytes())?;
    }
    Ok(())
}
