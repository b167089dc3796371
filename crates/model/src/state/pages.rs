//! A sorted table of small entries, implemented as a persistent (copy-on-write) B+ tree.
//!
//! A *page* is a leaf of the tree. A clone of the table is a cheap *view* that shares all pages. A write copies the
//! nodes on the path to the entry only if a view still shares them. With a million tasks, every byte and pointer
//! counts, so entries are stored inline in key order, and sequential inserts fill their pages completely.
//!
//! The division into pages depends on the insertion order, but readers cannot observe it.

mod diff;

use std::fmt;

// Each write checks at every level whether the node is shared. This `Arc` has no weak count, so that check is a single
// load.
use triomphe::Arc;

pub(crate) use diff::EntryDiff;

/// Maximum number of entries in a page, and of children of an internal node. A larger value makes iteration cheaper,
/// but makes writes more expensive while a view exists.
const FANOUT: usize = 32;
/// The capacity of a node grows in steps of this many items.
const CAPACITY_STEP: usize = 8;

/// A table entry that contains its own key. The key never changes.
pub(crate) trait TableEntry: Clone + Eq {
    type Key: Ord + Copy;

    fn key(&self) -> Self::Key;

    /// Returns the number of entries between two keys, assuming that the keys have no gaps. A page search uses this to
    /// guess an entry's position, which avoids most binary searches.
    #[inline]
    fn key_distance(_from: Self::Key, _to: Self::Key) -> usize {
        0
    }
}

#[derive(Clone)]
pub(crate) struct PagedTable<E: TableEntry> {
    root: Arc<TreeNode<E>>,
    len: usize,
    /// The most recently inserted key. It is used to detect sequential inserts.
    last_inserted: Option<E::Key>,
}

/// A node of the tree. All pages have the same depth, and only the root may be empty.
#[derive(Clone)]
enum TreeNode<E: TableEntry> {
    Page(Vec<E>),
    Internal(Vec<TreeBranch<E>>),
}

#[derive(Clone)]
struct TreeBranch<E: TableEntry> {
    /// The smallest key in the subtree.
    first_key: E::Key,
    node: Arc<TreeNode<E>>,
}

impl<E: TableEntry> PagedTable<E> {
    pub fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub fn get(&self, key: E::Key) -> Option<&E> {
        let found = self.root.find_page(key);
        found.page.get(search_page(found.page, found.first_key, key).ok()?)
    }

    pub fn iter(&self) -> TableIter<'_, E> {
        TableIter { table: self, page: [].iter(), next_page_key: self.root.first_key() }
    }

    /// Iterates in key order, starting at `key`.
    pub fn iter_from(&self, key: E::Key) -> TableIter<'_, E> {
        let PageSearch { page, next_page_key, .. } = self.root.find_page(key);
        let page = &page[page.partition_point(|entry| entry.key() < key)..];
        TableIter { table: self, page: page.iter(), next_page_key }
    }

    /// Returns the last entry whose key is at most `key`.
    pub fn last_at_or_before(&self, key: E::Key) -> Option<&E> {
        let page = self.root.find_page(key).page;
        page[..page.partition_point(|entry| entry.key() <= key)].last()
    }

    /// Returns a cursor for many lookups of mostly consecutive keys.
    pub fn lookup_cursor(&self) -> LookupCursor<'_, E> {
        LookupCursor { table: self, page: &[], next_index: 0 }
    }

    /// Inserts an entry, and returns the entry that it replaces.
    pub fn insert(&mut self, entry: E) -> Option<E> {
        let last_inserted = self.last_inserted.replace(entry.key());
        match insert(&mut self.root, None, entry, last_inserted) {
            InsertOutcome::Replaced(old) => return Some(old),
            InsertOutcome::Added => {}
            InsertOutcome::Split { right: rest, .. } => {
                let left = self
                    .root
                    .first_key()
                    .map(|first| TreeBranch { first_key: first, node: self.root.clone() });
                self.root = Arc::new(TreeNode::Internal(left.into_iter().chain([rest]).collect()));
            }
        }
        self.len += 1;
        None
    }

    pub fn remove(&mut self, key: E::Key) -> Option<E> {
        // Avoid copying shared nodes if the key does not exist.
        self.get(key)?;
        let removed = remove(&mut self.root, key)?;
        self.len -= 1;
        while let TreeNode::Internal(branches) = &*self.root
            && let [only] = branches.as_slice()
        {
            self.root = only.node.clone();
        }
        Some(removed)
    }
}

