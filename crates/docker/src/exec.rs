//! The `exec` endpoints. A client creates an exec instance, starts it, and finally inspects it for the exit code.
//!
//! Unlike in Docker, a process is killed when its client disconnects. A detached process is killed when this server
//! stops.

pub mod instances;
mod relay;

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use cluster_pb::control::v1::{ExecStart, TerminalSize};
use futures::stream;
use http::header::{CONNECTION, CONTENT_TYPE, UPGRADE};
use http::{HeaderValue, StatusCode, Version};
use hyper::ext::ReasonPhrase;
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde_json::json;
use tokio::io::{self, AsyncReadExt, AsyncWriteExt};

use self::instances::{ExecInstance, ExecState};
use self::relay::ExecRelay;
use crate::containers;
use crate::context::RequestContext;
use crate::error::DockerError;
use crate::frames::StreamFraming;
use crate::ids;
use crate::reply::{self, Reply};
use crate::route::routes;

routes! {
    POST "/containers/{}/exec" Manage => create;
    POST "/exec/{}/start" Manage => start;
    POST "/exec/{}/resize" Manage => resize;
    GET "/exec/{}/json" Manage => inspect;
}

/// Terminal size that applies until the client sets one.
const DEFAULT_TERMINAL_SIZE: TerminalSize = TerminalSize { rows: 24, columns: 80 };
const OUTPUT_BUFFER_BYTES: usize = 64 << 10;
/// Time that a client has to close the connection after the process has exited.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ExecCreateBody {
    attach_stdin: bool,
    attach_stdout: bool,
    attach_stderr: bool,
    tty: bool,
    /// Terminal size as rows and columns.
    console_size: [u32; 2],
    privileged: bool,
    cmd: Vec<String>,
    env: Vec<String>,
    user: String,
    working_dir: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ExecStartBody {
    detach: bool,
    tty: bool,
    console_size: [u32; 2],
}

fn terminal_size([rows, columns]: [u32; 2]) -> Option<TerminalSize> {
    (rows > 0 && columns > 0).then_some(TerminalSize { rows, columns })
}

async fn create(mut ctx: RequestContext) -> Result<Reply, DockerError> {
    let body: ExecCreateBody = ctx.body().await?;
    let objects = ctx.objects().await?;
    let container = containers::find_running(&objects, &ctx.rights, &ctx.name)?;
    if body.cmd.first().is_none_or(String::is_empty) {
        return Err(DockerError::invalid("No exec command specified: field Cmd names no program"));
    }
    if body.privileged {
        let alternative = "`clusterctl service update --cap-add` for the whole task";
        return Err(DockerError::unsupported(
            "more rights for one program (field Privileged)",
            alternative,
        ));
    }
    let start = ExecStart {
        target: container.task.id.clone(),
        args: body.cmd,
        // Docker's CLI sends a name without a value for a variable that is unset in the user's environment.
        env: body.env.into_iter().filter(|variable| variable.contains('=')).collect(),
        user: body.user,
        workdir: body.working_dir,
        input: body.attach_stdin,
        terminal: body
            .tty
            .then(|| terminal_size(body.console_size).unwrap_or(DEFAULT_TERMINAL_SIZE)),
        ..Default::default()
    };
    let exec = ExecInstance::new(start, body.attach_stdout, body.attach_stderr);
    Ok(reply::created(json!({ "Id": ctx.engine.execs.add(&ctx.rights, exec)? })))
}

async fn start(mut ctx: RequestContext) -> Result<Reply, DockerError> {
    let body: ExecStartBody = ctx.body().await?;
    let exec = ctx.engine.execs.get(&ctx.rights, &ctx.name)?;
    let container_id = ids::container_id(&exec.start_request.target);
    containers::find_running(&*ctx.objects().await?, &ctx.rights, &container_id)?;
    if let Some(size) = terminal_size(body.console_size) {
        exec.terminal_size.send_replace(size);
    }
    let framing = StreamFraming { is_terminal: body.tty };
    let relay = ExecRelay::claim(exec.clone(), ctx.control.clone(), framing)?;
    let content_type = framing.content_type(ctx.api_version);
    if body.detach {
        start_detached(relay, &exec).await
    } else if ctx.header("upgrade").is_some() {
        Ok(start_upgraded(relay, ctx, content_type))
    } else {
        Ok(start_without_input(relay, content_type))
    }
}

