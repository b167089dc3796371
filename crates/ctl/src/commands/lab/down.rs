//! `lab down`

use cluster_client::{Error, contexts};
use cluster_lab::{Lab, default_labs_dir};

use super::{LabSelector, context, to_cli_error};
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
pub struct LabDownArgs {
    #[command(flatten)]
    lab: LabSelector,
}

pub fn run(args: &LabDownArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let name = args.lab.name(invocation)?;
    let labs_dir = default_labs_dir();
    let lab = Lab::open(&name);
    let lab_context = lab.as_ref().ok().and_then(|lab| contexts::load(&lab.context_file()).ok());
    match lab {
        Ok(lab) => lab.down().map_err(|error| to_cli_error(&error))?,
        // The lab cannot be opened, but a killed `up` or `down` may have left parts of it behind. Remove them, or fail
        // if there are none.
        Err(error) => {
            let leftovers =
                Lab::leftovers_in(&labs_dir, &name).map_err(|error| to_cli_error(&error))?;
            if leftovers.is_empty() {
                return Err(to_cli_error(&error));
            }
            Lab::remove_in(&labs_dir, &name).map_err(|error| to_cli_error(&error))?;
        }
    }
    if let Some(lab_context) = lab_context {
        context::remove_all(&lab_context.cluster_id)?;
    }
    invocation.printer.message(&format!("lab {name} is gone"));
    Ok(())
}
