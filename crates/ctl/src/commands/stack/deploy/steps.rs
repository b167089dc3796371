//! The services of a stack, in the order of their dependencies.
//!
//! *Flow.* All are sent at once; those that must wait for others are queued, and the managers make these changes in
//! order. The rest only shows how that goes. What is as it should be is not touched.
//! *On failure* of a service, those that depend on it stay as they were, and the others go on. Ctrl-C, a terminal that
//! closes or a lost connection end only the wait. A service that takes over a port or route from another cannot be
//! queued. From that service on, the deploy waits for dependencies itself, and starts nothing more once it has ended.
//! *Beside* another deploy of the stack the later one wins, and the earlier one ends.

mod follow;
mod release;
mod wait;
mod write;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use cluster_client::{Client, Error};
use cluster_compose::stack::{Stack, StackService, Until};
use futures::FutureExt as _;
use tokio::signal::unix::SignalKind;

use self::wait::interrupted;
use self::write::Written;
use super::Args;
use super::left::Left;
use super::order::{self, Unfinished};
use crate::commands::service::converge::Goal;
use crate::commands::stack::present::{Present, name_of};
use crate::commands::stack::queue::untouched;
use crate::invocation::Invocation;
use crate::signals::Signals;

/// A deploy under way.
pub struct Deploy<'a> {
    args: &'a Args,
    stack: &'a Stack,
    /// The position of each key in the stack's services.
    positions: BTreeMap<&'a str, usize>,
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
    /// What later services may have to wait for.
    unfinished: BTreeMap<String, Unfinished>,
    /// Changes that are with the managers, and not known to be made.
    queued: BTreeMap<String, Written>,
    /// Those among the held ones that have not failed, but took longer than the user wanted to wait.
    slow: BTreeSet<String>,
    /// A signal that came while services were sent.
    signal: Option<SignalKind>,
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
            positions: stack.services.iter().map(|member| member.key.as_str()).zip(0..).collect(),
            present,
            versions,
            client,
            // From here on they end what can be told, and nothing in the middle of a change.
            signals: Signals::listen()?,
            changed: BTreeMap::new(),
            awaited: BTreeMap::new(),
            checked: BTreeMap::new(),
            held: BTreeSet::new(),
            unfinished: BTreeMap::new(),
            queued: BTreeMap::new(),
            slow: BTreeSet::new(),
            signal: None,
            left: Left::default(),
            failure: None,
        })
    }

    pub async fn write_all(&mut self, invocation: &mut Invocation) -> Result<(), Error> {
        let mut open: VecDeque<&StackService> = self.stack.services.iter().collect();
        let Err(error) = self.write_each(&mut open, invocation).await else { return Ok(()) };
        Box::pin(self.forget_what_left_the_queue()).await;
        let is_queued = |member: &&StackService| {
            self.queued.contains_key(&member.key) && !self.held.contains(&member.key)
        };
        let queued: Vec<_> = self.stack.services.iter().filter(is_queued).collect();
        queued.into_iter().chain(open).for_each(|member| self.hold(member, invocation));
        Err(self.beside_first(error, invocation))
    }

    /// Takes each service out of `open` before it is sent.
    async fn write_each(
        &mut self,
        open: &mut VecDeque<&'a StackService>,
        invocation: &mut Invocation,
    ) -> Result<(), Error> {
        self.send(open, invocation).await?;
        if self.args.wait_queued || !(self.args.patience.is_detached() && open.is_empty()) {
            for member in &self.stack.services {
                Box::pin(self.follow(member, invocation)).await?;
            }
        }
        if let Some(next) = open.front()
            && let Some(holder) = self.in_the_way_of(next).first()
        {
            invocation.printer.say(&format!(
                "notice: service {} takes over from {}, so this command has to wait for dependencies itself",
                next.spec.name,
                name_of(holder)
            ));
        }
        while let Some(member) = open.front().copied() {
            let is_met = self.meets_dependencies(member, invocation).await?;
            open.pop_front();
            match is_met {
                true => Box::pin(self.write_now(member, invocation)).await?,
                false => self.hold(member, invocation),
            }
        }
        if self.signal.is_some() { Ok(()) } else { self.refuse_overtaken().await }
    }

    /// Sends services until one has to wait and the managers cannot queue it. Only a second signal ends this: half a
    /// stack is not what the user of a terminal that closes wants.
    async fn send(
        &mut self,
        open: &mut VecDeque<&'a StackService>,
        invocation: &mut Invocation,
    ) -> Result<(), Error> {
        while let Some(member) = open.front().copied() {
            if let Some(signal) = self.signals.next().now_or_never() {
                // Kernel and shell each send a hang-up for one terminal.
                if self.signal.replace(signal).is_some() && signal != SignalKind::hangup() {
                    return Err(interrupted(signal, "interrupted", &self.stack.name));
                }
                invocation
                    .printer
                    .say("sending the remaining services first; interrupt again to stop");
            }
            let keys = member.after.iter().map(|it| &it.on).chain(self.queued.keys());
            let positions: BTreeSet<_> =
                keys.filter_map(|key| self.positions.get(key.as_str())).collect();
            let candidates = positions.into_iter().map(|position| &self.stack.services[*position]);
            let after = order::dependencies(member, candidates, &self.present, &self.unfinished);
            // What others give up for it would be served by nobody while it is queued.
            if !after.is_empty() && !self.in_the_way_of(member).is_empty() {
                break;
            }
            open.pop_front();
            if after.is_empty() {
                Box::pin(self.write_now(member, invocation)).await?;
            } else {
                Box::pin(self.write(member, &after, invocation)).await?;
            }
        }
        Ok(())
    }

    /// The deploy does no more for this service.
    fn hold(&mut self, member: &StackService, invocation: &mut Invocation) {
        let name = &member.spec.name;
        let line = match self.queued.contains_key(&member.key) {
            true => format!(
                "service {name} stays queued; `clusterctl stack cancel {}` withdraws it",
                self.stack.name
            ),
            false => untouched(name, self.present.service(name).is_some()),
        };
        invocation.printer.say(&line);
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
