//! A sorted table of small objects: a tree whose pages views share.
//!
//! A clone is a view and costs next to nothing; a write copies what leads to the object, if a view
//! still has it. Of a million tasks each byte and each pointer counts: objects lie beside each other
//! in the order of their keys, and pages are full where keys came in order.
//!
//! How objects are divided into pages depends on how they came. Nothing that can be read does.

mod diff;

use std::fmt;

// Whether a page is shared is asked at each step of each write; without weak counts that is a plain look.
use triomphe::Arc;

pub(crate) use diff::Difference;

/// Objects of a page, and branches of a tree node. More make walks cheaper, and writes while a view
/// is held dearer.
const WIDTH: usize = 32;
/// Room is made for so many at a time.
const ROOM: usize = 8;

/// Something that knows its own key, which never changes.
pub(crate) trait Entry: Clone + Eq {
    type Key: Ord + Copy;

    fn key(&self) -> Self::Key;

    /// How many objects further a key is where no number is left out between them: to look there
    /// first spares most searches.
    #[inline]
    fn steps(_from: Self::Key, _to: Self::Key) -> usize {
        0
    }
}

#[derive(Clone)]
pub(crate) struct Pages<E: Entry> {
    root: Arc<Node<E>>,
    len: usize,
    /// What came last: the next one often follows it.
    latest: Option<E::Key>,
}

/// All pages are equally far from the root, and only the root may be empty.
#[derive(Clone)]
enum Node<E: Entry> {
    Page(Vec<E>),
    Fork(Vec<Branch<E>>),
}

#[derive(Clone)]
struct Branch<E: Entry> {
    /// The key of its first object.
    first: E::Key,
    node: Arc<Node<E>>,
}

impl<E: Entry> Pages<E> {
    pub fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub fn get(&self, key: E::Key) -> Option<&E> {
        let found = self.root.page_of(key);
        found.page.get(place(found.page, found.first, key).ok()?)
    }

    pub fn iter(&self) -> Walk<'_, E> {
        Walk { table: self, page: [].iter(), next: self.root.first() }
    }

    /// In order, from a key on.
    pub fn from(&self, key: E::Key) -> Walk<'_, E> {
        let PageSearch { page, next, .. } = self.root.page_of(key);
        let page = &page[page.partition_point(|entry| entry.key() < key)..];
        Walk { table: self, page: page.iter(), next }
    }

    /// The last one that does not lie beyond a key.
    pub fn last_until(&self, key: E::Key) -> Option<&E> {
        let page = self.root.page_of(key).page;
        page[..page.partition_point(|entry| entry.key() <= key)].last()
    }

    /// Looks up many, of which most follow each other.
    pub fn finder(&self) -> Finder<'_, E> {
        Finder { table: self, page: &[], next: 0 }
    }

    /// Returns what it takes the place of.
    pub fn insert(&mut self, entry: E) -> Option<E> {
        let latest = self.latest.replace(entry.key());
        match insert(&mut self.root, None, entry, latest) {
            Inserted::InsteadOf(old) => return Some(old),
            Inserted::Added => {}
            Inserted::Split { rest, .. } => {
                let half = self.root.first().map(|first| Branch { first, node: self.root.clone() });
                self.root = Arc::new(Node::Fork(half.into_iter().chain([rest]).collect()));
            }
        }
        self.len += 1;
        None
    }

    pub fn remove(&mut self, key: E::Key) -> Option<E> {
        // Nothing is copied for what is not there.
        self.get(key)?;
        let removed = remove(&mut self.root, key)?;
        self.len -= 1;
        while let Node::Fork(branches) = &*self.root
            && let [only] = branches.as_slice()
        {
            self.root = only.node.clone();
        }
        Some(removed)
    }
}

