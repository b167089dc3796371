//! Updates the elements of the router's ruleset, and reloads the whole ruleset where that is not enough.

use super::udp_flows::StaleUdpFlows;
use crate::router::elements::RulesetElements;
use crate::router::error::{RouterError, setup_error};
use crate::router::router_netns::RouterNetns;
use crate::router::rules;

/// Loads only the changed elements if the ruleset is unmodified, and the whole ruleset otherwise.
pub(super) async fn sync_ruleset(
    router: &RouterNetns,
    loaded: Option<(u32, RulesetElements)>,
    next: RulesetElements,
    stale_udp_flows: &mut StaleUdpFlows,
) -> Result<(u32, RulesetElements), RouterError> {
    let current =
        router.generation.current().map_err(setup_error("reading the ruleset generation"))?;
    let mut first_stage = next.clone();
    if let Some((generation, before)) = loaded {
        if generation == current && (next.ipv6_prefix().is_none() || before.ipv6_prefix().is_some())
        {
            let batch = before.diff(&next);
            if batch.is_empty() {
                return Ok((current, next));
            }
            tracing::debug!(%batch, "updating the router's set elements");
            match router.apply_batch(batch).await {
                Ok(generation) => return Ok((generation, next)),
                Err(error) => tracing::warn!(%error, "set update failed; reloading the ruleset"),
            }
        } else if generation == current {
            tracing::info!("adding IPv6 to the router's ruleset");
        } else {
            tracing::warn!("another program changed the router's ruleset; reloading it");
            // All traffic is blocked at this point. Services are slowest to load, so they follow in a second step.
            first_stage = next.without_services();
        }
    }
    *stale_udp_flows = StaleUdpFlows::Unknown;
    let text = rules::base_ruleset(first_stage.ipv6_prefix())
        + &RulesetElements::default().diff(&first_stage).to_string();
    router.load_rules(text).await?;
    let rest = first_stage.diff(&next);
    if !rest.is_empty() {
        router.apply_batch(rest).await?;
    }
    let generation = router.load_rules(rules::reject_rules(next.ipv6_prefix())).await?;
    Ok((generation, next))
}
