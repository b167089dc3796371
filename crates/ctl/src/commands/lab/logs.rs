//! `lab logs [-f] NODE`

use std::fs::File;
use std::io::Read;
use std::time::Duration;

use cluster_client::Error;

use super::{LabSelector, io_error, to_cli_error};
use crate::invocation::Invocation;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const CHUNK_BYTES: usize = 64 * 1024;

#[derive(Debug, clap::Args)]
pub struct LabLogsArgs {
    /// A node, such as manager-1
    node: String,

    /// Follow new lines until Ctrl-C
    #[arg(long, short)]
    follow: bool,

    #[command(flatten)]
    lab: LabSelector,
}

pub fn run(args: &LabLogsArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let lab = args.lab.open_with_fallback(invocation)?;
    // This call only validates the node name: it fails for an unknown node.
    lab.agent_exit_status(&args.node).map_err(|error| to_cli_error(&error))?;
    let path = lab.log_path(&args.node);
    let mut file = File::open(&path).map_err(|error| io_error("opening", &path, &error))?;
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        match file.read(&mut chunk).map_err(|error| io_error("reading", &path, &error))? {
            0 if args.follow => std::thread::sleep(POLL_INTERVAL),
            0 => return Ok(()),
            count => invocation.printer.write_stdout(&chunk[..count])?,
        }
    }
}
