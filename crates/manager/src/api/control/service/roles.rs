//! What `node.role` means in a spec that is being written.

use cluster_model::constraint::{Constraint, Key};
use cluster_model::{ServiceSpec, State};

/// Gives constraints on `node.role` Swarm's meaning: the role of the node's machine.
///
/// In 0.1.0 and 0.2.0 every node met `node.role==worker`. That meaning stays for a service that has it already, and where
/// all workers run beside managers, so that neither loses its nodes.
pub fn resolve(state: &State, before: Option<&ServiceSpec>, spec: &mut ServiceSpec) {
    let before = before.map_or(&[][..], |before| &before.task.placement.constraints);
    let constraints = spec.task.placement.constraints.iter_mut();
    for written in constraints.filter(|constraint| constraint.key == Key::NodeRole) {
        let of_machine = Constraint { key: Key::MachineRole, rule: written.rule.clone() };
        let is_met = |constraint: &Constraint| state.nodes().any(|node| constraint.holds(node));
        let keeps_meaning = !before.contains(&of_machine)
            && is_met(written)
            && (before.contains(written) || !is_met(&of_machine));
        if !keeps_meaning {
            *written = of_machine;
        }
    }
}

#[cfg(test)]
mod tests {
    use cluster_model::{Command, Manager, NodeDescription, NodeId, apply, testing};

    use super::*;

    /// A manager at 10.0.0.1, and workers from there on.
    fn state(workers: u64) -> State {
        let mut cluster = testing::cluster(1);
        let manager =
            Manager { name: "m".into(), address: "10.0.0.1:7100".into(), joined_at_ms: 1 };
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

    fn written(state: &State, before: Option<&ServiceSpec>, text: &str) -> ServiceSpec {
        let mut spec = testing::service("web", 1);
        spec.task.placement.constraints.push(text.parse().unwrap());
        resolve(state, before, &mut spec);
        assert_eq!(spec.task.placement.constraints[0].to_string(), text);
        spec
    }

    fn admitted<'a>(state: &'a State, spec: &ServiceSpec) -> Vec<&'a str> {
        let nodes = state.nodes().filter(|node| spec.task.placement.admits(node));
        nodes.map(|node| node.name.as_str()).collect()
    }

    #[test]
    fn a_role_is_that_of_the_machine() {
        let two = state(2);
        for (text, node) in
            [("node.role==manager", "w1"), ("node.role!=worker", "w1"), ("node.role==worker", "w2")]
        {
            let spec = written(&two, None, text);
            assert_eq!(admitted(&two, &spec), [node], "{text}");
        }
        // Written before any worker has joined.
        assert_eq!(admitted(&two, &written(&state(0), None, "node.role==worker")), ["w2"]);
    }

    #[test]
    fn no_service_loses_its_nodes_or_its_constraint_by_being_written_again() {
        let (one, two, text) = (state(1), state(2), "node.role==worker");
        let lenient = written(&one, None, text);
        assert_eq!(admitted(&one, &lenient), ["w1"]);
        assert_eq!(written(&two, Some(&lenient), text), lenient);
        let strict = written(&two, None, text);
        assert_eq!(written(&one, Some(&strict), text), strict);
    }
}