impl<E: TableEntry> TreeNode<E> {
    #[inline]
    fn find_page(&self, key: E::Key) -> PageSearch<'_, E> {
        let (mut node, mut first_key, mut next_page_key) = (self, None, None);
        loop {
            match node {
                TreeNode::Page(page) => {
                    return PageSearch { page, first_key, next_page_key };
                }
                TreeNode::Internal(branches) => {
                    let index = branch_index(branches, key);
                    next_page_key =
                        branches.get(index + 1).map(|branch| branch.first_key).or(next_page_key);
                    first_key = Some(branches[index].first_key);
                    node = &branches[index].node;
                }
            }
        }
    }

    fn first_key(&self) -> Option<E::Key> {
        match self {
            TreeNode::Page(page) => page.first().map(TableEntry::key),
            TreeNode::Internal(branches) => branches.first().map(|branch| branch.first_key),
        }
    }

    fn len(&self) -> usize {
        match self {
            TreeNode::Page(page) => page.len(),
            TreeNode::Internal(branches) => branches.len(),
        }
    }
}

/// The page that contains a key, or would contain it.
struct PageSearch<'a, E: TableEntry> {
    page: &'a [E],
    /// The page's first key, if it is known without reading the page.
    first_key: Option<E::Key>,
    /// The first key of the next page.
    next_page_key: Option<E::Key>,
}

enum InsertOutcome<E: TableEntry> {
    Added,
    Replaced(E),
    /// The node was full and has been split. `right` is its new right sibling. `sequential` is set if keys are being
    /// inserted in order.
    Split {
        right: TreeBranch<E>,
        sequential: bool,
    },
}

fn insert<E: TableEntry>(
    node: &mut Arc<TreeNode<E>>,
    first_key: Option<E::Key>,
    entry: E,
    last_inserted: Option<E::Key>,
) -> InsertOutcome<E> {
    match make_unique(node) {
        TreeNode::Page(page) => match search_page(page, first_key, entry.key()) {
            Ok(index) => InsertOutcome::Replaced(std::mem::replace(&mut page[index], entry)),
            Err(index) => {
                let sequential = index > 0 && last_inserted == Some(page[index - 1].key());
                match insert_or_split(page, index, entry, sequential) {
                    Some(right) => {
                        let first_key = right[0].key();
                        let node = Arc::new(TreeNode::Page(right));
                        InsertOutcome::Split { right: TreeBranch { first_key, node }, sequential }
                    }
                    None => InsertOutcome::Added,
                }
            }
        },
        TreeNode::Internal(branches) => {
            let index = branch_index(branches, entry.key());
            let branch = &mut branches[index];
            let first_key = Some(branch.first_key);
            branch.first_key = branch.first_key.min(entry.key());
            let (right, sequential) =
                match insert(&mut branch.node, first_key, entry, last_inserted) {
                    InsertOutcome::Split { right: rest, sequential: is_sequential } => {
                        (rest, is_sequential)
                    }
                    outcome => return outcome,
                };
            match insert_or_split(branches, index + 1, right, sequential) {
                Some(right) => {
                    let first_key = right[0].first_key;
                    let node = Arc::new(TreeNode::Internal(right));
                    InsertOutcome::Split { right: TreeBranch { first_key, node }, sequential }
                }
                None => InsertOutcome::Added,
            }
        }
    }
}

/// Inserts an item at `index`. If the node is full, splits it and returns the items of the new right sibling, which is
/// never empty. Sequential inserts split at the item, so that nodes fill up. Other inserts split in the middle, so that
/// both nodes have free capacity.
fn insert_or_split<T>(
    items: &mut Vec<T>,
    index: usize,
    item: T,
    sequential: bool,
) -> Option<Vec<T>> {
    if items.len() < FANOUT {
        reserve_one(items);
        items.insert(index, item);
        return None;
    }
    let split = if sequential { index } else { FANOUT / 2 };
    let mut right = items.split_off(split);
    items.shrink_to(split.next_multiple_of(CAPACITY_STEP));
    let (half, index) =
        if index <= split && split < FANOUT { (items, index) } else { (&mut right, index - split) };
    reserve_one(half);
    half.insert(index, item);
    Some(right)
}

/// Reserves capacity for one more item.
#[inline]
fn reserve_one<T>(items: &mut Vec<T>) {
    if items.len() == items.capacity() {
        items.reserve_exact((items.len() + 1).next_multiple_of(CAPACITY_STEP) - items.len());
    }
}

fn append<T: Clone>(items: &mut Vec<T>, more: &[T]) {
    items.reserve_exact(more.len().next_multiple_of(CAPACITY_STEP));
    items.extend_from_slice(more);
}

