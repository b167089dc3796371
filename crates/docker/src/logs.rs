//! The output of services, tasks and containers.
//!
//! *On failure*: lines that may be missing are named at the end of the stream, as an error, which is what a swarm does.

mod lines;
mod printed;

use std::collections::HashMap;

use bytes::Bytes;
use cluster_pb::control::v1::{LogLine, LogSearch, LogsRequest};
use futures::stream;
use jiff::Timestamp;

use self::lines::Lines;
use crate::call::Call;
use crate::containers::{self, Container};
use crate::error::Error;
use crate::frames::{Channel, Framing};
use crate::mirror::Mirror;
use crate::reply::{self, Reply};
use crate::route::routes;
use crate::time::NANOS_PER_MS;
use crate::{ids, tasks};

pub use printed::Printed;

routes! {
    GET "/services/{}/logs" View => of_service;
    GET "/tasks/{}/logs" View => of_task;
    GET "/containers/{}/logs" View => of_container;
}

/// Tasks whose details are remembered.
const TASKS_MAX: usize = 10_000;

/// Whose lines are wanted.
struct Subject {
    request: LogsRequest,
    framing: Framing,
    /// None for a container, whose lines have no details.
    service_id: Option<String>,
}

/// Which lines the client wants, and how.
#[derive(Debug)]
struct Wanted {
    stdout: bool,
    stderr: bool,
    timestamps: bool,
    details: bool,
    since_nanos: u64,
    until_nanos: Option<u64>,
}

async fn of_service(call: Call) -> Result<Reply, Error> {
    let objects = call.objects().await?;
    let service = objects.find_service(&call.name)?;
    // A service with a schedule runs nothing itself.
    let launched = objects.services.values().filter(|job| job.parent_id == service.id);
    let service = launched.max_by_key(|job| job.created_at_ms).map_or(service, |job| &**job);
    let spec = objects.revision(&service.id, service.revision);
    let options = spec.and_then(|spec| spec.container.as_ref()?.options.as_ref());
    let subject = Subject {
        request: LogsRequest { service: service.id.clone(), ..Default::default() },
        framing: Framing { is_terminal: options.is_some_and(|options| options.tty) },
        service_id: Some(service.id.clone()),
    };
    send(call, subject).await
}

async fn of_task(call: Call) -> Result<Reply, Error> {
    let objects = call.objects().await?;
    let task = tasks::find(&objects, &call.name)?;
    let service_id = Some(task.service_id.clone());
    send(call, Subject { service_id, ..Subject::of(&Container::of(&objects, task)) }).await
}

async fn of_container(call: Call) -> Result<Reply, Error> {
    let subject =
        Subject::of(&containers::find(&*call.objects().await?, &call.rights, &call.name)?);
    send(call, subject).await
}

impl Subject {
    fn of(container: &Container) -> Self {
        let request = LogsRequest { task: container.task.id.clone(), ..Default::default() };
        Self { request, framing: Framing { is_terminal: container.options.tty }, service_id: None }
    }
}

async fn send(call: Call, subject: Subject) -> Result<Reply, Error> {
    let Subject { request, framing, service_id } = subject;
    let wanted = Wanted::of(&call)?;
    let until =
        |nanos: u64| LogSearch { until_ms: (nanos / NANOS_PER_MS).max(1), ..Default::default() };
    let request = LogsRequest {
        follow: call.is_set("follow"),
        // `all`, and as in Docker whatever else is no count.
        tail: call.parameter("tail").and_then(|tail| tail.parse().ok()),
        since_ms: wanted.since_nanos / NANOS_PER_MS,
        search: wanted.until_nanos.map(until),
        ..request
    };
    let lines = Lines::open(call.control.clone(), request).await?;
    let details = service_id.filter(|_| wanted.details).map(|service_id| Details {
        mirror: call.engine.mirror.clone(),
        service_id,
        known: HashMap::new(),
    });
    let writer = Writer { lines, wanted, framing, details };
    let frames = stream::unfold(Progress::Going(Box::new(writer)), Progress::next);
    Ok(reply::stream(framing.content_type(call.version), frames))
}

impl Wanted {
    fn of(call: &Call) -> Result<Self, Error> {
        let (stdout, stderr) = (call.is_set("stdout"), call.is_set("stderr"));
        if !stdout && !stderr {
            return Err(Error::invalid(
                "you must choose at least one stream: stdout=1 or stderr=1",
            ));
        }
        Ok(Self {
            stdout,
            stderr,
            timestamps: call.is_set("timestamps"),
            details: call.is_set("details"),
            since_nanos: call.moment_nanos("since")?.unwrap_or(0),
            until_nanos: call.moment_nanos("until")?.filter(|nanos| *nanos > 0),
        })
    }

