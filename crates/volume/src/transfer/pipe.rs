//! The remote shell for rsync (`--rsh`). It connects its stdin and stdout to the worker that started rsync, which
//! forwards the data to the peer.

use std::io::{self, Write as _};
use std::net::Shutdown;
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use anyhow::Context as _;
use clap::Args;
use nix::fcntl::{FcntlArg, OFlag, fcntl};

/// Relay data between rsync and the worker that started it.
#[derive(Debug, Args)]
pub struct PipeArgs {
    /// The socket on which the worker listens.
    socket: PathBuf,
    /// The remote host, and the command that rsync would run there.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

pub fn run(args: &PipeArgs) -> anyhow::Result<()> {
    // rsync leaves these descriptors non-blocking, which would turn a briefly slow reader into an error.
    for fd in [io::stdin().as_fd(), io::stdout().as_fd()] {
        let flags = OFlag::from_bits_retain(fcntl(fd, FcntlArg::F_GETFL)?);
        fcntl(fd, FcntlArg::F_SETFL(flags.difference(OFlag::O_NONBLOCK)))?;
    }
    let mut worker = UnixStream::connect(&args.socket).context("connecting to the worker")?;
    serde_json::to_writer(&worker, &args.command)?;
    worker.write_all(b"\n")?;
    let mut to_worker = worker.try_clone()?;
    std::thread::spawn(move || {
        let _ = io::copy(&mut io::stdin().lock(), &mut to_worker);
        let _ = to_worker.shutdown(Shutdown::Write);
    });
    // Write to the descriptor directly, because `io::stdout` is line-buffered.
    let mut out = std::fs::File::from(io::stdout().as_fd().try_clone_to_owned()?);
    io::copy(&mut worker, &mut out)?;
    Ok(())
}
