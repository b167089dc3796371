//! Tests the scope of every route, and the admission of a task's requests.

use std::sync::Arc;
use std::time::Duration;

use cluster_wire::{ApiError, Code};
use futures::FutureExt as _;
use http::Method;
use tokio::sync::watch;

use super::ResponseKind::{StatsStream, Stream, Unary};
use super::*;
use crate::route_table;
use crate::{reply, route};

/// A fake follower whose local grant is updated from the leader only by `catch_up`.
struct FakeFollower {
    leader_grant: watch::Sender<Option<AccessGrant>>,
    replicated_grant: watch::Sender<AccessGrant>,
}

#[async_trait::async_trait]
impl GrantSource for FakeFollower {
    fn local_grant(&self) -> Result<AccessGrant, String> {
        Ok(self.replicated_grant.borrow().clone())
    }

    async fn catch_up(&self) -> Result<(), ApiError> {
        let grant = self.leader_grant.borrow().clone();
        self.replicated_grant
            .send_replace(grant.ok_or_else(|| ApiError::new(Code::NoLeader, "none"))?);
        Ok(())
    }

    async fn wait_until_revoked(&self, scope: AccessScope) {
        self.replicated_grant
            .subscribe()
            .wait_for(|grant| grant.effective_scope() < scope)
            .await
            .unwrap();
    }
}

fn grant(scope: AccessScope) -> AccessGrant {
    let (service, task_id, node_id) = ("proxy".into(), "t".into(), "n".into());
    AccessGrant {
        service,
        granted_scope: scope,
        read_only: false,
        task_id,
        node_id,
        is_global: false,
    }
}

fn connect(scope: AccessScope) -> (Arc<FakeFollower>, TaskConnection) {
    let leader_grant = watch::Sender::new(Some(grant(scope)));
    let follower =
        Arc::new(FakeFollower { leader_grant, replicated_grant: watch::Sender::new(grant(scope)) });
    (follower.clone(), TaskConnection::new(Arc::new(TaskSocket::new(follower))))
}

async fn admission_status(
    connection: &TaskConnection,
    required: AccessScope,
    kind: ResponseKind,
) -> u16 {
    connection.admit(required, kind).await.map_or_else(|error| error.status.as_u16(), |_| 200)
}

#[test]
fn label_selects_scope_and_read_only_caps_it_at_view() {
    let scopes = [None, Some("Manage"), Some("view"), Some("manage")].map(AccessScope::from_label);
    assert_eq!(
        scopes,
        [AccessScope::Discover, AccessScope::Discover, AccessScope::View, AccessScope::Manage]
    );
    let read_only = AccessGrant { read_only: true, ..grant(AccessScope::Manage) };
    assert_eq!(
        read_only.clone().authorize(AccessScope::Discover).unwrap().scope,
        AccessScope::View
    );
    assert!(read_only.authorize(AccessScope::Manage).unwrap_err().message.contains("remove :ro"));
    let error = grant(AccessScope::Discover).authorize(AccessScope::View).unwrap_err();
    assert!(error.message.ends_with("clusterctl service update --docker-api view proxy"));
}

#[tokio::test]
async fn grant_and_revocation_apply_to_next_request() {
    let (follower, connection) = connect(AccessScope::Discover);
    assert_eq!(admission_status(&connection, AccessScope::Manage, Unary).await, 403);
    follower.leader_grant.send_replace(Some(grant(AccessScope::Manage)));
    assert_eq!(admission_status(&connection, AccessScope::Manage, Unary).await, 200);
    follower.leader_grant.send_replace(None);
    assert_eq!(admission_status(&connection, AccessScope::Manage, Unary).await, 503);
    follower.leader_grant.send_replace(Some(grant(AccessScope::Discover)));
    let (rights, _) = connection.admit(AccessScope::Discover, Unary).await.unwrap();
    assert_eq!(rights.redact_variable("KEY=secret"), "KEY=***");
    follower.leader_grant.send_replace(None);
    assert_eq!(admission_status(&connection, AccessScope::Discover, Unary).await, 200);
}

