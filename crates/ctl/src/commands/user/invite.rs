//! `user invite NAME`

use cluster_client::Error;
use cluster_pb::control::v1::InviteUserRequest;

use super::{RightsArgs, report_rights};
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
pub struct UserInviteArgs {
    /// Name of the user
    name: String,

    #[command(flatten)]
    rights: RightsArgs,
}

pub async fn run(args: &UserInviteArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let request = InviteUserRequest {
        name: args.name.clone(),
        rights: args.rights.to_rights()?,
        allow_current: args.rights.allow_current,
    };
    let response = invocation.client()?.invite_user(request).await?;
    report_rights(&mut invocation.printer, &args.name, response.rights, &response.warnings);
    invocation.printer.message("this link works once, within 24 hours; hand it over secretly");
    invocation.printer.print_line(&response.link)
}
