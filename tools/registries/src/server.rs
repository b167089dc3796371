//! A minimal HTTP/1.1 server with one thread for each connection.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use crate::protocol::RegistryState;
use crate::request::{HostRole, HttpRequest, HttpResponse};

/// Maximum time to wait for data from a client.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const LINE_BYTES_MAX: u64 = 64 << 10;
const BODY_BYTES_MAX: u64 = 1 << 20;
const CHUNK_BYTES: usize = 64 << 10;

pub(crate) fn start(listener: TcpListener, role: HostRole, state: Arc<RegistryState>) {
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let Ok(stream) = stream else { return };
            if state.is_closed() {
                return;
            }
            let state = Arc::clone(&state);
            // Ignore errors, because a client may disconnect at any time.
            std::thread::spawn(move || drop(serve_connection(stream, role, &state)));
        }
    });
}

fn serve_connection(
    mut stream: TcpStream,
    role: HostRole,
    state: &RegistryState,
) -> io::Result<()> {
    stream.set_read_timeout(Some(READ_TIMEOUT))?;
    stream.set_nodelay(true)?;
    let mut reader = BufReader::new(stream.try_clone()?);
    loop {
        match reader.fill_buf()?.first() {
            None => return Ok(()),
            // A TLS handshake. Reject it immediately, as nginx does.
            Some(0x16) => {
                let response = b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n";
                return stream.write_all(response);
            }
            Some(_) => {}
        }
        if state.is_closed() {
            return Ok(());
        }
        let request = read_request(&mut reader, role)?;
        let response = state.handle(&request);
        if response.hang {
            // Block until the client disconnects.
            return reader.read(&mut [0]).map(drop);
        }
        write_response(&mut stream, &response, request.method == "HEAD")?;
        if response.truncate_at.is_some() {
            return stream.shutdown(std::net::Shutdown::Both);
        }
    }
}

fn read_request(reader: &mut BufReader<TcpStream>, role: HostRole) -> io::Result<HttpRequest> {
    let mut line = || {
        let mut line = String::new();
        reader.by_ref().take(LINE_BYTES_MAX).read_line(&mut line)?;
        Ok::<_, io::Error>(line.trim_end().to_owned())
    };
    let first = line()?;
    let mut words = first.split(' ').map(str::to_owned);
    let (method, target) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
    let mut headers = Vec::new();
    loop {
        let line = line()?;
        let Some((name, value)) = line.split_once(':') else { break };
        headers.push((name.to_ascii_lowercase(), value.trim().to_owned()));
    }
    let mut request = HttpRequest { role, method, target, headers, body: String::new() };
    let length = request.header("content-length").and_then(|length| length.parse().ok());
    let length: u64 = length.unwrap_or_default();
    reader.by_ref().take(length.min(BODY_BYTES_MAX)).read_to_string(&mut request.body)?;
    Ok(request)
}

fn write_response(
    stream: &mut TcpStream,
    response: &HttpResponse,
    head_only: bool,
) -> io::Result<()> {
    let mut head = format!("HTTP/1.1 {} X\r\n", response.status);
    for (name, value) in &response.headers {
        head.push_str(&format!("{name}: {value}\r\n"));
    }
    head.push_str(&if response.chunked {
        "Transfer-Encoding: chunked\r\n\r\n".to_owned()
    } else {
        format!("Content-Length: {}\r\n\r\n", response.body.len())
    });
    stream.write_all(head.as_bytes())?;
    if head_only {
        return Ok(());
    }
    if !response.chunked {
        return stream
            .write_all(&response.body[..response.truncate_at.unwrap_or(response.body.len())]);
    }
    for chunk in response.body.chunks(CHUNK_BYTES) {
        write!(stream, "{:x}\r\n", chunk.len())?;
        stream.write_all(chunk)?;
        stream.write_all(b"\r\n")?;
    }
    stream.write_all(b"0\r\n\r\n")
}
