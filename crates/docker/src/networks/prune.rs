//! `POST /networks/prune`: removes the networks that no service or task uses.

use cluster_pb::control::v1 as pb;
use cluster_values::duration::milliseconds;
use cluster_wire::Code;
use jiff::Timestamp;
use serde_json::json;

use crate::context::RequestContext;
use crate::error::DockerError;
use crate::filters::QueryFilters;
use crate::reply::{self, Reply};
use crate::time::{NANOS_PER_MS, now_ms, parse_unix_nanos};

const FILTERS: &[&str] = &["label", "label!", "until"];

pub async fn prune(ctx: RequestContext) -> Result<Reply, DockerError> {
    let filters = ctx.filters(FILTERS)?;
    let until_ms = parse_until_filter(&filters, now_ms())?;
    ctx.engine.list_cache.invalidate().await;
    let networks = ctx.engine.list_cache.networks().await?;
    let mut removed = Vec::new();
    let unused: Vec<_> =
        networks.iter().filter(|candidate| should_prune(candidate, &filters, until_ms)).collect();
    for network in unused {
        let request = pb::RemoveNetworkRequest { network: network.id.clone() };
        let outcome = ctx.control.remove_network(request).await;
        ctx.engine.list_cache.invalidate().await;
        match outcome {
            Ok(_) => removed.push(&network.name),
            Err(failure) if matches!(failure.code, Code::NetworkInUse | Code::NotFound) => {}
            Err(failure) => return Err(failure.into()),
        }
    }
    Ok(reply::ok(json!({ "NetworksDeleted": removed })))
}

fn should_prune(network: &pb::Network, filters: &QueryFilters, until_ms: u64) -> bool {
    let is_excluded =
        !filters.values("label!").is_empty() && filters.matches_labels("label!", &network.labels);
    network.services.is_empty()
        && !super::is_builtin(network)
        && network.created_at_ms <= until_ms
        && filters.matches_labels("label", &network.labels)
        && !is_excluded
}

/// Parses the `until` filter. Clients forward the user's input unchanged, so it may be a Unix time, a timestamp or an
/// age.
fn parse_until_filter(filters: &QueryFilters, now_ms: u64) -> Result<u64, DockerError> {
    let parse = |text: &str| {
        let timestamp = || text.parse::<Timestamp>().ok()?.as_millisecond().try_into().ok();
        let age = || Some(now_ms.saturating_sub(milliseconds(text).ok()?));
        parse_unix_nanos(text).map(|nanos| nanos / NANOS_PER_MS).or_else(timestamp).or_else(age)
    };
    let until_ms = match filters.values("until") {
        [] => Some(u64::MAX),
        [text] => parse(text),
        _ => None,
    };
    until_ms.ok_or_else(|| {
        DockerError::invalid(
            "invalid filter 'until'; give one age such as 24h, or a time such as 2030-01-31T12:00:00Z",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether a network that was created at second 60 is pruned at second 100.
    fn is_pruned(filters: &str, name: &str, services: &[&str]) -> Result<bool, DockerError> {
        let network = pb::Network {
            name: name.into(),
            labels: [("keep".to_owned(), "yes".to_owned())].into(),
            created_at_ms: 60_000,
            services: services.iter().map(ToString::to_string).collect(),
            ..Default::default()
        };
        let filters = QueryFilters::parse(Some(filters), FILTERS)?;
        Ok(should_prune(&network, &filters, parse_until_filter(&filters, 100_000)?))
    }

    #[test]
    fn only_unused_networks_matching_all_filters_are_pruned() {
        for (filters, expected) in [
            ("{}", true),
            (r#"{"label":["keep=no"]}"#, false),
            (r#"{"label!":["keep"]}"#, false),
            (r#"{"label!":["keep=no"]}"#, true),
            (r#"{"until":["30s"]}"#, true),
            (r#"{"until":["1h"]}"#, false),
            (r#"{"until":["59.5"]}"#, false),
            (r#"{"until":["1970-01-01T00:01:01Z"]}"#, true),
        ] {
            assert_eq!(is_pruned(filters, "back", &[]), Ok(expected), "{filters}");
        }
        assert_eq!(is_pruned("{}", "back", &["web"]), Ok(false));
        assert_eq!(is_pruned("{}", cluster_model::network::DEFAULT_NETWORK, &[]), Ok(false));
        assert!(is_pruned(r#"{"until":["yesterday"]}"#, "back", &[]).is_err());
    }
}
