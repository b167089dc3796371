//! Tests of manager membership: which changes keep the quorum, and which spare (non-voting manager) replaces a dead
//! voter.

use cluster_model::NodeId;
use cluster_planner::managers::{
    MAX_PROMOTION_LAG, ManagerPeer, REACHABLE_TIMEOUT_MS, VoterChange, VoterReplacement,
    check_change, failure_tolerance, plan_replacement,
};
use proptest::prelude::*;

const REPLACE_AFTER_MS: u64 = 60_000;

/// Builds one peer per letter: `v` is a voter and `s` a spare. Upper case marks an unreachable peer.
fn parse_peers(letters: &str) -> Vec<ManagerPeer> {
    let peer = |(id, letter): (u64, char)| ManagerPeer {
        id: NodeId(id),
        name: format!("m{id}"),
        is_voter: letter.eq_ignore_ascii_case(&'v'),
        since_contact_ms: if letter.is_ascii_uppercase() { REPLACE_AFTER_MS + id } else { 0 },
        lag: 0,
    };
    (1..).zip(letters.chars()).map(peer).collect()
}

#[test]
fn changes_that_keep_quorum_are_allowed() {
    for (letters, change) in [
        ("vs", VoterChange::Promote(NodeId(2))),
        ("vvVs", VoterChange::Promote(NodeId(4))),
        ("vvv", VoterChange::Demote(NodeId(1))),
        ("vvV", VoterChange::Demote(NodeId(3))),
        ("vvV", VoterChange::Remove(NodeId(3))),
        ("vS", VoterChange::Remove(NodeId(2))),
        // These changes are already in effect.
        ("vv", VoterChange::Promote(NodeId(2))),
        ("vs", VoterChange::Demote(NodeId(2))),
        ("v", VoterChange::Remove(NodeId(9))),
    ] {
        assert_eq!(check_change(&parse_peers(letters), change), Ok(()), "{letters} {change:?}");
    }
}

#[test]
fn refusals_name_unreachable_peers_and_a_remedy() {
    for (letters, change, expected) in [
        ("v", VoterChange::Demote(NodeId(1)), ["m1 is the only voter", "promote a spare"]),
        ("v", VoterChange::Remove(NodeId(1)), ["m1 is the only voter", "join another"]),
        (
            "vS",
            VoterChange::Promote(NodeId(2)),
            ["m2 has been unreachable for 1 minute", "start it"],
        ),
        (
            "vvV",
            VoterChange::Demote(NodeId(2)),
            ["without m2, only 1 of 2 voters is reachable", "m3 (for 1 minute)"],
        ),
        (
            "vvV",
            VoterChange::Remove(NodeId(1)),
            ["a quorum needs 2", "demote or remove those first"],
        ),
        ("vVV", VoterChange::Remove(NodeId(3)), ["only 1 of 3 voters is reachable", "recover"]),
        (
            "vVVs",
            VoterChange::Promote(NodeId(4)),
            ["m2 (for 1 minute), m3 (for 1 minute)", "recover"],
        ),
        ("v", VoterChange::Promote(NodeId(7)), ["not in the group", ""]),
    ] {
        let refused = check_change(&parse_peers(letters), change).expect_err(letters);
        for text in expected {
            assert!(refused.contains(text), "{letters} {change:?}: {refused}");
        }
    }
    let mut lagging = parse_peers("vs");
    lagging[1].lag = MAX_PROMOTION_LAG + 1;
    let refused =
        check_change(&lagging, VoterChange::Promote(NodeId(2))).expect_err("lags too far");
    assert!(refused.contains("1001 entries"), "{refused}");
}

