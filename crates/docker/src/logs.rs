//! Log endpoints for services, tasks and containers.
//!
//! *On failure*: if lines may be missing, the stream ends with an error that gives the reason, as in Swarm.

mod lines;

use std::collections::HashMap;

use bytes::Bytes;
use cluster_pb::control::v1::{LogLine, LogSearch, LogsRequest};
use futures::stream;
use jiff::Timestamp;

use self::lines::LogReader;
use crate::containers::{self, TaskContainer};
use crate::context::RequestContext;
use crate::error::DockerError;
use crate::frames::{StreamChannel, StreamFraming};
use crate::mirror::ClusterMirror;
use crate::reply::{self, Reply};
use crate::route::routes;
use crate::time::NANOS_PER_MS;
use crate::{ids, tasks};

routes! {
    GET "/services/{}/logs" View => service_logs;
    GET "/tasks/{}/logs" View => task_logs;
    GET "/containers/{}/logs" View => container_logs;
}

/// Maximum number of tasks whose details string is cached.
const MAX_CACHED_TASKS: usize = 10_000;

/// The service, task or container whose logs are requested.
struct LogSource {
    request: LogsRequest,
    framing: StreamFraming,
    /// The service ID for the `details` prefix of each line. `None` for container logs, which have no such prefix.
    service_id: Option<String>,
}

/// The line selection and formatting that the client requested.
#[derive(Debug)]
struct LogRequestOptions {
    stdout: bool,
    stderr: bool,
    timestamps: bool,
    details: bool,
    since_nanos: u64,
    until_nanos: Option<u64>,
}

async fn service_logs(ctx: RequestContext) -> Result<Reply, DockerError> {
    let objects = ctx.objects().await?;
    let service = objects.find_service(&ctx.name)?;
    // A scheduled (cron) service has no tasks of its own, so the logs of its most recently launched job are returned.
    let launched = objects.services.values().filter(|job| job.parent_id == service.id);
    let service = launched.max_by_key(|job| job.created_at_ms).map_or(service, |job| &**job);
    let spec = objects.task_spec_at(&service.id, service.revision);
    let options = spec.and_then(|spec| spec.container.as_ref()?.options.as_ref());
    let source = LogSource {
        request: LogsRequest { service: service.id.clone(), ..Default::default() },
        framing: StreamFraming { is_terminal: options.is_some_and(|options| options.tty) },
        service_id: Some(service.id.clone()),
    };
    stream_logs(ctx, source).await
}

async fn task_logs(ctx: RequestContext) -> Result<Reply, DockerError> {
    let objects = ctx.objects().await?;
    let task = tasks::find(&objects, &ctx.name)?;
    let service_id = Some(task.service_id.clone());
    stream_logs(
        ctx,
        LogSource { service_id, ..LogSource::from_container(&TaskContainer::new(&objects, task)) },
    )
    .await
}

async fn container_logs(ctx: RequestContext) -> Result<Reply, DockerError> {
    let source = LogSource::from_container(&containers::find(
        &*ctx.objects().await?,
        &ctx.rights,
        &ctx.name,
    )?);
    stream_logs(ctx, source).await
}

impl LogSource {
    fn from_container(container: &TaskContainer) -> Self {
        let request = LogsRequest { task: container.task.id.clone(), ..Default::default() };
        Self {
            request,
            framing: StreamFraming { is_terminal: container.options.tty },
            service_id: None,
        }
    }
}

async fn stream_logs(ctx: RequestContext, source: LogSource) -> Result<Reply, DockerError> {
    let LogSource { request, framing, service_id } = source;
    let options = LogRequestOptions::from_request(&ctx)?;
    let search_until =
        |nanos: u64| LogSearch { until_ms: (nanos / NANOS_PER_MS).max(1), ..Default::default() };
    let request = LogsRequest {
        follow: ctx.is_flag_set("follow"),
        // As in Docker, any value that is not a number, such as `all`, selects all lines.
        tail: ctx.query_param("tail").and_then(|tail| tail.parse().ok()),
        since_ms: options.since_nanos / NANOS_PER_MS,
        search: options.until_nanos.map(search_until),
        ..request
    };
    let reader = LogReader::open(ctx.control.clone(), request).await?;
    let details = service_id.filter(|_| options.details).map(|service_id| TaskDetails {
        mirror: ctx.engine.mirror.clone(),
        service_id,
        cache: HashMap::new(),
    });
    let writer = LogWriter { reader, options, framing, details };
    let frames = stream::unfold(LogStreamState::Streaming(Box::new(writer)), LogStreamState::next);
    Ok(reply::stream(framing.content_type(ctx.api_version), frames))
}

impl LogRequestOptions {
    fn from_request(ctx: &RequestContext) -> Result<Self, DockerError> {
        let (stdout, stderr) = (ctx.is_flag_set("stdout"), ctx.is_flag_set("stderr"));
        if !stdout && !stderr {
            return Err(DockerError::invalid(
                "you must choose at least one stream: stdout=1 or stderr=1",
            ));
        }
        Ok(Self {
            stdout,
            stderr,
            timestamps: ctx.is_flag_set("timestamps"),
            details: ctx.is_flag_set("details"),
            since_nanos: ctx.timestamp_param("since")?.unwrap_or(0),
            until_nanos: ctx.timestamp_param("until")?.filter(|nanos| *nanos > 0),
        })
    }

