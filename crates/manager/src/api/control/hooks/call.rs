//! `CallHook`: handles a call of a deploy hook as an ordinary service update. The HTTP status of the response gives
//! scripts the result.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cluster_daemon::lock;
use cluster_input::image_name;
use cluster_model::{
    Command, ObservedState, RolloutKind, RolloutState, Service, ServiceId, ServiceSpec, State, Task,
};
use cluster_pb::control::v1::LogsRequest;
use cluster_pb::control::v1::logs_response::Item;
use cluster_pb::dispatcher::v1 as pb;
use cluster_wire::{ApiError, Code};
use futures::StreamExt as _;
use http::StatusCode;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::key_digest;
use crate::api::control::{images, logs};
use crate::context::ManagerContext;

/// Minimum interval between two calls for one service on this manager, because each call queries a registry.
const MIN_CALL_INTERVAL: Duration = Duration::from_secs(5);
const ROLLOUT_TIMEOUT_MAX: Duration = Duration::from_secs(3600);
const LOG_TAIL_LINES: u64 = 20;
const LOG_TAIL_TIMEOUT: Duration = Duration::from_secs(3);

/// Rate limiter for hook calls. For each service, it stores the time at which the latest call ran or is scheduled to
/// run. The entry expires `MIN_CALL_INTERVAL` after that time.
#[derive(Default)]
pub struct HookRateLimiter(Mutex<HashMap<ServiceId, Instant>>);

impl HookRateLimiter {
    /// Returns the delay before a call may run, or `None` if the call is rejected. At most one call per service waits.
    fn admit(&self, service: ServiceId, may_wait: bool, now: Instant) -> Option<Duration> {
        let mut calls = lock(&self.0);
        calls.retain(|_, at| *at + MIN_CALL_INTERVAL > now);
        let scheduled_at = match calls.get(&service) {
            None => now,
            Some(last) if may_wait && *last <= now => *last + MIN_CALL_INTERVAL,
            Some(_) => return None,
        };
        calls.insert(service, scheduled_at);
        Some(scheduled_at - now)
    }
}

/// An HTTP error status and its message.
struct HookError(StatusCode, String);

