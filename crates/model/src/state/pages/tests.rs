use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;

/// A key and a value.
#[derive(Clone, Debug, PartialEq, Eq)]
struct TestEntry(u16, u8);

impl TableEntry for TestEntry {
    type Key = u16;

    fn key(&self) -> u16 {
        self.0
    }

    fn key_distance(from: u16, to: u16) -> usize {
        to.wrapping_sub(from).into()
    }
}

type Map = BTreeMap<u16, u8>;

#[derive(Clone, Debug)]
enum TableOp {
    Put(u16, u8),
    /// Inserts a number of consecutive keys.
    InsertRange(u16, u16),
    Remove(u16),
    /// Removes a number of consecutive keys.
    RemoveRange(u16, u16),
    /// Keeps a clone of the current table as a view.
    View,
}

fn steps() -> impl Strategy<Value = Vec<TableOp>> {
    let key = 0..2_000u16;
    let step = prop_oneof![
        4 => (key.clone(), any::<u8>()).prop_map(|(key, value)| TableOp::Put(key, value)),
        2 => (key.clone(), 1..200u16).prop_map(|(from, count)| TableOp::InsertRange(from, count)),
        4 => key.clone().prop_map(TableOp::Remove),
        1 => (key, 1..300u16).prop_map(|(from, count)| TableOp::RemoveRange(from, count)),
        1 => Just(TableOp::View),
    ];
    proptest::collection::vec(step, 1..60)
}

fn entries(map: &Map) -> Vec<TestEntry> {
    map.iter().map(|(key, value)| TestEntry(*key, *value)).collect()
}

/// Checks the invariants of a subtree, and returns its height.
fn check_invariants(node: &TreeNode<TestEntry>, is_root: bool) -> usize {
    assert!(is_root || node.len() > 0, "an empty node");
    match node {
        TreeNode::Page(page) => {
            assert!(page.capacity() <= FANOUT, "capacity is {}", page.capacity());
            assert!(page.is_sorted_by_key(|item| item.0));
            0
        }
        TreeNode::Internal(branches) => {
            assert!(branches.capacity() <= FANOUT, "capacity is {}", branches.capacity());
            assert!(branches.is_sorted_by_key(|branch| branch.first_key));
            let heights = branches.iter().map(|branch| {
                assert_eq!(
                    branch.node.first_key(),
                    Some(branch.first_key),
                    "wrong first key of a branch"
                );
                check_invariants(&branch.node, false)
            });
            let heights: BTreeSet<usize> = heights.collect();
            assert_eq!(heights.len(), 1, "pages at several depths");
            heights.first().map_or(0, |height| height + 1)
        }
    }
}

fn page_count(node: &TreeNode<TestEntry>) -> usize {
    match node {
        TreeNode::Page(_) => 1,
        TreeNode::Internal(branches) => {
            branches.iter().map(|branch| page_count(&branch.node)).sum()
        }
    }
}

proptest! {
    #[test]
    fn table_behaves_like_btree_map(steps in steps(), probe in 1..2_200u16) {
        let (mut table, mut map) = (PagedTable::default(), Map::new());
        let mut view = (table.clone(), map.clone());
        for step in steps {
            match step {
                TableOp::Put(key, value) => {
                    let old = table.insert(TestEntry(key, value)).map(|item| item.1);
                    prop_assert_eq!(old, map.insert(key, value));
                }
                TableOp::InsertRange(from, count) => {
                    for key in from..from + count {
                        prop_assert_eq!(table.insert(TestEntry(key, 7)).is_some(), map.insert(key, 7).is_some());
                    }
                }
                TableOp::Remove(key) => {
                    prop_assert_eq!(table.remove(key).map(|item| item.1), map.remove(&key));
                }
                TableOp::RemoveRange(from, count) => {
                    for key in from..from + count {
                        prop_assert_eq!(table.remove(key).is_some(), map.remove(&key).is_some());
                    }
                }
                TableOp::View => view = (table.clone(), map.clone()),
            }
            check_invariants(&table.root, true);
        }
        let all = entries(&map);
        prop_assert_eq!(table.len(), map.len());
        prop_assert_eq!(table.iter().cloned().collect::<Vec<_>>(), all.clone());
        prop_assert_eq!(view.0.iter().cloned().collect::<Vec<_>>(), entries(&view.1));
        prop_assert_eq!(table.get(probe).map(|item| item.1), map.get(&probe).copied());
        let before = map.range(..probe).next_back().map(|(key, _)| *key);
        prop_assert_eq!(table.last_at_or_before(probe - 1).map(|item| item.0), before);
        let mut cursor = table.lookup_cursor();
        prop_assert!(all.iter().all(|item| cursor.get(item.0) == Some(item)));
        prop_assert_eq!(cursor.get(probe).is_some(), map.contains_key(&probe));
        // Tables with the same entries are equal, regardless of the insertion order.
        prop_assert!(table == all.iter().cloned().collect());

        let keys: BTreeSet<u16> = view.1.keys().chain(map.keys()).copied().collect();
        let differ = |key: &u16| view.1.get(key) != map.get(key);
        let expected: Vec<u16> = keys.into_iter().filter(differ).collect();
        let diff_key = |difference: EntryDiff<'_, TestEntry>| match difference {
            EntryDiff::Added(item) | EntryDiff::Removed(item) => item.0,
            EntryDiff::Changed { old, new } => {
                assert!(old != new && old.key() == new.key());
                new.0
            }
        };
        let found: Vec<u16> = view.0.diff(&table).map(diff_key).collect();
        prop_assert_eq!(found, expected);
        let after: Vec<TestEntry> = table.iter_from(probe).cloned().collect();
        prop_assert_eq!(after, entries(&map.split_off(&probe)));
    }
}

#[test]
fn sequential_inserts_fill_pages_at_any_position() {
    let mut table: PagedTable<TestEntry> = (0..20).map(|key| TestEntry(key * 1_000, 0)).collect();
    for start in [3_001, 9_001, 1_001] {
        for key in start..start + 640 {
            table.insert(TestEntry(key, 0));
        }
    }
    let pages = page_count(&table.root);
    assert!(pages <= table.len() / FANOUT + 8, "{pages} pages for {}", table.len());
}
