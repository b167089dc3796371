//! Shell completion. The shell's script calls this binary on every Tab, so that the names of services, nodes and
//! contexts can be completed too.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::time::Duration;

use clap::{Arg, Command, CommandFactory as _};
use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};
use clap_complete::env::CompleteEnv;
use cluster_client::contexts::{Selection, Store};
use cluster_client::{Client, Error};
use cluster_pb::control::v1::ListVolumesRequest;

use crate::cli::Cli;
use crate::commands::completions::COMPLETE_ENV_VAR;
pub use crate::commands::completions::script;
use crate::commands::stack::stack_of;
use crate::invocation::block_on;

/// Timeout for fetching names from the cluster. It is short because the shell blocks in the meantime.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The kind of object that an argument names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CompletionKind {
    Service,
    /// An argument of the form `SERVICE=N`.
    ServiceScale,
    Node,
    Stack,
    /// The host name of a route.
    RouteHost,
    /// A part of a volume.
    VolumePart,
    Context,
}

/// If a shell invoked this binary for completions, prints them and exits.
pub fn complete_if_requested() {
    CompleteEnv::with_factory(|| with_name_completion(Cli::command()))
        .var(COMPLETE_ENV_VAR)
        .complete();
}

fn with_name_completion(command: Command) -> Command {
    let command_name = command.get_name().to_owned();
    let with_candidates = command.mut_args(|arg| match completion_kind(&command_name, &arg) {
        Some(kind) => arg.add(ArgValueCandidates::new(move || candidates(kind))),
        None => arg,
    });
    with_candidates.mut_subcommands(with_name_completion)
}

fn completion_kind(command_name: &str, arg: &Arg) -> Option<CompletionKind> {
    let value_name = arg.get_value_names().unwrap_or_default().first().map(|name| name.as_str());
    match (arg.get_id().as_str(), value_name) {
        ("targets", Some("SERVICE=N")) => Some(CompletionKind::ServiceScale),
        ("service" | "services", _) | (_, Some("SERVICE|TASK" | "SERVICE|TASK|STACK")) => {
            Some(CompletionKind::Service)
        }
        ("node" | "nodes", _) => Some(CompletionKind::Node),
        ("host", Some("HOST")) if arg.is_positional() => Some(CompletionKind::RouteHost),
        (_, Some("VOLUME[/PART]")) => Some(CompletionKind::VolumePart),
        ("stack" | "stacks", _) => Some(CompletionKind::Stack),
        ("context" | "contexts", _) => Some(CompletionKind::Context),
        ("name", _) if arg.is_positional() && ["use", "show"].contains(&command_name) => {
            Some(CompletionKind::Context)
        }
        _ => None,
    }
}

/// Returns the names to offer, or none if the cluster does not respond, because completion cannot display errors.
fn candidates(kind: CompletionKind) -> Vec<CompletionCandidate> {
    let names = match kind {
        CompletionKind::Context => Store::of_user().and_then(|store| store.names()),
        CompletionKind::Service
        | CompletionKind::ServiceScale
        | CompletionKind::Node
        | CompletionKind::Stack
        | CompletionKind::RouteHost
        | CompletionKind::VolumePart => block_on(fetch_names(kind)),
    };
    names.unwrap_or_default().into_iter().map(CompletionCandidate::new).collect()
}

