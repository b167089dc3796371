//! `user ls`

use cluster_client::Error;
use cluster_client::contexts::ADMIN_FILE;
use cluster_model::rights::Rights;
use cluster_pb::control::v1::{ListUsersRequest, User};
use cluster_wire::rights::rights_to_pb;
use serde::Serialize;

use crate::invocation::Invocation;
use crate::output::{OutputArgs, OutputFormat, Table};
use crate::text::{format_rfc3339, format_time_ago};

#[derive(Debug, clap::Args)]
pub struct UserLsArgs {
    #[command(flatten)]
    output_args: OutputArgs,
}

#[derive(Serialize)]
struct UserView {
    name: String,
    created_at_ms: u64,
    created_by: String,
    /// 0 if the managers renew the certificate themselves, or if the user has only the shared console.
    expires_at_ms: u64,
    role: String,
    stacks: Vec<String>,
    branches_of: Vec<String>,
    allow: Vec<String>,
    /// Number of browsers that are signed in to the shared console.
    sessions: u32,
    /// The CI jobs that may log in as this user. Empty for other users.
    trusted_jobs: String,
}

pub async fn run(args: &UserLsArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let request = ListUsersRequest { stale: args.output_args.stale };
    let users = invocation.client()?.list_users(request).await?.users;
    let rows: Vec<UserView> = users.into_iter().map(to_view).collect();
    let printer = &mut invocation.printer;
    if args.output_args.quiet {
        return rows.iter().try_for_each(|row| printer.print_line(&row.name));
    }
    if args.output_args.output == OutputFormat::Json {
        return printer.json(&rows);
    }
    let now = invocation.clock.now_ms();
    let mut table = Table::new(["NAME", "CREATED", "BY", "EXPIRES", "ROLE", "STACKS", "ALLOW"]);
    for row in rows {
        let expires = match row.expires_at_ms {
            0 if row.name == ADMIN_FILE => "renewed by managers".to_owned(),
            0 if !row.trusted_jobs.is_empty() => format!("no key: {}", row.trusted_jobs),
            0 => "console only".to_owned(),
            at_ms if at_ms < now => format!("expired {}", format_time_ago(at_ms, now)),
            at_ms => format_rfc3339(at_ms),
        };
        let branches = row.branches_of.iter().map(|origin| format!("{origin}/branches"));
        let stacks = Vec::from_iter(row.stacks.iter().cloned().chain(branches));
        table.row([
            row.name,
            format_time_ago(row.created_at_ms, now),
            row.created_by,
            expires,
            row.role,
            stacks.join(","),
            row.allow.join(" "),
        ]);
    }
    printer.table(&table)
}

fn to_view(user: User) -> UserView {
    let rights = user.rights.unwrap_or_else(|| rights_to_pb(&Rights::ADMIN));
    UserView {
        role: rights.role,
        stacks: rights.stacks,
        branches_of: rights.branches_of,
        allow: rights.allow,
        sessions: user.sessions,
        trusted_jobs: user.trusted_jobs,
        name: user.name,
        created_at_ms: user.created_at_ms,
        created_by: user.created_by,
        expires_at_ms: user.not_after.saturating_mul(1000),
    }
}

#[cfg(test)]
mod tests {
    use cluster_pb::control::v1::{ListUsersResponse, RevokeUserRequest};

    use super::*;
    use crate::testing::fake::ManagerScript;
    use crate::testing::run;

    #[test]
    fn users_are_listed_with_creator_and_expiry() {
        let user = |name: &str, created_by: &str, not_after| User {
            name: name.into(),
            created_at_ms: 1,
            created_by: created_by.into(),
            not_after,
            ..User::default()
        };
        let users = vec![
            user("admin.json", "", 0),
            user("anna", "admin.json", 4_000_000_000),
            user("ci", "anna", 2),
        ];
        let script = ManagerScript::default().with_handler(move |_: &ListUsersRequest| {
            Ok(ListUsersResponse { users: users.clone(), index: 1 })
        });
        let (output, _manager) = run(script, &["context", "users"]);
        let lines: Vec<&str> = output.out.lines().collect();
        assert!(
            lines[1].contains("renewed by managers") && lines[1].ends_with("admin"),
            "{output:?}"
        );
        assert!(lines[2].contains("admin.json") && lines[2].contains("2096-10-02T07:06:40.000Z"));
        assert!(lines[3].contains("expired"), "{output:?}");
    }

    #[test]
    fn users_are_revoked_by_name() {
        let (output, manager) =
            run(ManagerScript::default(), &["context", "revoke", "anna", "admin.json"]);
        assert_eq!((output.code, output.out.as_str()), (0, "anna\nadmin.json\n"), "{}", output.err);
        assert!(
            output.err.contains("managers that keep the file write a new one"),
            "{}",
            output.err
        );
        let requests = manager.received::<RevokeUserRequest>();
        assert_eq!(
            requests.iter().map(|request| &*request.name).collect::<Vec<_>>(),
            ["anna", "admin.json"]
        );
    }
}