fn remove<E: TableEntry>(node: &mut Arc<TreeNode<E>>, key: E::Key) -> Option<E> {
    match make_unique(node) {
        TreeNode::Page(page) => {
            let removed = page.remove(search_page(page, None, key).ok()?);
            if page.capacity() >= page.len() + 2 * CAPACITY_STEP {
                page.shrink_to(page.len().next_multiple_of(CAPACITY_STEP));
            }
            Some(removed)
        }
        TreeNode::Internal(branches) => {
            let index = branch_index(branches, key);
            let removed = remove(&mut branches[index].node, key);
            match branches[index].node.first_key() {
                Some(first_key) => branches[index].first_key = first_key,
                None => drop(branches.remove(index)),
            }
            // Merge an underfull node with a sibling.
            if branches.get(index).is_some_and(|branch| branch.node.len() <= FANOUT / 4) {
                let merged = index > 0 && try_merge(branches, index - 1);
                if !merged && index + 1 < branches.len() {
                    try_merge(branches, index);
                }
            }
            removed
        }
    }
}

/// Merges a branch with the next branch if the result still has free capacity. Returns whether they were merged.
fn try_merge<E: TableEntry>(branches: &mut Vec<TreeBranch<E>>, index: usize) -> bool {
    if branches[index].node.len() + branches[index + 1].node.len() > FANOUT * 3 / 4 {
        return false;
    }
    let next = branches.remove(index + 1).node;
    match (make_unique(&mut branches[index].node), &*next) {
        (TreeNode::Page(page), TreeNode::Page(next)) => append(page, next),
        (TreeNode::Internal(children), TreeNode::Internal(next)) => append(children, next),
        _ => unreachable!("neighbours are equally high"),
    }
    true
}

/// Searches a page like `binary_search`. `first_key` is the page's first key, if it is known. It is used to guess the
/// position, because entries are large and each probe needs a memory access.
#[inline]
fn search_page<E: TableEntry>(
    page: &[E],
    first_key: Option<E::Key>,
    key: E::Key,
) -> Result<usize, usize> {
    let guess = first_key.map_or(0, |first_key| E::key_distance(first_key, key));
    if page.get(guess).is_some_and(|entry| entry.key() == key) {
        return Ok(guess);
    }
    if page.last().is_none_or(|last| last.key() < key) {
        return Err(page.len());
    }
    page.binary_search_by(|entry| entry.key().cmp(&key))
}

#[inline]
fn branch_index<E: TableEntry>(branches: &[TreeBranch<E>], key: E::Key) -> usize {
    branches.partition_point(|branch| branch.first_key <= key).saturating_sub(1)
}

/// Returns the node for writing. If views share the node, it is copied first.
#[inline]
fn make_unique<E: TableEntry>(node: &mut Arc<TreeNode<E>>) -> &mut TreeNode<E> {
    Arc::make_mut(node)
}

/// An iterator over entries in key order.
pub(crate) struct TableIter<'a, E: TableEntry> {
    table: &'a PagedTable<E>,
    page: std::slice::Iter<'a, E>,
    /// The first key of the next page.
    next_page_key: Option<E::Key>,
}

impl<'a, E: TableEntry> Iterator for TableIter<'a, E> {
    type Item = &'a E;

    // In the steady state, a planning pass over all services spends most of its time here.
    #[inline(always)]
    fn next(&mut self) -> Option<&'a E> {
        if let Some(entry) = self.page.next() {
            return Some(entry);
        }
        let PageSearch { page, next_page_key, .. } = self.table.root.find_page(self.next_page_key?);
        self.page = page.iter();
        self.next_page_key = next_page_key;
        self.page.next()
    }
}

/// A cursor that remembers its position, so that lookups of consecutive keys need no search.
pub(crate) struct LookupCursor<'a, E: TableEntry> {
    table: &'a PagedTable<E>,
    page: &'a [E],
    next_index: usize,
}

impl<'a, E: TableEntry> LookupCursor<'a, E> {
    #[inline]
    pub fn get(&mut self, key: E::Key) -> Option<&'a E> {
        if self.page.get(self.next_index).is_none_or(|entry| entry.key() != key) {
            let PageSearch { page, first_key, .. } = self.table.root.find_page(key);
            self.next_index = search_page(page, first_key, key).ok()?;
            self.page = page;
        }
        self.next_index += 1;
        self.page.get(self.next_index - 1)
    }
}

impl<E: TableEntry> Default for PagedTable<E> {
    fn default() -> Self {
        Self { root: Arc::new(TreeNode::Page(Vec::new())), len: 0, last_inserted: None }
    }
}

/// Accepts entries in any order. Sorted input produces full pages.
impl<E: TableEntry> FromIterator<E> for PagedTable<E> {
    fn from_iter<I: IntoIterator<Item = E>>(entries: I) -> Self {
        let mut table = Self::default();
        for entry in entries {
            table.insert(entry);
        }
        table
    }
}

impl<E: TableEntry> PartialEq for PagedTable<E> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.diff(other).next().is_none()
    }
}

impl<E: TableEntry> Eq for PagedTable<E> {}

impl<E: TableEntry + fmt::Debug> fmt::Debug for PagedTable<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests;
