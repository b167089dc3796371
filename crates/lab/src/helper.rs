//! A test double for `clusterctl` and the daemons in this crate's tests. It provides the hidden lab commands, a server
//! that responds with its host name, a probe that prints the server's response, and a fake manager.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Command, ExitCode};
use std::time::Duration;

/// Prints the restrictions of the manager's sandbox. `$0` is the manager's program, and `$1` is its data directory.
const SANDBOX_REPORT: &str = r#"cat /proc/self/status /etc/hosts; touch /etc/changed
echo visible nodes: $(ls -d "$1"/../../*/ | wc -l)
echo visible programs: $(ls "${0%/*}" | wc -l)"#;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let argv: Vec<&str> = args.iter().map(String::as_str).collect();
    match argv.as_slice() {
        ["lab", name, ..] => {
            let code = cluster_lab::run_hidden_command(name, &args[2..]).unwrap_or(2);
            ExitCode::from(u8::try_from(code).unwrap_or(1))
        }
        ["--data-dir", data_dir, flags @ ..] => to_exit_code(run_manager(data_dir, flags)),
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

/// Acts as `cluster-manager`. Unlike the other fakes, the manager cannot be a script that runs this helper, because its
/// sandbox shows only the manager's own program in a home directory or a temporary directory.
fn run_manager(data_dir: &str, flags: &[&str]) -> std::io::Result<()> {
    if flags.contains(&"--bootstrap") {
        std::fs::write(format!("{data_dir}/admin.json"), r#"{"name":"x"}"#)?;
    }
    Command::new("sh")
        .args(["-c", SANDBOX_REPORT])
        .arg(std::env::current_exe()?)
        .arg(data_dir)
        .status()?;
    serve("0.0.0.0:7100")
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
