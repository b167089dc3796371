//! Lists the processes of a container in the format of `ps -ef`.

use std::time::Duration;

use cluster_pb::control::v1::ExecStart;
use cluster_pb::control::v1::exec_response::Item;
use cluster_pb::control::v1::processes::Process;
use futures::TryStreamExt;
use http::StatusCode;
use jiff::Timestamp;
use serde_json::json;

use crate::context::RequestContext;
use crate::error::DockerError;
use crate::reply::{self, Reply};
use crate::time::now_ms;

const TITLES: [&str; 8] = ["UID", "PID", "PPID", "C", "STIME", "TTY", "TIME", "CMD"];
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

pub async fn top(ctx: RequestContext) -> Result<Reply, DockerError> {
    let task_id =
        super::find_running(&*ctx.objects().await?, &ctx.rights, &ctx.name)?.task.id.clone();
    if ctx.query_param("ps_args").is_some_and(|options| options != "-ef") {
        return Err(DockerError::unsupported("options of ps", "`docker top` without them"));
    }
    let start = ExecStart { target: task_id, list_processes: true, ..Default::default() };
    let (_requests, mut responses) = ctx.control.exec(start).await?;
    let list_error = |reason: &str| {
        DockerError::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("listing the processes: {reason}"),
        )
    };
    let listing = async {
        while let Some(response) = responses.try_next().await? {
            match response.item {
                Some(Item::Processes(listing)) => return Ok(listing.processes),
                Some(Item::Ended(ended)) => return Err(list_error(&ended.reason)),
                _ => {}
            }
        }
        Err(list_error("the worker disconnected"))
    };
    let listing = tokio::time::timeout(RESPONSE_TIMEOUT, listing).await;
    let processes = listing.map_err(|_| list_error("the worker did not answer"))??;
    // Wait for the exec session's final message; otherwise the worker logs the session as interrupted.
    let _ = tokio::time::timeout(Duration::from_secs(1), responses.try_next()).await;
    let now_ms = now_ms();
    let rows: Vec<_> = processes.iter().map(|process| process_row(process, now_ms)).collect();
    Ok(reply::ok(json!({ "Titles": TITLES, "Processes": rows })))
}

fn process_row(process: &Process, now_ms: u64) -> [String; 8] {
    let Process { pid, parent_pid, uid, started_at_ms, cpu_ms, command } = process;
    let age_ms = now_ms.saturating_sub(*started_at_ms);
    let started =
        i64::try_from(*started_at_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    let format = if age_ms < DAY_MS { "%H:%M" } else { "%b%d" };
    let cpu_seconds = cpu_ms / 1000;
    [
        if *uid == 0 { "root".to_owned() } else { uid.to_string() },
        pid.to_string(),
        parent_pid.to_string(),
        (cpu_ms.saturating_mul(100) / age_ms.max(1)).min(99).to_string(),
        started.unwrap_or_default().strftime(format).to_string(),
        // The TTY is unknown, but scripts rely on the number of columns.
        "?".to_owned(),
        format!("{:02}:{:02}:{:02}", cpu_seconds / 3600, cpu_seconds / 60 % 60, cpu_seconds % 60),
        command.clone(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_row_matches_ps_format() {
        let (command, started_at_ms) = ("sh -c x".to_owned(), 3_660_000);
        let process =
            Process { pid: 7, parent_pid: 3, uid: 0, started_at_ms, cpu_ms: 61_000, command };
        let row = |age_ms| process_row(&process, started_at_ms + age_ms).join(" ");
        assert_eq!(row(122_000), "root 7 3 50 01:01 ? 00:01:01 sh -c x");
        assert_eq!(row(DAY_MS), "root 7 3 0 Jan01 ? 00:01:01 sh -c x");
    }
}