#[test]
fn dead_voter_is_replaced_by_best_spare() {
    let (promote, demote) = (NodeId(4), NodeId(3));
    assert_eq!(
        plan_replacement(&parse_peers("vvVs"), REPLACE_AFTER_MS),
        VoterReplacement::Swap { promote, demote }
    );
    assert_eq!(
        plan_replacement(&parse_peers("vvVs"), 0),
        VoterReplacement::NotNeeded { recheck_in_ms: None }
    );
    // The voter has not been unreachable for long enough yet.
    let wait = plan_replacement(&parse_peers("vvVs"), REPLACE_AFTER_MS + 10_003);
    assert_eq!(wait, VoterReplacement::NotNeeded { recheck_in_ms: Some(10_000) });
    assert!(
        matches!(plan_replacement(&parse_peers("vvV"), REPLACE_AFTER_MS), VoterReplacement::Blocked(reason) if reason.contains("--spare"))
    );
    assert!(matches!(
        plan_replacement(&parse_peers("vvVS"), REPLACE_AFTER_MS),
        VoterReplacement::Blocked(_)
    ));
    // Without a quorum, no replacement is possible.
    assert!(
        matches!(plan_replacement(&parse_peers("vVVs"), REPLACE_AFTER_MS), VoterReplacement::Blocked(reason) if reason.contains("a quorum needs 2"))
    );
    let mut two_spares = parse_peers("vvVss");
    two_spares[3].lag = 7;
    assert_eq!(
        plan_replacement(&two_spares, REPLACE_AFTER_MS),
        VoterReplacement::Swap { promote: NodeId(5), demote }
    );
    // The voter that has been unreachable longest is replaced first.
    let swap = VoterReplacement::Swap { promote: NodeId(6), demote: NodeId(5) };
    assert_eq!(plan_replacement(&parse_peers("vvvVVs"), REPLACE_AFTER_MS), swap);
}

#[test]
fn failure_tolerance_counts_only_reachable_voters() {
    for (letters, tolerance) in
        [("v", 0), ("vv", 0), ("vvv", 1), ("vvV", 0), ("vvvvv", 2), ("vVV", 0)]
    {
        assert_eq!(failure_tolerance(&parse_peers(letters)), tolerance, "{letters}");
    }
}

fn any_peers() -> impl Strategy<Value = Vec<ManagerPeer>> {
    let peer = (any::<bool>(), 0..3 * REACHABLE_TIMEOUT_MS, 0..2 * MAX_PROMOTION_LAG);
    prop::collection::vec(peer, 1..8).prop_map(|rows| {
        let peer = |(id, (is_voter, since_contact_ms, lag)): (u64, (bool, u64, u64))| ManagerPeer {
            id: NodeId(id),
            name: format!("m{id}"),
            is_voter,
            since_contact_ms: if id == 1 { 0 } else { since_contact_ms },
            lag,
        };
        (1..).zip(rows).map(peer).collect()
    })
}

fn has_quorum(peers: &[ManagerPeer]) -> bool {
    let voters = peers.iter().filter(|peer| peer.is_voter);
    let reachable = voters.clone().filter(|peer| peer.is_reachable()).count();
    2 * reachable > voters.count()
}

fn after_change(
    peers: &[ManagerPeer],
    promote: Option<NodeId>,
    demote: Option<NodeId>,
) -> Vec<ManagerPeer> {
    let mut peers = peers.to_vec();
    for peer in &mut peers {
        peer.is_voter = (peer.is_voter || Some(peer.id) == promote) && Some(peer.id) != demote;
    }
    peers
}

proptest! {
    /// Every allowed change leaves a group with a quorum.
    #[test]
    fn allowed_changes_never_lose_quorum(peers in any_peers(), id in 1u64..8) {
        let id = NodeId(id);
        for (change, promote, demote) in [
            (VoterChange::Promote(id), Some(id), None),
            (VoterChange::Demote(id), None, Some(id)),
            (VoterChange::Remove(id), None, Some(id)),
        ] {
            if check_change(&peers, change).is_ok() && peers.iter().any(|peer| peer.id == id) {
                prop_assert!(has_quorum(&after_change(&peers, promote, demote)), "{change:?}");
            }
        }
    }

    /// Replacement makes progress and terminates: each swap removes one dead voter, and keeps both the number of voters
    /// and the quorum.
    #[test]
    fn replacement_keeps_quorum_and_terminates(peers in any_peers(), after_ms in 1u64..3 * REACHABLE_TIMEOUT_MS) {
        let mut current = peers;
        let voters = current.iter().filter(|peer| peer.is_voter).count();
        for round in 0.. {
            prop_assert!(round <= current.len(), "replacement does not terminate");
            let VoterReplacement::Swap { promote, demote } = plan_replacement(&current, after_ms) else { break };
            let next = after_change(&current, Some(promote), Some(demote));
            prop_assert!(has_quorum(&current) && has_quorum(&next));
            prop_assert_eq!(next.iter().filter(|peer| peer.is_voter).count(), voters);
            current = next;
        }
    }
}
