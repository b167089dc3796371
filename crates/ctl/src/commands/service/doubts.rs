//! Warnings about probable mistakes, which are never refused.

use cluster_input::quote::{one_line, shortened};
use cluster_pb::types::v1 as pb;
use cluster_values::environment::key_of;
use cluster_values::template;

use crate::invocation::Invocation;

/// Variables with placeholders that are not filled in, unless they were there before.
pub fn templates(before: &pb::ServiceSpec, spec: &pb::ServiceSpec) -> Vec<String> {
    let known = environment(before);
    let new = environment(spec).iter().filter(|pair| !known.contains(pair));
    let warnings = new.filter_map(|pair| {
        let problem = template::unknown(pair)?;
        let key = shortened(&one_line(key_of(pair)), 60);
        Some(format!("--env {key}: {problem}"))
    });
    warnings.collect()
}

fn environment(spec: &pb::ServiceSpec) -> &[String] {
    let container = spec.task.as_ref().and_then(|task| task.container.as_ref());
    container.map(|container| container.env.as_slice()).unwrap_or_default()
}

/// Flags of ours that many programs have, too.
const COMMON: [&str; 1] = ["config"];

/// A flag of `A` right behind the image goes to the program, as with Docker.
pub fn flag_after_image<A: clap::Args>(arguments: &[String]) -> Option<String> {
    let flag = arguments.first()?.split('=').next()?;
    let name = flag.strip_prefix("--").filter(|name| !name.is_empty() && !COMMON.contains(name))?;
    let command = A::augment_args(clap::Command::new("create"));
    let is_ours = command.get_arguments().any(|known| {
        known.get_long() == Some(name)
            || known.get_visible_aliases().is_some_and(|aliases| aliases.contains(&name))
    });
    is_ours.then(|| {
        format!(
            "`{flag}` comes after the image, so it is passed to the container; to pass it to \
             clusterctl, put it before the image"
        )
    })
}

pub fn warn(invocation: &mut Invocation, doubts: &[String]) {
    for doubt in doubts {
        invocation.printer.say(&format!("warning: {doubt}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::service::create;

    #[test]
    fn only_flags_of_ours_get_a_warning() {
        let warnings = |words: &[&str]| {
            let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
            flag_after_image::<create::Args>(&words)
        };
        assert!(warnings(&["--replicas", "3"]).unwrap().contains("`--replicas`"));
        assert!(warnings(&["--publish=80:80"]).is_some());
        for words in [&["serve", "--replicas", "3"][..], &["--config", "x"], &["--", "-x"], &[]] {
            assert_eq!(warnings(words), None, "{words:?}");
        }
    }

    #[test]
    fn unknown_placeholders_get_one_warning() {
        let spec = |env: &[&str]| {
            let env = env.iter().map(|pair| (*pair).to_owned()).collect();
            let container = pb::ContainerSpec { env, ..Default::default() };
            let task = pb::TaskSpec { container: Some(container), ..Default::default() };
            pb::ServiceSpec { task: Some(task), ..Default::default() }
        };
        let asked = spec(&["SLOT={{.Task.Slot}}", "TIER={{.Service.Tier}}", "LOG={{.Level}}"]);
        let warnings = templates(&spec(&[]), &asked);
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].starts_with("--env TIER") && warnings[0].contains("write the value"));
        assert_eq!(templates(&asked, &asked), Vec::<String>::new());
    }
}
