//! The known manager addresses, from the command line and from the managers themselves. They are shuffled so that
//! workers spread evenly across managers.

use std::sync::Mutex;

use cluster_daemon::lock;
use rand::RngExt;
use rand::seq::SliceRandom;

use crate::managers::member::MemberRecord;
use crate::node::data_dir::DataDir;

pub struct ManagerAddresses {
    /// The lock keeps writes in order.
    data: Mutex<DataDir>,
    book: Mutex<AddressBook>,
}

struct AddressBook {
    member: MemberRecord,
    /// Addresses from the command line. They are tried even if managers advertise others, which may be unreachable.
    configured: Vec<String>,
    shuffled: Vec<String>,
    next_index: usize,
    /// The address returned last. It is not returned twice in a row unless it is the only address.
    last_returned: String,
}

impl ManagerAddresses {
    pub fn new(data: DataDir, member: MemberRecord, configured: Vec<String>) -> Self {
        let mut book = AddressBook {
            member,
            configured,
            shuffled: Vec::new(),
            next_index: 0,
            last_returned: String::new(),
        };
        book.shuffle();
        Self { data: Mutex::new(data), book: Mutex::new(book) }
    }

    /// Returns the next address to try, in round-robin order.
    pub fn next(&self) -> String {
        let mut book = lock(&self.book);
        for _ in 0..2 {
            let index = book.next_index % book.shuffled.len().max(1);
            book.next_index = index + 1;
            match book.shuffled.get(index) {
                Some(address) if *address == book.last_returned && book.shuffled.len() > 1 => {}
                Some(address) => {
                    book.last_returned = address.clone();
                    break;
                }
                None => break,
            }
        }
        book.last_returned.clone()
    }

    /// Returns the address for a one-off request that has failed `failures` times. Attempts alternate between the session's
    /// manager and a random one, because the former may be faulty and the latter lost.
    pub fn for_request(&self, failures: u32) -> String {
        let book = lock(&self.book);
        let prefers_session = failures.is_multiple_of(2) && !book.last_returned.is_empty();
        match book.shuffled.len() {
            _ if prefers_session => book.last_returned.clone(),
            0 => String::new(),
            count => book.shuffled[rand::rng().random_range(0..count)].clone(),
        }
    }

    /// Replaces the addresses with the list that a manager sent. Returns whether they have changed.
    pub fn update(&self, addresses: Vec<String>) -> bool {
        let mut book = lock(&self.book);
        let has_changed = book.member.update_managers(addresses);
        if has_changed {
            book.shuffle();
            tracing::info!(managers = book.member.managers.join(","), "managers changed");
        }
        has_changed
    }

    pub fn set_start_count(&self, count: u64) {
        lock(&self.book).member.start_count = count;
    }

    /// Saves the addresses and the start count for the next start. Blocking.
    pub fn save(&self) {
        let data = lock(&self.data);
        let member = lock(&self.book).member.clone();
        if let Err(error) = member.store(&data) {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(error, "failed to save the manager addresses");
        }
    }
}

impl AddressBook {
    fn shuffle(&mut self) {
        let mut order = self.member.managers.clone();
        order.shuffle(&mut rand::rng());
        for configured in &self.configured {
            if !order.contains(configured) {
                order.push(configured.clone());
            }
        }
        self.shuffled = order;
        self.next_index = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_rotate_and_updates_are_saved() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::new(dir.path());
        let member =
            MemberRecord { name: "w".into(), start_count: 1, managers: vec!["a:1".into()] };
        let managers =
            ManagerAddresses::new(data.clone(), member, vec!["a:1".into(), "b:1".into()]);
        let mut seen: Vec<_> = (0..2).map(|_| managers.next()).collect();
        assert!((0..20).all(|round| managers.for_request(2 * round) == seen[1]));
        assert!((0..100).any(|_| managers.for_request(1) == seen[0]));
        seen.sort();
        assert_eq!(seen, ["a:1", "b:1"]);
        assert!(managers.update(vec!["c:1".into(), "d:1".into()]));
        managers.save();
        let mut seen: Vec<_> = (0..4).map(|_| managers.next()).collect();
        seen.sort();
        assert_eq!(seen, ["a:1", "b:1", "c:1", "d:1"]);
        let saved = MemberRecord::load(&data).unwrap().unwrap();
        assert_eq!(saved.managers, ["c:1", "d:1"]);
    }
}
