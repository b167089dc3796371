//! A call of a deploy hook: an ordinary update, and an answer that a script can judge by its HTTP status.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cluster_daemon::lock;
use cluster_input::image_name;
use cluster_model::{
    Command, Observed, RolloutKind, RolloutState, Service, ServiceId, ServiceSpec, State, Task,
};
use cluster_pb::control::v1::LogsRequest;
use cluster_pb::control::v1::logs_response::Item;
use cluster_pb::dispatcher::v1 as pb;
use cluster_wire::{Code, Failure};
use futures::StreamExt as _;
use http::StatusCode;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::digest_of;
use crate::api::control::{images, logs};
use crate::context::Context;

/// Between two calls for one service at this manager: each asks a registry.
const CALL_PERIOD: Duration = Duration::from_secs(5);
const WAIT_MAX: Duration = Duration::from_secs(3600);
const LAST_LINES: u64 = 20;
const LINES_TIMEOUT: Duration = Duration::from_secs(3);

/// When the last call of each service's hook had or will have its turn, as long as that matters.
#[derive(Default)]
pub struct RecentCalls(Mutex<HashMap<ServiceId, Instant>>);

impl RecentCalls {
    /// How long a call has to wait for its turn. None: it gets none. One call a service waits at most.
    fn admit(&self, service: ServiceId, may_wait: bool, now: Instant) -> Option<Duration> {
        let mut calls = lock(&self.0);
        calls.retain(|_, at| *at + CALL_PERIOD > now);
        let turn = match calls.get(&service) {
            None => now,
            Some(last) if may_wait && *last <= now => *last + CALL_PERIOD,
            Some(_) => return None,
        };
        calls.insert(service, turn);
        Some(turn - now)
    }
}

/// A status other than success, and why.
struct Refused(StatusCode, String);

