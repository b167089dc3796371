//! A minimal HTTP client: one GET request per connection, with timeouts.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use crate::wait::slowdown;

const TIMEOUT: Duration = Duration::from_secs(2);

/// Sends a GET request, and returns the status and the body. Call it inside the client's network namespace.
pub fn get(address: IpAddr, port: u16, path: &str) -> Result<(u16, String), String> {
    get_with_timeout(address, port, path, TIMEOUT * slowdown())
}

/// Like [`get`], with a custom read timeout.
pub fn get_with_timeout(
    address: IpAddr,
    port: u16,
    path: &str,
    read_timeout: Duration,
) -> Result<(u16, String), String> {
    let to_message = |error: std::io::Error| error.to_string();
    let server = SocketAddr::from((address, port));
    let mut stream =
        TcpStream::connect_timeout(&server, TIMEOUT * slowdown()).map_err(to_message)?;
    stream.set_read_timeout(Some(read_timeout)).map_err(to_message)?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).map_err(to_message)?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response).map_err(to_message)?;
    let response = String::from_utf8_lossy(&response).into_owned();
    let (head, body) =
        response.split_once("\r\n\r\n").ok_or("the response has incomplete headers")?;
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok()).ok_or("no status")?;
    Ok((status, body.to_owned()))
}
