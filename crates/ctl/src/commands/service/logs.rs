//! `service logs [-f] SERVICE|TASK`, and the same for stacks and routes.
//!
//! *On failure* of the manager asked, another goes on after the last line of each task.

mod flags;
mod visible;

use std::collections::HashSet;
use std::io::{self, IsTerminal as _};
use std::time::{Duration, Instant};

use cluster_client::{Client, Error, Exit};
use cluster_docker::Printed;
use cluster_input::quote::one_line;
use cluster_pb::control::v1::logs_response::Item;
use cluster_pb::control::v1::{LogLine, LogsRequest, LogsResponse};
use cluster_values::amount::{Tail, tail};
use cluster_values::moment::Moment;
use cluster_wire::Code;
use tonic::Streaming;

use self::flags::Lines;
use self::visible::visible;
use super::ps;
use crate::invocation::Invocation;
use crate::local_time::log_time;
use crate::output::Printer;
use crate::text::moment_nanos;

const BLIND_MAX: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// A stream that breaks this soon is no help; after so many of them in a row it is given up.
const SHORT: Duration = Duration::from_secs(1);
const SHORT_MAX: u32 = 20;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// A service (name, id, or at least its first six characters) or a task (id, or name as in web.1)
    #[arg(value_name = "SERVICE|TASK")]
    object: String,

    #[command(flatten)]
    lines: Lines,
}

#[derive(Debug, clap::Args)]
pub struct StackArgs {
    stack: String,

    #[command(flatten)]
    lines: Lines,
}

/// Which lines of an access log are wanted.
#[derive(Debug, clap::Args)]
pub struct RouteLines {
    /// Follow new lines until Ctrl-C
    #[arg(long, short)]
    follow: bool,

    /// Only the last lines of each worker
    #[arg(long, short = 'n', value_name = "N|all", value_parser = tail, allow_hyphen_values = true)]
    tail: Option<Tail>,

    /// Only lines since then: 5m (ago), seconds since 1970, or '2026-12-01 14:00' (UTC, unless it ends like +01:00)
    #[arg(long, value_name = "MOMENT", value_parser = log_time)]
    since: Option<Moment>,
}

/// Without a prefix, so that the lines stay JSON.
pub async fn of_route(
    host: &str,
    lines: &RouteLines,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let RouteLines { follow, tail, since } = *lines;
    let lines = Lines { follow, tail, since, raw: true, ..Lines::default() };
    show(&lines, LogsRequest { route: host.to_owned(), ..Default::default() }, invocation).await
}

/// What a task writes, as it writes it, until it has ended.
pub async fn of_task(task: &str, invocation: &mut Invocation) -> Result<(), Error> {
    let lines = Lines { follow: true, raw: true, ..Lines::default() };
    run(&Args { object: task.to_owned(), lines }, invocation).await
}

pub async fn of_stack(args: &StackArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let subject = LogsRequest { stack: args.stack.clone(), ..Default::default() };
    show(&args.lines, subject, invocation).await
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let subject = LogsRequest { service: args.object.clone(), ..Default::default() };
    show(&args.lines, subject, invocation).await
}

async fn show(
    args: &Lines,
    subject: LogsRequest,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let is_number = invocation.global.context.as_ref().is_some_and(|it| it.parse::<u32>().is_ok());
    let mut client = invocation.client().map_err(|error| match is_number {
        true => error.hint("--context chooses a cluster; -C shows lines around each match"),
        false => error,
    })?;
    let mut request = args.request(subject, &mut client).await?;
    let asked = Instant::now();
    let mut stream = open(&mut client, &mut request).await?;
    let begun_ms = Moment::Ago(asked.elapsed()).at_ms(client.clock().now_ms());
    let mut printed = Printed::default();
    let mut notices = HashSet::new();
    let mut short = 0;
    loop {
        let (printer, begun) = (&mut invocation.printer, Instant::now());
        let error = match copy(args, printer, &mut stream, &mut printed, &mut notices).await {
            Err(error) if error.exit == Exit::Unreachable && short < SHORT_MAX => error,
            ended => return ended,
        };
        short = if begun.elapsed() < SHORT { short + 1 } else { 0 };
        printer.say(&format!("notice: {error}; asking another manager"));
        tokio::time::sleep(RETRY_PAUSE).await;
        request.after = printed.positions();
        // A task that was silent until now, and has spoken since, did so while we followed.
        if args.follow && request.tail.take().is_some() {
            request.since_ms = request.since_ms.max(begun_ms);
        }
        stream = match reopen(&mut client, &request).await {
            // Removed meanwhile: nothing more will come.
            Err(error) if args.follow && error.code == Some(Code::NotFound) => return Ok(()),
            opened => opened?,
        };
    }
}