impl From<ApiError> for HookError {
    fn from(failure: ApiError) -> Self {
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
    context: &ManagerContext,
    limiter: &HookRateLimiter,
    request: pb::CallHookRequest,
) -> pb::CallHookResponse {
    let (status, body) = deploy(context, limiter, request)
        .await
        .unwrap_or_else(|HookError(status, error)| (status, json!({ "error": error })));
    pb::CallHookResponse { status: status.as_u16().into(), json: body.to_string() }
}

async fn deploy(
    context: &ManagerContext,
    limiter: &HookRateLimiter,
    request: pb::CallHookRequest,
) -> Result<(StatusCode, Value), HookError> {
    let (service, mut spec) = prepare_update(context, limiter, &request).await?;
    // In an update by a user, a failed digest lookup is only a warning. The caller of a hook reads no warnings, so here
    // it is an error: a tag that does not exist must not replace a running image.
    spec.task.container.options.image_digest = None;
    let lookup_error = images::try_pin_digest(context, &mut spec).await.err();
    let container = &spec.task.container;
    if container.options.image_digest.is_none() && !container.image.contains('@') {
        let reason = lookup_error.as_deref().unwrap_or("no worker could look the image up");
        return Err(HookError(
            StatusCode::UNPROCESSABLE_ENTITY,
            format!("{reason}; nothing changed"),
        ));
    }
    let (id, is_changed) = (service.id, spec != *service.spec);
    let mut body = json!({
        "service": spec.name,
        "image": container.image,
        "digest": container.options.image_digest,
        "changed": is_changed,
    });
    let mut revision = service.revision;
    if is_changed {
        let (version, spec, at_ms) = (service.version, Arc::new(spec), context.clock.now_ms());
        context.propose(Command::update_service(id, version, spec, at_ms)).await?;
        revision = service.revisions.keys().next_back().map_or(1, |last| last + 1);
        tracing::info!(service_id = %id, revision, "service updated by its hook");
    }
    body["revision"] = revision.into();
    if request.wait_ms == 0 {
        return Ok((StatusCode::ACCEPTED, body));
    }
    let wait_timeout = Duration::from_millis(request.wait_ms).min(ROLLOUT_TIMEOUT_MAX);
    let (status, reason) = match timeout(wait_timeout, wait_for_rollout(context, id, revision))
        .await
    {
        Ok(Ok(())) => return Ok((StatusCode::OK, body)),
        Ok(Err(HookError(status, reason))) => (status, reason),
        Err(_) => (StatusCode::GATEWAY_TIMEOUT, "the update has not ended yet, and goes on".into()),
    };
    body["error"] = reason.into();
    body["lines"] = log_tail(context, id, revision).await.into();
    Ok((status, body))
}

/// Authorizes the call, waits for the rate limiter, and returns the service and its new spec.
async fn prepare_update(
    context: &ManagerContext,
    limiter: &HookRateLimiter,
    request: &pb::CallHookRequest,
) -> Result<(Service, ServiceSpec), HookError> {
    let mut service = authorize(&context.read(false).await?.state, request)?;
    let image = match request.tag.as_str() {
        "" => None,
        tag => Some(with_tag(&service.spec.task.container.image, tag)?),
    };
    // A call without a tag is delayed instead of rejected. Such calls come from a registry, which sends one for each
    // pushed tag and never retries. Rejecting the last call could miss the push of the tag that the service runs.
    let Some(delay) = limiter.admit(service.id, image.is_none(), Instant::now()) else {
        let reason = format!("one call each {} s; try again", MIN_CALL_INTERVAL.as_secs());
        return Err(HookError(StatusCode::TOO_MANY_REQUESTS, reason));
    };
    if !delay.is_zero() {
        sleep(delay).await;
        service = authorize(&context.read(false).await?.state, request)?;
    }
    let mut spec = ServiceSpec::clone(&service.spec);
    if let Some(image) = image {
        spec.task.container.image = image;
    }
    Ok((service, spec))
}

/// Returns the service if the request's key matches its hook. The ingress proxy has already checked the key, but may
/// not know yet that it was rotated.
fn authorize(state: &State, request: &pb::CallHookRequest) -> Result<Service, HookError> {
    let digest = Some(key_digest(&request.key));
    let service = request.service_id.parse().ok().and_then(|id| state.service(id));
    let has_key = |candidate: &&Service| {
        !candidate.removed
            && candidate.routed.as_ref().is_some_and(|routing| routing.hook_digest == digest)
    };
    let unknown_key_error = || HookError(StatusCode::NOT_FOUND, "no hook has this key".to_owned());
    service.filter(has_key).cloned().ok_or_else(unknown_key_error)
}

/// Replaces the image's tag. No content of `tag` can change the repository.
fn with_tag(image: &str, tag: &str) -> Result<String, HookError> {
    image_name::with_tag(image, tag)
        .map_err(|reason| HookError(StatusCode::BAD_REQUEST, format!("`tag`: {reason}")))
}

async fn wait_for_rollout(
    context: &ManagerContext,
    id: ServiceId,
    revision: u32,
) -> Result<(), HookError> {
    let mut feed = context.raft.subscribe_applied();
    loop {
        if let Some(outcome) =
            context.raft.with_view(|view| rollout_outcome(view.state.service(id), revision))
        {
            return outcome;
        }
        feed.changed()
            .await
            .map_err(|_| ApiError::new(Code::Stopping, "this manager is stopping"))?;
    }
}

/// Returns the result of the rollout, or `None` while it is running or waiting for a user.
fn rollout_outcome(service: Option<&Service>, revision: u32) -> Option<Result<(), HookError>> {
    let conflict = |reason: &str| Some(Err(HookError(StatusCode::CONFLICT, reason.to_owned())));
    let Some(service) = service.filter(|service| !service.removed) else {
        return conflict("the service was removed");
    };
    let Some(rollout) = &service.rollout else { return Some(Ok(())) };
    let failed = |prefix: &str| {
        Some(Err(HookError(
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("{prefix}: {}", service.rollout_message()),
        )))
    };
    match rollout.state {
        _ if rollout.kind == RolloutKind::Rollback && rollout.from == revision => {
            failed("rolled back")
        }
        _ if service.revision != revision => conflict("a later update took its place"),
        RolloutState::Completed => Some(Ok(())),
        RolloutState::Paused => failed("paused"),
        RolloutState::Running | RolloutState::AwaitingPromotion | RolloutState::PausedByUser => {
            None
        }
    }
}

/// Returns the last log lines of the revision's most relevant task: a failed task if there is one, otherwise the
/// newest.
async fn log_tail(context: &ManagerContext, id: ServiceId, revision: u32) -> Vec<String> {
    let task_id = context.raft.with_view(|view| {
        let started = |task: &&Task| task.revision == revision && task.has_started();
        let tasks = view.state.tasks_of_service(id).filter(started);
        let task = tasks.max_by_key(|candidate| {
            (candidate.status.state == ObservedState::Failed, candidate.created_at_ms)
        });
        task.map(|task| task.id.to_string())
    });
    let Some(task_id) = task_id else { return Vec::new() };
    let mut lines = Vec::new();
    let request =
        LogsRequest { task: task_id, tail: Some(LOG_TAIL_LINES), ..LogsRequest::default() };
    let read = async {
        let mut stream = pin!(logs::run(context, request).await.ok()?);
        loop {
            if let Some(Item::Line(line)) = stream.next().await?.ok()?.item {
                lines.push(String::from_utf8_lossy(&line.text).trim_end().to_owned());
            }
        }
    };
    // On timeout, return the lines that were received so far.
    let _: Result<Option<()>, _> = timeout(LOG_TAIL_TIMEOUT, read).await;
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tag_cannot_change_the_repository() {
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
    fn rate_limit_is_per_service() {
        let limiter = HookRateLimiter::default();
        let is_admitted = |id| limiter.admit(ServiceId(id), false, Instant::now()).is_some();
        assert_eq!([1, 2, 1].map(is_admitted), [true, true, false]);
    }

    #[test]
    fn every_call_in_a_burst_is_followed_by_a_lookup() {
        let (limiter, start) = (HookRateLimiter::default(), Instant::now());
        let delay = |second| {
            let now = start + Duration::from_secs(second);
            limiter.admit(ServiceId(1), true, now).map(|delay| delay.as_secs())
        };
        assert_eq!([0, 1, 2, 6, 15].map(delay), [Some(0), Some(4), None, Some(4), Some(0)]);
    }
}
