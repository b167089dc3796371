//! `stack config`

use cluster_client::Error;

use super::compare::check;
use super::files::{Files, refuse_missing};
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Prints one merged file, with variables substituted and short forms expanded, \
                  without the services of other profiles. Needs no cluster; errors, notices and \
                  exit codes are those of `stack deploy`."
)]
pub struct Args {
    #[command(flatten)]
    files: Files,

    /// Images without a name are built, as with `stack deploy --build`
    #[arg(long)]
    build: bool,

    /// Print only errors and notices
    #[arg(long, short)]
    quiet: bool,
}

pub fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let mut project = args.files.read()?;
    project.builds = args.build;
    let stack = project.stack(invocation)?;
    check(&stack)?;
    if !args.quiet {
        invocation.printer.raw(cluster_compose::emit(&project.whole(&stack)).as_bytes())?;
    }
    refuse_missing(&stack.missing)
}
