//! `cargo xtask bench measure`: the CPU cost, including kernel time, of collecting metrics for 200 real containers.
#![allow(clippy::print_stdout)] // The figures are the result.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::time::Duration;

use cluster_worker::stats::{SAMPLE_INTERVAL, WATCH_INTERVAL};
use nix::time::{ClockId, clock_gettime};

use super::idle_task;
use crate::real_host::with_real_host_timeout;
use crate::simulated_host::id;

const CONTAINERS: u64 = 200;
const PHASE_DURATION: Duration = Duration::from_secs(30);
const SCRAPE_INTERVAL: Duration = Duration::from_secs(15);

/// Returns the percentage of a core that is used by `collector` and by running `work` every `period`.
///
/// The supervisors and the mock manager share this thread, so of its CPU time only the time spent polling `collector`
/// and `work` is counted. Other threads read files for these two futures, and their CPU time is counted in full.
async fn cpu_percent(
    collector: Pin<&mut impl Future<Output = ()>>,
    period: Duration,
    work: impl AsyncFn(),
) -> f64 {
    let cpu_time = |clock| Duration::from(clock_gettime(clock).unwrap());
    let this_thread = || cpu_time(ClockId::CLOCK_THREAD_CPUTIME_ID);
    let other_threads =
        || cpu_time(ClockId::CLOCK_PROCESS_CPUTIME_ID).as_secs_f64() - this_thread().as_secs_f64();
    let phase = async {
        for _ in 0..PHASE_DURATION.as_secs() / period.as_secs() {
            tokio::join!(work(), tokio::time::sleep(period));
        }
    };
    let mut both = Box::pin(futures::future::select(collector, Box::pin(phase)));
    let (other_threads_start, mut poll_time) = (other_threads(), Duration::ZERO);
    poll_fn(|context| {
        let start = this_thread();
        let polled = both.as_mut().poll(context).map(drop);
        poll_time += this_thread() - start;
        polled
    })
    .await;
    100.0 * (poll_time.as_secs_f64() + other_threads() - other_threads_start)
        / PHASE_DURATION.as_secs_f64()
}

#[test]
#[ignore = "takes three minutes: cargo xtask bench measure"]
fn stats_for_200_containers_stay_within_cpu_budget() {
    with_real_host_timeout(20 * PHASE_DURATION, async |mut host| {
        let (scope, stats) = host.start_with_stats().await;
        let (mut session, _) = host.manager.accept_session().await;
        for task in 1..=CONTAINERS {
            session.assign(task, task == 1, vec![idle_task(task, |_| ())]).await;
            session.await_state(&id(task), "running").await;
        }
        let mut collector = pin!(stats.clone().run());
        // Skip the first two samples and half an interval, so that each phase contains a whole number of samples.
        let _ = tokio::time::timeout(WATCH_INTERVAL + SAMPLE_INTERVAL / 2, &mut collector).await;
        assert_eq!(stats.subscribe().borrow().tasks.len() as u64, CONTAINERS);
        let baseline_percent = cpu_percent(collector.as_mut(), PHASE_DURATION, async || ()).await;
        let scraped_percent =
            cpu_percent(collector.as_mut(), SCRAPE_INTERVAL, async || drop(stats.render().await))
                .await;
        let watched_percent = cpu_percent(collector.as_mut(), WATCH_INTERVAL, async || {
            stats.sample_faster_for(SAMPLE_INTERVAL)
        })
        .await;
        println!("| {CONTAINERS} containers | % of a core | target |\n| --- | --- | --- |");
        println!("| a round every {SAMPLE_INTERVAL:?} | {baseline_percent:.2} | 0.5 |");
        println!("| the same, and /metrics every {SCRAPE_INTERVAL:?} | {scraped_percent:.2} | |");
        println!("| a round every {WATCH_INTERVAL:?} | {watched_percent:.2} | 2 |");
        println!("\n/metrics has {} KiB.", stats.render().await.len() >> 10);
        assert!(baseline_percent <= 0.5 && watched_percent <= 2.0);
        host.stop_worker(scope).await;
        host
    });
}
