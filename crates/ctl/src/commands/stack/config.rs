//! `stack config`: validates the Compose files and prints the merged result.

use cluster_client::Error;
use cluster_compose::stack::Stack;
use cluster_compose::stack::branch::read_policy;
use cluster_compose::{YamlMap, YamlNode, YamlValue};

use super::compare::validate_stack;
use super::files::{ComposeFileArgs, fail_if_missing, usage_error, warn_if_missing};
use crate::compat::Release;
use crate::invocation::Invocation;

/// The managers' limit for the changes of one request. This command cannot know how many services a deploy would change.
const MAX_SERVICES_PER_DEPLOY: usize = 1000;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Prints one merged file, with variables substituted and short forms expanded, \
                  without the services of other profiles. Needs no cluster; errors, notices and \
                  exit codes are those of `stack deploy`."
)]
pub struct StackConfigArgs {
    #[command(flatten)]
    files: ComposeFileArgs,

    /// Services that have both `build` and `image` are built, as with `stack deploy --build`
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

    /// Replace `env_file` by its variables, which may contain passwords; this is the default on a terminal
    #[arg(long)]
    resolve_env_files: bool,

    /// Print only errors and notices
    #[arg(long, short)]
    quiet: bool,
}

pub async fn run(args: &StackConfigArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let mut project = args.files.load_project()?;
    project.builds_images = args.build;
    if args.files.branch.name.is_none() {
        read_policy(&project.loaded.root, &project.name).map_err(usage_error)?;
    }
    Box::pin(args.files.branch.convert(&mut project, invocation)).await?;
    let mut stack = project.to_stack_with_notices(invocation)?;
    skip_foreign_schedules(&mut stack, invocation);
    validate_stack(&stack)?;
    if stack.services.len() > MAX_SERVICES_PER_DEPLOY {
        invocation.printer.message(&format!(
            "warning: the file has {} services, but one deploy can create or change at most {MAX_SERVICES_PER_DEPLOY}; \
             split the stack into several",
            stack.services.len()
        ));
    }
    if !args.quiet {
        let mut document = project.resolved_document(&stack);
        let resolves_by_default = invocation.printer.stdout_is_terminal()
            && !invocation.global.compat.expects(Release::V0_3);
        if args.resolve_env_files || resolves_by_default {
            inline_env_files(&mut document, &stack);
        }
        invocation.printer.write_stdout(cluster_compose::emit(&document).as_bytes())?;
    }
    if args.allow_missing || invocation.global.compat.expects(Release::V0_2) {
        warn_if_missing(&stack.missing_prerequisites, invocation);
        return Ok(());
    }
    fail_if_missing(&stack.missing_prerequisites)
}

/// Exempts schedules with a field for seconds from validation. They belong to another tool, and a deploy ignores them for a
/// service that a release before 0.4.0 deployed. This command cannot know whether the cluster has such a service.
fn skip_foreign_schedules(stack: &mut Stack, invocation: &mut Invocation) {
    for member in &mut stack.services {
        let Some(job) = &mut member.spec.job else { continue };
        if job.schedule.take_if(|schedule| schedule.cron.split_whitespace().count() > 5).is_some() {
            invocation.printer.message(&format!(
                "warning: {}: services.{}.x-schedule: has more than five fields, so `stack deploy` refuses it for a new service",
                member.location, member.key
            ));
        }
    }
}

/// Replaces each service's `env_file` and `environment` by the variables that its tasks get.
fn inline_env_files(document: &mut YamlNode, stack: &Stack) {
    let services = document.map_mut().and_then(|root| root.get_mut("services")?.map_mut());
    let Some(services) = services else { return };
    for member in &stack.services {
        let Some(service) = services.get_mut(&member.key).and_then(YamlNode::map_mut) else {
            continue;
        };
        let Some(env_file) = service.remove("env_file") else { continue };
        let containers = member.spec.task.iter().flat_map(|task| &task.container);
        let variables = containers.flat_map(|container| &container.env);
        let mut environment = YamlMap::default();
        for (name, value) in variables.filter_map(|variable| variable.split_once('=')) {
            environment.insert(name, env_file.with_text(value));
        }
        service.insert("environment", env_file.with_value(YamlValue::YamlMap(environment)));
    }
}