#[tokio::test]
async fn revocation_closes_streams_but_not_idle_connections() {
    let (follower, connection) = connect(AccessScope::Manage);
    let (_, permit) = connection.admit(AccessScope::View, Stream).await.unwrap();
    let stream_reply = connection.attach_permit(reply::empty(StatusCode::OK), permit);
    follower.replicated_grant.send_replace(grant(AccessScope::View));
    assert!(connection.wait_for_revocation().now_or_never().is_none());
    follower.replicated_grant.send_replace(grant(AccessScope::Discover));
    assert!(connection.wait_for_revocation().now_or_never().is_some());
    drop(stream_reply);
    assert!(connection.wait_for_revocation().now_or_never().is_none());

    let (_, permit) = connection.admit(AccessScope::Manage, Stream).await.unwrap();
    drop(connection.attach_permit(reply::empty(StatusCode::SWITCHING_PROTOCOLS), permit));
    follower.replicated_grant.send_replace(grant(AccessScope::View));
    assert!(connection.wait_for_revocation().now_or_never().is_some());
}

#[tokio::test]
async fn excess_streams_are_rejected_and_unary_requests_queue() {
    let (_, connection) = connect(AccessScope::Discover);
    let mut permits = Vec::new();
    for kind in [[Stream; 256].as_slice(), &[StatsStream; 256], &[Unary; 64]].concat() {
        permits.push(connection.admit(AccessScope::Discover, kind).await.unwrap());
    }
    assert_eq!(admission_status(&connection, AccessScope::Discover, Stream).await, 429);
    assert_eq!(admission_status(&connection, AccessScope::Discover, StatsStream).await, 429);
    let mut waiting = Box::pin(admission_status(&connection, AccessScope::Discover, Unary));
    assert!(tokio::time::timeout(Duration::ZERO, &mut waiting).await.is_err());
    permits.pop();
    assert_eq!(waiting.await, 200);
}

/// A new route fails this test until its scope has been chosen and listed here.
#[test]
fn every_route_requires_the_expected_scope() {
    const DISCOVER: &[&str] = &[
        "/_ping",
        "/version",
        "/info",
        "/swarm",
        "/nodes",
        "/nodes/{}",
        "/networks",
        "/networks/{}",
        "/volumes",
        "/volumes/{}",
        "/plugins",
        "/images/json",
        "/images/{}/json",
        "/services",
        "/services/{}",
        "/tasks",
        "/tasks/{}",
        "/containers/json",
        "/containers/{}/json",
        "/events",
    ];
    const VIEW: &[&str] = &[
        "/secrets",
        "/secrets/{}",
        "/configs",
        "/configs/{}",
        "/system/df",
        "/services/{}/logs",
        "/tasks/{}/logs",
        "/containers/{}/logs",
        "/containers/{}/top",
        "/containers/{}/stats",
    ];
    let is_unsupported = |route: &route::ApiRoute| {
        let is_same_route =
            |other: &route::ApiRoute| (&other.method, other.path) == (&route.method, route.path);
        crate::unsupported::ROUTES.iter().any(is_same_route)
    };
    let mismatches = route_table::all().filter(|route| !is_unsupported(route)).filter(|route| {
        let expected = match route.path {
            _ if ![Method::GET, Method::HEAD].contains(&route.method) => AccessScope::Manage,
            path if DISCOVER.contains(&path) => AccessScope::Discover,
            path if VIEW.contains(&path) => AccessScope::View,
            _ => AccessScope::Manage,
        };
        route.required_scope != expected
    });
    let mismatches: Vec<_> =
        mismatches.map(|route| (&route.method, route.path, route.required_scope)).collect();
    assert!(mismatches.is_empty(), "{mismatches:?}");
}
