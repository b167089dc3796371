//! Chooses the next message for an alert target, and the mail recipients to skip when sending it.
//!
//! A round tries each waiting message once, oldest first, so a refused message or recipient delays no other. A refused
//! recipient is skipped for the rest of the round, and therefore never receives an alert's resolution before the alert
//! itself.
//!
//! This progress is kept in memory. A new leader sends a waiting message to all recipients, under the same id.

use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct DeliveryRounds {
    /// The target's mail addresses. The set is empty for a webhook.
    recipients: BTreeSet<String>,
    /// For each waiting message, the recipients that need no further attempt.
    finished_recipients: BTreeMap<u64, BTreeSet<String>>,
    /// Messages that wait for the next round.
    postponed_messages: BTreeSet<u64>,
    /// Recipients that wait for the next round.
    deferred_recipients: BTreeSet<String>,
}

impl DeliveryRounds {
    pub fn new(recipients: &[String]) -> Self {
        Self { recipients: recipients.iter().cloned().collect(), ..Self::default() }
    }

    pub fn begin_next_round(&mut self) {
        self.postponed_messages.clear();
        self.deferred_recipients.clear();
    }

    /// Returns the first of the waiting messages that this round can still send, and the recipients to skip.
    pub fn next_attempt(&mut self, waiting: &[u64]) -> Option<(u64, BTreeSet<String>)> {
        self.finished_recipients.retain(|id, _| waiting.contains(id));
        waiting.iter().filter(|id| !self.postponed_messages.contains(id)).find_map(|id| {
            let finished = self.finished_recipients.get(id).into_iter().flatten();
            let skipped: BTreeSet<String> =
                finished.chain(&self.deferred_recipients).cloned().collect();
            (self.recipients.is_empty() || skipped != self.recipients).then_some((*id, skipped))
        })
    }

    pub fn postpone(&mut self, id: u64) {
        self.postponed_messages.insert(id);
    }

    /// Records an attempt without any refusal, and returns whether the message is now delivered.
    pub fn record_success(&mut self, id: u64) -> bool {
        let accepted: Vec<String> =
            self.recipients.difference(&self.deferred_recipients).cloned().collect();
        self.record_recipients(id, &accepted, &[])
    }

    /// Records which recipients were accepted and which were rejected permanently. Returns whether the message is now
    /// delivered.
    pub fn record_recipients(&mut self, id: u64, accepted: &[String], rejected: &[String]) -> bool {
        let finished = self.finished_recipients.entry(id).or_default();
        finished.extend(accepted.iter().cloned());
        // A server that accepts no recipient is probably misconfigured, so its rejections are retried.
        if !finished.is_empty() {
            finished.extend(rejected.iter().cloned());
        }
        self.deferred_recipients.extend(self.recipients.difference(finished).cloned());
        *finished == self.recipients
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns one recipient for each letter.
    fn recipients<T: FromIterator<String>>(letters: &str) -> T {
        letters.chars().map(String::from).collect()
    }

    fn recipient_list(letters: &str) -> Vec<String> {
        recipients(letters)
    }

    #[test]
    fn deferred_recipient_catches_up_without_delaying_others() {
        let mut rounds = DeliveryRounds::new(&recipient_list("abc"));
        assert!(!rounds.record_recipients(1, &recipient_list("a"), &recipient_list("c")));
        assert_eq!(rounds.next_attempt(&[1, 2]), Some((2, recipients("b"))));
        assert!(!rounds.record_success(2));
        assert_eq!(rounds.next_attempt(&[1, 2]), None);

        rounds.begin_next_round();
        assert_eq!(rounds.next_attempt(&[1, 2]), Some((1, recipients("ac"))));
        assert!(rounds.record_success(1));
        assert_eq!(rounds.next_attempt(&[2]), Some((2, recipients("ac"))));
        assert!(
            rounds.record_recipients(2, &[], &recipient_list("b")),
            "a permanent rejection ends the retries"
        );
        assert_eq!(rounds.next_attempt(&[3]), Some((3, recipients(""))));
        assert!(rounds.finished_recipients.is_empty());
    }

    #[test]
    fn message_rejected_for_all_recipients_is_retried() {
        let mut rounds = DeliveryRounds::new(&recipient_list("ab"));
        assert!(!rounds.record_recipients(1, &[], &recipient_list("ab")));
        assert_eq!(rounds.next_attempt(&[1, 2]), None);
        rounds.begin_next_round();
        assert_eq!(rounds.next_attempt(&[1, 2]), Some((1, recipients(""))));
    }

    #[test]
    fn refused_message_does_not_delay_other_messages() {
        let mut rounds = DeliveryRounds::new(&[]);
        rounds.postpone(1);
        assert_eq!(rounds.next_attempt(&[1, 2]), Some((2, recipients(""))));
        assert!(rounds.record_success(2));
        assert_eq!(rounds.next_attempt(&[1]), None);
        rounds.begin_next_round();
        assert_eq!(rounds.next_attempt(&[1]), Some((1, recipients(""))));
    }
}
