//! Live updates. A visible tab opens a WebSocket to its own address, and receives the regions that have changed.
//!
//! Each message is one HTML element. The script merges it into the element with the same id, or appends its children
//! if it has the attribute `data-append`. An empty message is a heartbeat. The browser sends nothing.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::ws::{Message, WebSocket};
use cluster_pb::control::v1::{GetUsageRequest, InUse};
use futures::{SinkExt as _, StreamExt as _, future};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::context::{PageContext, REGION_TIMEOUT};
use crate::location::Url;
use crate::log_stream::{self, LogSelection};
use crate::monitor::{Monitor, pause_after};
use crate::{Cluster, Site, format, layout, pages};

const TASK_USAGE_INTERVAL: Duration = Duration::from_secs(3);
/// Scripts cannot see pings. Without heartbeats, a page whose worker has died would show old data as live.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(4);

type RegionSender = mpsc::Sender<String>;

/// Sends the messages of `produce` until the browser disconnects. A slow browser slows down the producer.
async fn serve<F: Future>(socket: WebSocket, produce: impl FnOnce(RegionSender) -> F) {
    let (mut sink, mut incoming) = socket.split();
    let (sender, mut receiver) = mpsc::channel::<String>(1);
    let send = async {
        while let Some(html) =
            timeout(HEARTBEAT_INTERVAL, receiver.recv()).await.unwrap_or(Some(String::new()))
        {
            sink.send(Message::text(html)).await.ok()?;
        }
        Some(())
    };
    tokio::select! {
        _ = Box::pin(produce(sender)) => {}
        _ = send => {}
        () = async { while let Some(Ok(_)) = incoming.next().await {} } => {}
    }
}

async fn send_if_changed(sender: &RegionSender, last: &mut String, region: maud::Html) {
    let html = format::finish(region);
    if html != *last {
        last.clone_from(&html);
        // If the browser has disconnected, `serve` is about to drop this future.
        let _ = sender.send(html).await;
    }
}

pub async fn update_page(site: &Site, cluster: Arc<Cluster>, url: &Url, socket: WebSocket) {
    let monitor = cluster.monitor.get();
    serve(socket, |sender| async move {
        let logs = async {
            if let Some(selection) = LogSelection::from_url(url) {
                log_stream::follow(&monitor, &selection, &site.time_zone, &sender).await;
            }
        };
        let (usage_sender, mut task_usage) = watch::channel(HashMap::new());
        let usage = poll_task_usage(&monitor, url, &usage_sender);
        let regions = async {
            let (mut snapshots, form_token) = (monitor.subscribe(), rand::random());
            let [mut navigation, mut banner, mut content] = [const { String::new() }; 3];
            loop {
                let (snapshot, started) = (snapshots.borrow_and_update().clone(), Instant::now());
                let context = PageContext::new(
                    cluster.clone(),
                    url.clone(),
                    snapshot,
                    site.time_zone.clone(),
                );
                let context = PageContext {
                    task_usage: task_usage.borrow_and_update().clone(),
                    form_token,
                    ..context
                };
                send_if_changed(
                    &sender,
                    &mut navigation,
                    layout::navigation(&context, site.clusters.len()),
                )
                .await;
                send_if_changed(&sender, &mut banner, layout::banner(&context)).await;
                // Without a manager, the tab keeps its last content.
                if context.snapshot.client.is_some() && pages::is_live(url) {
                    let page = pages::render(&context).await;
                    // The page's requests can time out before the monitor notices that the manager is gone.
                    let is_reachable =
                        started.elapsed() < REGION_TIMEOUT || monitor.manager_responds().await;
                    if is_reachable && snapshots.borrow().client.is_some() {
                        send_if_changed(
                            &sender,
                            &mut content,
                            layout::content(&context, &page.content),
                        )
                        .await;
                    }
                }
                sleep(pause_after(started.elapsed())).await;
                tokio::select! {
                    Ok(()) = snapshots.changed() => {}
                    Ok(()) = task_usage.changed() => {}
                    else => return,
                }
            }
        };
        future::join3(logs, usage, regions).await
    })
    .await;
}

/// Polls the usage of a service's tasks, if the address is that of a service's first tab. The request makes their workers
/// measure more often and may wait for them, so it is not part of rendering.
async fn poll_task_usage(
    monitor: &Monitor,
    url: &Url,
    usage: &watch::Sender<HashMap<String, InUse>>,
) {
    let ["c", _, "services", service] = url.segments()[..] else { return };
    loop {
        let client = monitor.subscribe().borrow().client.clone();
        if let Some(mut client) = client {
            let response = client
                .get_usage(GetUsageRequest { service: service.to_owned(), ..Default::default() })
                .await;
            let tasks = response.unwrap_or_default().tasks.into_iter();
            usage.send_replace(tasks.filter_map(|task| Some((task.id, task.in_use?))).collect());
        }
        sleep(TASK_USAGE_INTERVAL).await;
    }
}

pub async fn update_cluster_list(site: &Site, socket: WebSocket) {
    serve(socket, |sender| async move {
        let mut content = String::new();
        while !sender.is_closed() {
            send_if_changed(&sender, &mut content, pages::clusters::render(site).await).await;
            sleep(Duration::from_millis(500)).await;
        }
    })
    .await;
}
