//! A minimal HTTP/1.1 server, sufficient for curl, browsers and load generators. It parses the request line and the
//! headers, writes one response, and supports keep-alive. Request bodies are read and discarded.
//!
//! It limits the number of concurrent connections, the size of a request head, and the idle time between requests.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::logging::log_line;
use crate::routes::AppState;
use crate::streams;

const MAX_CONNECTIONS: usize = 512;
const MAX_HEAD_BYTES: u64 = 16 * 1024;
const MAX_BODY_BYTES: u64 = 4 << 30;
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// One parsed request head.
pub struct HttpRequest {
    pub method: String,
    pub path: String,
    pub query: String,
    /// The raw header lines, separated by newlines.
    pub headers: String,
    pub body_bytes: u64,
    keep_alive: bool,
}

impl HttpRequest {
    /// Parses the query parameter `name` as a number.
    pub fn query_number(&self, name: &str) -> Option<u64> {
        let pairs = self.query.split('&').filter_map(|pair| pair.split_once('='));
        pairs.filter(|(key, _)| *key == name).find_map(|(_, value)| value.parse().ok())
    }
}

/// A response with a plain-text body.
pub struct HttpResponse {
    pub status: u16,
    pub body: String,
}

impl HttpResponse {
    pub fn new(status: u16, body: impl Into<String>) -> Self {
        Self { status, body: body.into() }
    }

    fn reason(&self) -> &'static str {
        match self.status {
            200 => "OK",
            400 => "Bad Request",
            404 => "Not Found",
            405 => "Method Not Allowed",
            503 => "Service Unavailable",
            _ => "Unknown",
        }
    }
}

/// Counts one connection against [`MAX_CONNECTIONS`] until it is dropped.
struct ConnectionPermit(Arc<AtomicUsize>);

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Accepts connections until the process exits, and serves each on its own thread. Connections above the limit get a
/// 503.
pub fn serve(listener: &TcpListener, app: &Arc<AppState>) {
    let open = Arc::new(AtomicUsize::new(0));
    for stream in listener.incoming() {
        let Ok(stream) = stream else {
            // The process has most likely run out of file descriptors. Give other connections time to finish.
            thread::sleep(Duration::from_millis(10));
            continue;
        };
        if open.fetch_add(1, Ordering::AcqRel) >= MAX_CONNECTIONS {
            open.fetch_sub(1, Ordering::AcqRel);
            let busy = HttpResponse::new(503, "too many connections\n");
            // Ignore the error: the client may have disconnected already.
            let _ = write_response(&stream, &busy, false, false);
            continue;
        }
        let (app, permit) = (Arc::clone(app), ConnectionPermit(Arc::clone(&open)));
        // If the thread cannot be spawned, the closure is dropped, which releases the permit and closes the stream.
        let _ = thread::Builder::new().stack_size(128 * 1024).spawn(move || {
            // A broken connection affects only its client, and is not logged.
            let _ = handle_connection(&stream, &app);
            drop(permit);
        });
    }
}

