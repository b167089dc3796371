//! Warnings about probable mistakes that do not make the command fail.

use cluster_input::quote::{one_line, truncate_with_ellipsis};
use cluster_pb::types::v1 as pb;
use cluster_values::environment::key_of;
use cluster_values::template;

use crate::invocation::Invocation;

/// Returns a warning for each new or changed environment variable with an unknown template placeholder.
pub fn unknown_placeholders(before: &pb::ServiceSpec, spec: &pb::ServiceSpec) -> Vec<String> {
    let existing = environment(before);
    let new = environment(spec).iter().filter(|pair| !existing.contains(pair));
    let warnings = new.filter_map(|pair| {
        let problem = template::unknown_placeholder(pair)?;
        let key = truncate_with_ellipsis(&one_line(key_of(pair)), 60);
        Some(format!("--env {key}: {problem}"))
    });
    warnings.collect()
}

fn environment(spec: &pb::ServiceSpec) -> &[String] {
    let container = spec.task.as_ref().and_then(|task| task.container.as_ref());
    container.map(|container| container.env.as_slice()).unwrap_or_default()
}

/// Flags of clusterctl that many other programs also have. `flag_after_image` does not warn about them.
const COMMON_FLAGS: [&str; 1] = ["config"];

/// Returns a warning if the first argument after the image is one of the command's own flags, which the clap type `A`
/// defines. As with Docker, such a flag is passed to the container, which the user probably did not intend.
pub fn flag_after_image<A: clap::Args>(arguments: &[String]) -> Option<String> {
    let flag = arguments.first()?.split('=').next()?;
    let name =
        flag.strip_prefix("--").filter(|name| !name.is_empty() && !COMMON_FLAGS.contains(name))?;
    let command = A::augment_args(clap::Command::new("create"));
    let is_cli_flag = command.get_arguments().any(|arg| {
        arg.get_long() == Some(name)
            || arg.get_visible_aliases().is_some_and(|aliases| aliases.contains(&name))
    });
    is_cli_flag.then(|| {
        format!(
            "`{flag}` comes after the image, so it is passed to the container; to pass it to \
             clusterctl, put it before the image"
        )
    })
}

pub fn print_warnings(invocation: &mut Invocation, warnings: &[String]) {
    for warning in warnings {
        invocation.printer.message(&format!("warning: {warning}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::service::create;

    #[test]
    fn only_clusterctl_flags_after_the_image_warn() {
        let warning_for = |args: &[&str]| {
            let args: Vec<String> = args.iter().map(|arg| (*arg).to_owned()).collect();
            flag_after_image::<create::ServiceCreateArgs>(&args)
        };
        assert!(warning_for(&["--replicas", "3"]).unwrap().contains("`--replicas`"));
        assert!(warning_for(&["--publish=80:80"]).is_some());
        for args in [&["serve", "--replicas", "3"][..], &["--config", "x"], &["--", "-x"], &[]] {
            assert_eq!(warning_for(args), None, "{args:?}");
        }
    }

    #[test]
    fn unknown_placeholder_warns_only_when_new() {
        let spec = |env: &[&str]| {
            let env = env.iter().map(|pair| (*pair).to_owned()).collect();
            let container = pb::ContainerSpec { env, ..Default::default() };
            let task = pb::TaskSpec { container: Some(container), ..Default::default() };
            pb::ServiceSpec { task: Some(task), ..Default::default() }
        };
        let updated = spec(&["SLOT={{.Task.Slot}}", "TIER={{.Service.Tier}}", "LOG={{.Level}}"]);
        let warnings = unknown_placeholders(&spec(&[]), &updated);
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].starts_with("--env TIER") && warnings[0].contains("write the value"));
        assert_eq!(unknown_placeholders(&updated, &updated), Vec::<String>::new());
    }
}
