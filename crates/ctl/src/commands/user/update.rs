//! `user update NAME`

use cluster_client::Error;
use cluster_model::rights::{Allowance, UserRole};
use cluster_pb::control::v1::UpdateUserRequest;

use super::{report_rights, role_parser};
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
pub struct UserUpdateArgs {
    /// Name of the user
    name: String,

    /// New role
    #[arg(long, value_parser = role_parser())]
    role: Option<UserRole>,

    /// Add a stack to those that the role is limited to; may be repeated
    #[arg(long, value_name = "STACK")]
    stack_add: Vec<String>,

    /// Remove a stack; may be repeated
    #[arg(long, value_name = "STACK")]
    stack_rm: Vec<String>,

    /// Add the branches of a stack; may be repeated
    #[arg(long, value_name = "STACK")]
    branches_of_add: Vec<String>,

    /// Remove the branches of a stack; may be repeated
    #[arg(long, value_name = "STACK")]
    branches_of_rm: Vec<String>,

    /// Remove the limit to stacks, and all allowances
    #[arg(long, conflicts_with_all = ["stack_add", "stack_rm", "branches_of_add", "branches_of_rm", "allow_current"])]
    all_stacks: bool,

    /// Let the stacks use something outside themselves, as with --allow of `user create`; may be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    allow_add: Vec<Allowance>,

    /// Remove an allowance; may be repeated. Services that use it keep running
    #[arg(long, value_name = "KEY=VALUE")]
    allow_rm: Vec<Allowance>,

    /// Allow everything that the stacks use now
    #[arg(long)]
    allow_current: bool,

    /// Sign all of the user's browsers out of the shared console, and cancel an unused link
    #[arg(long)]
    sign_out: bool,
}

pub async fn run(args: &UserUpdateArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let texts = |allowances: &[Allowance]| allowances.iter().map(Allowance::to_string).collect();
    let changes = UpdateUserRequest {
        name: String::new(),
        role: args.role.map(|role| role.to_string()).unwrap_or_default(),
        add_stacks: args.stack_add.clone(),
        remove_stacks: args.stack_rm.clone(),
        add_allow: texts(&args.allow_add),
        remove_allow: texts(&args.allow_rm),
        allow_current: args.allow_current,
        all_stacks: args.all_stacks,
        sign_out: args.sign_out,
        add_branches_of: args.branches_of_add.clone(),
        remove_branches_of: args.branches_of_rm.clone(),
    };
    if changes == UpdateUserRequest::default() {
        return Err(Error::usage("no change is given")
            .hint("use for example --role operator, or --allow-add port=5432"));
    }
    let response = invocation
        .client()?
        .update_user(UpdateUserRequest { name: args.name.clone(), ..changes })
        .await?;
    report_rights(&mut invocation.printer, &args.name, response.rights, &response.warnings);
    invocation.printer.print_line(&args.name)
}
