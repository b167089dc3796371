//! `service logs [-f] SERVICE|TASK`, `stack logs` and `route logs`
//!
//! *On failure:* if the connected manager fails, the stream resumes on another manager after the last printed line of
//! each task.

mod flags;
mod sanitize;

use std::collections::HashSet;
use std::io::{self, IsTerminal as _};
use std::time::{Duration, Instant};

use cluster_client::{Client, Error, Exit};
use cluster_input::quote::one_line;
use cluster_pb::control::v1::logs_response::Item;
use cluster_pb::control::v1::{LogLine, LogsRequest, LogsResponse};
use cluster_values::amount::{LogTail, tail};
use cluster_values::timestamp::PointInTime;
use cluster_wire::Code;
use cluster_wire::log_resume::LogDeduplicator;
use tonic::Streaming;

use self::flags::LogArgs;
use self::sanitize::escape_control_chars;
use super::ps;
use crate::commands::stack::project::{StackNameArg, qualify_service};
use crate::invocation::Invocation;
use crate::local_time::parse_log_time;
use crate::output::Printer;
use crate::text::format_rfc3339_nanos;

const MANAGER_RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// A stream that fails sooner than this is short-lived. The command fails after [`MAX_SHORT_STREAMS`] consecutive
/// short-lived streams.
const SHORT_STREAM_THRESHOLD: Duration = Duration::from_secs(1);
const MAX_SHORT_STREAMS: u32 = 20;

#[derive(Debug, clap::Args)]
pub struct ServiceLogsArgs {
    /// A service (name, id, or at least its first six characters) or a task (id, or name as in web.1)
    #[arg(value_name = "SERVICE|TASK")]
    object: String,

    #[command(flatten)]
    log_args: LogArgs,
}

#[derive(Debug, clap::Args)]
pub struct StackLogsArgs {
    #[command(flatten)]
    stack: StackNameArg,

    #[command(flatten)]
    log_args: LogArgs,
}

/// The flags that select lines of an access log.
#[derive(Debug, clap::Args)]
pub struct AccessLogArgs {
    /// Follow new lines until Ctrl-C
    #[arg(long, short)]
    follow: bool,

    /// Only the last lines of each worker
    #[arg(long, short = 'n', value_name = "N|all", value_parser = tail, allow_hyphen_values = true)]
    tail: Option<LogTail>,

    /// Only lines since then: 5m (ago), seconds since 1970, or '2026-12-01 14:00' (UTC, unless it ends like +01:00)
    #[arg(long, value_name = "MOMENT", value_parser = parse_log_time)]
    since: Option<PointInTime>,
}

/// Prints the access log of a host. The lines have no prefix, so that they remain valid JSON.
pub async fn print_route_logs(
    host: &str,
    log_args: &AccessLogArgs,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let AccessLogArgs { follow, tail, since } = *log_args;
    let log_args = LogArgs { follow, tail, since, raw: true, ..LogArgs::default() };
    stream_logs(&log_args, LogsRequest { route: host.to_owned(), ..Default::default() }, invocation)
        .await
}

/// Streams the raw output of a task until the task ends.
pub async fn follow_task_logs(task: &str, invocation: &mut Invocation) -> Result<(), Error> {
    let log_args = LogArgs { follow: true, raw: true, ..LogArgs::default() };
    stream_logs(
        &log_args,
        LogsRequest { service: task.to_owned(), ..Default::default() },
        invocation,
    )
    .await
}

pub async fn print_stack_logs(
    args: &StackLogsArgs,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let target = LogsRequest { stack: args.stack.resolve()?, ..Default::default() };
    stream_logs(&args.log_args, target, invocation).await
}

pub async fn run(args: &ServiceLogsArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let target = LogsRequest {
        service: qualify_service(&args.object, invocation).await,
        ..Default::default()
    };
    stream_logs(&args.log_args, target, invocation).await
}

async fn stream_logs(
    args: &LogArgs,
    target: LogsRequest,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let is_numeric_context =
        invocation.global.context.as_ref().is_some_and(|name| name.parse::<u32>().is_ok());
    let mut client = invocation.client().map_err(|error| {
        if is_numeric_context {
            error.hint("--context chooses a cluster; -C shows lines around each match")
        } else {
            error
        }
    })?;
    let mut request = args.to_request(target, &mut client).await?;
    let requested_at = Instant::now();
    let mut stream = open_stream(&mut client, &mut request).await?;
    let start_ms = PointInTime::Ago(requested_at.elapsed()).unix_ms(client.clock().now_ms());
    let mut printed = LogDeduplicator::default();
    let mut notices = HashSet::new();
    let mut short_streams = 0;
    loop {
        let (printer, opened_at) = (&mut invocation.printer, Instant::now());
        let error = match print_stream(args, printer, &mut stream, &mut printed, &mut notices).await
        {
            Err(error) if error.exit == Exit::Unreachable && short_streams < MAX_SHORT_STREAMS => {
                error
            }
            result => return result,
        };
        short_streams =
            if opened_at.elapsed() < SHORT_STREAM_THRESHOLD { short_streams + 1 } else { 0 };
        printer.message(&format!("notice: {error}; asking another manager"));
        tokio::time::sleep(RETRY_DELAY).await;
        request.after = printed.resume_positions();
        // Resume from the command's start time instead of using `--tail`. A task that has printed nothing yet has no
        // resume position, and `--tail` would skip some of the lines that it logged during the outage.
        if args.follow && request.tail.take().is_some() {
            request.since_ms = request.since_ms.max(start_ms);
        }
        stream = match reopen_stream(&mut client, &request).await {
            Err(error) if args.follow && error.code == Some(Code::NotFound) => {
                let reason = "it was removed, or is no longer in a stack of yours";
                invocation.printer.message(&format!("notice: {error}: {reason}"));
                return Ok(());
            }
            opened => opened?,
        };
    }
}

