//! Tests of the requests that change nothing, and must still be in the audit trail.

use cluster_pb::control::v1 as control;
use cluster_pb::control::v1::forecast_request::Change;
use cluster_wire::Code;

use super::{connect_as, container, create_stack, current_update};
use crate::harness::{TestCluster, eventually, expect_error};

/// Waits until the trail has an event of the user with this text.
async fn expect_event(cluster: &TestCluster, user: &str, text: &str) {
    eventually(&format!("an event of {user} with `{text}`"), async || {
        let events = Some(control::EventQuery {
            audit: true,
            users: vec![user.into()],
            ..Default::default()
        });
        let stream =
            cluster.control(0).watch(control::WatchRequest { events, ..Default::default() }).await;
        let events = stream.ok()?.into_inner().message().await.ok()??.events;
        assert!(events.iter().all(|event| !event.text.contains("hidden")), "{events:?}");
        events.iter().any(|event| event.text.contains(text)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn right_guess_at_a_masked_value_is_audited() {
    let cluster = TestCluster::new().await;
    create_stack(&cluster, "shop", "text", "hidden").await;
    let mut proposer = connect_as(&cluster, "proposer", &[]).await;
    let mut guess = current_update(&mut proposer, "shop_web").await;
    container(guess.spec.as_mut().unwrap()).env[0] = "PASSWORD=hidden".into();
    let forecast =
        control::ForecastRequest { change: Some(Change::Update(guess.clone())), then: Vec::new() };
    proposer.forecast(forecast).await.unwrap();
    expect_event(
        &cluster,
        "proposer",
        "service shop_web: masked values were compared: env.PASSWORD (",
    )
    .await;

    connect_as(&cluster, "operator", &[]).await.update_service(guess).await.unwrap();
    expect_event(&cluster, "operator", "env.PASSWORD").await;

    let config = control::CreateFileRequest {
        kind: cluster_pb::types::v1::FileKind::Config.into(),
        name: "shop_conf".into(),
        content: "hidden".into(),
        ..Default::default()
    };
    let changes = Some(control::ChangeSet { files: vec![config], ..Default::default() });
    proposer
        .create_proposal(control::CreateProposalRequest { changes, reason: "a guess".into() })
        .await
        .unwrap();
    expect_event(&cluster, "proposer", "config shop_conf: masked values were compared").await;
}

#[tokio::test]
async fn request_for_another_stack_is_audited() {
    let cluster = TestCluster::new().await;
    create_stack(&cluster, "blog", "text", "value").await;
    let mut viewer = connect_as(&cluster, "viewer", &["shop"]).await;
    // A name that does not exist must not use up the one refusal of this minute.
    for service in ["missing", "blog_web"] {
        let request = control::GetServiceRequest { service: service.into(), stale: false };
        assert_eq!(expect_error(viewer.get_service(request).await).0, Code::NotFound);
    }
    expect_event(&cluster, "viewer-shop", "service blog_web is outside").await;
}
