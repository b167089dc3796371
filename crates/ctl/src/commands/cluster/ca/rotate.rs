//! `cluster ca rotate`

use std::time::{Duration, Instant};

use cluster_client::contexts::ADMIN_FILE;
use cluster_client::{Client, Error};
use cluster_identity::{LeafCertificate, now_unix};
use cluster_pb::control::v1::{
    CaRotation, GetSecurityRequest, ListUsersRequest, RotateCaRequest, User,
};
use cluster_values::duration::duration;
use cluster_wire::states::{CaPhase, HasState, NodeState, StateName};

use crate::commands::context::renew::renew;
use crate::invocation::Invocation;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Maximum number of nodes that a progress line lists by name.
const MAX_LISTED_NODES: usize = 5;

#[derive(Debug, clap::Args)]
pub struct CaRotateArgs {
    /// Do not wait for nodes that are down: they must join again. Also applies to a rotation that
    /// is already in progress
    #[arg(long, short)]
    force: bool,

    /// Return at once instead of waiting for completion
    #[arg(long, short)]
    detach: bool,

    /// Do not show progress
    #[arg(long, short)]
    quiet: bool,

    /// Stop waiting when no node makes progress for this long
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = duration)]
    wait_timeout: Duration,
}

pub async fn run(args: &CaRotateArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    let security = client.get_security(GetSecurityRequest { stale: false }).await?;
    // Once the old CA is being retired, it is too late to renew a context, so the warning is skipped.
    if security.rotation.as_ref().is_none_or(|rotation| !rotation.is(CaPhase::Retire)) {
        let warning = renewal_warning(&mut client).await;
        invocation.printer.message(&warning);
    }
    match security.rotation {
        Some(_) if !args.force => {
            invocation.printer.message("a CA rotation is already in progress; waiting for it");
        }
        _ => {
            client.rotate_ca(RotateCaRequest { force: args.force }).await?;
        }
    }
    // Renew this context while both CAs are trusted; after the rotation it would be rejected.
    renew(invocation).await?;
    if !args.detach {
        wait_for_rotation(args, invocation).await?;
        renew(invocation).await?;
    }
    let mut client = invocation.client()?;
    let digest = client.get_security(GetSecurityRequest { stale: false }).await?.ca_digest;
    if !args.quiet && !args.detach {
        invocation.printer.message(
            "done: the old CA is no longer valid. There are new join tokens (`clusterctl cluster \
             token`). Users who did not renew need a new context: `clusterctl user rm NAME`, then \
             `user create NAME --role ROLE`; import copies of admin.json again from a manager's directory",
        );
    }
    invocation.printer.print_line(&digest)
}

/// Returns a warning that lists the contexts that must be renewed. It is printed before the rotation starts, because
/// the old CA is usually removed within seconds.
async fn renewal_warning(client: &mut Client) -> String {
    // Managers of earlier releases cannot list users, so an error is treated as an empty user list.
    let list_result = client.list_users(ListUsersRequest { stale: false }).await;
    let current_user =
        LeafCertificate::from_pem(&client.context().chain_pem).ok().and_then(|leaf| leaf.user);
    let must_renew = |user: &User| {
        user.name != ADMIN_FILE
            && Some(&user.name) != current_user.as_ref()
            && user.not_after > now_unix()
    };
    let mut contexts = vec!["copies of admin.json".to_owned()];
    let users = list_result.map(|response| response.users).unwrap_or_default().into_iter();
    let user_names: Vec<String> = users.filter(must_renew).map(|user| user.name).collect();
    if !user_names.is_empty() {
        contexts.insert(0, format!("those of {}", user_names.join(", ")));
    }
    format!(
        "warning: other contexts stop working once every node has a new certificate, mostly in less than a minute: {}. \
         Until then, `clusterctl context renew` keeps one",
        contexts.join(" and ")
    )
}

