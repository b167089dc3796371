//! `inspect OBJECT`: inspects the service or node with that name.

use clap::ValueEnum;
use cluster_client::Error;
use cluster_input::quote::one_line;
use cluster_wire::Code;

use super::{node, service};
use crate::invocation::Invocation;
use crate::output::{DockerInspectArgs, OutputArgs};

#[derive(Debug, clap::Args)]
pub struct ObjectInspectArgs {
    /// A service or a node: name, id, or at least its first six characters
    #[arg(value_name = "SERVICE|NODE")]
    object: String,

    /// Type of the object (default: a service if there is one, else a node)
    #[arg(long = "type", value_name = "TYPE")]
    kind: Option<ObjectKind>,

    #[command(flatten)]
    docker: DockerInspectArgs,

    #[command(flatten)]
    output_args: OutputArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum ObjectKind {
    Service,
    Node,
}

pub async fn run(args: &ObjectInspectArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let (object, docker_args, output_args) =
        (args.object.clone(), args.docker.clone(), args.output_args.clone());
    if args.kind != Some(ObjectKind::Node) {
        let service_args = service::Inspect {
            services: vec![object.clone()],
            docker: docker_args.clone(),
            output_args: output_args.clone(),
        };
        match service::inspect(&service_args, invocation).await {
            Err(error) if error.code == Some(Code::NotFound) && args.kind.is_none() => {}
            result => return result,
        }
    }
    let node_args = node::Inspect { nodes: vec![object], docker: docker_args, output_args };
    node::inspect(&node_args, invocation).await.map_err(|error| match error.code {
        Some(Code::NotFound) if args.kind.is_none() => Error {
            message: format!("this cluster has no service or node `{}`", one_line(&args.object)),
            ..error
        }
        .hint("`clusterctl explain` describes a task, `clusterctl image ls` lists images"),
        _ => error,
    })
}
