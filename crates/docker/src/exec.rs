//! Programs in containers. A client first describes one, then starts it, and at last asks for its exit code.
//!
//! Unlike in Docker, a program ends when its client leaves, and a detached one when this server does.

pub mod records;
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

use self::records::{Exec, Progress};
use self::relay::Relay;
use crate::call::Call;
use crate::containers;
use crate::error::Error;
use crate::frames::Framing;
use crate::ids;
use crate::reply::{self, Reply};
use crate::route::routes;

routes! {
    POST "/containers/{}/exec" Manage => create;
    POST "/exec/{}/start" Manage => start;
    POST "/exec/{}/resize" Manage => resize;
    GET "/exec/{}/json" Manage => inspect;
}

/// Until the client says another.
const USUAL_SIZE: TerminalSize = TerminalSize { rows: 24, columns: 80 };
const OUTPUT_BYTES: usize = 64 << 10;
/// How long a client may take to close a connection whose program has ended.
const CLOSE_WITHIN: Duration = Duration::from_secs(2);

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Create {
    attach_stdin: bool,
    attach_stdout: bool,
    attach_stderr: bool,
    tty: bool,
    /// Rows and columns.
    console_size: [u32; 2],
    privileged: bool,
    cmd: Vec<String>,
    env: Vec<String>,
    user: String,
    working_dir: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Start {
    detach: bool,
    tty: bool,
    console_size: [u32; 2],
}

fn size([rows, columns]: [u32; 2]) -> Option<TerminalSize> {
    (rows > 0 && columns > 0).then_some(TerminalSize { rows, columns })
}

async fn create(mut call: Call) -> Result<Reply, Error> {
    let asked: Create = call.body().await?;
    let objects = call.objects().await?;
    let container = containers::find_running(&objects, &call.rights, &call.name)?;
    if asked.cmd.first().is_none_or(String::is_empty) {
        return Err(Error::invalid("No exec command specified: field Cmd names no program"));
    }
    if asked.privileged {
        let instead = "`clusterctl service update --cap-add` for the whole task";
        return Err(Error::unsupported("more rights for one program (field Privileged)", instead));
    }
    let start = ExecStart {
        target: container.task.id.clone(),
        args: asked.cmd,
        // Docker's CLI sends a bare name for a variable that the user lacks.
        env: asked.env.into_iter().filter(|variable| variable.contains('=')).collect(),
        user: asked.user,
        workdir: asked.working_dir,
        input: asked.attach_stdin,
        terminal: asked.tty.then(|| size(asked.console_size).unwrap_or(USUAL_SIZE)),
        ..Default::default()
    };
    let exec = Exec::new(start, asked.attach_stdout, asked.attach_stderr);
    Ok(reply::created(json!({ "Id": call.engine.execs.add(&call.rights, exec)? })))
}

async fn start(mut call: Call) -> Result<Reply, Error> {
    let asked: Start = call.body().await?;
    let exec = call.engine.execs.get(&call.rights, &call.name)?;
    let container = ids::container(&exec.start.target);
    containers::find_running(&*call.objects().await?, &call.rights, &container)?;
    if let Some(size) = size(asked.console_size) {
        exec.size.send_replace(size);
    }
    let framing = Framing { is_terminal: asked.tty };
    let relay = Relay::claim(exec.clone(), call.control.clone(), framing)?;
    let content_type = framing.content_type(call.version);
    if asked.detach {
        detached(relay, &exec).await
    } else if call.header("upgrade").is_some() {
        Ok(upgraded(relay, call, content_type))
    } else {
        Ok(without_input(relay, content_type))
    }
}

async fn detached(relay: Relay, exec: &Exec) -> Result<Reply, Error> {
    tokio::spawn(relay.run(io::empty(), io::sink()));
    let mut progress = exec.progress.subscribe();
    match progress.wait_for(|it| *it != Progress::Starting).await.as_deref() {
        Ok(Progress::Ended { refusal: Some(why), .. }) => Err(Error::invalid(why)),
        _ => Ok(reply::empty(StatusCode::OK)),
    }
}

/// The connection becomes the program's streams. It starts only then: some clients lose what comes with the headers.
fn upgraded(relay: Relay, mut call: Call, content_type: &'static str) -> Reply {
    let upgrade = hyper::upgrade::on(&mut call.request);
    tokio::spawn(async move {
        let Ok(connection) = upgrade.await else { return };
        let (mut input, mut output) = io::split(TokioIo::new(connection));
        relay.run(&mut input, &mut output).await;
        // To close a connection with unread input would reset it, and the client would report that.
        let close = async {
            output.shutdown().await?;
            io::copy(&mut input, &mut io::sink()).await
        };
        let _ = tokio::time::timeout(CLOSE_WITHIN, close).await;
    });
    let mut reply = reply::empty(StatusCode::SWITCHING_PROTOCOLS);
    reply.extensions_mut().insert(ReasonPhrase::from_static(b"UPGRADED"));
    for (name, value) in [(CONTENT_TYPE, content_type), (CONNECTION, "Upgrade"), (UPGRADE, "tcp")] {
        reply.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    reply
}

/// Without an upgrade the server keeps the connection, so the program finds its input at its end.
fn without_input(relay: Relay, content_type: &'static str) -> Reply {
    let (written, output) = io::duplex(OUTPUT_BYTES);
    tokio::spawn(relay.run(io::empty(), output));
    let parts = stream::unfold(written, |mut written| async {
        let mut part = BytesMut::with_capacity(OUTPUT_BYTES);
        written.read_buf(&mut part).await.ok().filter(|length| *length > 0)?;
        Some((Ok::<Bytes, Error>(part.freeze()), written))
    });
    let mut reply = reply::stream(content_type, parts);
    // Not in chunks, since clients may read the bare connection.
    *reply.version_mut() = Version::HTTP_10;
    reply
}

async fn resize(call: Call) -> Result<Reply, Error> {
    let exec = call.engine.execs.get(&call.rights, &call.name)?;
    let cells = |name: &str| {
        let cells = call.parameter(name).and_then(|cells| cells.parse().ok());
        cells.ok_or_else(|| Error::invalid(format!("invalid parameter {name}: give a number")))
    };
    if let Some(size) = size([cells("h")?, cells("w")?]) {
        exec.size.send_replace(size);
    }
    Ok(reply::empty(StatusCode::OK))
}

async fn inspect(call: Call) -> Result<Reply, Error> {
    let exec: Arc<Exec> = call.engine.execs.get(&call.rights, &call.name)?;
    let (is_running, exit_code) = match *exec.progress.borrow() {
        Progress::Created => (false, None),
        Progress::Starting | Progress::Running => (true, None),
        Progress::Ended { exit_code, .. } => (false, Some(exit_code)),
    };
    let start = &exec.start;
    // Docker's library for Python reads `ExitCode` also while the program runs.
    Ok(reply::with_nulls(&json!({
        "ID": call.name,
        "ContainerID": ids::container(&start.target),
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
        "OpenStdout": exec.wants_stdout,
        "OpenStderr": exec.wants_stderr,
        "CanRemove": false,
        "DetachKeys": "",
        "Pid": 0,
    })))
}
