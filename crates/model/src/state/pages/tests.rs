use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;

/// A key and something that may change.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Item(u16, u8);

impl Entry for Item {
    type Key = u16;

    fn key(&self) -> u16 {
        self.0
    }

    fn steps(from: u16, to: u16) -> usize {
        to.wrapping_sub(from).into()
    }
}

type Map = BTreeMap<u16, u8>;

#[derive(Clone, Debug)]
enum Step {
    Put(u16, u8),
    /// So many with keys in a row.
    Run(u16, u16),
    Remove(u16),
    /// So many keys from one on go.
    Clear(u16, u16),
    /// What is there now is kept as a view.
    View,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let key = 0..2_000u16;
    let step = prop_oneof![
        4 => (key.clone(), any::<u8>()).prop_map(|(key, value)| Step::Put(key, value)),
        2 => (key.clone(), 1..200u16).prop_map(|(from, count)| Step::Run(from, count)),
        4 => key.clone().prop_map(Step::Remove),
        1 => (key, 1..300u16).prop_map(|(from, count)| Step::Clear(from, count)),
        1 => Just(Step::View),
    ];
    proptest::collection::vec(step, 1..60)
}

fn items(map: &Map) -> Vec<Item> {
    map.iter().map(|(key, value)| Item(*key, *value)).collect()
}

/// Returns how high it is.
fn check(node: &Node<Item>, is_root: bool) -> usize {
    assert!(is_root || node.len() > 0, "an empty node");
    match node {
        Node::Page(page) => {
            assert!(page.capacity() <= WIDTH, "room for {}", page.capacity());
            assert!(page.is_sorted_by_key(|item| item.0));
            0
        }
        Node::Fork(branches) => {
            assert!(branches.capacity() <= WIDTH, "room for {}", branches.capacity());
            assert!(branches.is_sorted_by_key(|branch| branch.first));
            let heights = branches.iter().map(|branch| {
                assert_eq!(branch.node.first(), Some(branch.first), "a branch begins elsewhere");
                check(&branch.node, false)
            });
            let heights: BTreeSet<usize> = heights.collect();
            assert_eq!(heights.len(), 1, "pages at several depths");
            heights.first().map_or(0, |height| height + 1)
        }
    }
}

fn pages(node: &Node<Item>) -> usize {
    match node {
        Node::Page(_) => 1,
        Node::Fork(branches) => branches.iter().map(|branch| pages(&branch.node)).sum(),
    }
}

proptest! {
    #[test]
    fn a_table_reads_as_a_sorted_map_does(steps in steps(), probe in 1..2_200u16) {
        let (mut table, mut map) = (Pages::default(), Map::new());
        let mut view = (table.clone(), map.clone());
        for step in steps {
            match step {
                Step::Put(key, value) => {
                    let old = table.insert(Item(key, value)).map(|item| item.1);
                    prop_assert_eq!(old, map.insert(key, value));
                }
                Step::Run(from, count) => {
                    for key in from..from + count {
                        prop_assert_eq!(table.insert(Item(key, 7)).is_some(), map.insert(key, 7).is_some());
                    }
                }
                Step::Remove(key) => {
                    prop_assert_eq!(table.remove(key).map(|item| item.1), map.remove(&key));
                }
                Step::Clear(from, count) => {
                    for key in from..from + count {
                        prop_assert_eq!(table.remove(key).is_some(), map.remove(&key).is_some());
                    }
                }
                Step::View => view = (table.clone(), map.clone()),
            }
            check(&table.root, true);
        }
        let all = items(&map);
        prop_assert_eq!(table.len(), map.len());
        prop_assert_eq!(table.iter().cloned().collect::<Vec<_>>(), all.clone());
        prop_assert_eq!(view.0.iter().cloned().collect::<Vec<_>>(), items(&view.1));
        prop_assert_eq!(table.get(probe).map(|item| item.1), map.get(&probe).copied());
        let before = map.range(..probe).next_back().map(|(key, _)| *key);
        prop_assert_eq!(table.last_until(probe - 1).map(|item| item.0), before);
        let mut finder = table.finder();
        prop_assert!(all.iter().all(|item| finder.get(item.0) == Some(item)));
        prop_assert_eq!(finder.get(probe).is_some(), map.contains_key(&probe));
        // The same content is the same table, however it came about.
        prop_assert!(table == all.iter().cloned().collect());

        let keys: BTreeSet<u16> = view.1.keys().chain(map.keys()).copied().collect();
        let differ = |key: &u16| view.1.get(key) != map.get(key);
        let expected: Vec<u16> = keys.into_iter().filter(differ).collect();
        let key = |difference: Difference<'_, Item>| match difference {
            Difference::Added(item) | Difference::Removed(item) => item.0,
            Difference::Changed { old, new } => {
                assert!(old != new && old.key() == new.key());
                new.0
            }
        };
        let found: Vec<u16> = view.0.diff(&table).map(key).collect();
        prop_assert_eq!(found, expected);
        let after: Vec<Item> = table.from(probe).cloned().collect();
        prop_assert_eq!(after, items(&map.split_off(&probe)));
    }
}

#[test]
fn keys_that_come_in_order_fill_their_pages_wherever_they_go() {
    let mut table: Pages<Item> = (0..20).map(|key| Item(key * 1_000, 0)).collect();
    for run in [3_001, 9_001, 1_001] {
        for key in run..run + 640 {
            table.insert(Item(key, 0));
        }
    }
    let pages = pages(&table.root);
    assert!(pages <= table.len() / WIDTH + 8, "{pages} pages for {}", table.len());
}
