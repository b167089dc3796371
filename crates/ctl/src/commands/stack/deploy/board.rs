//! Keeps the board's lines current for the services that the deploy is not waiting for at the moment.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use cluster_client::Client;
use cluster_pb::types::v1::Service;
use cluster_wire::states::{HasState, JobOutcome};

use crate::commands::stack::cluster_objects::name_of;
use crate::commands::stack::has_converged;
use crate::commands::stack::service_status::is_paused_by_failure;
use crate::output::{BoardRow, ServiceBoard, ServiceStage};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Errors are ignored, because the deploy's own requests report them.
pub async fn poll_services(board: Option<Rc<RefCell<ServiceBoard>>>, mut client: Client) -> ! {
    let Some(board) = board else { std::future::pending().await };
    loop {
        let services = client.all_services(true).await.unwrap_or_default();
        let by_name: BTreeMap<&str, &Service> =
            services.iter().map(|service| (name_of(service), service)).collect();
        board.borrow_mut().update(|row| {
            if let Some(service) = by_name.get(row.name.as_str()).filter(|_| !row.is_watched) {
                update_row(row, service);
            }
        });
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn update_row(row: &mut BoardRow, service: &Service) {
    let is_scheduled =
        service.spec.iter().flat_map(|spec| &spec.job).any(|job| job.schedule.is_some());
    let count = if service.run.is_some() { service.completed } else { service.running };
    row.counts = if is_scheduled { String::new() } else { format!("{count}/{}", service.desired) };
    if row.stage != ServiceStage::Changing || is_scheduled {
        return;
    }
    row.status = match (&service.run, service.outdated) {
        (Some(run), _) if run.is(JobOutcome::Unfinished) => "the job is running".to_owned(),
        (Some(run), _) => format!("the job has ended: {}", run.outcome),
        _ if is_paused_by_failure(service) => "the update is paused after a failure".to_owned(),
        _ if has_converged(service) => "running, not verified yet".to_owned(),
        (None, 0) => "starting".to_owned(),
        (None, outdated) => format!("updating, {outdated} to replace"),
    };
}
