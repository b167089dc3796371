//! Subcommands that health checks run in the server's container.

use std::env;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::process::{Command, ExitCode};
use std::thread;
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Requests a page from the server in this container, and succeeds if the status is 200.
pub fn probe(port: u16, path: Option<&str>) -> ExitCode {
    match get(port, path.unwrap_or("/health")) {
        Ok(response) if response.starts_with("HTTP/1.1 200 ") => ExitCode::SUCCESS,
        Ok(response) => {
            println!("{}", response.lines().next().unwrap_or_default());
            ExitCode::FAILURE
        }
        Err(error) => {
            println!("no answer: {error}");
            ExitCode::FAILURE
        }
    }
}

fn get(port: u16, path: &str) -> std::io::Result<String> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let mut stream = TcpStream::connect_timeout(&address, REQUEST_TIMEOUT)?;
    stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

/// Never exits, and starts a child process that never exits either.
pub fn hang() -> ExitCode {
    if env::args().nth(2).is_none() {
        // The child is deliberately not cleaned up: the runtime that kills this process must kill the child too.
        if let Err(error) = Command::new("/web").args(["hang", "child"]).spawn() {
            println!("no child: {error}");
        }
    }
    loop {
        thread::sleep(Duration::from_secs(3600));
    }
}
