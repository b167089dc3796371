//! `Logs`: lines of all replicas, wherever they run and whichever manager their workers talk to.
//!
//! Each worker merges its tasks by time, and each manager merges its workers, so memory does not grow with the lines.
//!
//! *On failure* of another manager while lines are followed, the stream ends and the reader asks again; see
//! [`crate::dispatch::logs`].

pub(crate) mod coverage;
mod last_lines;
mod reorder;

use std::time::Duration;

use cluster_daemon::OnError;
use cluster_model::{NodeState, Service, ServiceId, State};
use cluster_pb::control::v1 as pb;
use cluster_pb::peer::v1::CollectLogsRequest;
use cluster_wire::Failure;
use futures::Stream;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status, Streaming};

use self::coverage::Coverage;
use crate::context::Context;
use crate::dispatch::logs::{
    LogSender, LogSources, LogSubject, QUEUE, interrupt, notice, outgoing,
};
use crate::lookup;

/// How long another manager may take to take the request.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// The same if the other managers have the sessions of all wanted workers. A worker may have just changed its manager.
const UNNEEDED_PEER_TIMEOUT: Duration = Duration::from_millis(500);
/// When following: how often one that did not is asked again.
const PEER_PERIOD: Duration = Duration::from_secs(1);

pub async fn run(
    context: &Context,
    mut request: pb::LogsRequest,
) -> Result<impl Stream<Item = Result<pb::LogsResponse, Status>> + use<>, Failure> {
    if let Some(search) = &request.search {
        if !request.route.is_empty() {
            let problem = "access logs cannot be searched; leave it out";
            return Err(Failure::invalid_field("search", problem));
        }
        cluster_wire::search::pattern(search)?;
        request.follow &= search.until_ms == 0 || search.until_ms > context.clock.date_ms();
    }
    let view = context.read(false).await?;
    let state = &view.state;
    let mut notices = Vec::new();
    let wanted = match request.task.as_str() {
        _ if !request.route.is_empty() => {
            request.route = lookup::routed_host(state, &request.route)?;
            notices.extend(silent_ingress_nodes(state));
            LogSubject::Route
        }
        _ if !request.stack.is_empty() => Some(LogSubject::Stack(request.stack.clone()))
            .filter(|stack| !stack.is_over(state))
            .ok_or_else(|| Failure::not_found("stack", &request.stack))?,
        "" => {
            let (service, note) = source(state, lookup::service(state, &request.service)?);
            notices.extend(note);
            LogSubject::Service(service)
        }
        text => LogSubject::Task(lookup::task(state, text)?.id),
    };
    // The other managers look up by id.
    match wanted {
        LogSubject::Service(id) => request.service = id.to_string(),
        LogSubject::Task(id) => request.task = id.to_string(),
        LogSubject::Stack(_) | LogSubject::Route => {}
    }
    let (lines, direct) = LogSources::new(request.follow);
    notices.into_iter().for_each(|text| lines.notify(text));
    let local = context.dispatch.logs.local_workers(&wanted).into_iter().collect();
    let coverage =
        Coverage::new(&wanted.ready_nodes(state) - &local, context.peers.others(state).count());
    let calls = &context.dispatch.calls;
    for manager in context.peers.others(state) {
        let (name, address) = (manager.name.clone(), manager.address.clone());
        let (context, request, lines) = (context.clone(), request.clone(), lines.open());
        let asking =
            ask_manager(context, name, address, wanted.clone(), request, lines, coverage.clone());
        calls.spawn("ask a manager for lines", OnError::Log, asking);
    }
    let (all, gathered) = mpsc::channel(QUEUE);
    let adding = last_lines::add(context.clone(), wanted.clone(), request.clone(), direct, all);
    calls.spawn("add last lines", OnError::Log, adding);
    let (out, receiver) = mpsc::channel(QUEUE);
    calls.spawn(
        "reorder lines",
        OnError::Log,
        reorder::run(gathered, out, request.follow, reorder::LINES_MAX),
    );
    let collecting = context.dispatch.logs.clone().collect(wanted, request, lines);
    calls.spawn("collect lines", OnError::Log, collecting);
    Ok(outgoing(calls, Box::pin(ReceiverStream::new(receiver))))
}

/// The service whose tasks write. One with a schedule runs nothing itself: its latest job does.
fn source(state: &State, service: &Service) -> (ServiceId, Option<String>) {
    if service.spec.job.schedule.is_none() {
        return (service.id, None);
    }
    let name = &service.spec.name;
    match state.children(service.id).max_by_key(|job| (job.created_at_ms, job.id)) {
        Some(job) => (job.id, Some(format!("{name} launched {} last", job.spec.name))),
        None => (service.id, Some(format!("{name} has launched nothing yet"))),
    }
}

/// Nodes with a part of the access log that cannot answer.
fn silent_ingress_nodes(state: &State) -> Vec<String> {
    let mut notices: Vec<String> = state
        .nodes()
        .filter(|node| state.serves_routes(node) && node.state != NodeState::Ready)
        .map(|node| format!("worker {} is down: its lines are missing", node.name))
        .collect();
    notices.sort();
    notices.truncate(QUEUE / 2);
    notices
}

/// Returns `None` if the manager does not answer.
async fn open_peer(
    context: &Context,
    address: &str,
    request: &CollectLogsRequest,
) -> Option<Response<Streaming<pb::LogsResponse>>> {
    let mut peer = context.peers.dedicated(address).ok()?;
    timeout(PEER_TIMEOUT, peer.collect_logs(request.clone())).await.ok()?.ok()
}

async fn ask_manager(
    context: Context,
    name: String,
    address: String,
    wanted: LogSubject,
    request: pb::LogsRequest,
    lines: LogSender,
    coverage: Coverage,
) {
    let missing = || {
        notice(format!(
            "manager {name} did not answer: lines of workers that talk to it are missing"
        ))
    };
    let follow = request.follow;
    let call = CollectLogsRequest { request: Some(request.clone()), ..Default::default() };
    let is_unneeded = async {
        sleep(UNNEEDED_PEER_TIMEOUT).await;
        coverage.is_complete().await
    };
    let opened = tokio::select! {
        opened = open_peer(&context, &address, &call) => opened,
        true = is_unneeded, if !follow => return,
    };
    coverage.record(opened.as_ref().map(Response::metadata));
    let mut stream = match opened {
        Some(response) => response.into_inner(),
        None => {
            // A reader that follows also wants later tasks, which may run on that manager's workers.
            if follow || !coverage.is_complete().await {
                // The reader may have gone.
                let _ = lines.send(missing()).await;
            }
            if !follow {
                return;
            }
            let answers = async {
                while open_peer(&context, &address, &call).await.is_none() {
                    sleep(PEER_PERIOD).await;
                }
            };
            // Workers may have gone there from others, with lines that the reader has.
            return tokio::select! {
                () = answers => interrupt(&lines, format!("manager {name} answers again")).await,
                () = context.dispatch.logs.over(&wanted, &request) => {}
                () = lines.closed() => {}
            };
        }
    };
    loop {
        let message = tokio::select! {
            () = lines.closed() => return,
            message = stream.message() => message,
        };
        match message {
            Ok(Some(response)) => {
                if lines.send(Ok(response)).await.is_err() {
                    return;
                }
            }
            Ok(None) => return,
            Err(_) if follow => {
                return interrupt(&lines, format!("manager {name} broke off")).await;
            }
            Err(_) => {
                let _ = lines.send(missing()).await;
                return;
            }
        }
    }
}
