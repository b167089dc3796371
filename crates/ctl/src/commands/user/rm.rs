//! `user rm NAME…`

use cluster_client::Error;
use cluster_client::contexts::ADMIN_FILE;
use cluster_pb::control::v1::RevokeUserRequest;

use crate::invocation::{Invocation, for_each};

#[derive(Debug, clap::Args)]
pub struct UserRmArgs {
    /// Users, as shown by `user ls`
    #[arg(required = true, value_name = "NAME")]
    users: Vec<String>,
}

pub async fn run(args: &UserRmArgs, invocation: &mut Invocation) -> Result<(), Error> {
    for_each(invocation, &args.users, async |invocation, name| {
        let request = RevokeUserRequest { name: name.clone() };
        invocation.client()?.revoke_user(request).await?;
        if name == ADMIN_FILE {
            invocation.printer.message(
                "no copy of admin.json works any more; managers that keep the file write a new one within seconds",
            );
        }
        invocation.printer.print_line(name)
    })
    .await
}
