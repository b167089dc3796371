//! Completion by shells. Their script asks this program at each tab, so that it knows the names of
//! services, nodes and contexts, too.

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
use crate::commands::completions::VARIABLE;
pub use crate::commands::completions::script;
use crate::commands::stack::stack_of;
use crate::invocation::wait;

/// The shell blocks meanwhile.
const PATIENCE: Duration = Duration::from_secs(1);

/// What an argument names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Service,
    /// `SERVICE=N`
    Scale,
    Node,
    Stack,
    /// Of a route.
    Host,
    /// Of a volume.
    Part,
    Context,
}

/// If a shell asks for completions, prints them and ends the program.
pub fn complete_if_asked() {
    CompleteEnv::with_factory(|| with_names(Cli::command())).var(VARIABLE).complete();
}

fn with_names(command: Command) -> Command {
    let noun = command.get_name().to_owned();
    let named = command.mut_args(|arg| match kind(&noun, &arg) {
        Some(kind) => arg.add(ArgValueCandidates::new(move || names(kind))),
        None => arg,
    });
    named.mut_subcommands(with_names)
}

fn kind(noun: &str, arg: &Arg) -> Option<Kind> {
    let value = arg.get_value_names().unwrap_or_default().first().map(|name| name.as_str());
    match (arg.get_id().as_str(), value) {
        ("targets", Some("SERVICE=N")) => Some(Kind::Scale),
        ("service" | "services", _) | (_, Some("SERVICE|TASK" | "SERVICE|TASK|STACK")) => {
            Some(Kind::Service)
        }
        ("node" | "nodes", _) => Some(Kind::Node),
        ("host", Some("HOST")) if arg.is_positional() => Some(Kind::Host),
        (_, Some("VOLUME[/PART]")) => Some(Kind::Part),
        ("stack" | "stacks", _) => Some(Kind::Stack),
        ("context" | "contexts", _) => Some(Kind::Context),
        ("name", _) if arg.is_positional() && ["use", "show"].contains(&noun) => {
            Some(Kind::Context)
        }
        _ => None,
    }
}

/// Returns nothing if the cluster does not respond: a shell has no place to show errors.
fn names(kind: Kind) -> Vec<CompletionCandidate> {
    let names = match kind {
        Kind::Context => Store::of_user().and_then(|store| store.names()),
        Kind::Service | Kind::Scale | Kind::Node | Kind::Stack | Kind::Host | Kind::Part => {
            wait(of_cluster(kind))
        }
    };
    names.unwrap_or_default().into_iter().map(CompletionCandidate::new).collect()
}

async fn of_cluster(kind: Kind) -> Result<Vec<String>, Error> {
    let selection = selection(std::env::args_os().skip_while(|word| word != "--"));
    let mut client = Client::open(&selection, PATIENCE)?;
    let look = async {
        Ok(match kind {
            Kind::Node => {
                let nodes = client.all_nodes(true).await?;
                nodes.into_iter().map(|node| node.name).collect()
            }
            Kind::Stack => {
                let services = client.all_services(true).await?;
                let stacks = services.iter().filter_map(stack_of).map(str::to_owned);
                stacks.collect::<BTreeSet<_>>().into_iter().collect()
            }
            Kind::Host => {
                let routes = client.all_routes("", true).await?.routes;
                let hosts = routes.into_iter().filter_map(|status| Some(status.route?.host));
                hosts.collect::<BTreeSet<_>>().into_iter().collect()
            }
            Kind::Part => {
                let request = ListVolumesRequest { stale: true, measured: false };
                let volumes = client.list_volumes(request).await?.volumes;
                let parts = volumes.iter().flat_map(|volume| {
                    volume.parts.iter().map(|part| format!("{}/{}", volume.name, part.name))
                });
                parts.collect()
            }
            _ => {
                let services = client.all_services(true).await?;
                let names = services.into_iter().filter_map(|service| service.spec);
                let end = if kind == Kind::Scale { "=" } else { "" };
                names.map(|spec| spec.name + end).collect()
            }
        })
    };
    let late = |_| Error::timed_out("the cluster's names");
    tokio::time::timeout(PATIENCE, look).await.map_err(late)?
}

/// The context that the line so far selects.
fn selection(words: impl Iterator<Item = impl AsRef<OsStr>>) -> Selection {
    let mut selection = Selection::default();
    let words: Vec<String> =
        words.map(|word| word.as_ref().to_string_lossy().into_owned()).collect();
    for (place, word) in words.iter().enumerate() {
        let (flag, value) = match word.split_once('=') {
            Some((flag, value)) => (flag, Some(value.to_owned())),
            None => (word.as_str(), words.get(place + 1).cloned()),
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

    fn kinds(command: &Command, path: &str, found: &mut Vec<(String, Kind)>) {
        for arg in command.get_arguments().filter(|arg| !arg.is_global_set()) {
            if let Some(kind) = kind(command.get_name(), arg) {
                found.push((path.to_owned(), kind));
            }
        }
        for verb in command.get_subcommands() {
            kinds(verb, format!("{path} {}", verb.get_name()).trim_start(), found);
        }
    }

    #[test]
    fn verbs_complete_what_they_act_on() {
        let mut found = Vec::new();
        kinds(&Cli::command(), "", &mut found);
        for (verb, kind) in [
            ("service ps", Kind::Service),
            ("service update", Kind::Service),
            ("service logs", Kind::Service),
            ("service scale", Kind::Scale),
            ("explain", Kind::Service),
            ("node drain", Kind::Node),
            ("node rm", Kind::Node),
            ("context use", Kind::Context),
            ("context rm", Kind::Context),
            ("stack rm", Kind::Stack),
            ("volume backup", Kind::Part),
            ("volume restore", Kind::Part),
            ("volume restore", Kind::Node),
        ] {
            assert!(found.contains(&(verb.to_owned(), kind)), "{verb}: {found:?}");
        }
        for other in ["service create", "volume rm", "secret rm"] {
            assert!(!found.iter().any(|(verb, _)| verb == other), "{other}: {found:?}");
        }
    }

    #[test]
    fn the_context_of_the_line_counts() {
        let of = |line: &str| selection(line.split(' ')).name;
        assert_eq!(of("-- clusterctl --context a service ps").as_deref(), Some("a"));
        assert_eq!(of("-- clusterctl service ps --context=b x").as_deref(), Some("b"));
        assert_eq!(of("-- clusterctl service ps"), None);
    }
}