/// Opens the log stream. The argument is tried as a service, then as a task id, then as a task name.
async fn open_stream(
    client: &mut Client,
    request: &mut LogsRequest,
) -> Result<Streaming<LogsResponse>, Error> {
    let error = match client.logs(request.clone()).await {
        Err(error) if error.code == Some(Code::NotFound) && !request.service.is_empty() => error,
        result => return result,
    };
    request.task = std::mem::take(&mut request.service);
    match client.logs(request.clone()).await {
        Err(retry_error) if retry_error.code == Some(Code::NotFound) => {}
        result => return result,
    }
    match find_task_by_name(client, &request.task).await? {
        Some(id) => {
            request.task = id;
            client.logs(request.clone()).await
        }
        None => {
            let message =
                format!("this cluster has no service or task `{}`", one_line(&request.task));
            Err(Error { message, ..error })
        }
    }
}

/// Returns the id of the task named `web.1`, or `web.1.ID` as in the prefix of its log lines.
async fn find_task_by_name(client: &mut Client, name: &str) -> Result<Option<String>, Error> {
    let parts: Vec<&str> = name.rsplitn(3, '.').collect();
    let (service, id_or_name) = match parts.as_slice() {
        [_, service] => (*service, name),
        [id, _, service] => (*service, *id),
        _ => return Ok(None),
    };
    let tasks = match client.all_tasks(service, "", true).await {
        Err(error) if error.code == Some(Code::NotFound) => return Ok(None),
        tasks => tasks?,
    };
    let found = ps::sort_tasks(tasks).find(|task| task.id == id_or_name || task.name == id_or_name);
    Ok(found.map(|task| task.id))
}

async fn reopen_stream(
    client: &mut Client,
    request: &LogsRequest,
) -> Result<Streaming<LogsResponse>, Error> {
    let start = Instant::now();
    loop {
        client.leave_manager();
        match client.logs(request.clone()).await {
            Err(error)
                if error.exit == Exit::Unreachable
                    && start.elapsed() < MANAGER_RECONNECT_TIMEOUT =>
            {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}

/// Prints a stream until it ends. `notices` holds the previous stream's notices about missing lines, which are not
/// printed again, and is replaced by this stream's notices.
async fn print_stream(
    args: &LogArgs,
    printer: &mut Printer,
    stream: &mut Streaming<LogsResponse>,
    printed: &mut LogDeduplicator,
    notices: &mut HashSet<String>,
) -> Result<(), Error> {
    let previous_notices = std::mem::take(notices);
    loop {
        let item = match stream.message().await {
            Ok(Some(response)) => response.item,
            Ok(None) => return Ok(()),
            Err(status) => return Err(Error::from_status(&status)),
        };
        match item {
            Some(Item::Line(line)) if printed.is_new(&line) => print_line(args, printer, &line)?,
            Some(Item::Notice(text)) => {
                if !previous_notices.contains(&text) {
                    printer.message(&format!("notice: {}", one_line(&text)));
                }
                notices.insert(text);
            }
            Some(Item::Line(_)) | None => {}
        }
    }
}

fn print_line(args: &LogArgs, printer: &mut Printer, line: &LogLine) -> Result<(), Error> {
    if line.after_gap {
        printer.write_stdout(b"--\n")?;
    }
    let is_stderr = line.stream == "stderr";
    let is_terminal =
        if is_stderr { io::stderr().is_terminal() } else { io::stdout().is_terminal() };
    let mut bytes = line_prefix(args, line).into_bytes();
    if is_terminal && !args.raw {
        bytes.append(&mut escape_control_chars(&line.text));
    } else {
        bytes.extend_from_slice(&line.text);
    }
    if !bytes.ends_with(b"\n") {
        bytes.push(b'\n');
    }
    if is_stderr {
        printer.write_stderr(&bytes);
        return Ok(());
    }
    printer.write_stdout(&bytes)
}

fn line_prefix(args: &LogArgs, line: &LogLine) -> String {
    let mut text = String::new();
    if args.timestamps {
        text.push_str(&format_rfc3339_nanos(line.unix_nanos));
        text.push(' ');
    }
    if args.raw {
        return text;
    }
    text.push_str(&format!("{}.{}", line.service_name, line.slot));
    if !args.no_task_ids {
        text.push_str(&format!(".{}", line.task_id));
    }
    text.push_str(&format!("@{} | ", line.node_name));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_identifies_the_task_and_node() {
        let mut args = LogArgs::default();
        let line = LogLine {
            task_id: "abc".into(),
            service_name: "web".into(),
            slot: 2,
            node_name: "w1".into(),
            unix_nanos: 1_000_000_001,
            ..Default::default()
        };
        assert_eq!(line_prefix(&args, &line), "web.2.abc@w1 | ");
        args.no_task_ids = true;
        args.timestamps = true;
        assert_eq!(line_prefix(&args, &line), "1970-01-01T00:00:01.000000001Z web.2@w1 | ");
        args.raw = true;
        assert_eq!(line_prefix(&args, &line), "1970-01-01T00:00:01.000000001Z ");
    }
}
