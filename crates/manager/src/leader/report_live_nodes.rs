//! A follower reports to the leader when it last saw each of its workers.

use std::time::{Duration, Instant};

use cluster_model::NodeId;
use cluster_pb::peer::v1::HeardNodes;
use futures::StreamExt as _;
use tokio::sync::mpsc;
use tokio::time::MissedTickBehavior;
use tokio_stream::wrappers::ReceiverStream;

use crate::clock::LeaderClockSync;
use crate::context::ManagerContext;
use crate::dispatch::loads;

/// Interval between reports. It is much shorter than a lease, so that it adds little to the time until a lost node is
/// detected.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// Time for which the workers' acknowledgements of endpoints are batched.
const DEBOUNCE: Duration = Duration::from_millis(2);
/// Delay before the stream is reopened.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of nodes in one message.
const MAX_NODES_PER_MESSAGE: usize = 5000;
/// Number of messages that are buffered for the connection.
const QUEUE_CAPACITY: usize = 4;

pub async fn run(context: ManagerContext, leader_address: String) -> anyhow::Result<()> {
    loop {
        if let Err(error) = report(&context, &leader_address).await {
            tracing::debug!(address = leader_address, error = %error, "cannot report to the leader");
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

/// Streams reports to the leader. Sends and receives concurrently, so that neither side waits for the other to read.
async fn report(context: &ManagerContext, leader_address: &str) -> anyhow::Result<()> {
    let mut client = context.peers.shared_client(leader_address)?;
    let (sender, receiver) = mpsc::channel(QUEUE_CAPACITY);
    let receive = async {
        let mut replies = client.hear(ReceiverStream::new(receiver)).await?.into_inner();
        let mut clock_sync = LeaderClockSync::new(context.clock.clone());
        while let Some(reply) = replies.next().await {
            context.dispatch.leader_contact.record_contact();
            let reply = reply?;
            clock_sync.observe(reply.now_ms);
            context.health.applied_log.import(reply.applied_ms_ago, Instant::now());
            context
                .dispatch
                .request_loads
                .set_leader_totals(reply.load.map(|load| loads::decode(load.requests)));
            let silence = |(node, ms)| {
                Some((NodeId(node), Instant::now().checked_sub(Duration::from_millis(ms))?))
            };
            context
                .dispatch
                .live_nodes
                .set_silences(reply.silent_ms.into_iter().filter_map(silence).collect());
            // `withdrawn_version` is the endpoints version that all workers have acknowledged.
            context.dispatch.endpoints.raise_acked_by_all(reply.withdrawn_version);
        }
        anyhow::bail!("the stream ended")
    };
    tokio::select! {
        ended = receive => ended,
        ended = send_reports(context, sender) => ended,
    }
}

async fn send_reports(
    context: &ManagerContext,
    sender: mpsc::Sender<HeardNodes>,
) -> anyhow::Result<()> {
    let mut acknowledged = context.dispatch.live_nodes.watch_acknowledged();
    let mut activations = context.dispatch.request_loads.watch_activations();
    let mut ticker = tokio::time::interval(REPORT_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut is_full_report = true;
    loop {
        let (live_nodes, caught_up_version) =
            context.dispatch.live_nodes.take_report(std::mem::take(&mut is_full_report));
        // Sent even when empty: the reply proves that there is a leader.
        let mut rest = live_nodes.as_slice();
        loop {
            let (nodes, more) = rest.split_at(rest.len().min(MAX_NODES_PER_MESSAGE));
            let health = Some(context.local_health());
            let requests = loads::encode(context.dispatch.request_loads.local_totals());
            // The version holds only once the leader knows which nodes are no longer caught up.
            let caught_up_version = if more.is_empty() { caught_up_version } else { 0 };
            sender
                .send(HeardNodes {
                    nodes: nodes.to_vec(),
                    requests,
                    manager: health,
                    caught_up_version,
                })
                .await?;
            if more.is_empty() {
                break;
            }
            rest = more;
        }
        tokio::select! {
            // Tasks that left the load balancers are stopped only after these endpoint acknowledgements, so they are
            // reported without waiting for the next tick. All workers acknowledge a change at about the same time, so
            // their acknowledgements are batched.
            changed = acknowledged.changed() => {
                changed?;
                tokio::time::sleep(DEBOUNCE).await;
                acknowledged.mark_unchanged();
            }
            // A request may be waiting for a sleeping service.
            changed = activations.changed() => {
                changed?;
                tokio::time::sleep(DEBOUNCE).await;
                activations.mark_unchanged();
            }
            _ = ticker.tick() => {}
        }
    }
}
