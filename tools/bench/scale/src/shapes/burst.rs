//! Checks that managers release their memory after a burst of tasks.

use std::time::Duration;

use anyhow::{Context as _, Result};

use super::{BenchRun, SETTLE_TIME};
use crate::api::{ApiClient, service_spec};

const SERVICES: u32 = 100;
const REPLICAS: u32 = 1_000;
const WRITE_INTERVAL: Duration = Duration::from_secs(1);

impl BenchRun {
    /// Creates and removes 100,000 tasks twice. Memory retained after the first round may be reused in the second, but
    /// must not grow. A background client keeps writing, because a cluster in use is never idle.
    pub(super) async fn burst(&mut self) -> Result<()> {
        let api = self.managers.api.clone();
        tokio::select! {
            result = self.create_and_remove_twice() => result,
            Err(error) = keep_writing(api) => Err(error),
        }
    }

    async fn create_and_remove_twice(&mut self) -> Result<()> {
        let services = self.scaled(SERVICES);
        let tasks = services as usize * REPLICAS as usize;
        self.put_memory("rss_before_mib").await?;
        let rounds =
            [("rss_held_mib", "rss_after_mib"), ("rss_held_again_mib", "rss_after_again_mib")];
        for (round, (peak_metric, after_metric)) in (1..).zip(rounds) {
            let name = |number: u32| format!("burst-{round}-{number}");
            self.create_all((0..services).map(|number| service_spec(&name(number), REPLICAS)))
                .await?;
            self.wait_for_running(tasks * round).await?;
            self.put_memory(peak_metric).await?;
            for number in 0..services {
                let name = name(number);
                self.managers
                    .api
                    .remove(&name)
                    .await
                    .with_context(|| format!("removing {name}"))?;
            }
            let description = format!("{} tasks ended", tasks * round);
            self.wait_until(&description, |fleet| {
                fleet.timeline().stopped_count() >= tasks * round
            })
            .await?;
            self.put_memory(after_metric).await?;
        }
        Ok(())
    }

    /// Waits for temporary allocations to be released, then records the largest RSS of any manager.
    pub(super) async fn put_memory(&mut self, name: &'static str) -> Result<()> {
        tokio::time::sleep(SETTLE_TIME).await;
        let rss = self.managers.usage()?.iter().map(|usage| usage.rss_bytes).max().unwrap_or(0);
        self.report.put(name, rss as f64 / f64::from(1 << 20), "MiB");
        Ok(())
    }
}

async fn keep_writing(api: ApiClient) -> Result<!> {
    const NAME: &str = "others";
    api.create(&service_spec(NAME, 0)).await?;
    let mut write = 0_u64;
    loop {
        tokio::time::sleep(WRITE_INTERVAL).await;
        write += 1;
        api.update(NAME, |spec| {
            spec.labels.insert("write".to_owned(), write.to_string());
        })
        .await?;
    }
}