/// Polls the rotation and prints its progress until it completes.
async fn wait_for_rotation(args: &CaRotateArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    let mut last_rotation: Option<CaRotation> = None;
    let mut last_progress_at = Instant::now();
    loop {
        let response = client.get_security(GetSecurityRequest { stale: false }).await?;
        let Some(rotation) = response.rotation else { return Ok(()) };
        if last_rotation.as_ref() != Some(&rotation) {
            last_progress_at = Instant::now();
            if !args.quiet {
                invocation.printer.message(&progress_line(&rotation));
            }
            last_rotation = Some(rotation);
        } else if last_progress_at.elapsed() > args.wait_timeout {
            let message = format!("the CA rotation is waiting: {}", progress_line(&rotation));
            return Err(Error::timed_out(message).hint(
                "start the nodes that are down, remove them, or stop waiting for them with \
                 `clusterctl cluster ca rotate --force`; the rotation then continues by itself",
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn progress_line(rotation: &CaRotation) -> String {
    let phase = match rotation.typed() {
        Some(CaPhase::Reissue) => "new certificates",
        Some(CaPhase::Retire) => "removing the old CA",
        None => &rotation.phase,
    };
    let pending: Vec<String> = rotation
        .missing
        .iter()
        .filter(|node| node.waited_for)
        .take(MAX_LISTED_NODES)
        .map(|node| match NodeState::from_name(&node.state) {
            Some(NodeState::Ready) | None => node.name.clone(),
            Some(_) => format!("{} ({})", node.name, node.state),
        })
        .collect();
    let pending = if pending.is_empty() {
        String::new()
    } else {
        format!("; waits for {}", pending.join(", "))
    };
    format!("{phase}: {} of {} nodes{pending}", rotation.done, rotation.nodes)
}

#[cfg(test)]
mod tests {
    use cluster_pb::control::v1::{CaMissing, ListUsersResponse, RotateCaResponse};
    use cluster_wire::{ApiError, Code};

    use super::*;
    use crate::testing::fake::ManagerScript;
    use crate::testing::run;

    #[test]
    fn affected_users_are_listed_before_rotation_starts() {
        let user =
            |name: &str, not_after| User { name: name.into(), not_after, ..Default::default() };
        let users =
            vec![user(ADMIN_FILE, 0), user("anna", u64::MAX), user("ci", u64::MAX), user("old", 2)];
        let rejecting_script = || {
            let failure = ApiError::new(Code::CaNotNow, "not now");
            ManagerScript::default().with_failure::<RotateCaRequest, RotateCaResponse>(failure)
        };
        let script = rejecting_script().with_handler(move |_: &ListUsersRequest| {
            Ok(ListUsersResponse { users: users.clone(), index: 1 })
        });
        let (output, _manager) = run(script, &["cluster", "ca", "rotate"]);
        let (warning, error) = output.err.split_once('\n').unwrap();
        assert!(
            warning.contains("minute: those of anna, ci and copies of admin.json."),
            "{warning}"
        );
        assert!(warning.contains("`clusterctl context renew`"), "{warning}");
        assert!(error.starts_with("error[E0206]: not now"), "{error}");
        let (output, _manager) = run(rejecting_script(), &["cluster", "ca", "rotate"]);
        assert!(output.err.contains("minute: copies of admin.json."), "{}", output.err);
    }

    #[test]
    fn progress_line_shows_counts_and_pending_nodes() {
        let node = |name: &str, state: &str, waited_for| CaMissing {
            name: name.into(),
            state: state.into(),
            waited_for,
            ..Default::default()
        };
        let rotation = CaRotation {
            phase: "reissue".into(),
            done: 3,
            nodes: 6,
            missing: vec![
                node("w1", "ready", true),
                node("w2", "down", true),
                node("m1", "", true),
                node("w3", "down", false),
            ],
            ..Default::default()
        };
        assert_eq!(
            progress_line(&rotation),
            "new certificates: 3 of 6 nodes; waits for w1, w2 (down), m1"
        );
        let retiring =
            CaRotation { phase: "retire".into(), done: 6, nodes: 6, ..Default::default() };
        assert_eq!(progress_line(&retiring), "removing the old CA: 6 of 6 nodes");
    }
}
