//! `stack rm STACK…`

use std::time::{Duration, Instant};

use cluster_client::{Client, Error};
use cluster_model::secrets::FileKind;
use cluster_pb::control::v1::{Network, RemoveFileRequest, RemoveNetworkRequest};
use cluster_values::secrets::file_kind_number;
use cluster_wire::Code;

use super::branch::{self, BranchArg};
use super::cluster_objects::{ClusterObjects, belongs_to, stack_not_found, stack_of};
use super::{project, queue, teardown};
use crate::confirmation::ConfirmArgs;
use crate::invocation::{Invocation, for_each};

/// Maximum time to wait until stopping tasks release a network. This exceeds the default stop grace period.
const NETWORK_RELEASE_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Removes services, networks, secrets and configs of the stacks. Volumes and their data stay: \
                  `clusterctl volume rm` removes them. A branch is removed with its volumes."
)]
pub struct StackRmArgs {
    /// Names of the stacks (default: the one that `stack deploy` would deploy from this directory, after confirmation)
    #[arg(value_name = "STACK")]
    stacks: Vec<String>,

    #[command(flatten)]
    branch: BranchArg,

    #[command(flatten)]
    confirmation: ConfirmArgs,
}

pub async fn run(args: &StackRmArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let mut stacks = args.stacks.clone();
    // In a script, a missing name is more likely an empty variable than a request for the default.
    if stacks.is_empty() {
        let stack = project::default_stack()?;
        if args.branch.name.is_none() {
            args.confirmation
                .confirm(&mut invocation.printer, &[format!("This removes the stack {stack}.")])?;
        }
        stacks.push(stack);
    }
    let mut client = invocation.client()?;
    for_each(invocation, &stacks, async |invocation, stack| {
        let (origin, stack) = (stack, &args.branch.stack_of(stack.to_owned()));
        // With --branch, an ordinary stack of that name must stay.
        match branch::find(&mut client, stack).await? {
            Some(found) if args.branch.name.is_none() || found.origin == *origin => {
                branch::remove(&mut client, stack).await?;
                return invocation
                    .printer
                    .print_result(stack, &format!("branch {stack} is removed with its data"));
            }
            // A workflow may close a pull request whose branch has expired.
            _ if args.branch.name.is_some() => {
                invocation.printer.message(&format!("notice: there is no branch {stack}"));
                return Ok(());
            }
            _ => {}
        }
        let volumes = remove(stack, &mut client, invocation).await?;
        for branch in client.branches(stack, false).await?.branches {
            let expiry = branch::describe_expiry(&branch);
            invocation.printer.message(&format!(
                "notice: {expiry}; `clusterctl stack rm {}` removes it now",
                branch.stack
            ));
        }
        if !volumes.is_empty() {
            let names = volumes.join(" ");
            let line = format!(
                "volumes stay with their data; `clusterctl volume rm {names}` removes them"
            );
            invocation.printer.message(&line);
        }
        invocation.printer.print_result(stack, &format!("stack {stack} is removed"))
    })
    .await
}

/// Removes a stack and returns the names of its volumes, which are kept.
pub(super) async fn remove(
    stack: &str,
    client: &mut Client,
    invocation: &mut Invocation,
) -> Result<Vec<String>, Error> {
    // Withdraw queued changes first, so that no service is created after the services were listed.
    let mut removed_count = queue::withdraw_all(client, stack).await?.len();
    let cluster = ClusterObjects::read(client, false).await?;
    let services: Vec<_> = cluster.stack_services(stack).collect();
    removed_count += services.len();
    Box::pin(teardown::remove_services(services, client, invocation)).await?;
    let files = [(FileKind::Secret, &cluster.secrets), (FileKind::Config, &cluster.configs)];
    for (kind, files) in files {
        for file in files.iter().filter(|file| belongs_to(stack, &file.labels)) {
            let request = RemoveFileRequest {
                kind: file_kind_number(kind),
                name: file.name.clone(),
                ..Default::default()
            };
            let result = ignore_not_found(client.remove_file(request).await.map(drop));
            removed_count += report_removal(result, kind.name(), &file.name, invocation);
        }
    }
    for network in cluster.networks.iter().filter(|network| belongs_to(stack, &network.labels)) {
        let result = ignore_not_found(remove_network(network, stack, &cluster, client).await);
        removed_count += report_removal(result, "network", &network.name, invocation);
    }
    if removed_count == 0 {
        return Err(stack_not_found(stack));
    }
    let volumes = cluster
        .volumes
        .iter()
        .filter(|volume| volume.spec.as_ref().is_some_and(|spec| belongs_to(stack, &spec.labels)));
    Ok(volumes.map(|volume| volume.name.clone()).collect())
}

/// Removes a network, and retries while stopping tasks still hold addresses in it.
async fn remove_network(
    network: &Network,
    stack: &str,
    cluster: &ClusterObjects,
    client: &mut Client,
) -> Result<(), Error> {
    // Retrying is pointless if a service outside the stack uses the network. A service that is no longer listed does
    // not count: it was removed, and its tasks are only stopping.
    let is_foreign = |name: &String| {
        cluster.service(name).is_some_and(|service| stack_of(service) != Some(stack))
    };
    let only_stack_uses_it = !network.services.iter().any(is_foreign);
    let started = Instant::now();
    loop {
        let request = RemoveNetworkRequest { network: network.id.clone() };
        let result = client.remove_network(request).await.map(drop);
        let is_busy = result.as_ref().is_err_and(|error| error.code == Some(Code::NetworkInUse));
        if !is_busy || !only_stack_uses_it || started.elapsed() >= NETWORK_RELEASE_TIMEOUT {
            return result;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Treats `NotFound` as success: another client removed the object first.
pub fn ignore_not_found(result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(error) if error.code == Some(Code::NotFound) => Ok(()),
        result => result,
    }
}

/// Prints the result of a removal and returns the number of removed objects (0 or 1). An object that services outside
/// the stack use is kept, and does not block other removals.
fn report_removal(
    result: Result<(), Error>,
    kind: &str,
    name: &str,
    invocation: &mut Invocation,
) -> usize {
    match result {
        Ok(()) => {
            invocation.printer.message(&format!("{kind} {name} is removed"));
            1
        }
        Err(error) => {
            invocation.printer.message(&format!("notice: {kind} {name} stays: {error}"));
            0
        }
    }
}