    /// Returns the line's channel, or `None` if the line is filtered out. The time range is checked again here, because
    /// managers filter only by whole milliseconds.
    fn channel(&self, line: &LogLine) -> Option<StreamChannel> {
        let is_in_range =
            (self.since_nanos..=self.until_nanos.unwrap_or(u64::MAX)).contains(&line.unix_nanos);
        match line.stream.as_str() {
            "stderr" => (is_in_range && self.stderr).then_some(StreamChannel::Stderr),
            _ => (is_in_range && self.stdout).then_some(StreamChannel::Stdout),
        }
    }

    fn prefix(&self, line: &LogLine, details: &str) -> String {
        let time = || Timestamp::from_nanosecond(line.unix_nanos.into()).unwrap_or_default();
        let prefix = if self.timestamps { format!("{:.9} ", time()) } else { String::new() };
        if self.details { prefix + details + " " } else { prefix }
    }
}

/// Builds the details (node, service and task IDs) from which `docker service logs` derives each line's task name.
struct TaskDetails {
    mirror: ClusterMirror,
    service_id: String,
    cache: HashMap<String, String>,
}

impl TaskDetails {
    async fn details_for_line(&mut self, line: &LogLine) -> &str {
        if !self.cache.contains_key(&line.task_id) {
            // Wait until the mirror has the task: the client will inspect it, and aborts if it is not found.
            self.mirror
                .wait_until_visible(|objects| objects.tasks.contains_key(&line.task_id))
                .await;
            let objects = self.mirror.objects().await.unwrap_or_default();
            let node_id = objects.tasks.get(&line.task_id).map_or("", |task| &task.node_id);
            let details = format!(
                "com.docker.swarm.node.id={node_id},com.docker.swarm.service.id={},com.docker.swarm.task.id={}",
                self.service_id,
                ids::reverse_task_id(&line.task_id)
            );
            if self.cache.len() >= MAX_CACHED_TASKS {
                self.cache.clear();
            }
            self.cache.insert(line.task_id.clone(), details);
        }
        self.cache.get(&line.task_id).map_or("", String::as_str)
    }
}

struct LogWriter {
    reader: LogReader,
    options: LogRequestOptions,
    framing: StreamFraming,
    details: Option<TaskDetails>,
}

impl LogWriter {
    async fn next_frame(&mut self) -> Result<Option<Bytes>, DockerError> {
        while let Some(line) = self.reader.next().await? {
            let Some(channel) = self.options.channel(&line) else { continue };
            let details = match &mut self.details {
                Some(details) => details.details_for_line(&line).await,
                None => "",
            };
            let prefix = self.options.prefix(&line, details);
            let text = line.text.strip_suffix(b"\n").unwrap_or(&line.text);
            return Ok(Some(self.framing.frame(channel, &[prefix.as_bytes(), text, b"\n"])));
        }
        Ok(None)
    }

    fn error_frame(&self, reason: &str) -> Bytes {
        self.framing.frame(
            StreamChannel::SystemError,
            &[b"incomplete log stream: ", reason.as_bytes(), b"\n"],
        )
    }
}

enum LogStreamState {
    Streaming(Box<LogWriter>),
    /// An error frame was sent. The connection is aborted next, because not all clients understand error frames.
    Failed(DockerError),
    Finished,
}

impl LogStreamState {
    async fn next(self) -> Option<(Result<Bytes, DockerError>, Self)> {
        match self {
            Self::Streaming(mut writer) => match writer.next_frame().await {
                Ok(Some(frame)) => Some((Ok(frame), Self::Streaming(writer))),
                // The stream has ended. A final error frame is sent only if lines may be missing.
                Ok(None) => Some((
                    Ok(writer.error_frame(&writer.reader.incomplete_reason()?)),
                    Self::Finished,
                )),
                Err(error) => Some((Ok(writer.error_frame(&error.message)), Self::Failed(error))),
            },
            Self::Failed(error) => {
                // Yield so that the error frame is sent: the server flushes only while the body is pending.
                tokio::task::yield_now().await;
                Some((Err(error), Self::Finished))
            }
            Self::Finished => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_prefixed_and_filtered_with_nanosecond_precision() {
        let options = LogRequestOptions {
            stdout: true,
            stderr: false,
            timestamps: true,
            details: true,
            since_nanos: 1_500_000_000,
            until_nanos: Some(1_500_000_001),
        };
        let line = |stream: &str, unix_nanos| LogLine {
            stream: stream.into(),
            unix_nanos,
            ..Default::default()
        };
        let first = line("stdout", 1_500_000_000);
        assert_eq!(options.prefix(&first, "a=b"), "1970-01-01T00:00:01.500000000Z a=b ");
        assert_eq!(options.channel(&first), Some(StreamChannel::Stdout));
        for (stream, nanos) in
            [("stderr", 1_500_000_000), ("stdout", 1_499_999_999), ("stdout", 1_500_000_002)]
        {
            assert_eq!(options.channel(&line(stream, nanos)), None);
        }
    }
}
