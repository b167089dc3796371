//! Verifies routes whose port a change has moved. Routes change without a rollout, so no rollout gate covers them.

use std::time::{Duration, Instant};

use cluster_client::{Client, Error};
use cluster_model::alerts::WarningKind;
use cluster_pb::control::v1::ListWarningsRequest;
use cluster_pb::types::v1 as pb;

use super::{Goal, read};
use crate::output::Printer;

/// Workers check a changed port at once, and report it within this time.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Fails if no task listens on the new port of a route within `timeout`.
pub(super) async fn verify(
    printer: &mut Printer,
    client: &mut Client,
    goal: &Goal,
    timeout: Duration,
) -> Result<(), Error> {
    if goal.routes_before.is_empty() || !client.lists_warnings() {
        return Ok(());
    }
    let has_moved = |new: &pb::Route| {
        let mut before = goal.routes_before.iter();
        before.any(|old| (&old.host, &old.path) == (&new.host, &new.path) && old.port != new.port)
    };
    let kind = WarningKind::RoutePortClosed;
    let service = read(client, &goal.id).await?;
    let routes = service.routing.unwrap_or_default().routes;
    let moved = routes.into_iter().filter(has_moved);
    let moved: Vec<String> = moved.map(|route| kind.object(&(route.host + &route.path))).collect();
    if moved.is_empty() || service.desired == 0 {
        return Ok(());
    }
    let (started, mut is_announced) = (Instant::now(), false);
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let warnings = client.list_warnings(ListWarningsRequest::default()).await?.warnings;
        let closed =
            warnings.iter().find(|it| it.kind == kind.name() && moved.contains(&it.object));
        let Some(closed) = closed else { return Ok(()) };
        if started.elapsed() >= timeout {
            let hint = "the route keeps its new port, and stays down until you correct the port or the program";
            return Err(Error::refused(&closed.text).hint(hint));
        }
        if !std::mem::replace(&mut is_announced, true) {
            printer.say(&format!(
                "warning: {}; waiting up to {} s",
                closed.text,
                timeout.as_secs()
            ));
        }
    }
}
