//! `cluster token worker|manager [--rotate]`

use clap::ValueEnum;
use cluster_client::Error;
use cluster_pb::control::v1::{GetClusterRequest, GetTokenRequest};
use serde::Serialize;

use crate::invocation::Invocation;
use crate::output::Format;

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("role").required(true).args(["given", "role_flag"]))]
pub struct Args {
    /// Role of the machines that join with it
    #[arg(value_name = "ROLE")]
    given: Option<Role>,

    /// The same, as a flag
    #[arg(id = "role_flag", long = "role", value_name = "ROLE")]
    role_flag: Option<Role>,

    /// Create a new token; the current one stops working
    #[arg(long)]
    rotate: bool,

    /// Print the token only
    #[arg(long, short)]
    quiet: bool,

    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: Format,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Role {
    Worker,
    Manager,
}

#[derive(Serialize)]
struct TokenView {
    role: &'static str,
    token: String,
    managers: Vec<String>,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let role = match args.given.or(args.role_flag) {
        Some(Role::Manager) => "manager",
        // Clap lets none through without a role.
        Some(Role::Worker) | None => "worker",
    };
    let mut client = invocation.client()?;
    let request = GetTokenRequest { role: role.to_owned(), rotate: args.rotate };
    let token = client.get_token(request).await?.token;
    if args.quiet {
        return invocation.printer.data(&token);
    }
    // Those who join must reach the managers' own addresses, which need not be those in the context.
    let cluster =
        client.get_cluster(GetClusterRequest { stale: true, ..Default::default() }).await?;
    let managers: Vec<String> =
        cluster.managers.into_iter().map(|manager| manager.address).collect();
    if args.output == Format::Json {
        return invocation.printer.json(&TokenView { role, token, managers });
    }
    if args.rotate {
        invocation.printer.say(&format!("the previous {role} token no longer works"));
    }
    invocation.printer.say(&format!("To add a {role}, run this as root on its machine:\n"));
    invocation.printer.data(&command(role, &token, &managers))
}

/// Shells run `echo` themselves, so that no list of processes shows the token.
fn command(role: &str, token: &str, managers: &[String]) -> String {
    format!("echo {token} | cluster-{role} join --token - {}", managers.join(" "))
}
