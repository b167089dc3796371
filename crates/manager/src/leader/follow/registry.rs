//! Asks a registry about new releases, through a worker. Only workers have the registries' mirrors, CAs and credential
//! helpers.

use std::time::Duration;

use cluster_model::NodeState;
use cluster_model::follow::TagPattern;
use cluster_pb::dispatcher::v1::image_request::Ask;
use cluster_pb::dispatcher::v1::{ImageReply, ImageRequest, Logins, TagQuery};
use cluster_planner::follow::Platforms;
use rand::seq::IteratorRandom as _;

use crate::context::ManagerContext;
use crate::dispatch::images::login_for;

/// It is longer than the worker's own timeout, whose error names the registry.
const QUERY_TIMEOUT: Duration = Duration::from_secs(60);

/// The queries of one check of a repository. Each distinct query is sent once.
pub struct RegistryQueries<'a> {
    context: &'a ManagerContext,
    replies: Vec<(Ask, Result<ImageReply, String>)>,
    /// Whether the registry needed a GET to resolve a tag, which it may count as a pull.
    pub used_get: bool,
}

impl<'a> RegistryQueries<'a> {
    pub fn new(context: &'a ManagerContext) -> Self {
        Self { context, replies: Vec::new(), used_get: false }
    }

    pub async fn list_tags(
        &mut self,
        image: &str,
        pattern: TagPattern<'_>,
    ) -> Result<Vec<String>, String> {
        let repository = cluster_model::registry::repository(image);
        let query = TagQuery {
            image: repository,
            prefix: pattern.prefix.to_owned(),
            suffix: pattern.suffix.to_owned(),
        };
        Ok(self.query(image, Ask::ListTags(query)).await?.names)
    }

    pub async fn poll_digest(&mut self, image: &str) -> Result<String, String> {
        let reply = self.query(image, Ask::PollDigest(image.to_owned())).await?;
        self.used_get |= reply.used_get;
        Ok(reply.digest)
    }

    pub async fn list_platforms(&mut self, image: &str, digest: &str) -> Result<Platforms, String> {
        Ok(self
            .query(image, Ask::ListPlatforms(format!("{image}@{digest}")))
            .await?
            .manifests_by_arch)
    }

    async fn query(&mut self, image: &str, ask: Ask) -> Result<ImageReply, String> {
        if let Some((_, reply)) = self.replies.iter().find(|(earlier, _)| *earlier == ask) {
            return reply.clone();
        }
        let reply = self.ask_worker(image, ask.clone()).await;
        self.replies.push((ask, reply.clone()));
        reply
    }

    /// Asks a random worker, so that one with a broken network does not fail every check.
    async fn ask_worker(&self, image: &str, ask: Ask) -> Result<ImageReply, String> {
        let state = self.context.raft.view().state;
        let ready = state.nodes().filter(|node| node.state == NodeState::Ready);
        let worker = ready.choose(&mut rand::rng()).ok_or("no worker is ready")?;
        let logins = Logins { logins: login_for(&state, image).into_iter().collect() };
        let request =
            ImageRequest { ask: Some(ask), logins: Some(logins), ..ImageRequest::default() };
        let mut answers =
            self.context.dispatch.images.query_workers(&[worker.id], &request, QUERY_TIMEOUT).await;
        match answers.pop().and_then(|answer| answer.reply) {
            None => Err(format!("worker {} did not answer", worker.name)),
            Some(reply) if reply.error.is_empty() => Ok(reply),
            Some(reply) => Err(reply.error),
        }
    }
}
