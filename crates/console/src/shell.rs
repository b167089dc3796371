//! Relays a terminal between the browser and a shell in a task.
//!
//! Binary messages carry input and output. A text message from the browser is the terminal's size, as `ROWS COLUMNS`,
//! which must come first, or `shown BYTES`, which acknowledges output. A text message to the browser is the reason why
//! the shell has ended. A shell is never reopened.

use std::time::Duration;

use axum::extract::ws::{Message, WebSocket};
use cluster_client::Error;
use cluster_pb::control::v1::exec_request::Item as ToTask;
use cluster_pb::control::v1::exec_response::Item as FromTask;
use cluster_pb::control::v1::{ExecEnded, ExecRequest, ExecStart, TerminalSize};

use crate::Cluster;

pub const SHELL: &str = "sh";
const MAX_INPUT_CHUNK: usize = 64 << 10;
/// Maximum input that the task has not read yet.
const MAX_PENDING_INPUT: usize = 4 << 20;
/// The task is not read while the terminal has this much output to show, because a browser buffers without limit.
const MAX_UNSHOWN_OUTPUT: usize = 128 << 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn relay(cluster: &Cluster, target: &str, mut socket: WebSocket) {
    let reason = match Box::pin(run(cluster, target, &mut socket)).await {
        Ok(None) => return,
        Ok(Some(ExecEnded { exit_code: Some(code), reason })) if reason.is_empty() => {
            format!("it exited with code {code}")
        }
        Ok(Some(ended)) => ended.reason,
        Err(error) => error.message,
    };
    let _ = socket.send(Message::text(format!("The shell has ended: {reason}."))).await;
    let _ = socket.send(Message::Close(None)).await;
}

fn parse_size(text: &str) -> Option<TerminalSize> {
    let (rows, columns) = text.split_once(' ')?;
    Some(TerminalSize { rows: rows.parse().ok()?, columns: columns.parse().ok()? })
}

/// Returns `None` if the browser has disconnected. Dropping the streams then terminates the shell.
async fn run(
    cluster: &Cluster,
    target: &str,
    socket: &mut WebSocket,
) -> Result<Option<ExecEnded>, Error> {
    let Some(Ok(Message::Text(size))) = socket.recv().await else { return Ok(None) };
    let client = cluster.monitor.get().snapshot(CONNECT_TIMEOUT).await.client;
    let start = ExecStart {
        target: target.to_owned(),
        args: vec![SHELL.to_owned()],
        env: vec!["TERM=xterm-256color".to_owned()],
        input: true,
        terminal: parse_size(&size),
        ..Default::default()
    };
    let (requests, mut responses) =
        client.ok_or_else(|| Error::unreachable("no manager answers"))?.exec(start).await?;
    // The task grants credit for input. Input beyond it waits here.
    let (mut credit, mut unshown, mut input) = (0usize, 0usize, Vec::new());
    loop {
        let request = if credit > 0 && !input.is_empty() {
            let chunk: Vec<u8> =
                input.drain(..input.len().min(credit).min(MAX_INPUT_CHUNK)).collect();
            credit -= chunk.len();
            Some(ToTask::Input(chunk))
        } else {
            tokio::select! {
                message = socket.recv() => match message {
                    Some(Ok(Message::Binary(_))) if input.len() > MAX_PENDING_INPUT => return Err(Error::refused("it does not read its input")),
                    Some(Ok(Message::Binary(bytes))) => {
                        input.extend_from_slice(&bytes);
                        None
                    }
                    Some(Ok(Message::Text(text))) => {
                        let shown = text.strip_prefix("shown ").and_then(|bytes| bytes.parse().ok());
                        unshown = unshown.saturating_sub(shown.unwrap_or(0));
                        parse_size(&text).map(ToTask::Resize)
                    }
                    Some(Ok(Message::Ping(_) | Message::Pong(_))) => None,
                    _ => return Ok(None),
                },
                response = responses.message(), if unshown < MAX_UNSHOWN_OUTPUT => {
                    let response = response.map_err(|status| Error::from_status(&status))?;
                    match response.ok_or_else(|| Error::unreachable("the manager closed the connection"))?.item {
                        Some(FromTask::Stdout(bytes) | FromTask::Stderr(bytes)) => {
                            unshown += bytes.len();
                            let Ok(()) = socket.send(Message::binary(bytes)).await else { return Ok(None) };
                        }
                        Some(FromTask::Credit(bytes)) => credit = credit.saturating_add(bytes as usize),
                        Some(FromTask::Ended(ended)) => return Ok(Some(ended)),
                        _ => {}
                    }
                    None
                }
            }
        };
        if request.is_some() {
            // If the stream has ended, the next response has the reason.
            let _ = requests.send(ExecRequest { item: request }).await;
        }
    }
}
