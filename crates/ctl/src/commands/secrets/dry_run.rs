//! `secret|config update --dry-run`: shows the forecast (the managers' simulation of the change) for the services that
//! would be updated.

use cluster_client::Error;
use cluster_model::secrets::FileKind;
use cluster_pb::control::v1::UpdateServiceRequest;
use cluster_pb::control::v1::forecast_request::Change;
use cluster_pb::types::v1::Service;
use cluster_pb::types::v1::service_spec::Mode;
use cluster_values::secrets::file_kind_number;

use super::FileUpdateArgs;
use crate::commands::service::dry_run;
use crate::invocation::Invocation;

pub async fn show_forecast(
    kind: FileKind,
    args: &FileUpdateArgs,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let mut client = invocation.client()?;
    let services = client.all_services(false).await?.into_iter();
    let changes: Vec<Change> = services
        .filter_map(|service| forced_update(service, file_kind_number(kind), &args.name))
        .collect();
    if changes.is_empty() {
        let line = format!("no service follows {} {}", kind.name(), args.name);
        invocation.printer.message(&line);
    }
    let plan = dry_run::DryRunPlan { changes, ..Default::default() };
    dry_run::show_plan(invocation, &mut client, &args.dry_run, plan).await
}

/// Returns a forced update of the service if it uses the file without pinning a version. Jobs are skipped, because they
/// pick up the new version at their next run.
fn forced_update(service: Service, kind: i32, name: &str) -> Option<Change> {
    let mut spec = service.spec?;
    let is_job = matches!(spec.mode(), Mode::ReplicatedJob | Mode::GlobalJob);
    let task = spec.task.as_mut()?;
    let options = task.container.as_ref()?.options.as_ref()?;
    let uses_latest = options
        .files
        .iter()
        .any(|file| (file.kind, file.name.as_str()) == (kind, name) && !file.pinned);
    task.force_update += 1;
    (uses_latest && !is_job).then(|| {
        Change::Update(UpdateServiceRequest {
            id: service.id,
            version: service.version,
            spec: Some(spec),
            keep_tag: true,
            ..Default::default()
        })
    })
}