    /// None: the line is not wanted. Managers select by whole milliseconds.
    fn channel(&self, line: &LogLine) -> Option<Channel> {
        let is_in_time =
            (self.since_nanos..=self.until_nanos.unwrap_or(u64::MAX)).contains(&line.unix_nanos);
        match line.stream.as_str() {
            "stderr" => (is_in_time && self.stderr).then_some(Channel::Stderr),
            _ => (is_in_time && self.stdout).then_some(Channel::Stdout),
        }
    }

    fn prefix(&self, line: &LogLine, details: &str) -> String {
        let time = || Timestamp::from_nanosecond(line.unix_nanos.into()).unwrap_or_default();
        let prefix = if self.timestamps { format!("{:.9} ", time()) } else { String::new() };
        if self.details { prefix + details + " " } else { prefix }
    }
}

/// What `docker service logs` needs to name the task of each line.
struct Details {
    mirror: Mirror,
    service_id: String,
    known: HashMap<String, String>,
}

impl Details {
    async fn of(&mut self, line: &LogLine) -> &str {
        if !self.known.contains_key(&line.task_id) {
            // The client will ask for the task, and gives up if it is unknown.
            self.mirror.until(|objects| objects.tasks.contains_key(&line.task_id)).await;
            let objects = self.mirror.objects().await.unwrap_or_default();
            let node_id = objects.tasks.get(&line.task_id).map_or("", |task| &task.node_id);
            let details = format!(
                "com.docker.swarm.node.id={node_id},com.docker.swarm.service.id={},com.docker.swarm.task.id={}",
                self.service_id,
                ids::task(&line.task_id)
            );
            if self.known.len() >= TASKS_MAX {
                self.known.clear();
            }
            self.known.insert(line.task_id.clone(), details);
        }
        self.known.get(&line.task_id).map_or("", String::as_str)
    }
}

struct Writer {
    lines: Lines,
    wanted: Wanted,
    framing: Framing,
    details: Option<Details>,
}

impl Writer {
    async fn frame(&mut self) -> Result<Option<Bytes>, Error> {
        while let Some(line) = self.lines.next().await? {
            let Some(channel) = self.wanted.channel(&line) else { continue };
            let details = match &mut self.details {
                Some(details) => details.of(&line).await,
                None => "",
            };
            let prefix = self.wanted.prefix(&line, details);
            let text = line.text.strip_suffix(b"\n").unwrap_or(&line.text);
            return Ok(Some(self.framing.frame(channel, &[prefix.as_bytes(), text, b"\n"])));
        }
        Ok(None)
    }

    fn failure(&self, why: &str) -> Bytes {
        self.framing.frame(Channel::Failure, &[b"incomplete log stream: ", why.as_bytes(), b"\n"])
    }
}

enum Progress {
    Going(Box<Writer>),
    /// Not all clients know frames with a failure, so the connection breaks after that one.
    Broken(Error),
    Over,
}

impl Progress {
    async fn next(self) -> Option<(Result<Bytes, Error>, Self)> {
        match self {
            Self::Going(mut writer) => match writer.frame().await {
                Ok(Some(frame)) => Some((Ok(frame), Self::Going(writer))),
                Ok(None) => Some((Ok(writer.failure(&writer.lines.missing()?)), Self::Over)),
                Err(error) => Some((Ok(writer.failure(&error.message)), Self::Broken(error))),
            },
            Self::Broken(error) => {
                // The server sends what it has only while it waits for more.
                tokio::task::yield_now().await;
                Some((Err(error), Self::Over))
            }
            Self::Over => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_nine_decimals_then_details_and_is_chosen_by_the_nanosecond() {
        let wanted = Wanted {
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
        assert_eq!(wanted.prefix(&first, "a=b"), "1970-01-01T00:00:01.500000000Z a=b ");
        assert_eq!(wanted.channel(&first), Some(Channel::Stdout));
        for (stream, nanos) in
            [("stderr", 1_500_000_000), ("stdout", 1_499_999_999), ("stdout", 1_500_000_002)]
        {
            assert_eq!(wanted.channel(&line(stream, nanos)), None);
        }
    }
}
