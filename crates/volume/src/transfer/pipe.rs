//! What rsync takes for a remote shell: it hands its two ends to the worker that started it, which knows the way.

use std::io::{self, Write as _};
use std::net::Shutdown;
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use anyhow::Context as _;
use clap::Args;
use nix::fcntl::{FcntlArg, OFlag, fcntl};

/// Stand between rsync and the worker that started it.
#[derive(Debug, Args)]
pub struct PipeArgs {
    /// Where the worker waits.
    socket: PathBuf,
    /// The other machine, and what rsync would run there.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

pub fn run(args: &PipeArgs) -> anyhow::Result<()> {
    // As rsync leaves them, a reader that is slow for a moment would be an error.
    for end in [io::stdin().as_fd(), io::stdout().as_fd()] {
        let flags = OFlag::from_bits_retain(fcntl(end, FcntlArg::F_GETFL)?);
        fcntl(end, FcntlArg::F_SETFL(flags.difference(OFlag::O_NONBLOCK)))?;
    }
    let mut worker = UnixStream::connect(&args.socket).context("reaching the worker")?;
    serde_json::to_writer(&worker, &args.command)?;
    worker.write_all(b"\n")?;
    let mut said = worker.try_clone()?;
    std::thread::spawn(move || {
        let _ = io::copy(&mut io::stdin().lock(), &mut said);
        let _ = said.shutdown(Shutdown::Write);
    });
    // Not through a buffer that waits for lines.
    let mut out = std::fs::File::from(io::stdout().as_fd().try_clone_to_owned()?);
    io::copy(&mut worker, &mut out)?;
    Ok(())
}