async fn start_detached(relay: ExecRelay, exec: &ExecInstance) -> Result<Reply, DockerError> {
    tokio::spawn(relay.run(io::empty(), io::sink()));
    let mut state_rx = exec.state.subscribe();
    match state_rx.wait_for(|state| *state != ExecState::Starting).await.as_deref() {
        Ok(ExecState::Ended { start_error: Some(reason), .. }) => Err(DockerError::invalid(reason)),
        _ => Ok(reply::empty(StatusCode::OK)),
    }
}

/// Upgrades the connection and relays the process's streams over it. The process starts only after the upgrade, because
/// some clients lose output that arrives together with the headers.
fn start_upgraded(relay: ExecRelay, mut ctx: RequestContext, content_type: &'static str) -> Reply {
    let upgrade = hyper::upgrade::on(&mut ctx.request);
    tokio::spawn(async move {
        let Ok(connection) = upgrade.await else { return };
        let (mut input, mut output) = io::split(TokioIo::new(connection));
        relay.run(&mut input, &mut output).await;
        // Closing a connection with unread input would reset it, and the client would report an error.
        let close = async {
            output.shutdown().await?;
            io::copy(&mut input, &mut io::sink()).await
        };
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, close).await;
    });
    let mut reply = reply::empty(StatusCode::SWITCHING_PROTOCOLS);
    reply.extensions_mut().insert(ReasonPhrase::from_static(b"UPGRADED"));
    for (name, value) in [(CONTENT_TYPE, content_type), (CONNECTION, "Upgrade"), (UPGRADE, "tcp")] {
        reply.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    reply
}

/// Streams the output in the response body. Without an upgrade the client cannot send input, so stdin is at EOF.
fn start_without_input(relay: ExecRelay, content_type: &'static str) -> Reply {
    let (reader, output) = io::duplex(OUTPUT_BUFFER_BYTES);
    tokio::spawn(relay.run(io::empty(), output));
    let chunks = stream::unfold(reader, |mut reader| async {
        let mut chunk = BytesMut::with_capacity(OUTPUT_BUFFER_BYTES);
        reader.read_buf(&mut chunk).await.ok().filter(|length| *length > 0)?;
        Some((Ok::<Bytes, DockerError>(chunk.freeze()), reader))
    });
    let mut reply = reply::stream(content_type, chunks);
    // The response uses HTTP/1.0 to disable chunked encoding. Clients may read directly from the connection, and would
    // take the chunk headers for output.
    *reply.version_mut() = Version::HTTP_10;
    reply
}

async fn resize(ctx: RequestContext) -> Result<Reply, DockerError> {
    let exec = ctx.engine.execs.get(&ctx.rights, &ctx.name)?;
    let dimension = |name: &str| {
        let value = ctx.query_param(name).and_then(|value| value.parse().ok());
        value
            .ok_or_else(|| DockerError::invalid(format!("invalid parameter {name}: give a number")))
    };
    if let Some(size) = terminal_size([dimension("h")?, dimension("w")?]) {
        exec.terminal_size.send_replace(size);
    }
    Ok(reply::empty(StatusCode::OK))
}

async fn inspect(ctx: RequestContext) -> Result<Reply, DockerError> {
    let exec: Arc<ExecInstance> = ctx.engine.execs.get(&ctx.rights, &ctx.name)?;
    let (is_running, exit_code) = match *exec.state.borrow() {
        ExecState::Created => (false, None),
        ExecState::Starting | ExecState::Running => (true, None),
        ExecState::Ended { exit_code, .. } => (false, Some(exit_code)),
    };
    let start = &exec.start_request;
    // docker-py reads `ExitCode` even while the process is running.
    Ok(reply::ok_with_nulls(&json!({
        "ID": ctx.name,
        "ContainerID": ids::container_id(&start.target),
        "Running": is_running,
        "ExitCode": exit_code,
        "ProcessConfig": {
            "tty": start.terminal.is_some(),
            "entrypoint": start.args.first(),
            "arguments": start.args.get(1..),
            "privileged": false,
            "user": start.user,
        },
        "OpenStdin": start.input,
        "OpenStdout": exec.attach_stdout,
        "OpenStderr": exec.attach_stderr,
        "CanRemove": false,
        "DetachKeys": "",
        "Pid": 0,
    })))
}
