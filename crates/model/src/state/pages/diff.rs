//! Computes the differences between two tables. Pages that the tables share are skipped.

use std::cmp::Ordering;

use triomphe::Arc;

use super::{PagedTable, TableEntry, TreeNode};

/// An entry that is in only one of two tables, or that differs between them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryDiff<'a, E> {
    Added(&'a E),
    Removed(&'a E),
    Changed { old: &'a E, new: &'a E },
}

impl<E: TableEntry> PagedTable<E> {
    /// Returns the differences from this table to `new`, in key order. Shared pages are skipped.
    pub fn diff<'a>(&'a self, new: &'a Self) -> impl Iterator<Item = EntryDiff<'a, E>> {
        let (old, new) = unshared_pages(&self.root, &new.root);
        let mut old = old.into_iter().flatten().peekable();
        let mut new = new.into_iter().flatten().peekable();
        std::iter::from_fn(move || {
            loop {
                let order = match (old.peek(), new.peek()) {
                    (None, None) => return None,
                    (Some(old), Some(new)) => old.key().cmp(&new.key()),
                    (Some(_), None) => Ordering::Less,
                    (None, Some(_)) => Ordering::Greater,
                };
                match order {
                    Ordering::Less => return old.next().map(EntryDiff::Removed),
                    Ordering::Greater => return new.next().map(EntryDiff::Added),
                    Ordering::Equal => {
                        let (old, new) = old.next().zip(new.next())?;
                        if old != new {
                            return Some(EntryDiff::Changed { old, new });
                        }
                    }
                }
            }
        })
    }
}

/// Returns, for each of the two trees, the pages that the other tree does not share, in key order.
fn unshared_pages<'a, E: TableEntry>(
    old: &'a Arc<TreeNode<E>>,
    new: &'a Arc<TreeNode<E>>,
) -> (Vec<&'a [E]>, Vec<&'a [E]>) {
    let (mut old, mut new) = (TreeTraversal::new(old), TreeTraversal::new(new));
    loop {
        match (old.unvisited.last(), new.unvisited.last()) {
            (None, None) => return (old.pages, new.pages),
            (Some(_), None) => old.descend(),
            (None, Some(_)) => new.descend(),
            (Some(old_node), Some(new_node)) if Arc::ptr_eq(old_node, new_node) => {
                old.unvisited.pop();
                new.unvisited.pop();
            }
            // Nodes with different first keys cannot be shared, but their children can, so descend into the node with
            // the lower first key.
            (Some(old_node), Some(new_node)) => {
                match old_node.first_key().cmp(&new_node.first_key()) {
                    Ordering::Less => old.descend(),
                    Ordering::Greater => new.descend(),
                    Ordering::Equal => {
                        let is_internal = [old_node, new_node]
                            .map(|node| matches!(***node, TreeNode::Internal(_)));
                        if is_internal[0] || !is_internal[1] {
                            old.descend();
                        }
                        if is_internal[1] || !is_internal[0] {
                            new.descend();
                        }
                    }
                }
            }
        }
    }
}

/// The state of a depth-first traversal: a stack of unvisited nodes, and the pages collected so far.
struct TreeTraversal<'a, E: TableEntry> {
    unvisited: Vec<&'a Arc<TreeNode<E>>>,
    pages: Vec<&'a [E]>,
}

impl<'a, E: TableEntry> TreeTraversal<'a, E> {
    fn new(root: &'a Arc<TreeNode<E>>) -> Self {
        Self { unvisited: vec![root], pages: Vec::new() }
    }

    fn descend(&mut self) {
        match self.unvisited.pop().map(Arc::as_ref) {
            Some(TreeNode::Page(page)) => self.pages.push(page),
            Some(TreeNode::Internal(branches)) => {
                self.unvisited.extend(branches.iter().rev().map(|branch| &branch.node));
            }
            None => {}
        }
    }
}
