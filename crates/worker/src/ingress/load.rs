//! Measures in-flight requests for services that autoscale on them. Each ingress process samples its own count, and the
//! worker sums the results.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cluster_ingress::Ingress;
use tokio::sync::watch;
use tokio::time::{Instant, interval, sleep_until};

use super::IngressHandle;
use super::messages::{IngressKind, IngressReply, IngressRequest};
use crate::companion::Companion;

const SAMPLE_WINDOW: Duration = Duration::from_secs(1);
const SAMPLES_PER_WINDOW: u32 = 20;
/// Minimum time between two polls. It limits the rate of reports that the untrusted process can cause.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Measures the load for one window, or until a request waits for a sleeping service. A service that can sleep has an
/// entry after any use, even if no sample saw it.
pub(super) async fn measure(services: &BTreeSet<String>, proxy: &Ingress) -> BTreeMap<String, u32> {
    let mut load = tokio::select! {
        load = sample_in_flight(services, || proxy.in_flight_requests()) => load,
        () = proxy.wake_requested() => proxy.in_flight_requests(),
    };
    for id in proxy.take_active_services() {
        load.entry(id).or_default();
    }
    load
}

/// Returns the mean number of in-flight requests of each service over one window. The mean is rounded up, so that
/// requests shorter than the window count too.
async fn sample_in_flight(
    services: &BTreeSet<String>,
    in_flight: impl Fn() -> BTreeMap<String, u32>,
) -> BTreeMap<String, u32> {
    let (mut sums, mut ticks) = (BTreeMap::new(), interval(SAMPLE_WINDOW / SAMPLES_PER_WINDOW));
    for _ in 0..SAMPLES_PER_WINDOW {
        ticks.tick().await;
        add_counts(&mut sums, in_flight(), services);
    }
    sums.values_mut().for_each(|sum| *sum = sum.div_ceil(SAMPLES_PER_WINDOW));
    sums
}

fn add_counts(
    sums: &mut BTreeMap<String, u32>,
    counts: BTreeMap<String, u32>,
    services: &BTreeSet<String>,
) {
    for (id, count) in counts.into_iter().filter(|(id, _)| services.contains(id)) {
        let sum = sums.entry(id).or_default();
        *sum = sum.saturating_add(count);
    }
}

/// Polls the ingress processes once per window, and publishes the total number of in-flight requests of each service.
/// Runs for as long as ingress does.
pub(super) async fn poll_load(
    process: Arc<Companion<IngressKind>>,
    mut autoscaled_services: watch::Receiver<BTreeSet<String>>,
    ingress: Arc<IngressHandle>,
) {
    loop {
        let (services, start) = (autoscaled_services.borrow_and_update().clone(), Instant::now());
        if services.is_empty() {
            publish_load(&ingress, BTreeMap::new());
            if autoscaled_services.changed().await.is_err() {
                return;
            }
            continue;
        }
        let (mut load, mut poll_interval) = (BTreeMap::new(), SAMPLE_WINDOW);
        for reply in process.broadcast(&IngressRequest::Load { services: services.clone() }).await {
            if let IngressReply::Load(counts) = reply {
                add_counts(&mut load, counts, &services);
                poll_interval = MIN_POLL_INTERVAL;
            }
        }
        publish_load(&ingress, load);
        sleep_until(start + poll_interval).await;
    }
}

pub(super) fn publish_load(ingress: &IngressHandle, load: BTreeMap<String, u32>) {
    if *ingress.in_flight_requests.borrow() != load {
        ingress.in_flight_requests.send_replace(load);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn burst_is_averaged_over_the_window() {
        let start = Instant::now();
        let in_flight = || {
            let burst = if start.elapsed() < SAMPLE_WINDOW / 4 { 100 } else { 0 };
            let rare = u32::from(start.elapsed().is_zero());
            let all = [("burst", burst), ("rare", rare), ("other", 9)];
            all.map(|(id, count)| (id.to_owned(), count)).into()
        };
        let means =
            sample_in_flight(&["burst", "rare", "idle"].map(String::from).into(), in_flight).await;
        assert_eq!(means, [("burst".to_owned(), 25), ("rare".to_owned(), 1)].into());
    }
}
