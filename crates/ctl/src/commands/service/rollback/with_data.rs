//! `service rollback --with-data SERVICE`: the volumes go back to their snapshots too.

use cluster_client::{Client, Error};
use cluster_input::duration;
use cluster_pb::control::v1::{RollBackDataRequest, RolledBackPart, Volume, VolumePart};
use cluster_pb::types::v1::Service;
use serde::Serialize;

use super::Args;
use crate::commands::service::converge::{self, Goal};
use crate::commands::volume::restore::progress;
use crate::commands::volume::view::{AsideView, SnapshotView};
use crate::commands::volume::waiting::{Begun, Watch};
use crate::invocation::Invocation;
use crate::local_time::Zone;
use crate::output::Format;

#[derive(Serialize)]
struct RollbackView {
    id: String,
    /// That it goes back to.
    revision: u32,
    parts: Vec<PartView>,
    /// False: nobody waited for the data.
    done: bool,
}

#[derive(Serialize)]
struct PartView {
    part: String,
    snapshot: SnapshotView,
    /// What was written since.
    set_aside: AsideView,
}

impl From<RolledBackPart> for PartView {
    fn from(RolledBackPart { part, snapshot, set_aside }: RolledBackPart) -> Self {
        let set_aside = AsideView::of(&part, set_aside.unwrap_or_default());
        Self { part, snapshot: snapshot.unwrap_or_default().into(), set_aside }
    }
}

pub async fn run(
    args: &Args,
    service: &Service,
    client: &mut Client,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    // With its version: the managers refuse if the service has changed while the user thought.
    let request = RollBackDataRequest {
        id: service.id.clone(),
        version: service.version,
        to: args.to.unwrap_or(0),
        dry_run: true,
    };
    let plan = client.roll_back_data(request.clone()).await?;
    let name = service.spec.as_ref().map_or("", |spec| spec.name.as_str());
    let mut costs = vec![format!(
        "Service {name} goes back to revision {}. Its tasks stop until their data is back too.",
        plan.revision
    )];
    let (zone, now_ms) = (Zone::local_or_utc(), invocation.clock.now_ms());
    costs.extend(plan.parts.into_iter().map(|part| cost(&part.into(), &zone, now_ms)));
    costs.extend(plan.unchanged_volumes.iter().map(|volume| {
        format!("Volume {volume} keeps no snapshots and does NOT go back, so it may not match the others.")
    }));
    args.consent.ask(&mut invocation.printer, &costs)?;
    let taken = client.roll_back_data(RollBackDataRequest { dry_run: false, ..request }).await?;
    let at_ms = invocation.clock.now_ms();
    let parts: Vec<PartView> = taken.parts.into_iter().map(PartView::from).collect();
    let mut done = !args.patience.is_detached();
    for (place, PartView { part: shown, .. }) in (0..).zip(&parts) {
        let begun = Begun { ticket: taken.ticket.wrapping_add(place), at_ms };
        let look = |_: &Volume, part: &VolumePart| progress(begun, shown, part);
        done = done && Watch::from(&args.patience).part(shown, invocation, look).await?.is_some();
    }
    let view = RollbackView { id: service.id.clone(), revision: taken.revision, parts, done };
    match args.output {
        Format::Json => invocation.printer.json(&view)?,
        Format::Table => invocation.printer.data(&view.id)?,
    }
    if !done {
        return Ok(());
    }
    let goal = Goal::rolled_back(service, taken.version);
    converge::wait(invocation, client, &goal, &args.patience).await
}

fn cost(PartView { part, snapshot, set_aside }: &PartView, zone: &Zone, now_ms: u64) -> String {
    format!(
        "Data of {part} goes back to {}, before revision {}. The writes of {} are kept as {} until {}.",
        zone.show(snapshot.at_ms),
        snapshot.before_revision,
        duration::rounded(now_ms.saturating_sub(snapshot.at_ms)),
        set_aside.name,
        zone.show(set_aside.until_ms)
    )
}
