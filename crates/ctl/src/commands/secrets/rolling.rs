//! `secret|config update --dry-run`: the services that would be updated, as the managers plan it.

use cluster_client::Error;
use cluster_model::secrets::FileKind;
use cluster_pb::control::v1::UpdateServiceRequest;
use cluster_pb::control::v1::forecast_request::Change;
use cluster_pb::types::v1::Service;
use cluster_pb::types::v1::service_spec::Mode;
use cluster_values::secrets::kind_number;

use super::UpdateArgs;
use crate::commands::service::dry_run;
use crate::invocation::Invocation;

pub async fn show(
    kind: FileKind,
    args: &UpdateArgs,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let mut client = invocation.client()?;
    let services = client.all_services(false).await?.into_iter();
    let changes: Vec<Change> =
        services.filter_map(|service| update(service, kind_number(kind), &args.name)).collect();
    if changes.is_empty() {
        let line = format!("no service follows {} {}", kind.name(), args.name);
        invocation.printer.say(&line);
    }
    let plan = dry_run::Plan { changes, ..Default::default() };
    dry_run::show_all(invocation, &mut client, &args.dry_run, plan).await
}

/// The service with new tasks, if it follows the file. Jobs have a new version at their next run.
fn update(service: Service, kind: i32, name: &str) -> Option<Change> {
    let mut spec = service.spec?;
    let is_job = matches!(spec.mode(), Mode::ReplicatedJob | Mode::GlobalJob);
    let task = spec.task.as_mut()?;
    let options = task.container.as_ref()?.options.as_ref()?;
    let follows = options
        .files
        .iter()
        .any(|using| (using.kind, using.name.as_str()) == (kind, name) && !using.pinned);
    task.force_update += 1;
    (follows && !is_job).then(|| {
        Change::Update(UpdateServiceRequest {
            id: service.id,
            version: service.version,
            spec: Some(spec),
            keep_tag: true,
            ..Default::default()
        })
    })
}
