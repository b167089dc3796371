//! A test double for `clusterctl` and the daemons in this crate's tests. It provides the hidden lab commands, a server
//! that responds with its host name, and a probe that prints the server's response.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::ExitCode;
use std::time::Duration;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let argv: Vec<&str> = args.iter().map(String::as_str).collect();
    match argv.as_slice() {
        ["lab", name, ..] => {
            let code = cluster_lab::run_hidden_command(name, &args[2..]).unwrap_or(2);
            ExitCode::from(u8::try_from(code).unwrap_or(1))
        }
        ["serve", address] => to_exit_code(serve(address)),
        ["probe", address, timeout_ms] => to_exit_code(probe(address, timeout_ms)),
        _ => ExitCode::from(2),
    }
}

fn to_exit_code(result: std::io::Result<()>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn serve(address: &str) -> std::io::Result<()> {
    let hostname = nix::unistd::gethostname()?;
    for stream in TcpListener::bind(address)?.incoming().flatten() {
        // Ignore a client that has disconnected, and serve the next one.
        let _ = (&stream).write_all(hostname.as_encoded_bytes());
    }
    Ok(())
}

fn probe(address: &str, timeout_ms: &str) -> std::io::Result<()> {
    let timeout = Duration::from_millis(timeout_ms.parse().map_err(std::io::Error::other)?);
    let address: SocketAddr = address.parse().map_err(std::io::Error::other)?;
    let mut stream = TcpStream::connect_timeout(&address, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    if response.is_empty() {
        return Err(std::io::ErrorKind::UnexpectedEof.into());
    }
    println!("{response}");
    Ok(())
}
