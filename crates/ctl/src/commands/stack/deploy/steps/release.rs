//! A route, or port 80, that moves from one service of the stack to another.
//!
//! Managers write one service at a time, and the one that gives it up may come later, or wait for the one that takes it.
//! So that one gives up only this, in the moment before the other is written, and gets it back if that fails.

use cluster_client::Error;
use cluster_compose::stack::StackService;
use cluster_pb::control::v1::UpdateServiceRequest;
use cluster_pb::types::v1 as pb;

use super::Deploy;
use crate::commands::service::{converge, routing};
use crate::commands::stack::present::name_of;
use crate::commands::stack::routes::{is_in_the_way, released};
use crate::invocation::Invocation;

impl Deploy<'_> {
    /// The services that are sent after this one, and are in its way until then.
    pub(super) fn in_the_way_of(&self, member: &StackService) -> Vec<pb::Service> {
        let prefix = format!("{}_", self.stack.name);
        let position = |name: &str| self.positions.get(name.strip_prefix(&prefix)?);
        let is_later =
            |holder: &&pb::Service| position(name_of(holder)) > position(&member.spec.name);
        let existing = self.present.possible_conflicts(member).filter(is_later);
        existing.filter(|holder| is_in_the_way(holder, member)).cloned().collect()
    }

    /// Writes a service at once, after others have made way for it.
    pub(super) async fn write_now(
        &mut self,
        member: &StackService,
        invocation: &mut Invocation,
    ) -> Result<(), Error> {
        let (mut changed, mut written) = (Vec::new(), Ok(()));
        for holder in self.in_the_way_of(member) {
            let (spec, routing) = released(&holder, member);
            written = self.rewrite(&holder.id, spec, &routing).await;
            if written.is_err() {
                break;
            }
            let (from, to) = (name_of(&holder), &member.spec.name);
            invocation.printer.say(&format!("service {from} makes way for {to}"));
            changed.push(holder);
        }
        if written.is_ok() {
            written = Box::pin(self.write(member, &[], invocation)).await;
        }
        for holder in changed.into_iter().filter(|_| written.is_err()) {
            let name = name_of(&holder).to_owned();
            let (spec, routing) =
                (holder.spec.unwrap_or_default(), holder.routing.unwrap_or_default());
            if let Err(error) = self.rewrite(&holder.id, spec, &routing).await {
                let line =
                    format!("warning: service {name} did not get back what it gave up: {error}");
                invocation.printer.say(&line);
            }
        }
        written
    }

    async fn rewrite(
        &mut self,
        id: &str,
        spec: pb::ServiceSpec,
        routing: &pb::Routing,
    ) -> Result<(), Error> {
        let Some(known) = self.present.services.iter_mut().find(|known| known.id == id) else {
            return Ok(());
        };
        let request = UpdateServiceRequest {
            id: id.to_owned(),
            version: known.version,
            spec: Some(spec),
            routing: routing::if_changed(known.routing.as_ref(), routing),
            ..Default::default()
        };
        self.client.update_service(request).await?;
        *known = converge::read(&mut self.client, id).await?;
        Ok(())
    }
}
