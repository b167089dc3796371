//! `cluster ca rotate`

use std::time::{Duration, Instant};

use cluster_client::contexts::ADMIN_FILE;
use cluster_client::{Client, Error};
use cluster_identity::{Leaf, now_unix};
use cluster_pb::control::v1::{
    CaRotation, GetSecurityRequest, ListUsersRequest, RotateCaRequest, User,
};
use cluster_values::duration::duration;
use cluster_wire::states::{CaPhase, HasState, NodeState, StateName};

use crate::commands::context::renew::renew;
use crate::invocation::Invocation;

const LOOK_PERIOD: Duration = Duration::from_millis(300);
/// Nodes named in a line of progress.
const NAMED_MAX: usize = 5;

#[derive(Debug, clap::Args)]
pub struct Args {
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

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    let security = client.get_security(GetSecurityRequest { stale: false }).await?;
    // Later nobody can renew any more.
    if security.rotation.as_ref().is_none_or(|rotation| !rotation.is(CaPhase::Retire)) {
        let warning = who_must_renew(&mut client).await;
        invocation.printer.say(&warning);
    }
    match security.rotation {
        Some(_) if !args.force => {
            invocation.printer.say("a CA rotation is already in progress; waiting for it");
        }
        _ => {
            client.rotate_ca(RotateCaRequest { force: args.force }).await?;
        }
    }
    // While both CAs count: afterwards this context would be of no use.
    renew(invocation).await?;
    if !args.detach {
        follow(args, invocation).await?;
        renew(invocation).await?;
    }
    let mut client = invocation.client()?;
    let digest = client.get_security(GetSecurityRequest { stale: false }).await?.ca_digest;
    if !args.quiet && !args.detach {
        invocation.printer.say(
            "done: the old CA is no longer valid. There are new join tokens (`clusterctl cluster \
             token`). Users who did not renew need a new context: `clusterctl context revoke NAME`, then \
             `context create NAME`; import copies of admin.json again from a manager's folder",
        );
    }
    invocation.printer.data(&digest)
}

/// Said before anything is changed: mostly the old CA is gone within seconds.
async fn who_must_renew(client: &mut Client) -> String {
    // Managers of earlier releases know no users.
    let users = client.list_users(ListUsersRequest { stale: false }).await;
    let own = Leaf::from_pem(&client.context().chain_pem).ok().and_then(|leaf| leaf.user);
    let is_concerned = |user: &User| {
        user.name != ADMIN_FILE && Some(&user.name) != own.as_ref() && user.not_after > now_unix()
    };
    let mut contexts = vec!["copies of admin.json".to_owned()];
    let users = users.map(|answer| answer.users).unwrap_or_default().into_iter();
    let users: Vec<String> = users.filter(is_concerned).map(|user| user.name).collect();
    if !users.is_empty() {
        contexts.insert(0, format!("those of {}", users.join(", ")));
    }
    format!(
        "warning: other contexts stop working once every node has a new certificate, mostly in less than a minute: {}. \
         Until then, `clusterctl context renew` keeps one",
        contexts.join(" and ")
    )
}

/// Shows the change until it is done.
async fn follow(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    let mut last: Option<CaRotation> = None;
    let mut moved = Instant::now();
    loop {
        let found = client.get_security(GetSecurityRequest { stale: false }).await?;
        let Some(rotation) = found.rotation else { return Ok(()) };
        if last.as_ref() != Some(&rotation) {
            moved = Instant::now();
            if !args.quiet {
                invocation.printer.say(&line(&rotation));
            }
            last = Some(rotation);
        } else if moved.elapsed() > args.wait_timeout {
            let message = format!("the CA rotation is waiting: {}", line(&rotation));
            return Err(Error::timed_out(message).hint(
                "start the nodes that are down, remove them, or stop waiting for them with \
                 `clusterctl cluster ca rotate --force`; the rotation then continues by itself",
            ));
        }
        tokio::time::sleep(LOOK_PERIOD).await;
    }
}

fn line(rotation: &CaRotation) -> String {
    let phase = match rotation.typed() {
        Some(CaPhase::Reissue) => "new certificates",
        Some(CaPhase::Retire) => "removing the old CA",
        None => &rotation.phase,
    };
    let waits: Vec<String> = rotation
        .missing
        .iter()
        .filter(|node| node.waited_for)
        .take(NAMED_MAX)
        .map(|node| match NodeState::from_name(&node.state) {
            Some(NodeState::Ready) | None => node.name.clone(),
            Some(_) => format!("{} ({})", node.name, node.state),
        })
        .collect();
    let waits = match waits.is_empty() {
        true => String::new(),
        false => format!("; waits for {}", waits.join(", ")),
    };
    format!("{phase}: {} of {} nodes{waits}", rotation.done, rotation.nodes)
}

#[cfg(test)]
mod tests {
    use cluster_pb::control::v1::{CaMissing, ListUsersResponse, RotateCaResponse};
    use cluster_wire::{Code, Failure};

    use super::*;
    use crate::testing::fake::Script;
    use crate::testing::run;

    #[test]
    fn who_loses_a_context_is_told_before_anything_is_changed() {
        let user =
            |name: &str, not_after| User { name: name.into(), not_after, ..Default::default() };
        let users =
            vec![user(ADMIN_FILE, 0), user("anna", u64::MAX), user("ci", u64::MAX), user("old", 2)];
        let refused = || {
            let failure = Failure::new(Code::CaNotNow, "not now");
            Script::default().refuse::<RotateCaRequest, RotateCaResponse>(failure)
        };
        let script = refused().answer(move |_: &ListUsersRequest| {
            Ok(ListUsersResponse { users: users.clone(), index: 1 })
        });
        let (ran, _manager) = run(script, &["cluster", "ca", "rotate"]);
        let (warning, error) = ran.err.split_once('\n').unwrap();
        assert!(
            warning.contains("minute: those of anna, ci and copies of admin.json."),
            "{warning}"
        );
        assert!(warning.contains("`clusterctl context renew`"), "{warning}");
        assert!(error.starts_with("error[E0206]: not now"), "{error}");
        let (ran, _manager) = run(refused(), &["cluster", "ca", "rotate"]);
        assert!(ran.err.contains("minute: copies of admin.json."), "{}", ran.err);
    }

    #[test]
    fn a_line_says_how_far_it_is_and_who_holds_it_up() {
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
        assert_eq!(line(&rotation), "new certificates: 3 of 6 nodes; waits for w1, w2 (down), m1");
        let over = CaRotation { phase: "retire".into(), done: 6, nodes: 6, ..Default::default() };
        assert_eq!(line(&over), "removing the old CA: 6 of 6 nodes");
    }
}
