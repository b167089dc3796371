//! Resolves the meaning of `node.role` constraints when a spec is written.

use cluster_model::constraint::{Constraint, ConstraintKey};
use cluster_model::{ServiceSpec, State};

/// Gives `node.role` constraints the meaning that they have in Docker Swarm: the role of the node's host. A worker that
/// shares its host with a manager counts as a manager.
///
/// In 0.1.0 and 0.2.0, every node matched `node.role==worker`. The old meaning is kept if the service already has it,
/// or if all workers share their hosts with managers, so that the service keeps its eligible nodes.
pub fn resolve_role_constraints(
    state: &State,
    old_spec: Option<&ServiceSpec>,
    spec: &mut ServiceSpec,
) {
    let before = old_spec.map_or(&[][..], |before| &before.task.placement.constraints);
    let constraints = spec.task.placement.constraints.iter_mut();
    for requested in constraints.filter(|constraint| constraint.key == ConstraintKey::NodeRole) {
        let host_role =
            Constraint { key: ConstraintKey::MachineRole, rule: requested.rule.clone() };
        let matches_any_node =
            |constraint: &Constraint| state.nodes().any(|node| constraint.matches_node(node));
        let keeps_old_meaning = !before.contains(&host_role)
            && matches_any_node(requested)
            && (before.contains(requested) || !matches_any_node(&host_role));
        if !keeps_old_meaning {
            *requested = host_role;
        }
    }
}

#[cfg(test)]
mod tests {
    use cluster_model::{Command, ManagerMember, NodeDescription, NodeId, apply, testing};

    use super::*;

    /// Returns a state with a manager at 10.0.0.1, and workers at 10.0.0.1, 10.0.0.2 and so on.
    fn state_with_workers(workers: u64) -> State {
        let mut cluster = testing::cluster(1);
        let manager =
            ManagerMember { name: "m".into(), address: "10.0.0.1:7100".into(), joined_at_ms: 1 };
        cluster.managers.insert(NodeId(100), manager);
        let join = |number| {
            let (id, address) = (NodeId(number), format!("10.0.0.{number}"));
            let description = Box::new(NodeDescription { address, ..Default::default() });
            [
                Command::RegisterNode { id, name: format!("w{number}"), at_ms: 1 },
                Command::NodeReady { id, description, at_ms: 1 },
            ]
        };
        let mut state = State::default();
        let commands = [Command::Bootstrap(Box::new(cluster))].into_iter();
        for (index, command) in (1..).zip(commands.chain((1..=workers).flat_map(join))) {
            apply(&mut state, index, &command).reply.unwrap();
        }
        state
    }

    fn resolved_spec(state: &State, before: Option<&ServiceSpec>, text: &str) -> ServiceSpec {
        let mut spec = testing::service("web", 1);
        spec.task.placement.constraints.push(text.parse().unwrap());
        resolve_role_constraints(state, before, &mut spec);
        assert_eq!(spec.task.placement.constraints[0].to_string(), text);
        spec
    }

    fn eligible_nodes<'a>(state: &'a State, spec: &ServiceSpec) -> Vec<&'a str> {
        let nodes = state.nodes().filter(|node| spec.task.placement.allows_node(node));
        nodes.map(|node| node.name.as_str()).collect()
    }

    #[test]
    fn role_constraint_matches_the_host_role() {
        let two_workers = state_with_workers(2);
        for (text, node) in
            [("node.role==manager", "w1"), ("node.role!=worker", "w1"), ("node.role==worker", "w2")]
        {
            let spec = resolved_spec(&two_workers, None, text);
            assert_eq!(eligible_nodes(&two_workers, &spec), [node], "{text}");
        }
        // This spec is written before any worker has joined.
        assert_eq!(
            eligible_nodes(
                &two_workers,
                &resolved_spec(&state_with_workers(0), None, "node.role==worker")
            ),
            ["w2"]
        );
    }

    #[test]
    fn rewriting_a_spec_keeps_its_role_semantics() {
        let (one_worker, two_workers, text) =
            (state_with_workers(1), state_with_workers(2), "node.role==worker");
        let legacy_role_spec = resolved_spec(&one_worker, None, text);
        assert_eq!(eligible_nodes(&one_worker, &legacy_role_spec), ["w1"]);
        assert_eq!(resolved_spec(&two_workers, Some(&legacy_role_spec), text), legacy_role_spec);
        let host_role_spec = resolved_spec(&two_workers, None, text);
        assert_eq!(resolved_spec(&one_worker, Some(&host_role_spec), text), host_role_spec);
    }
}