fn handle_connection(stream: &TcpStream, app: &AppState) -> io::Result<()> {
    stream.set_read_timeout(Some(IDLE_TIMEOUT))?;
    stream.set_nodelay(true)?;
    let mut reader = BufReader::with_capacity(64 * 1024, stream);
    loop {
        if reader.fill_buf()?.is_empty() {
            return Ok(());
        }
        // The request counts as in flight from its first byte, so that a graceful shutdown waits for it.
        let in_flight = app.begin_request();
        let started = Instant::now();
        let Some(request) = read_request(&mut reader)? else {
            return write_response(
                stream,
                &HttpResponse::new(400, "malformed request\n"),
                false,
                false,
            );
        };
        if io::copy(&mut (&mut reader).take(request.body_bytes), &mut io::sink())?
            < request.body_bytes
        {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        match request.path.as_str() {
            "/events" => return streams::write_events(stream, &request),
            "/bytes" => {
                let keep_alive = request.keep_alive && !app.is_stopping();
                streams::write_bytes(stream, &request, keep_alive)?;
                if keep_alive {
                    continue;
                }
                return Ok(());
            }
            _ => {}
        }
        let response = app.handle(&request);
        let keep_alive = request.keep_alive && !app.is_stopping();
        let head_only = request.method == "HEAD";
        write_response(stream, &response, keep_alive, head_only)?;
        log_line(format_args!(
            "{} {} {} {:.1}ms",
            request.method,
            request.path,
            response.status,
            started.elapsed().as_secs_f64() * 1000.0
        ));
        drop(in_flight);
        if !keep_alive {
            return Ok(());
        }
    }
}

/// Reads one request head. Returns `None` if it is malformed or exceeds a size limit.
fn read_request(reader: &mut BufReader<&TcpStream>) -> io::Result<Option<HttpRequest>> {
    let mut head = reader.take(MAX_HEAD_BYTES);
    let mut line = String::new();
    read_line(&mut head, &mut line)?;
    let mut parts = line.split_ascii_whitespace();
    let (Some(method), Some(target), Some(version)) = (parts.next(), parts.next(), parts.next())
    else {
        return Ok(None);
    };
    if !version.starts_with("HTTP/1.") {
        return Ok(None);
    }
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let mut request = HttpRequest {
        method: method.to_owned(),
        path: path.to_owned(),
        query: query.to_owned(),
        headers: String::new(),
        keep_alive: version != "HTTP/1.0",
        body_bytes: 0,
    };
    loop {
        line.clear();
        if read_line(&mut head, &mut line)? == 0 {
            return Ok(None);
        }
        let header = line.trim_end();
        if header.is_empty() {
            return Ok((request.body_bytes <= MAX_BODY_BYTES).then_some(request));
        }
        let Some((name, value)) = header.split_once(':') else {
            return Ok(None);
        };
        let value = value.trim();
        request.headers.extend([header, "\n"]);
        if name.eq_ignore_ascii_case("connection") {
            request.keep_alive = !value.eq_ignore_ascii_case("close")
                && (request.keep_alive || value.eq_ignore_ascii_case("keep-alive"));
        } else if name.eq_ignore_ascii_case("content-length") {
            let Ok(bytes) = value.parse() else {
                return Ok(None);
            };
            request.body_bytes = bytes;
        }
    }
}

/// Like `BufRead::read_line`, but invalid UTF-8 is replaced instead of causing an I/O error.
fn read_line(head: &mut impl BufRead, line: &mut String) -> io::Result<usize> {
    let mut bytes = Vec::new();
    let count = head.read_until(b'\n', &mut bytes)?;
    line.push_str(&String::from_utf8_lossy(&bytes));
    Ok(count)
}

fn write_response(
    mut stream: &TcpStream,
    response: &HttpResponse,
    keep_alive: bool,
    head_only: bool,
) -> io::Result<()> {
    let connection = if keep_alive { "keep-alive" } else { "close" };
    let mut text = format!(
        "HTTP/1.1 {} {}\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Length: {}\r\nConnection: {connection}\r\n\r\n",
        response.status,
        response.reason(),
        response.body.len(),
    );
    if !head_only {
        text.push_str(&response.body);
    }
    stream.write_all(text.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::WebSettings;

    /// Starts a server on an ephemeral port, sends `bytes` to it, and returns everything that the server sends back.
    fn exchange(bytes: &[u8]) -> String {
        let app = Arc::new(AppState::new(WebSettings::from_env().unwrap()));
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        thread::spawn(move || serve(&listener, &app));
        stream.write_all(bytes).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    #[test]
    fn keep_alive_serves_two_requests_then_closes() {
        let response = exchange(
            b"GET /health HTTP/1.1\r\n\r\nPOST /health HTTP/1.1\r\nContent-Length: 3\r\nConnection: close\r\n\r\nabc",
        );
        assert_eq!(response.matches("HTTP/1.1 200 OK").count(), 2, "{response}");
        assert!(
            response.contains("Connection: keep-alive") && response.contains("Connection: close")
        );
    }

    #[test]
    fn echo_returns_the_received_request() {
        let response =
            exchange(b"PUT /any/echo?a HTTP/1.0\r\nX-One: 1\r\nContent-Length: 2\r\n\r\nab");
        assert!(response.contains("request PUT /any/echo?a\nreceived 2\nX-One: 1\n"), "{response}");
    }

    #[test]
    fn streams_have_the_requested_length() {
        let response = exchange(
            b"GET /bytes?count=70000 HTTP/1.1\r\n\r\nGET /events?count=3&ms=0 HTTP/1.1\r\n\r\n",
        );
        assert_eq!(response.matches('#').count(), 70000);
        assert_eq!(response.matches("data: ").count(), 3);
    }

    #[test]
    fn malformed_requests_are_rejected() {
        for bytes in
            [b"\x16\x03\x01\x02\x00\n".as_slice(), b"GET / SPDY/9\r\n\r\n", &[b'x'; 16 * 1024]]
        {
            assert!(exchange(bytes).starts_with("HTTP/1.1 400"), "{:?}", &bytes[..4]);
        }
    }

    #[test]
    fn head_response_has_length_but_no_body() {
        let response = exchange(b"HEAD /health HTTP/1.0\r\n\r\n");
        assert!(
            response.contains("Content-Length: 8") && response.ends_with("\r\n\r\n"),
            "{response}"
        );
        assert!(exchange(b"GET /nowhere HTTP/1.0\r\n\r\n").starts_with("HTTP/1.1 404"));
    }

    #[test]
    fn health_returns_503_after_turning_unhealthy() {
        let response = exchange(
            b"GET /unhealthy HTTP/1.1\r\n\r\nGET /health HTTP/1.1\r\nConnection: close\r\n\r\n",
        );
        assert!(response.contains("HTTP/1.1 503"), "{response}");
    }
}