async fn fetch_names(kind: CompletionKind) -> Result<Vec<String>, Error> {
    let selection = parse_selection(std::env::args_os().skip_while(|word| word != "--"));
    let mut client = Client::open(&selection, LOOKUP_TIMEOUT)?;
    let lookup = async {
        Ok(match kind {
            CompletionKind::Node => {
                let nodes = client.all_nodes(true).await?;
                nodes.into_iter().map(|node| node.name).collect()
            }
            CompletionKind::Stack => {
                let services = client.all_services(true).await?;
                let stacks = services.iter().filter_map(stack_of).map(str::to_owned);
                stacks.collect::<BTreeSet<_>>().into_iter().collect()
            }
            CompletionKind::RouteHost => {
                let routes = client.all_routes("", true).await?.routes;
                let hosts = routes.into_iter().filter_map(|status| Some(status.route?.host));
                hosts.collect::<BTreeSet<_>>().into_iter().collect()
            }
            CompletionKind::VolumePart => {
                let request =
                    ListVolumesRequest { stale: true, measured: false, only_sized: false };
                let volumes = client.list_volumes(request).await?.volumes;
                let parts = volumes.iter().flat_map(|volume| {
                    volume.parts.iter().map(|part| format!("{}/{}", volume.name, part.name))
                });
                parts.collect()
            }
            _ => {
                let services = client.all_services(true).await?;
                let specs = services.into_iter().filter_map(|service| service.spec);
                let suffix = if kind == CompletionKind::ServiceScale { "=" } else { "" };
                specs.map(|spec| spec.name + suffix).collect()
            }
        })
    };
    let timed_out = |_| Error::timed_out("the cluster's names");
    tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await.map_err(timed_out)?
}

/// Returns the context that the partial command line selects.
fn parse_selection(words: impl Iterator<Item = impl AsRef<OsStr>>) -> Selection {
    let mut selection = Selection::default();
    let words: Vec<String> =
        words.map(|word| word.as_ref().to_string_lossy().into_owned()).collect();
    for (index, word) in words.iter().enumerate() {
        let (flag, value) = match word.split_once('=') {
            Some((flag, value)) => (flag, Some(value.to_owned())),
            None => (word.as_str(), words.get(index + 1).cloned()),
        };
        match flag {
            "--context" => selection.name = value,
            "--context-file" => selection.file = value.map(Into::into),
            _ => {}
        }
    }
    selection
}

#[cfg(test)]
mod tests {
    use super::*;

    fn collect_kinds(command: &Command, path: &str, found: &mut Vec<(String, CompletionKind)>) {
        for arg in command.get_arguments().filter(|arg| !arg.is_global_set()) {
            if let Some(kind) = completion_kind(command.get_name(), arg) {
                found.push((path.to_owned(), kind));
            }
        }
        for subcommand in command.get_subcommands() {
            collect_kinds(
                subcommand,
                format!("{path} {}", subcommand.get_name()).trim_start(),
                found,
            );
        }
    }

    #[test]
    fn commands_complete_names_of_their_objects() {
        let mut found = Vec::new();
        collect_kinds(&Cli::command(), "", &mut found);
        for (path, kind) in [
            ("service ps", CompletionKind::Service),
            ("service update", CompletionKind::Service),
            ("service logs", CompletionKind::Service),
            ("service scale", CompletionKind::ServiceScale),
            ("explain", CompletionKind::Service),
            ("node drain", CompletionKind::Node),
            ("node rm", CompletionKind::Node),
            ("context use", CompletionKind::Context),
            ("context rm", CompletionKind::Context),
            ("stack rm", CompletionKind::Stack),
            ("volume backup", CompletionKind::VolumePart),
            ("volume restore", CompletionKind::VolumePart),
            ("volume restore", CompletionKind::Node),
        ] {
            assert!(found.contains(&(path.to_owned(), kind)), "{path}: {found:?}");
        }
        for other in ["service create", "volume rm", "secret rm"] {
            assert!(!found.iter().any(|(path, _)| path == other), "{other}: {found:?}");
        }
    }

    #[test]
    fn completion_uses_context_from_the_command_line() {
        let context_name = |line: &str| parse_selection(line.split(' ')).name;
        assert_eq!(context_name("-- clusterctl --context a service ps").as_deref(), Some("a"));
        assert_eq!(context_name("-- clusterctl service ps --context=b x").as_deref(), Some("b"));
        assert_eq!(context_name("-- clusterctl service ps"), None);
    }
}
