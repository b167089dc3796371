//! Tests of the snapshot format that clients of each release receive.

use cluster_model::ClusterVersion;
use cluster_model::State;
use cluster_model::testing::min_reader_version;
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::save_snapshot_response::Part;

use crate::harness::{TestCluster, eventually};

/// Downloads a snapshot. Without `any_format`, events are omitted if release 0.2.0 can read the rest of the state.
async fn save_snapshot(cluster: &TestCluster, any_format: bool) -> State {
    let request = pb::SaveSnapshotRequest { stale: false, any_format };
    let mut stream = cluster.control(0).save_snapshot(request).await.unwrap().into_inner();
    let mut bytes = Vec::new();
    while let Some(response) = stream.message().await.unwrap() {
        if let Some(Part::Chunk(chunk)) = response.part {
            bytes.extend(chunk);
        }
    }
    cluster_archive::read(bytes.as_slice()).unwrap().1
}

#[tokio::test]
async fn older_clients_get_0_2_format_or_full_state() {
    let cluster = TestCluster::new().await;
    cluster.create_service("web", 1, 0).await;
    eventually("events", async || save_snapshot(&cluster, true).await.events().map(|_| ())).await;
    let reduced = save_snapshot(&cluster, false).await;
    assert_eq!(min_reader_version(&reduced), ClusterVersion::V0_2);
    assert_eq!(reduced.services().count(), 1);

    cluster.control(0).get_route_ca(pb::GetRouteCaRequest {}).await.unwrap();
    let full = save_snapshot(&cluster, false).await;
    assert!(full.certificates().ca().is_some() && full.events().is_some());
    assert_eq!(full.version(), ClusterVersion::V0_3, "a client of 0.3.0 can inspect it");
    assert_eq!(save_snapshot(&cluster, true).await.version(), ClusterVersion::CURRENT);
}
