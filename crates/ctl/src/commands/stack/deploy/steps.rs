//! The services of a stack, one after the other.
//!
//! *Flow.* Each waits for those that it depends on. What is as it should be is not touched.
//! *On failure* of a service, those that depend on it stay as they were, and the others go on. Whatever else ends a
//! wait, such as Ctrl-C, a terminal that closes or managers that are gone, ends the deploy: nothing more is begun.
//! *Beside* another deploy of the stack the later one wins, and the earlier one ends.

mod wait;
mod write;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use cluster_client::{Client, Error};
use cluster_compose::stack::{Stack, StackService, Until};

use super::Args;
use super::left::Left;
use crate::commands::service::converge::Goal;
use crate::commands::stack::present::Present;
use crate::invocation::Invocation;
use crate::signals::Signals;

/// A deploy under way.
pub struct Deploy<'a> {
    args: &'a Args,
    stack: &'a Stack,
    present: Present,
    versions: BTreeMap<(i32, String), u32>,
    client: Client,
    signals: Signals,
    /// What to wait for, by the services' keys, and since when.
    changed: BTreeMap<String, (Goal, Instant)>,
    /// Keys of services that others waited for, and for what; with the reason where that did not come.
    awaited: BTreeMap<(String, Until), Option<Error>>,
    /// How long their health checks may take to find them unhealthy.
    checked: BTreeMap<String, Duration>,
    /// Those that were left as they were, since what they need failed.
    held: BTreeSet<String>,
    left: Left,
    failure: Option<Error>,
}

impl<'a> Deploy<'a> {
    pub fn new(
        args: &'a Args,
        stack: &'a Stack,
        present: Present,
        versions: BTreeMap<(i32, String), u32>,
        client: Client,
    ) -> Result<Self, Error> {
        Ok(Self {
            args,
            stack,
            present,
            versions,
            client,
            // From here on they end what can be told, and nothing in the middle of a change.
            signals: Signals::listen()?,
            changed: BTreeMap::new(),
            awaited: BTreeMap::new(),
            checked: BTreeMap::new(),
            held: BTreeSet::new(),
            left: Left::default(),
            failure: None,
        })
    }

    pub async fn write_all(&mut self, invocation: &mut Invocation) -> Result<(), Error> {
        let members = &self.stack.services;
        for (place, member) in members.iter().enumerate() {
            let (untouched, error) = match self.meets_dependencies(member, invocation).await {
                Ok(true) => match Box::pin(self.write(member, invocation)).await {
                    Ok(()) => continue,
                    Err(error) => (place + 1, error),
                },
                Ok(false) => {
                    self.hold(member, invocation);
                    continue;
                }
                Err(error) => (place, error),
            };
            members.iter().skip(untouched).for_each(|member| self.hold(member, invocation));
            return Err(self.beside_first(error, invocation));
        }
        self.refuse_overtaken().await.map_err(|error| self.beside_first(error, invocation))
    }

    fn hold(&mut self, member: &StackService, invocation: &mut Invocation) {
        let name = &member.spec.name;
        let is_there = self.present.service(name).is_some();
        let left = if is_there { "left as it was" } else { "not created" };
        invocation.printer.say(&format!("service {name} is {left}"));
        self.held.insert(member.key.clone());
    }

    /// A failure that was kept for the end is not lost for another one.
    fn beside_first(&mut self, error: Error, invocation: &mut Invocation) -> Error {
        match self.failure.take() {
            Some(first) if first.message != error.message => invocation.printer.error(&first),
            _ => {}
        }
        error
    }

    async fn refuse_overtaken(&mut self) -> Result<(), Error> {
        let now = self.client.all_services(false).await?;
        self.left.refuse_changed(&now, &self.stack.name)
    }
}
