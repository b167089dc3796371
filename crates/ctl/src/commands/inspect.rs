//! `inspect OBJECT`: a service or a node, whichever has the name.

use clap::ValueEnum;
use cluster_client::Error;
use cluster_input::quote::one_line;
use cluster_wire::Code;

use super::{node, service};
use crate::invocation::Invocation;
use crate::output::{Focus, Show};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// A service or a node: name, id, or at least its first six characters
    #[arg(value_name = "SERVICE|NODE")]
    object: String,

    /// Type of the object (default: a service if there is one, else a node)
    #[arg(long = "type", value_name = "TYPE")]
    kind: Option<Kind>,

    #[command(flatten)]
    focus: Focus,

    #[command(flatten)]
    show: Show,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Kind {
    Service,
    Node,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let (object, focus, show) = (args.object.clone(), args.focus.clone(), args.show.clone());
    if args.kind != Some(Kind::Node) {
        let service = service::Inspect {
            services: vec![object.clone()],
            focus: focus.clone(),
            show: show.clone(),
        };
        match service::inspect(&service, invocation).await {
            Err(error) if error.code == Some(Code::NotFound) && args.kind.is_none() => {}
            done => return done,
        }
    }
    let node = node::Inspect { nodes: vec![object], focus, show };
    node::inspect(&node, invocation).await.map_err(|error| match error.code {
        Some(Code::NotFound) if args.kind.is_none() => Error {
            message: format!("this cluster has no service or node `{}`", one_line(&args.object)),
            ..error
        }
        .hint("`clusterctl explain` describes a task, `clusterctl image ls` lists images"),
        _ => error,
    })
}
