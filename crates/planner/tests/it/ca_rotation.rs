//! Tests of CA rotation across leader changes. Confirmations in any order, including lost and repeated ones, lead to
//! the same final state, after which nothing more is planned.

use std::collections::BTreeMap;

use cluster_model::cluster::Secret;
use cluster_model::node::NodeDescription;
use cluster_model::security::NewCa;
use cluster_model::{
    CaPhase, Cluster, Command, ManagerMember, NodeId, SecurityCommand, State, apply,
};
use proptest::prelude::*;

const MANAGER: NodeId = NodeId(1);

fn state_with_rotation(workers: u64) -> State {
    let mut state = State::default();
    let secret = || Secret::new("s".into());
    let manager = ManagerMember { name: "m".into(), address: "a:1".into(), joined_at_ms: 0 };
    let mut commands = vec![Command::Bootstrap(Box::new(Cluster {
        ca_certificate: "old".into(),
        ca_key: secret(),
        worker_token: secret(),
        manager_token: secret(),
        managers: BTreeMap::from([(MANAGER, manager)]),
        ..cluster_model::testing::cluster(7)
    }))];
    for id in (100..100 + workers).map(NodeId) {
        commands.push(Command::RegisterNode { id, name: format!("n{}", id.0), at_ms: 1 });
        let description = Box::new(NodeDescription::default());
        commands.push(Command::NodeReady { id, description, at_ms: 1 });
    }
    commands.push(Command::Secure(SecurityCommand::RotateCa(Box::new(NewCa {
        replaces: "old".into(),
        certificate: "new".into(),
        key: secret(),
        cross_certificate: "cross".into(),
        worker_token: secret(),
        manager_token: secret(),
        at_ms: 50,
    }))));
    for (index, command) in (1..).zip(&commands) {
        apply(&mut state, index, command).reply.expect("accepted");
    }
    state
}

proptest! {
    #[test]
    fn rotation_completes_for_any_confirmation_order(
        workers in 0u64..5,
        order in proptest::collection::vec((any::<prop::sample::Index>(), any::<bool>()), 0..40),
    ) {
        let mut state = state_with_rotation(workers);
        let mut index = 1000;
        let mut apply_command = |state: &mut State, command: SecurityCommand| {
            index += 1;
            apply(state, index, &Command::Secure(command)).reply
        };
        let nodes: Vec<NodeId> =
            std::iter::once(MANAGER).chain((100..100 + workers).map(NodeId)).collect();
        let round_robin = nodes.iter().copied().cycle().take(nodes.len() * 3).map(|node| (node, true));
        let random = order.iter().map(|(node, runs_planner)| (*node.get(&nodes), *runs_planner));
        for (node, runs_planner) in random.chain(round_robin) {
            if let Some(rotation) = state.ca_rotation() {
                let (started_at_ms, phase) = (rotation.started_at_ms, rotation.phase);
                apply_command(&mut state, SecurityCommand::ConfirmCa { node, started_at_ms, phase }).unwrap();
            }
            if runs_planner && let Some(advance) = cluster_planner::ca_rotation::plan(&state, 99) {
                let trusted_cas = state.trusted_cas();
                apply_command(&mut state, advance.clone()).unwrap();
                // The same step from a second leader that planned from the same state is rejected as stale.
                prop_assert!(apply_command(&mut state, advance).is_err());
                prop_assert!(trusted_cas.starts_with("new"));
            }
        }
        prop_assert!(state.ca_rotation().is_none());
        prop_assert_eq!(state.trusted_cas(), "new");
        prop_assert_eq!(cluster_planner::ca_rotation::plan(&state, 99), None);
    }
}

#[test]
fn rotation_waits_for_every_node_to_confirm() {
    let mut state = state_with_rotation(2);
    assert_eq!(cluster_planner::ca_rotation::plan(&state, 99), None);
    for (index, node) in [(2000, MANAGER), (2001, NodeId(100))] {
        let phase = CaPhase::Reissue;
        let confirm = SecurityCommand::ConfirmCa { node, started_at_ms: 50, phase };
        apply(&mut state, index, &Command::Secure(confirm)).reply.unwrap();
        assert_eq!(cluster_planner::ca_rotation::plan(&state, 99), None);
    }
}
