//! `stack config`

use cluster_client::Error;

use super::compare::check;
use super::files::{Files, refuse_missing, warn_of_missing};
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

    /// Only warn about what a deploy needs and this machine lacks, such as the file of a secret
    #[arg(
        long,
        env = "CLUSTERCTL_LEGACY_DEFAULTS",
        hide_env_values = true,
        value_parser = clap::builder::FalseyValueParser::new()
    )]
    allow_missing: bool,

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
    if args.allow_missing {
        warn_of_missing(&stack.missing, invocation);
        return Ok(());
    }
    refuse_missing(&stack.missing)
}