impl<E: Entry> Node<E> {
    #[inline]
    fn page_of(&self, key: E::Key) -> PageSearch<'_, E> {
        let (mut node, mut first, mut next) = (self, None, None);
        loop {
            match node {
                Node::Page(page) => return PageSearch { page, first, next },
                Node::Fork(branches) => {
                    let at = branch_of(branches, key);
                    next = branches.get(at + 1).map(|branch| branch.first).or(next);
                    first = Some(branches[at].first);
                    node = &branches[at].node;
                }
            }
        }
    }

    fn first(&self) -> Option<E::Key> {
        match self {
            Node::Page(page) => page.first().map(Entry::key),
            Node::Fork(branches) => branches.first().map(|branch| branch.first),
        }
    }

    fn len(&self) -> usize {
        match self {
            Node::Page(page) => page.len(),
            Node::Fork(branches) => branches.len(),
        }
    }
}

/// The page where a key is or would be.
struct PageSearch<'a, E: Entry> {
    page: &'a [E],
    /// Its first key, if that is known without a look at it.
    first: Option<E::Key>,
    /// Where the next page begins.
    next: Option<E::Key>,
}

enum Inserted<E: Entry> {
    Added,
    InsteadOf(E),
    /// The node was full: this one comes behind it. `run`: because keys come in order.
    Split {
        rest: Branch<E>,
        run: bool,
    },
}

fn insert<E: Entry>(
    node: &mut Arc<Node<E>>,
    first: Option<E::Key>,
    entry: E,
    latest: Option<E::Key>,
) -> Inserted<E> {
    match own(node) {
        Node::Page(page) => match place(page, first, entry.key()) {
            Ok(at) => Inserted::InsteadOf(std::mem::replace(&mut page[at], entry)),
            Err(at) => {
                let run = at > 0 && latest == Some(page[at - 1].key());
                match put(page, at, entry, run) {
                    Some(rest) => {
                        let first = rest[0].key();
                        let node = Arc::new(Node::Page(rest));
                        Inserted::Split { rest: Branch { first, node }, run }
                    }
                    None => Inserted::Added,
                }
            }
        },
        Node::Fork(branches) => {
            let at = branch_of(branches, entry.key());
            let branch = &mut branches[at];
            let first = Some(branch.first);
            branch.first = branch.first.min(entry.key());
            let (rest, run) = match insert(&mut branch.node, first, entry, latest) {
                Inserted::Split { rest, run } => (rest, run),
                inserted => return inserted,
            };
            match put(branches, at + 1, rest, run) {
                Some(rest) => {
                    let first = rest[0].first;
                    let node = Arc::new(Node::Fork(rest));
                    Inserted::Split { rest: Branch { first, node }, run }
                }
                None => Inserted::Added,
            }
        }
    }
}

/// Puts an item where it belongs. Of a full node it returns the part that is to be a node of its
/// own, never an empty one: what lies behind the item where items come in order, so that nodes fill up; half of it
/// elsewhere, so that both have room.
fn put<T>(items: &mut Vec<T>, at: usize, item: T, run: bool) -> Option<Vec<T>> {
    if items.len() < WIDTH {
        make_room(items);
        items.insert(at, item);
        return None;
    }
    let cut = if run { at } else { WIDTH / 2 };
    let mut rest = items.split_off(cut);
    items.shrink_to(cut.next_multiple_of(ROOM));
    let (half, at) = if at <= cut && cut < WIDTH { (items, at) } else { (&mut rest, at - cut) };
    make_room(half);
    half.insert(at, item);
    Some(rest)
}

/// For one more.
#[inline]
fn make_room<T>(items: &mut Vec<T>) {
    if items.len() == items.capacity() {
        items.reserve_exact((items.len() + 1).next_multiple_of(ROOM) - items.len());
    }
}

fn append<T: Clone>(items: &mut Vec<T>, more: &[T]) {
    items.reserve_exact(more.len().next_multiple_of(ROOM));
    items.extend_from_slice(more);
}

fn remove<E: Entry>(node: &mut Arc<Node<E>>, key: E::Key) -> Option<E> {
    match own(node) {
        Node::Page(page) => {
            let removed = page.remove(place(page, None, key).ok()?);
            if page.capacity() >= page.len() + 2 * ROOM {
                page.shrink_to(page.len().next_multiple_of(ROOM));
            }
            Some(removed)
        }
        Node::Fork(branches) => {
            let at = branch_of(branches, key);
            let removed = remove(&mut branches[at].node, key);
            match branches[at].node.first() {
                Some(first) => branches[at].first = first,
                None => drop(branches.remove(at)),
            }
            // What was left small goes together with a neighbour.
            if branches.get(at).is_some_and(|branch| branch.node.len() <= WIDTH / 4) {
                let joined = at > 0 && join(branches, at - 1);
                if !joined && at + 1 < branches.len() {
                    join(branches, at);
                }
            }
            removed
        }
    }
}