impl From<Failure> for Refused {
    fn from(failure: Failure) -> Self {
        let status = match failure.code {
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::InvalidField => StatusCode::BAD_REQUEST,
            Code::VersionMoved => StatusCode::CONFLICT,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self(status, failure.message)
    }
}

pub async fn run(
    context: &Context,
    recent: &RecentCalls,
    request: pb::CallHookRequest,
) -> pb::CallHookResponse {
    let (status, body) = deploy(context, recent, request)
        .await
        .unwrap_or_else(|Refused(status, error)| (status, json!({ "error": error })));
    pb::CallHookResponse { status: status.as_u16().into(), json: body.to_string() }
}

async fn deploy(
    context: &Context,
    recent: &RecentCalls,
    request: pb::CallHookRequest,
) -> Result<(StatusCode, Value), Refused> {
    let (service, mut spec) = wanted(context, recent, &request).await?;
    // Unlike a user, the caller reads no warning: a tag that does not exist must not replace a running one.
    spec.task.container.options.image_digest = None;
    let lookup_error = images::try_pin(context, &mut spec).await.err();
    let container = &spec.task.container;
    if container.options.image_digest.is_none() && !container.image.contains('@') {
        let why = lookup_error.as_deref().unwrap_or("no worker could look the image up");
        return Err(Refused(StatusCode::UNPROCESSABLE_ENTITY, format!("{why}; nothing changed")));
    }
    let (id, is_new) = (service.id, spec != *service.spec);
    let mut body = json!({
        "service": spec.name,
        "image": container.image,
        "digest": container.options.image_digest,
        "changed": is_new,
    });
    let mut revision = service.revision;
    if is_new {
        let (version, spec, at_ms) = (service.version, Arc::new(spec), context.clock.now_ms());
        context.propose(Command::update_service(id, version, spec, at_ms)).await?;
        revision = service.revisions.keys().next_back().map_or(1, |last| last + 1);
        tracing::info!(service_id = %id, revision, "service updated by its hook");
    }
    body["revision"] = revision.into();
    if request.wait_ms == 0 {
        return Ok((StatusCode::ACCEPTED, body));
    }
    let patience = Duration::from_millis(request.wait_ms).min(WAIT_MAX);
    let (status, why) = match timeout(patience, outcome(context, id, revision)).await {
        Ok(Ok(())) => return Ok((StatusCode::OK, body)),
        Ok(Err(Refused(status, why))) => (status, why),
        Err(_) => (StatusCode::GATEWAY_TIMEOUT, "the update has not ended yet, and goes on".into()),
    };
    body["error"] = why.into();
    body["lines"] = last_lines(context, id, revision).await.into();
    Ok((status, body))
}

/// The service and its new spec, once the call has its turn.
async fn wanted(
    context: &Context,
    recent: &RecentCalls,
    request: &pb::CallHookRequest,
) -> Result<(Service, ServiceSpec), Refused> {
    let mut service = authorize(&context.read(false).await?.state, request)?;
    let image = match request.tag.as_str() {
        "" => None,
        tag => Some(with_tag(&service.spec.task.container.image, tag)?),
    };
    // A registry calls once for each tag of a push, names none in the URL, and does not call again when refused. The
    // tag that the service runs may be the last of them.
    let Some(pause) = recent.admit(service.id, image.is_none(), Instant::now()) else {
        let why = format!("one call each {} s; try again", CALL_PERIOD.as_secs());
        return Err(Refused(StatusCode::TOO_MANY_REQUESTS, why));
    };
    if !pause.is_zero() {
        sleep(pause).await;
        service = authorize(&context.read(false).await?.state, request)?;
    }
    let mut spec = ServiceSpec::clone(&service.spec);
    if let Some(image) = image {
        spec.task.container.image = image;
    }
    Ok((service, spec))
}

/// Ingress has checked the key, but may not know yet that it was replaced.
fn authorize(state: &State, request: &pb::CallHookRequest) -> Result<Service, Refused> {
    let digest = Some(digest_of(&request.key));
    let service = request.service_id.parse().ok().and_then(|id| state.service(id));
    let has_key = |it: &&Service| {
        !it.removed && it.routed.as_ref().is_some_and(|it| it.hook_digest == digest)
    };
    let unknown = || Refused(StatusCode::NOT_FOUND, "no hook has this key".to_owned());
    service.filter(has_key).cloned().ok_or_else(unknown)
}

/// The same repository, whatever the tag contains.
fn with_tag(image: &str, tag: &str) -> Result<String, Refused> {
    image_name::with_tag(image, tag)
        .map_err(|why| Refused(StatusCode::BAD_REQUEST, format!("`tag`: {why}")))
}

async fn outcome(context: &Context, id: ServiceId, revision: u32) -> Result<(), Refused> {
    let mut feed = context.raft.feed();
    loop {
        if let Some(outcome) = context.raft.look(|view| judge(view.state.service(id), revision)) {
            return outcome;
        }
        feed.changed()
            .await
            .map_err(|_| Failure::new(Code::Stopping, "this manager is stopping"))?;
    }
}

/// None: the rollout goes on, or waits for a user.
fn judge(service: Option<&Service>, revision: u32) -> Option<Result<(), Refused>> {
    let overtaken = |why: &str| Some(Err(Refused(StatusCode::CONFLICT, why.to_owned())));
    let Some(service) = service.filter(|service| !service.removed) else {
        return overtaken("the service was removed");
    };
    let Some(rollout) = &service.rollout else { return Some(Ok(())) };
    let failed = |what: &str| {
        Some(Err(Refused(
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("{what}: {}", service.rollout_message()),
        )))
    };
    match rollout.state {
        _ if rollout.kind == RolloutKind::Rollback && rollout.from == revision => {
            failed("rolled back")
        }
        _ if service.revision != revision => overtaken("a later update took its place"),
        RolloutState::Completed => Some(Ok(())),
        RolloutState::Paused => failed("paused"),
        RolloutState::Running | RolloutState::AwaitingPromotion | RolloutState::PausedByUser => {
            None
        }
    }
}

/// Of the revision's task that tells most: one that failed, else the newest.
async fn last_lines(context: &Context, id: ServiceId, revision: u32) -> Vec<String> {
    let task = context.raft.look(|view| {
        let started = |task: &&Task| task.revision == revision && task.has_started();
        let tasks = view.state.tasks_of_service(id).filter(started);
        let task = tasks.max_by_key(|it| (it.status.state == Observed::Failed, it.created_at_ms));
        task.map(|task| task.id.to_string())
    });
    let Some(task) = task else { return Vec::new() };
    let mut lines = Vec::new();
    let request = LogsRequest { task, tail: Some(LAST_LINES), ..LogsRequest::default() };
    let read = async {
        let mut stream = pin!(logs::run(context, request).await.ok()?);
        loop {
            if let Some(Item::Line(line)) = stream.next().await?.ok()?.item {
                lines.push(String::from_utf8_lossy(&line.text).trim_end().to_owned());
            }
        }
    };
    // What has arrived by then is enough.
    let _: Result<Option<()>, _> = timeout(LINES_TIMEOUT, read).await;
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tag_never_leads_to_another_repository() {
        for (image, expected) in [
            ("web", "web:2"),
            ("web:1", "web:2"),
            ("registry.example:5000/team/web", "registry.example:5000/team/web:2"),
            ("registry.example:5000/web:1@sha256:00", "registry.example:5000/web:2"),
        ] {
            assert_eq!(with_tag(image, "2").ok().as_deref(), Some(expected));
        }
        for tag in ["5000/other", "1@sha256:00", "-1", "a b", &"x".repeat(129)] {
            assert!(with_tag("web", tag).is_err(), "{tag}");
        }
    }

    #[test]
    fn each_service_has_its_own_pace() {
        let recent = RecentCalls::default();
        let is_admitted = |id| recent.admit(ServiceId(id), false, Instant::now()).is_some();
        assert_eq!([1, 2, 1].map(is_admitted), [true, true, false]);
    }

    #[test]
    fn a_look_at_the_registry_follows_each_call_of_a_burst() {
        let (recent, start) = (RecentCalls::default(), Instant::now());
        let pause = |second| {
            let now = start + Duration::from_secs(second);
            recent.admit(ServiceId(1), true, now).map(|pause| pause.as_secs())
        };
        assert_eq!([0, 1, 2, 6, 15].map(pause), [Some(0), Some(4), None, Some(4), Some(0)]);
    }
}
