//! `cluster token worker|manager [--rotate]`

use clap::ValueEnum;
use cluster_client::Error;
use cluster_pb::control::v1::{GetClusterRequest, GetTokenRequest};
use serde::Serialize;

use crate::invocation::Invocation;
use crate::output::OutputFormat;

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("role").required(true).args(["given", "role_flag"]))]
pub struct ClusterTokenArgs {
    /// Role of the machines that join with it
    #[arg(value_name = "ROLE")]
    given: Option<JoinRole>,

    /// The same, as a flag
    #[arg(id = "role_flag", long = "role", value_name = "ROLE")]
    role_flag: Option<JoinRole>,

    /// Create a new token; the current one stops working
    #[arg(long)]
    rotate: bool,

    /// Print the token only
    #[arg(long, short)]
    quiet: bool,

    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum JoinRole {
    Worker,
    Manager,
}

#[derive(Serialize)]
struct TokenView {
    role: &'static str,
    token: String,
    managers: Vec<String>,
}

pub async fn run(args: &ClusterTokenArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let role = match args.given.or(args.role_flag) {
        Some(JoinRole::Manager) => "manager",
        // `None` cannot occur: clap requires a role.
        Some(JoinRole::Worker) | None => "worker",
    };
    let mut client = invocation.client()?;
    let request = GetTokenRequest { role: role.to_owned(), rotate: args.rotate };
    let token = client.get_token(request).await?.token;
    if args.quiet {
        return invocation.printer.print_line(&token);
    }
    // Joining nodes must reach the managers' own addresses, which may differ from the addresses in the context.
    let cluster =
        client.get_cluster(GetClusterRequest { stale: true, ..Default::default() }).await?;
    let managers: Vec<String> =
        cluster.managers.into_iter().map(|manager| manager.address).collect();
    if args.output == OutputFormat::Json {
        return invocation.printer.json(&TokenView { role, token, managers });
    }
    if args.rotate {
        invocation.printer.message(&format!("the previous {role} token no longer works"));
    }
    invocation.printer.message(&format!("To add a {role}, run this as root on its machine:\n"));
    invocation.printer.print_line(&join_command(role, &token, &managers))
}

/// Returns the shell command that joins a node. `echo` is a shell builtin, so the token appears in no process list.
fn join_command(role: &str, token: &str, managers: &[String]) -> String {
    format!("echo {token} | cluster-{role} join --token - {}", managers.join(" "))
}
