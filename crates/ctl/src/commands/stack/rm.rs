//! `stack rm STACK…`

use std::time::{Duration, Instant};

use cluster_client::{Client, Error};
use cluster_model::secrets::FileKind;
use cluster_pb::control::v1::{Network, RemoveFileRequest, RemoveNetworkRequest};
use cluster_values::secrets::kind_number;
use cluster_wire::Code;

use super::present::{Present, is_of, stack_of, unknown};
use super::{queue, teardown};
use crate::invocation::{Invocation, for_each};

/// Longer than tasks get to end, unless their service says more.
const ENDING_MAX: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Removes services, networks, secrets and configs of the stacks. Volumes and their data stay: \
                  `clusterctl volume rm` removes them."
)]
pub struct Args {
    #[arg(required = true, value_name = "STACK")]
    stacks: Vec<String>,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    for_each(invocation, &args.stacks, async |invocation, stack| {
        let volumes = remove(stack, &mut client, invocation).await?;
        if !volumes.is_empty() {
            let names = volumes.join(" ");
            let line = format!(
                "volumes stay with their data; `clusterctl volume rm {names}` removes them"
            );
            invocation.printer.say(&line);
        }
        invocation.printer.data(stack)
    })
    .await
}

/// Returns the names of its volumes, which stay.
pub(super) async fn remove(
    stack: &str,
    client: &mut Client,
    invocation: &mut Invocation,
) -> Result<Vec<String>, Error> {
    // First, so that no service is created after the others were listed.
    let mut removed = queue::withdraw_all(client, stack).await?.len();
    let present = Present::read(client, false).await?;
    let services: Vec<_> = present.of_stack(stack).collect();
    removed += services.len();
    Box::pin(teardown::remove_services(services, client, invocation)).await?;
    let files = [(FileKind::Secret, &present.secrets), (FileKind::Config, &present.configs)];
    for (kind, files) in files {
        for file in files.iter().filter(|file| is_of(stack, &file.labels)) {
            let request = RemoveFileRequest {
                kind: kind_number(kind),
                name: file.name.clone(),
                ..Default::default()
            };
            let done = is_gone(client.remove_file(request).await.map(drop));
            removed += report(done, kind.name(), &file.name, invocation);
        }
    }
    for network in present.networks.iter().filter(|network| is_of(stack, &network.labels)) {
        let done = is_gone(remove_network(network, stack, &present, client).await);
        removed += report(done, "network", &network.name, invocation);
    }
    if removed == 0 {
        return Err(unknown(stack));
    }
    let volumes = present
        .volumes
        .iter()
        .filter(|volume| volume.spec.as_ref().is_some_and(|spec| is_of(stack, &spec.labels)));
    Ok(volumes.map(|volume| volume.name.clone()).collect())
}

/// Tasks that still end keep it, and with it their addresses.
async fn remove_network(
    network: &Network,
    stack: &str,
    present: &Present,
    client: &mut Client,
) -> Result<(), Error> {
    // One that is removed already is in no list, and its tasks still end.
    let is_other =
        |name: &String| present.service(name).is_some_and(|it| stack_of(it) != Some(stack));
    let only_ours = !network.services.iter().any(is_other);
    let begun = Instant::now();
    loop {
        let request = RemoveNetworkRequest { network: network.id.clone() };
        let done = client.remove_network(request).await.map(drop);
        let is_busy = done.as_ref().is_err_and(|error| error.code == Some(Code::NetworkInUse));
        if !is_busy || !only_ours || begun.elapsed() >= ENDING_MAX {
            return done;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Somebody else was quicker.
pub fn is_gone(done: Result<(), Error>) -> Result<(), Error> {
    match done {
        Err(error) if error.code == Some(Code::NotFound) => Ok(()),
        done => done,
    }
}

/// What services of others use stays, and keeps nothing else from being removed. How many were.
fn report(done: Result<(), Error>, kind: &str, name: &str, invocation: &mut Invocation) -> usize {
    match done {
        Ok(()) => {
            invocation.printer.say(&format!("{kind} {name} is removed"));
            1
        }
        Err(error) => {
            invocation.printer.say(&format!("notice: {kind} {name} stays: {error}"));
            0
        }
    }
}
