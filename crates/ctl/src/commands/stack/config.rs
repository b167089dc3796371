//! `stack config`: validates the Compose files and prints the merged result.

use cluster_client::Error;

use super::compare::validate_stack;
use super::files::{ComposeFileArgs, fail_if_missing, warn_if_missing};
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Prints one merged file, with variables substituted and short forms expanded, \
                  without the services of other profiles. Needs no cluster; errors, notices and \
                  exit codes are those of `stack deploy`."
)]
pub struct StackConfigArgs {
    #[command(flatten)]
    files: ComposeFileArgs,

    /// Images without a name are built, as with `stack deploy --build`
    #[arg(long)]
    build: bool,

    /// Only warn about missing local inputs of a deploy, such as the file of a secret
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

pub fn run(args: &StackConfigArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let mut project = args.files.load_project()?;
    project.builds_images = args.build;
    let stack = project.to_stack_with_notices(invocation)?;
    validate_stack(&stack)?;
    if !args.quiet {
        invocation
            .printer
            .write_stdout(cluster_compose::emit(&project.resolved_document(&stack)).as_bytes())?;
    }
    if args.allow_missing {
        warn_if_missing(&stack.missing_prerequisites, invocation);
        return Ok(());
    }
    fail_if_missing(&stack.missing_prerequisites)
}
