//! `POST /networks/prune`: removes the networks that no service and no task is in.

use cluster_pb::control::v1 as pb;
use cluster_values::duration::milliseconds;
use cluster_wire::Code;
use jiff::Timestamp;
use serde_json::json;

use crate::call::Call;
use crate::error::Error;
use crate::filters::Filters;
use crate::reply::{self, Reply};
use crate::time::{NANOS_PER_MS, now_ms, read_nanos};

const FILTERS: &[&str] = &["label", "label!", "until"];

pub async fn prune(call: Call) -> Result<Reply, Error> {
    let filters = call.filters(FILTERS)?;
    let until_ms = until_ms(&filters, now_ms())?;
    call.engine.lists.forget().await;
    let networks = call.engine.lists.networks().await?;
    let mut removed = Vec::new();
    let unused: Vec<_> = networks.iter().filter(|it| goes(it, &filters, until_ms)).collect();
    for network in unused {
        let request = pb::RemoveNetworkRequest { network: network.id.clone() };
        let outcome = call.control.remove_network(request).await;
        call.engine.lists.forget().await;
        match outcome {
            Ok(_) => removed.push(&network.name),
            Err(failure) if matches!(failure.code, Code::NetworkInUse | Code::NotFound) => {}
            Err(failure) => return Err(failure.into()),
        }
    }
    Ok(reply::ok(json!({ "NetworksDeleted": removed })))
}

fn goes(network: &pb::Network, filters: &Filters, until_ms: u64) -> bool {
    let is_spared =
        !filters.values("label!").is_empty() && filters.admit_labels("label!", &network.labels);
    network.services.is_empty()
        && !super::is_permanent(network)
        && network.created_at_ms <= until_ms
        && filters.admit_labels("label", &network.labels)
        && !is_spared
}

/// Clients pass this filter on as it was typed.
fn until_ms(filters: &Filters, now_ms: u64) -> Result<u64, Error> {
    let read = |text: &str| {
        let moment = || text.parse::<Timestamp>().ok()?.as_millisecond().try_into().ok();
        let age = || Some(now_ms.saturating_sub(milliseconds(text).ok()?));
        read_nanos(text).map(|nanos| nanos / NANOS_PER_MS).or_else(moment).or_else(age)
    };
    let until_ms = match filters.values("until") {
        [] => Some(u64::MAX),
        [text] => read(text),
        _ => None,
    };
    until_ms.ok_or_else(|| {
        Error::invalid(
            "invalid filter 'until'; give one age such as 24h, or a time such as 2030-01-31T12:00:00Z",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of a network that is made in the 60th second, 40 s later.
    fn prunes(filters: &str, name: &str, services: &[&str]) -> Result<bool, Error> {
        let network = pb::Network {
            name: name.into(),
            labels: [("keep".to_owned(), "yes".to_owned())].into(),
            created_at_ms: 60_000,
            services: services.iter().map(ToString::to_string).collect(),
            ..Default::default()
        };
        let filters = Filters::parse(Some(filters), FILTERS)?;
        Ok(goes(&network, &filters, until_ms(&filters, 100_000)?))
    }

    #[test]
    fn only_unused_networks_that_meet_all_filters_go() {
        for (filters, wanted) in [
            ("{}", true),
            (r#"{"label":["keep=no"]}"#, false),
            (r#"{"label!":["keep"]}"#, false),
            (r#"{"label!":["keep=no"]}"#, true),
            (r#"{"until":["30s"]}"#, true),
            (r#"{"until":["1h"]}"#, false),
            (r#"{"until":["59.5"]}"#, false),
            (r#"{"until":["1970-01-01T00:01:01Z"]}"#, true),
        ] {
            assert_eq!(prunes(filters, "back", &[]), Ok(wanted), "{filters}");
        }
        assert_eq!(prunes("{}", "back", &["web"]), Ok(false));
        assert_eq!(prunes("{}", cluster_model::network::DEFAULT, &[]), Ok(false));
        assert!(prunes(r#"{"until":["yesterday"]}"#, "back", &[]).is_err());
    }
}
