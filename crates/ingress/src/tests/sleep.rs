//! Tests of services that scale to zero.

use std::time::Duration;

use super::fixture::{TestProxy, route};
use super::peer::{wait_until, with_timeout};
use super::{GET, POST};

fn add_sleeping_service(proxy: &mut TestProxy) {
    proxy.update_service("web", |service| {
        (service.routes, service.can_sleep) = (vec![route("a.test")], true)
    });
}

#[tokio::test]
async fn a_request_signals_the_wake_up_and_waits_for_the_task() {
    let mut proxy = TestProxy::with_limits(|limits| limits.queue_timeout = Duration::ZERO).await;
    add_sleeping_service(&mut proxy);
    assert!(proxy.ingress.take_active_services().is_empty());
    let mut client = proxy.client().await;
    client.send(POST).await;
    with_timeout(proxy.ingress.wake_requested()).await;
    proxy.add_echo_task("task").await;
    proxy.set_tasks("web", &["task"]);
    assert_eq!(client.read_message().await.text(), "hi");
    assert!(proxy.ingress.take_active_services().contains("web"), "a finished request counts once");
    wait_until(|| proxy.ingress.take_active_services().is_empty()).await;
}

#[tokio::test]
async fn a_service_that_does_not_start_gives_503() {
    let mut proxy = TestProxy::with_limits(|limits| {
        (limits.queue_timeout, limits.wake_timeout) = (Duration::ZERO, Duration::from_millis(20));
    })
    .await;
    add_sleeping_service(&mut proxy);
    assert_eq!(proxy.round_trip(GET).await.status_and_reason(), "503 waking");
}