/// Tries the object as a service, then as a task's id, then as its name.
async fn open(
    client: &mut Client,
    request: &mut LogsRequest,
) -> Result<Streaming<LogsResponse>, Error> {
    let error = match client.logs(request.clone()).await {
        Err(error) if error.code == Some(Code::NotFound) && !request.service.is_empty() => error,
        answer => return answer,
    };
    request.task = std::mem::take(&mut request.service);
    match client.logs(request.clone()).await {
        Err(second) if second.code == Some(Code::NotFound) => {}
        answer => return answer,
    }
    match named_task(client, &request.task).await? {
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

/// The id of a task that is called `web.1`, or `web.1.ID` as the prefix of its lines has it.
async fn named_task(client: &mut Client, name: &str) -> Result<Option<String>, Error> {
    let parts: Vec<&str> = name.rsplitn(3, '.').collect();
    let (service, wanted) = match parts.as_slice() {
        [_, service] => (*service, name),
        [id, _, service] => (*service, *id),
        _ => return Ok(None),
    };
    let tasks = match client.all_tasks(service, "", true).await {
        Err(error) if error.code == Some(Code::NotFound) => return Ok(None),
        tasks => tasks?,
    };
    let found = ps::in_order(tasks).find(|task| task.id == wanted || task.name == wanted);
    Ok(found.map(|task| task.id))
}

async fn reopen(
    client: &mut Client,
    request: &LogsRequest,
) -> Result<Streaming<LogsResponse>, Error> {
    let begin = Instant::now();
    loop {
        client.leave_manager();
        match client.logs(request.clone()).await {
            Err(error) if error.exit == Exit::Unreachable && begin.elapsed() < BLIND_MAX => {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            answer => return answer,
        }
    }
}

/// Prints a stream to its end. What the stream before it said of missing lines is not said again.
async fn copy(
    args: &Lines,
    printer: &mut Printer,
    stream: &mut Streaming<LogsResponse>,
    printed: &mut Printed,
    notices: &mut HashSet<String>,
) -> Result<(), Error> {
    let said = std::mem::take(notices);
    loop {
        let item = match stream.message().await {
            Ok(Some(response)) => response.item,
            Ok(None) => return Ok(()),
            Err(status) => return Err(Error::from_status(&status)),
        };
        match item {
            Some(Item::Line(line)) if printed.is_new(&line) => print(args, printer, &line)?,
            Some(Item::Notice(text)) => {
                if !said.contains(&text) {
                    printer.say(&format!("notice: {}", one_line(&text)));
                }
                notices.insert(text);
            }
            Some(Item::Line(_)) | None => {}
        }
    }
}

fn print(args: &Lines, printer: &mut Printer, line: &LogLine) -> Result<(), Error> {
    if line.after_gap {
        printer.raw(b"--\n")?;
    }
    let is_error = line.stream == "stderr";
    let is_seen = if is_error { io::stderr().is_terminal() } else { io::stdout().is_terminal() };
    let mut bytes = prefix(args, line).into_bytes();
    if is_seen && !args.raw {
        bytes.append(&mut visible(&line.text));
    } else {
        bytes.extend_from_slice(&line.text);
    }
    if !bytes.ends_with(b"\n") {
        bytes.push(b'\n');
    }
    if is_error {
        printer.raw_err(&bytes);
        return Ok(());
    }
    printer.raw(&bytes)
}

fn prefix(args: &Lines, line: &LogLine) -> String {
    let mut text = String::new();
    if args.timestamps {
        text.push_str(&moment_nanos(line.unix_nanos));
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
    fn a_line_says_whose_it_is() {
        let mut args = Lines::default();
        let line = LogLine {
            task_id: "abc".into(),
            service_name: "web".into(),
            slot: 2,
            node_name: "w1".into(),
            unix_nanos: 1_000_000_001,
            ..Default::default()
        };
        assert_eq!(prefix(&args, &line), "web.2.abc@w1 | ");
        args.no_task_ids = true;
        args.timestamps = true;
        assert_eq!(prefix(&args, &line), "1970-01-01T00:00:01.000000001Z web.2@w1 | ");
        args.raw = true;
        assert_eq!(prefix(&args, &line), "1970-01-01T00:00:01.000000001Z ");
    }
}
