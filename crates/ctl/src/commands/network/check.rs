//! `network check TASK NAME[:PORT]`: the task's worker tries it, and this says what is wrong.

use cluster_client::Error;
use cluster_client::view::TaskView;
use cluster_pb::control::v1::exec_response::Item as FromTask;
use cluster_pb::control::v1::{AddressTried, ExecStart, NameTried, TryName};
use cluster_pb::types::v1::Task;

use super::NetworkView;
use crate::invocation::Invocation;
use crate::output::Table;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Without PORT, only the route is tested, not whether a program listens. Exit code \
                  0: every address of the name can be reached."
)]
pub struct Args {
    /// Where to test from: a task (web.2, or the beginning of its id), or a service, which stands for its first running
    /// task
    #[arg(value_name = "TASK|SERVICE[.SLOT]")]
    from: String,

    /// The name to connect to, such as db:5432
    #[arg(value_name = "NAME[:PORT]")]
    to: String,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let wanted = wanted(&args.to)?;
    let tried = ask(&args.from, wanted.clone(), invocation).await?;
    let (from, TryName { name, port }) = (args.from.as_str(), wanted);
    if tried.addresses.is_empty() {
        let networks = super::all(invocation, false).await?;
        return Err(nameless(from, &name, &networks));
    }
    let mut client = invocation.client()?;
    let mut tasks = client.all_tasks(&name, "", false).await.unwrap_or_default();
    if !is_known(&tried, &tasks) {
        // An alias may belong to any service; a name of the outside belongs to none.
        tasks = client.all_tasks("", "", false).await.unwrap_or_default();
    }
    let tasks: Vec<TaskView> = tasks.into_iter().map(TaskView::from).collect();
    let mut table = Table::new(["ADDRESS", "TASK", "NODE", "WAY", "REACTION"]);
    let behind = tried.tasks.iter().filter(|task| !tried.addresses.contains(task));
    for AddressTried { address, reaction, way } in tried.addresses.iter().chain(behind) {
        let task = tasks.iter().find(|task| task.address == *address);
        let (task, node) = task.map_or(("-", "-"), |task| (&task.name, &task.node));
        let way = if way.is_empty() { "-" } else { way.as_str() };
        let row: [&str; 5] = [address, task, node, way, reaction];
        table.row(row.map(str::to_owned));
    }
    invocation.printer.table(&table)?;
    match fault(from, &name, port, &tried, &tasks) {
        Some(fault) => Err(fault),
        None => Ok(()),
    }
}

/// Whether some address is that of one of these tasks.
fn is_known(tried: &NameTried, tasks: &[Task]) -> bool {
    let mut addresses = tried.addresses.iter().chain(&tried.tasks);
    addresses.any(|tried| tasks.iter().any(|task| task.address == tried.address))
}

fn wanted(text: &str) -> Result<TryName, Error> {
    let (name, port) = match text.rsplit_once(':') {
        None => (text, 0),
        Some((name, port)) => match port.parse::<u16>() {
            Ok(port @ 1..) => (name, port),
            _ => return Err(Error::usage(format!("`{text}`: `{port}` is no port of 1-65535"))),
        },
    };
    if name.is_empty() {
        return Err(Error::usage(format!(
            "`{text}` names nobody; use NAME[:PORT], such as db:5432"
        )));
    }
    Ok(TryName { name: name.to_owned(), port: port.into() })
}

async fn ask(from: &str, name: TryName, invocation: &Invocation) -> Result<NameTried, Error> {
    let start = ExecStart { target: from.to_owned(), try_name: Some(name), ..ExecStart::default() };
    let mut client = invocation.client()?;
    let (_requests, mut responses) = client.exec(start).await?;
    let mut tried = None;
    loop {
        let received = responses.message().await.map_err(|status| Error::from_status(&status));
        let Some(received) = client.or_refusal(received).await? else { break };
        match received.item {
            Some(FromTask::NameTried(answer)) => tried = Some(answer),
            Some(FromTask::Ended(ended)) if tried.is_none() => {
                return Err(Error::refused(format!("`{from}` cannot try it: {}", ended.reason)));
            }
            Some(FromTask::Ended(_)) => break,
            _ => {}
        }
    }
    tried.ok_or_else(|| Error::unreachable("the connection broke before the worker answered"))
}

/// Why a task finds nothing under a name.
fn nameless(from: &str, name: &str, networks: &[NetworkView]) -> Error {
    let of = |service: &str| -> Vec<&str> {
        let has = |network: &&NetworkView| network.services.iter().any(|one| one == service);
        networks.iter().filter(has).map(|network| network.name.as_str()).collect()
    };
    let asker = from.rsplit_once('.').map_or(from, |(service, _)| service);
    let asker = if of(from).is_empty() { asker } else { from };
    let (own, others) = (of(asker), of(name));
    let [first, ..] = others[..] else {
        return Error::refused(format!("`{from}` finds nobody called `{name}`"))
            .hint("`clusterctl service ls` lists services, `clusterctl network inspect` who is in a network");
    };
    if own.iter().any(|network| others.contains(network)) {
        return Error::refused(format!("`{name}` has no task that runs"))
            .hint(format!("`clusterctl explain {name}` says why"));
    }
    let others = others.join(", ");
    Error::refused(format!("`{from}` shares no network with `{name}`, which is in {others}")).hint(
        format!("`clusterctl service update --network-add {first} {asker}` brings them together"),
    )
}

/// What is wrong with the way to a name that the task knows.
fn fault(
    from: &str,
    name: &str,
    port: u32,
    tried: &NameTried,
    tasks: &[TaskView],
) -> Option<Error> {
    let is_bad = |tried: &&AddressTried| match tried.reaction.as_str() {
        "accepts" => false,
        "refuses" => port != 0,
        _ => true,
    };
    // The tasks themselves say more than the address for all of them.
    let bad = tried.tasks.iter().find(is_bad).or_else(|| tried.addresses.iter().find(is_bad))?;
    let task = tasks.iter().find(|task| task.address == bad.address);
    let who =
        task.map_or_else(|| format!("`{name}`"), |task| format!("{} on {}", task.name, task.node));
    Some(match (bad.reaction.as_str(), task) {
        ("refuses", Some(task)) => Error::refused(format!(
            "nobody listens on port {port} of {who}"
        ))
        .hint(format!(
            "its program may use another port, or listen on 127.0.0.1 alone: `clusterctl logs {}`",
            task.name
        )),
        ("refuses", None) => Error::refused(format!("{who} takes no connections at port {port}"))
            .hint(format!("`clusterctl explain {name}` says whether its tasks are ready")),
        ("loses large packets", _) => Error::refused(format!(
            "large packets between `{from}` and {who} are lost: a VPN or gateway between the nodes takes smaller ones"
        ))
        .hint("start the workers with `--mtu BYTES` (CLUSTER_WORKER_MTU), such as 1400"),
        (_, Some(task)) => Error::refused(format!("`{from}` does not reach {who}")).hint(format!(
            "firewalls must let the UDP ports 7102 and 7103 through between the two nodes; \
                 `clusterctl node inspect {}` says what its worker lacks",
            task.node
        )),
        _ => Error::refused(format!("`{from}` does not reach {who} ({})", bad.address)),
    })
}
