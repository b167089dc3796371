//! Sends a steady stream of requests to a published port while a test changes the cluster.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use cluster_lab::ExecTarget;

use crate::cluster::SHORT_TIMEOUT;
use crate::{Cluster, eventually, http};

/// Delay between two requests to the same address.
const REQUEST_INTERVAL: Duration = Duration::from_millis(10);

/// Clients that send requests in the background. `stop` waits for a few more successes and returns the results.
pub struct TrafficGenerator {
    stop: Arc<AtomicBool>,
    clients: Vec<TrafficClient>,
}

struct TrafficClient {
    successes: Arc<AtomicU32>,
    thread: JoinHandle<TrafficStats>,
}

/// The results of the requests to one address.
#[derive(Debug)]
pub struct TrafficStats {
    pub address: IpAddr,
    pub successes: u32,
    /// For each failed request: the time since the start, and the error.
    pub failed: Vec<(Duration, String)>,
    /// The longest time without a successful response.
    pub longest_gap: Duration,
}

impl TrafficGenerator {
    /// Starts one client for each address, in the network namespace of the lab's client.
    pub fn start(cluster: &Cluster, addresses: &[IpAddr], port: u16) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let clients = addresses.iter().map(|address| {
            let (stop, address, successes) = (stop.clone(), *address, Arc::new(AtomicU32::new(0)));
            let count = successes.clone();
            let started = cluster.lab().in_netns(ExecTarget::Client, move || {
                // A thread inherits the network namespace of the thread that spawns it.
                std::thread::spawn(move || run_client(address, port, &stop, &count))
            });
            TrafficClient { successes, thread: started.expect("a client inside the lab") }
        });
        let clients = clients.collect();
        let traffic = Self { stop, clients };
        traffic.wait_for_progress();
        traffic
    }

    /// Waits until 20 more requests to every address have succeeded.
    pub fn wait_for_progress(&self) {
        for client in &self.clients {
            let target = client.successes.load(Ordering::Acquire) + 20;
            eventually("requests succeed", SHORT_TIMEOUT, || {
                client.successes.load(Ordering::Acquire) >= target || client.thread.is_finished()
            });
        }
    }

    pub fn stop(self) -> Vec<TrafficStats> {
        self.wait_for_progress();
        self.stop.store(true, Ordering::Release);
        let join = |client: TrafficClient| client.thread.join().expect("the client exits");
        self.clients.into_iter().map(join).collect()
    }
}

fn run_client(
    address: IpAddr,
    port: u16,
    stop: &AtomicBool,
    successes: &AtomicU32,
) -> TrafficStats {
    let started = Instant::now();
    let mut last = started;
    let mut stats =
        TrafficStats { address, successes: 0, failed: Vec::new(), longest_gap: Duration::ZERO };
    while !stop.load(Ordering::Acquire) {
        match http::get(address, port, "/") {
            Ok((200, _)) => {
                stats.successes = successes.fetch_add(1, Ordering::AcqRel) + 1;
                stats.longest_gap = stats.longest_gap.max(last.elapsed());
                last = Instant::now();
            }
            Ok((status, _)) => stats.failed.push((started.elapsed(), format!("{status}"))),
            Err(error) => stats.failed.push((started.elapsed(), error)),
        }
        std::thread::sleep(REQUEST_INTERVAL);
    }
    stats.longest_gap = stats.longest_gap.max(last.elapsed());
    stats
}
