//! Tests of node leases.

use cluster_model::{NodeId, PlanStep};
use cluster_planner::liveness::{self, NodeLease};

use crate::world::TestWorld;

#[test]
fn node_is_down_only_after_its_lease_expires() {
    let world = TestWorld::with_nodes(2);
    let leases = |id: NodeId| Some(if id == NodeId(1) { 10_000 } else { 11_000 });
    let plan = liveness::plan(&world.state, &leases, 3_000, 13_000);
    assert_eq!((plan.changes, plan.wake_at_ms), (vec![], Some(13_001)));
    let plan = liveness::plan(&world.state, &leases, 3_000, 13_001);
    assert_eq!(plan.wake_at_ms, Some(14_001));
    let version = world.state.node(NodeId(1)).expect("exists").version;
    let message = "no heartbeat for 3 s".into();
    assert_eq!(plan.changes, [PlanStep::NodeDown { node: NodeId(1), version, message }]);
}

#[test]
fn node_without_a_lease_is_ignored() {
    let world = TestWorld::with_nodes(2);
    let plan = liveness::plan(&world.state, &|_| None::<u64>, 3_000, 1 << 40);
    assert_eq!((plan.changes, plan.wake_at_ms), (vec![], None));
}

#[test]
fn delayed_lease_start_still_reports_time_since_heartbeat() {
    let world = TestWorld::with_nodes(1);
    let leases =
        |_| Some(NodeLease { last_heartbeat_ms: 10_000, start_ms: 13_000, allowance_ms: 0 });
    let plan = |now_ms| liveness::plan(&world.state, &leases, 3_000, now_ms);
    assert_eq!((plan(16_000).changes, plan(16_000).wake_at_ms), (vec![], Some(16_001)));
    let changes = plan(16_001).changes;
    let [PlanStep::NodeDown { message, .. }] = &changes[..] else { panic!("{changes:?}") };
    assert_eq!(&**message, "no heartbeat for 6 s");
}

#[test]
fn nodes_with_different_allowances_go_down_together() {
    let world = TestWorld::with_nodes(3);
    let lease = |node: NodeId| Some(NodeLease { allowance_ms: (node.0 - 1) * 8_000, ..0.into() });
    let down_after = |ms| liveness::plan(&world.state, &lease, 3_000, ms).changes.len();
    assert_eq!([4_100, 12_100, 19_001].map(down_after), [0, 0, 3]);
}