/// Makes one of a branch and the next if that leaves it room.
fn join<E: Entry>(branches: &mut Vec<Branch<E>>, at: usize) -> bool {
    if branches[at].node.len() + branches[at + 1].node.len() > WIDTH * 3 / 4 {
        return false;
    }
    let next = branches.remove(at + 1).node;
    match (own(&mut branches[at].node), &*next) {
        (Node::Page(page), Node::Page(next)) => append(page, next),
        (Node::Fork(fork), Node::Fork(next)) => append(fork, next),
        _ => unreachable!("neighbours are equally high"),
    }
    true
}

/// Where a key is or would be. `first` is the page's first key, if known: objects are large, and each
/// that is looked at has to come from memory.
#[inline]
fn place<E: Entry>(page: &[E], first: Option<E::Key>, key: E::Key) -> Result<usize, usize> {
    let near = first.map_or(0, |first| E::steps(first, key));
    if page.get(near).is_some_and(|entry| entry.key() == key) {
        return Ok(near);
    }
    if page.last().is_none_or(|last| last.key() < key) {
        return Err(page.len());
    }
    page.binary_search_by(|entry| entry.key().cmp(&key))
}

#[inline]
fn branch_of<E: Entry>(branches: &[Branch<E>], key: E::Key) -> usize {
    branches.partition_point(|branch| branch.first <= key).saturating_sub(1)
}

/// The node as the caller's own; views that share it keep it as it was.
#[inline]
fn own<E: Entry>(node: &mut Arc<Node<E>>) -> &mut Node<E> {
    Arc::make_mut(node)
}

/// Entries in order.
pub(crate) struct Walk<'a, E: Entry> {
    table: &'a Pages<E>,
    page: std::slice::Iter<'a, E>,
    /// Where the next page begins.
    next: Option<E::Key>,
}

impl<'a, E: Entry> Iterator for Walk<'a, E> {
    type Item = &'a E;

    // A pass over services at rest is little else.
    #[inline(always)]
    fn next(&mut self) -> Option<&'a E> {
        if let Some(entry) = self.page.next() {
            return Some(entry);
        }
        let PageSearch { page, next, .. } = self.table.root.page_of(self.next?);
        self.page = page.iter();
        self.next = next;
        self.page.next()
    }
}

/// Remembers where it was.
pub(crate) struct Finder<'a, E: Entry> {
    table: &'a Pages<E>,
    page: &'a [E],
    next: usize,
}

impl<'a, E: Entry> Finder<'a, E> {
    #[inline]
    pub fn get(&mut self, key: E::Key) -> Option<&'a E> {
        if self.page.get(self.next).is_none_or(|entry| entry.key() != key) {
            let PageSearch { page, first, .. } = self.table.root.page_of(key);
            self.next = place(page, first, key).ok()?;
            self.page = page;
        }
        self.next += 1;
        self.page.get(self.next - 1)
    }
}

impl<E: Entry> Default for Pages<E> {
    fn default() -> Self {
        Self { root: Arc::new(Node::Page(Vec::new())), len: 0, latest: None }
    }
}

/// Of entries in any order; those that come in order fill their pages.
impl<E: Entry> FromIterator<E> for Pages<E> {
    fn from_iter<I: IntoIterator<Item = E>>(entries: I) -> Self {
        let mut table = Self::default();
        for entry in entries {
            table.insert(entry);
        }
        table
    }
}

impl<E: Entry> PartialEq for Pages<E> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.diff(other).next().is_none()
    }
}

impl<E: Entry> Eq for Pages<E> {}

impl<E: Entry + fmt::Debug> fmt::Debug for Pages<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

#[cfg(test)]
mod tests;
