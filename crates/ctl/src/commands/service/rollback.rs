//! `service rollback [--to N] [--with-data] SERVICE`

mod with_data;

use cluster_client::Error;
use cluster_pb::control::v1::RollBackServiceRequest;
use cluster_values::digits;

use super::converge::{self, Goal, Patience};
use super::version::Expected;
use crate::consent::Consent;
use crate::invocation::Invocation;
use crate::output::Format;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Tasks are replaced under the service's rollback policy (--rollback-…). Waits \
                        until that is done; Ctrl-C detaches. Only what the tasks run is rolled \
                        back: replicas, labels, ports and policies stay, and without --with-data so does the \
                        data of volumes."
)]
pub struct Args {
    /// Name, id, or at least its first six characters
    service: String,

    /// The revision to roll back to, as shown by `service history` (default: the previous one)
    #[arg(long, value_name = "REVISION", value_parser = revision, allow_hyphen_values = true)]
    to: Option<u32>,

    /// The service's volumes go back too, to their snapshots from before the update; what was written since is set
    /// aside for 7 days
    #[arg(long)]
    with_data: bool,

    #[command(flatten)]
    consent: Consent,

    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table", requires = "with_data")]
    output: Format,

    #[command(flatten)]
    expected: Expected,

    #[command(flatten)]
    patience: Patience,
}

/// The number of a revision.
pub fn revision(text: &str) -> Result<u32, String> {
    match digits(text) {
        Some(number @ 1..) => Ok(number),
        _ => Err("write a number that `clusterctl service history` shows, such as 1".to_owned()),
    }
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    let service = converge::read(&mut client, &args.service).await?;
    args.expected.check(&service)?;
    if args.with_data {
        return with_data::run(args, &service, &mut client, invocation).await;
    }
    let request = RollBackServiceRequest {
        id: service.id.clone(),
        version: service.version,
        to: args.to.unwrap_or(0),
    };
    let answer = client.roll_back_service(request).await?;
    invocation.printer.data(&service.id)?;
    if !args.patience.is_quiet() {
        invocation.printer.say(&format!("rolling back to revision {}", answer.revision));
    }
    let goal = Goal::rolled_back(&service, answer.version);
    converge::wait(invocation, &mut client, &goal, &args.patience).await
}
