//! Waiting for services, until somebody ends that.

use cluster_client::{Error, Exit};
use cluster_compose::stack::{Dependency, StackService, Until};
use futures::FutureExt as _;
use tokio::signal::unix::SignalKind;

use super::Deploy;
use crate::commands::route::announce::announce;
use crate::commands::service::converge::{self, End, PortBaseline, last_lines};
use crate::commands::stack::deploy::order::condition;
use crate::commands::stack::outcome::unhealthy;
use crate::commands::stack::queue::reached;
use crate::invocation::Invocation;

impl Deploy<'_> {
    /// Waits for those that this deploy changed, or that do not run yet: later restarts of a service touch nobody.
    pub(super) async fn meets_dependencies(
        &mut self,
        member: &StackService,
        invocation: &mut Invocation,
    ) -> Result<bool, Error> {
        let mut needed = member.after.iter().filter(|dependency| dependency.is_required);
        if needed.any(|dependency| self.held.contains(&dependency.on)) {
            return Ok(false);
        }
        if let Some(signal) = self.asked_to_end() {
            return Err(interrupted(signal, "interrupted", &self.stack.name));
        }
        let mut has_waited = false;
        for dependency in &member.after {
            if !self.changed.contains_key(&dependency.on) {
                continue;
            }
            let what = (dependency.on.clone(), dependency.until);
            let failure = match self.awaited.get(&what) {
                Some(known) => known.clone(),
                None => {
                    has_waited = true;
                    let failure = self.await_dependency(member, dependency, invocation).await?;
                    self.awaited.insert(what, failure.clone());
                    failure
                }
            };
            let Some(error) = failure else { continue };
            if !dependency.is_required {
                let line = format!("warning: {error}; {} can do without", member.spec.name);
                invocation.printer.say(&line);
                continue;
            }
            self.held.insert(dependency.on.clone());
            if error.exit == Exit::TimedOut {
                self.slow.insert(dependency.on.clone());
            }
            // Others go on, and the first failure is the deploy's.
            self.failure.get_or_insert(error);
            return Ok(false);
        }
        if has_waited {
            self.refuse_overtaken().await?;
        }
        match self.asked_to_end() {
            Some(signal) => Err(interrupted(signal, "interrupted", &self.stack.name)),
            None => Ok(true),
        }
    }

    /// Why what is waited for did not come. An error is what ends the deploy: nobody waits any more, or no manager answers.
    async fn await_dependency(
        &mut self,
        member: &StackService,
        dependency: &Dependency,
        invocation: &mut Invocation,
    ) -> Result<Option<Error>, Error> {
        let Some((goal, _)) = self.changed.get(&dependency.on) else { return Ok(None) };
        let until = reached(condition(dependency.until));
        let waits = format!("service {} waits until {} {until}", member.spec.name, goal.name);
        invocation.printer.say(&waits);
        let only_started = dependency.until == Until::Started;
        let allowed = self.checked.get(&dependency.on).copied().unwrap_or_default();
        let patience = self.args.patience.for_dependency(only_started).with_check(allowed);
        let interrupted =
            |signal| interrupted(signal, &format!("interrupted while {waits}"), &self.stack.name);
        let ended = tokio::select! {
            ended = converge::reach(invocation, &mut self.client, goal, &patience) => ended,
            // Also one that came before the wait began to listen.
            signal = self.signals.next() => return Err(interrupted(signal)),
        };
        match ended {
            Ok(End::Reached) if dependency.until == Until::Healthy => {
                let Some(why) = unhealthy(&mut self.client, &goal.id).await? else {
                    return Ok(None);
                };
                last_lines::show(&goal.id, &mut self.client, invocation).await;
                let hint = format!("see `clusterctl service ps {0}`", goal.name);
                Ok(Some(Error::refused(format!("service {} is {why}", goal.name)).hint(hint)))
            }
            Ok(End::Reached) => Ok(None),
            Ok(End::Interrupted) => Err(interrupted(SignalKind::interrupt())),
            Err(error) if error.exit == Exit::Unreachable => Err(error),
            Err(error) => Ok(Some(error)),
        }
    }

    /// A signal that came while a manager was asked, and nobody listened.
    fn asked_to_end(&mut self) -> Option<SignalKind> {
        self.signal.take().or_else(|| self.signals.next().now_or_never())
    }

    /// Waits for the rest. Jobs that nobody waited for may take as long as they like.
    pub async fn finish(&mut self, invocation: &mut Invocation) -> Result<(), Error> {
        let stack = self.stack;
        let see = format!("see `clusterctl stack ps {}`", stack.name);
        let is_detached = self.args.patience.is_detached();
        let signal = if is_detached { None } else { self.asked_to_end() };
        let is_open = |member: &&StackService| {
            self.changed.contains_key(&member.key) && !self.held.contains(&member.key)
        };
        let open: Vec<&StackService> = stack.services.iter().filter(is_open).collect();
        if is_detached || signal.is_some() {
            let goals = open.iter().filter_map(|member| self.changed.get(&member.key));
            goals.for_each(|(goal, _)| goal.warn(&mut invocation.printer, None));
            let is_unfinished =
                |member: &&StackService| is_open(member) || self.queued.contains_key(&member.key);
            let names =
                stack.services.iter().filter(is_unfinished).map(|member| member.spec.name.as_str());
            let names = names.collect::<Vec<_>>().join(", ");
            if !names.is_empty() && !self.args.patience.is_quiet() {
                invocation.printer.say(&format!("not waited for {names}; {see}"));
            }
            return self.end(signal, invocation);
        }
        for member in open {
            let Some((goal, begun)) = self.changed.get(&member.key) else { continue };
            if goal.is_job() {
                goal.warn(&mut invocation.printer, None);
                if !self.awaited.keys().any(|(key, _)| *key == member.key) {
                    let line =
                        format!("job {0} has begun; see `clusterctl service ps {0}`", goal.name);
                    invocation.printer.say(&line);
                }
                continue;
            }
            let check = self.checked.get(&member.key).copied().unwrap_or_default();
            let patience = self.args.patience.since(*begun).with_check(check);
            let signal = tokio::select! {
                ended = converge::reach(invocation, &mut self.client, goal, &patience) => match ended {
                    Ok(End::Reached) => None,
                    Ok(End::Interrupted) => Some(SignalKind::interrupt()),
                    Err(error) => return Err(self.beside_first(error, invocation)),
                },
                signal = self.signals.next() => Some(signal),
            };
            if signal.is_some() {
                invocation.printer.say(&format!("detached; {see}"));
                return self.end(signal, invocation);
            }
            // As with Docker, it goes on.
            if let Some(why) = unhealthy(&mut self.client, &goal.id).await? {
                invocation
                    .printer
                    .say(&format!("warning: service {} runs, but is {why}", goal.name));
                invocation.printer.say(
                    "hint: with `deploy: {update_config: {failure_action: pause}}`, a failing health check stops the task \
                     and fails the deploy",
                );
            }
        }
        self.finish_routes(invocation).await
    }

    async fn finish_routes(&mut self, invocation: &mut Invocation) -> Result<(), Error> {
        let stack = self.stack;
        let is_routed = |member: &&StackService| {
            !member.routing.routes.is_empty() && !self.held.contains(&member.key)
        };
        let routed: Vec<&str> =
            stack.services.iter().filter(is_routed).map(|it| it.spec.name.as_str()).collect();
        let (printer, patience) = (&mut invocation.printer, &self.args.patience);
        let verified = async {
            // Repeating a deploy that failed for the closed port of a route changes nothing, and must fail too.
            let is_unchanged = |it: &&StackService| {
                !self.changed.contains_key(&it.key) && !self.held.contains(&it.key)
            };
            let unchanged = stack.services.iter().filter(is_unchanged);
            for member in unchanged.filter(|it| is_routed(it) || !it.spec.ports.is_empty()) {
                let service = converge::read(&mut self.client, &member.spec.name).await?;
                converge::verify_ports(
                    &service,
                    &PortBaseline::default(),
                    &mut self.client,
                    printer,
                    patience,
                )
                .await?;
            }
            announce(&routed, &mut self.client, printer, patience).await;
            Ok(None)
        };
        let signal = tokio::select! {
            biased;
            verified = Box::pin(verified) => verified,
            signal = self.signals.next() => Ok(Some(signal)),
        };
        match signal {
            Ok(signal) => self.end(signal, invocation),
            Err(error) => Err(self.beside_first(error, invocation)),
        }
    }

    /// All services are changed. With Ctrl-C a person says that this is enough; a script learns from the exit code that
    /// nobody waited.
    fn end(
        &mut self,
        signal: Option<SignalKind>,
        invocation: &mut Invocation,
    ) -> Result<(), Error> {
        match signal.filter(|signal| *signal != SignalKind::interrupt()) {
            Some(signal) => {
                let error = Error::interrupted(signal.as_raw_value());
                Err(self.beside_first(error, invocation))
            }
            None => self.failure.take().map_or(Ok(()), Err),
        }
    }
}

pub(super) fn interrupted(signal: SignalKind, message: &str, stack: &str) -> Error {
    let error = Error::interrupted(signal.as_raw_value());
    Error { message: message.to_owned(), ..error }.hint(format!(
        "`clusterctl stack ps {stack}` shows what goes on; another deploy completes the rest"
    ))
}
