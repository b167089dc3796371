//! Creates a service in the cluster that `clusterctl` uses, and waits until its tasks run.

use std::time::Duration;

use cluster_client::Client;
use cluster_client::contexts::Selection;
use cluster_client::control::{CreateServiceRequest, WatchServiceRequest};
use cluster_client::types::{ContainerSpec, ServiceSpec, TaskSpec};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut client = Client::open(&Selection::default(), Duration::from_secs(10))?;

    let container = ContainerSpec { image: "web:1".into(), ..Default::default() };
    let task = Some(TaskSpec { container: Some(container), ..Default::default() });
    let spec = ServiceSpec { name: "hello".into(), replicas: 2, task, ..Default::default() };
    let request = CreateServiceRequest { spec: Some(spec), ..Default::default() };
    let created = client.create_service(request).await?;

    let request = WatchServiceRequest { service: created.id, ..Default::default() };
    let mut changes = client.watch_service(request).await?;
    while let Some(change) = changes.message().await? {
        let running = change.service.unwrap_or_default().running;
        println!("hello: {running} of 2 tasks run");
        if running == 2 {
            return Ok(());
        }
    }
    Err("the service was removed, or its manager stopped".into())
}
