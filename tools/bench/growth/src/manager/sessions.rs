//! Sessions of simulated workers, which send heartbeats and volume reports, and respond to requests without doing any
//! work.

use cluster_model::ClusterVersion;
use std::time::Duration;

use anyhow::{Context as _, Result};
use cluster_identity::{
    ChannelOptions, ClusterCa, DEFAULT_VALIDITY, Role, SecretPem, Subject, TlsClient, TlsIdentity,
    connect_lazy, now_unix,
};
use cluster_pb::control::v1::Backup;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::dispatcher_client::DispatcherClient;
use cluster_pb::dispatcher::v1::manager_message::Item as Received;
use cluster_pb::dispatcher::v1::worker_message::Item;
use cluster_pb::types::v1::NodeDescription;
use futures::channel::mpsc;
use futures::{SinkExt as _, StreamExt as _};
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::cluster::BenchCluster;
use super::loopback::ADDRESS;

/// Opens a session for each node. A request to list backups gets a response with `backups` entries.
pub fn open(cluster: &BenchCluster, backups: usize) -> Result<JoinSet<Result<()>>> {
    let state = cluster.manager.context().raft.view().state;
    let stored = state.cluster().context("there is no cluster")?;
    let ca = ClusterCa::from_pem(&stored.ca_certificate, &SecretPem::new(stored.ca_key.expose()))?;
    let mut sessions = JoinSet::new();
    for node in state.nodes() {
        let subject = Subject {
            role: Role::Worker,
            node_id: node.id.to_string(),
            cluster_id: stored.id.to_string(),
        };
        let identity = TlsIdentity::new(ca.issue(&subject, now_unix(), DEFAULT_VALIDITY)?)?;
        let tls = TlsClient::for_any_manager(&identity.with_transport(&cluster.net));
        sessions.spawn(run_session(
            connect_lazy(&ADDRESS.to_string(), &tls, &ChannelOptions::default())?,
            backups,
        ));
    }
    Ok(sessions)
}

async fn run_session(channel: Channel, backups: usize) -> Result<()> {
    let (mut sender, items) = mpsc::channel(16);
    let description = NodeDescription {
        address: ADDRESS.ip().to_string(),
        mesh_port: 7101,
        healthy: true,
        ..Default::default()
    };
    let hello = pb::Hello {
        description: Some(description),
        understands: ClusterVersion::CURRENT.into(),
        knows_image_requests: true,
        mtu: 1500,
        ..Default::default()
    };
    sender.send(Item::Hello(hello)).await?;
    let messages = items.map(|item| pb::WorkerMessage { item: Some(item) });
    let mut inbound = DispatcherClient::new(channel).session(messages).await?.into_inner();
    let mut heartbeat = tokio::time::interval(Duration::from_secs(1));
    loop {
        tokio::select! {
            biased;
            _ = heartbeat.tick() => {
                sender.send(Item::Heartbeat(pb::Heartbeat::default())).await?;
                sender.send(Item::VolumeReport(pb::VolumeReport::default())).await?;
            }
            message = inbound.message() => {
                let item = message?.context("the manager ended a session")?.item;
                if let Some(response) = item.and_then(|item| build_response(item, backups)) {
                    sender.send(response).await?;
                }
            }
        }
    }
}

fn build_response(received: Received, backups: usize) -> Option<Item> {
    let Received::ImageRequest(pb::ImageRequest { request_id, ask, .. }) = received else {
        return None;
    };
    let backup = Backup { id: "00ff00ff".into(), ..Default::default() };
    let is_list = matches!(ask, Some(pb::image_request::Ask::ListBackups(_)));
    let backups = vec![backup; if is_list { backups } else { 0 }];
    Some(Item::ImageReply(pb::ImageReply { request_id, backups, ..Default::default() }))
}
