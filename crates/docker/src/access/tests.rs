//! The scopes of all routes, and the admission of a task's requests.

use std::sync::Arc;
use std::time::Duration;

use cluster_wire::{Code, Failure};
use futures::FutureExt as _;
use http::Method;
use tokio::sync::watch;

use super::Answer::{Statistics, Stream, Whole};
use super::*;
use crate::route_table;
use crate::{reply, route};

/// A manager that learns of changes when it catches up.
struct Follower {
    leaders: watch::Sender<Option<Grant>>,
    known: watch::Sender<Grant>,
}

#[async_trait::async_trait]
impl Grants for Follower {
    fn known(&self) -> Result<Grant, String> {
        Ok(self.known.borrow().clone())
    }

    async fn catch_up(&self) -> Result<(), Failure> {
        let grant = self.leaders.borrow().clone();
        self.known.send_replace(grant.ok_or_else(|| Failure::new(Code::NoLeader, "none"))?);
        Ok(())
    }

    async fn lacks(&self, scope: Scope) {
        self.known.subscribe().wait_for(|grant| grant.scope() < scope).await.unwrap();
    }
}

fn grant(granted: Scope) -> Grant {
    let (service, task_id, node_id) = ("proxy".into(), "t".into(), "n".into());
    Grant { service, granted, read_only: false, task_id, node_id, is_global: false }
}

fn visit(scope: Scope) -> (Arc<Follower>, Visit) {
    let leaders = watch::Sender::new(Some(grant(scope)));
    let follower = Arc::new(Follower { leaders, known: watch::Sender::new(grant(scope)) });
    (follower.clone(), Visit::new(Arc::new(TaskSocket::new(follower))))
}

async fn status(visit: &Visit, needs: Scope, answer: Answer) -> u16 {
    visit.admit(needs, answer).await.map_or_else(|error| error.status.as_u16(), |_| 200)
}

#[test]
fn a_label_grants_only_what_it_names_and_read_only_never_more_than_view() {
    let scopes = [None, Some("Manage"), Some("view"), Some("manage")].map(Scope::granted);
    assert_eq!(scopes, [Scope::Discover, Scope::Discover, Scope::View, Scope::Manage]);
    let read_only = Grant { read_only: true, ..grant(Scope::Manage) };
    assert_eq!(read_only.clone().admit(Scope::Discover).unwrap().scope, Scope::View);
    assert!(read_only.admit(Scope::Manage).unwrap_err().message.contains("remove :ro"));
    let refusal = grant(Scope::Discover).admit(Scope::View).unwrap_err();
    assert!(refusal.message.ends_with("clusterctl service update --docker-api view proxy"));
}

#[tokio::test]
async fn a_grant_and_its_withdrawal_hold_for_the_next_request() {
    let (follower, visit) = visit(Scope::Discover);
    assert_eq!(status(&visit, Scope::Manage, Whole).await, 403);
    follower.leaders.send_replace(Some(grant(Scope::Manage)));
    assert_eq!(status(&visit, Scope::Manage, Whole).await, 200);
    follower.leaders.send_replace(None);
    assert_eq!(status(&visit, Scope::Manage, Whole).await, 503);
    follower.leaders.send_replace(Some(grant(Scope::Discover)));
    let (rights, _) = visit.admit(Scope::Discover, Whole).await.unwrap();
    assert_eq!(rights.variable("KEY=secret"), "KEY=***");
    follower.leaders.send_replace(None);
    assert_eq!(status(&visit, Scope::Discover, Whole).await, 200);
}

#[tokio::test]
async fn a_stream_ends_with_its_right_and_an_idle_connection_stays() {
    let (follower, visit) = visit(Scope::Manage);
    let (_, pass) = visit.admit(Scope::View, Stream).await.unwrap();
    let logs = visit.accompany(reply::empty(StatusCode::OK), pass);
    follower.known.send_replace(grant(Scope::View));
    assert!(visit.withdrawn().now_or_never().is_none());
    follower.known.send_replace(grant(Scope::Discover));
    assert!(visit.withdrawn().now_or_never().is_some());
    drop(logs);
    assert!(visit.withdrawn().now_or_never().is_none());

    let (_, pass) = visit.admit(Scope::Manage, Stream).await.unwrap();
    drop(visit.accompany(reply::empty(StatusCode::SWITCHING_PROTOCOLS), pass));
    follower.known.send_replace(grant(Scope::View));
    assert!(visit.withdrawn().now_or_never().is_some());
}

#[tokio::test]
async fn streams_beyond_the_limit_are_refused_and_requests_wait() {
    let (_, visit) = visit(Scope::Discover);
    let mut passes = Vec::new();
    for answer in [[Stream; 256].as_slice(), &[Statistics; 256], &[Whole; 64]].concat() {
        passes.push(visit.admit(Scope::Discover, answer).await.unwrap());
    }
    assert_eq!(status(&visit, Scope::Discover, Stream).await, 429);
    assert_eq!(status(&visit, Scope::Discover, Statistics).await, 429);
    let mut waiting = Box::pin(status(&visit, Scope::Discover, Whole));
    assert!(tokio::time::timeout(Duration::ZERO, &mut waiting).await.is_err());
    passes.pop();
    assert_eq!(waiting.await, 200);
}

/// A new route fails here until somebody has decided who may read it.
#[test]
fn every_route_has_the_scope_that_was_decided() {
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
    let refuses = |route: &route::Route| {
        let is_it =
            |other: &route::Route| (&other.method, other.path) == (&route.method, route.path);
        crate::unsupported::ROUTES.iter().any(is_it)
    };
    let wrong = route_table::all().filter(|route| !refuses(route)).filter(|route| {
        let decided = match route.path {
            _ if ![Method::GET, Method::HEAD].contains(&route.method) => Scope::Manage,
            path if DISCOVER.contains(&path) => Scope::Discover,
            path if VIEW.contains(&path) => Scope::View,
            _ => Scope::Manage,
        };
        route.needs != decided
    });
    let wrong: Vec<_> = wrong.map(|route| (&route.method, route.path, route.needs)).collect();
    assert!(wrong.is_empty(), "{wrong:?}");
}
