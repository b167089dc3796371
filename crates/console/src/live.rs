//! Live updates. A visible tab opens a WebSocket to its own address, and receives the regions that have changed.
//!
//! Each message is one HTML element. The script merges it into the element with the same id, or appends its children
//! if it has the attribute `data-append`. The browser sends nothing.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::ws::{Message, WebSocket};
use futures::{SinkExt as _, StreamExt as _, future};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::context::PageContext;
use crate::location::Url;
use crate::log_stream::{self, LogSelection};
use crate::monitor::pause_after;
use crate::{Cluster, Console, format, layout, pages};

pub type RegionSender = mpsc::Sender<String>;

/// Sends the messages of `produce` until the browser disconnects. A slow browser slows down the producer.
async fn serve<F: Future>(socket: WebSocket, produce: impl FnOnce(RegionSender) -> F) {
    let (mut sink, mut incoming) = socket.split();
    let (sender, mut receiver) = mpsc::channel::<String>(1);
    let send = async {
        while let Some(html) = receiver.recv().await {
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

async fn send_if_changed(sender: &RegionSender, last: &mut String, region: maud::Markup) {
    let html = format::finish(region);
    if html != *last {
        last.clone_from(&html);
        // If the browser has disconnected, `serve` is about to drop this future.
        let _ = sender.send(html).await;
    }
}

pub async fn update_page(console: &Console, cluster: Arc<Cluster>, url: &Url, socket: WebSocket) {
    let monitor = cluster.monitor.get();
    serve(socket, |sender| async move {
        let logs = async {
            if let Some(selection) = LogSelection::from_url(url) {
                log_stream::follow(&monitor, &selection, &console.time_zone, &sender).await;
            }
        };
        let regions = async {
            let (mut snapshots, form_token) = (monitor.subscribe(), rand::random());
            let [mut navigation, mut banner, mut content] = [const { String::new() }; 3];
            loop {
                let (snapshot, started) = (snapshots.borrow_and_update().clone(), Instant::now());
                let context = PageContext::new(
                    cluster.clone(),
                    url.clone(),
                    snapshot,
                    console.time_zone.clone(),
                );
                let context = PageContext { is_update: true, form_token, ..context };
                send_if_changed(
                    &sender,
                    &mut navigation,
                    layout::navigation(&context, console.clusters.len()),
                )
                .await;
                send_if_changed(&sender, &mut banner, layout::banner(&context)).await;
                // Without a manager, the tab keeps its last content.
                if context.snapshot.client.is_some() && pages::is_live(url) {
                    let page = pages::render(&context).await;
                    if snapshots.borrow().client.is_some() {
                        send_if_changed(
                            &sender,
                            &mut content,
                            layout::content(&context, &page.content),
                        )
                        .await;
                    }
                }
                sleep(pause_after(started.elapsed())).await;
                if snapshots.changed().await.is_err() {
                    return;
                }
            }
        };
        future::join(logs, regions).await
    })
    .await;
}

pub async fn update_cluster_list(console: &Console, socket: WebSocket) {
    serve(socket, |sender| async move {
        let mut content = String::new();
        while !sender.is_closed() {
            send_if_changed(&sender, &mut content, pages::clusters::render(console).await).await;
            sleep(Duration::from_millis(500)).await;
        }
    })
    .await;
}
