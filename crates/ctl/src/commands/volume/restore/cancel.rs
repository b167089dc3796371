//! `volume restore --cancel VOLUME[/PART]`

use cluster_client::Error;
use cluster_pb::control::v1::CancelRestoreRequest;
use serde::Serialize;

use crate::commands::volume::part;
use crate::invocation::Invocation;
use crate::output::Format;

#[derive(Serialize)]
struct CancelView {
    /// The parts whose restores were cancelled.
    cancelled: Vec<String>,
}

pub async fn run(named: &str, output: Format, invocation: &mut Invocation) -> Result<(), Error> {
    let (volume, part) = part(named);
    let response =
        invocation.client()?.cancel_restore(CancelRestoreRequest { volume, part }).await?;
    for warning in &response.warnings {
        invocation.printer.say(&format!("warning: {warning}"));
    }
    match output {
        Format::Json => invocation.printer.json(&CancelView { cancelled: response.parts }),
        Format::Table => response.parts.iter().try_for_each(|it| invocation.printer.data(it)),
    }
}
