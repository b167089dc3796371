//! `service history SERVICE`

use cluster_client::view::RevisionView;
use cluster_client::{Client, Error};
use cluster_pb::control::v1::{GetServiceRequest, ListRevisionsRequest};
use cluster_pb::types::v1::Revision;
use cluster_wire::states::{HasState, RolloutState};

use crate::invocation::Invocation;
use crate::output::{OutputArgs, OutputFormat, Table};
use crate::text::{format_time_ago, short_image_name};

#[derive(Debug, clap::Args)]
pub struct ServiceHistoryArgs {
    /// Name, id, or at least its first six characters
    service: String,

    #[command(flatten)]
    output_args: OutputArgs,
}

pub async fn run(args: &ServiceHistoryArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    let revisions = list_revisions(&mut client, &args.service, args.output_args.stale).await?;
    let rows: Vec<RevisionView> = revisions.into_iter().map(RevisionView::from).collect();
    let printer = &mut invocation.printer;
    if args.output_args.quiet {
        return rows.iter().try_for_each(|row| printer.print_line(&row.revision.to_string()));
    }
    if args.output_args.output == OutputFormat::Json {
        return printer.json(&rows);
    }
    let request =
        GetServiceRequest { service: args.service.clone(), stale: args.output_args.stale };
    let rollout = client.get_service(request).await?.service.and_then(|service| service.rollout);
    let has_failed = rollout.is_some_and(|rollout| rollout.is(RolloutState::Paused));
    let mut table = Table::new(["REVISION", "CREATED", "IMAGE", "TASKS", ""]);
    let now = invocation.clock.now_ms();
    for row in rows {
        let mark = match (row.current, row.previous) {
            (true, _) if has_failed => "current, but its rollout failed",
            (true, _) => "current",
            (false, true) => "previous",
            (false, false) => "",
        };
        let image = row.spec.container.image.as_str();
        table.row([
            row.revision.to_string(),
            format_time_ago(row.created_at_ms, now),
            if printer.stdout_is_terminal() { short_image_name(image) } else { image }.to_owned(),
            row.tasks.to_string(),
            mark.to_owned(),
        ]);
    }
    printer.table(&table)
}

/// Returns the revisions of a service, newest first.
pub async fn list_revisions(
    client: &mut Client,
    service: &str,
    stale: bool,
) -> Result<Vec<Revision>, Error> {
    let request = ListRevisionsRequest { service: service.to_owned(), stale };
    Ok(client.list_revisions(request).await?.revisions)
}
