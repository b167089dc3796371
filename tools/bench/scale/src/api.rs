//! A control API client. It has one connection to each manager and fails over to the next manager on errors.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use cluster_identity::{
    ChannelOptions, Context as ContextFile, TlsClient, TlsIdentity, connect_lazy,
};
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::control_client::ControlClient;
use cluster_pb::types::v1 as types;
use cluster_wire::Code;
use cluster_wire::error::code_of;
use tonic::Status;
use tonic::transport::Channel;

/// Maximum size of a response. Lists are paginated, and a page of tasks is the largest response.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_ATTEMPTS: u32 = 100;
const RETRY_DELAY: Duration = Duration::from_millis(20);

type Control = ControlClient<Channel>;

/// A client for all managers, which is cheap to clone.
#[derive(Clone)]
pub struct ApiClient {
    tls: TlsClient,
    managers: Arc<Vec<Control>>,
    /// Index of the manager that receives the next request.
    current: Arc<AtomicUsize>,
}

impl ApiClient {
    pub fn new(context: ContextFile) -> Result<Self> {
        let identity = TlsIdentity::new(context.identity()?)?;
        let tls = TlsClient::for_any_manager(&identity);
        let mut api = Self { tls, managers: Arc::default(), current: Arc::default() };
        api.set_managers(context.managers)?;
        Ok(api)
    }

    pub fn set_managers(&mut self, addresses: Vec<String>) -> Result<()> {
        let options =
            ChannelOptions { request_timeout: Some(REQUEST_TIMEOUT), ..Default::default() };
        let dial = |address: &String| {
            let channel = connect_lazy(address, &self.tls, &options)?;
            Ok::<_, anyhow::Error>(
                ControlClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES),
            )
        };
        self.managers = Arc::new(addresses.iter().map(dial).collect::<Result<_>>()?);
        Ok(())
    }

    /// Returns the raw gRPC client of one manager, without retries or failover.
    pub fn manager_client(&self, index: usize) -> Control {
        self.managers[index % self.managers.len()].clone()
    }

    /// Returns a clone that sends its requests to the manager at `index` first.
    pub fn starting_at(&self, index: usize) -> Self {
        Self { current: Arc::new(AtomicUsize::new(index)), ..self.clone() }
    }

    /// Retries a request until a manager responds. The request must be idempotent, or one whose duplicate is rejected
    /// because the name is taken.
    async fn call_with_retry<T>(
        &self,
        send: impl AsyncFn(Control) -> Result<tonic::Response<T>, Status>,
    ) -> Result<T> {
        let mut last_error = None;
        for _ in 0..MAX_ATTEMPTS {
            let index = self.current.load(Ordering::Relaxed);
            match send(self.manager_client(index)).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => {
                    let retryable = code_of(&status)
                        .is_none_or(|code| code.is_retryable() || code == Code::UnknownOutcome);
                    if !retryable {
                        bail!("{}", status.message());
                    }
                    self.current.store(index + 1, Ordering::Relaxed);
                    last_error = Some(status);
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
        bail!(
            "no manager responds: {}",
            last_error.map(|status| status.to_string()).unwrap_or_default()
        )
    }

    pub async fn cluster(&self) -> Result<pb::GetClusterResponse> {
        let request = || pb::GetClusterRequest { stale: false, state_hash: false };
        self.call_with_retry(async |mut control| control.get_cluster(request()).await).await
    }

    pub async fn join_token(&self, role: &str) -> Result<String> {
        let request = || pb::GetTokenRequest { role: role.to_owned(), rotate: false };
        Ok(self
            .call_with_retry(async |mut control| control.get_token(request()).await)
            .await?
            .token)
    }

    /// Creates a service. If it already exists, an earlier attempt created it and the response was lost.
    pub async fn create(&self, spec: &types::ServiceSpec) -> Result<()> {
        let request =
            || pb::CreateServiceRequest { spec: Some(spec.clone()), ..Default::default() };
        let created =
            self.call_with_retry(async |mut control| control.create_service(request()).await).await;
        match created {
            Ok(_) => Ok(()),
            Err(error) if error.to_string().contains("already taken") => Ok(()),
            Err(error) => Err(error).with_context(|| format!("creating {}", spec.name)),
        }
    }

    pub async fn create_network(&self, name: &str) -> Result<()> {
        let request = || pb::CreateNetworkRequest { name: name.to_owned(), ..Default::default() };
        self.call_with_retry(async |mut control| control.create_network(request()).await).await?;
        Ok(())
    }

    pub async fn service(&self, name: &str) -> Result<types::Service> {
        let request = || pb::GetServiceRequest { service: name.to_owned(), stale: false };
        let response =
            self.call_with_retry(async |mut control| control.get_service(request()).await).await?;
        response.service.with_context(|| format!("the response lacks service {name}"))
    }

    /// Edits a service's spec.
    pub async fn update(&self, name: &str, edit: impl Fn(&mut types::ServiceSpec)) -> Result<()> {
        let service = self.service(name).await?;
        let mut spec = service.spec.with_context(|| format!("{name} has no spec"))?;
        edit(&mut spec);
        let request = || pb::UpdateServiceRequest {
            id: service.id.clone(),
            version: service.version,
            spec: Some(spec.clone()),
            remove_tasks: Vec::new(),
            ..Default::default()
        };
        self.call_with_retry(async |mut control| control.update_service(request()).await).await?;
        Ok(())
    }

    pub async fn remove(&self, name: &str) -> Result<()> {
        let request = || pb::RemoveServiceRequest { service: name.to_owned(), version: None };
        self.call_with_retry(async |mut control| control.remove_service(request()).await).await?;
        Ok(())
    }

    pub async fn drain(&self, node: &str) -> Result<()> {
        let request = || pb::GetNodeRequest { node: node.to_owned(), stale: false };
        let response =
            self.call_with_retry(async |mut control| control.get_node(request()).await).await?;
        let node = response.node.context("the response lacks the node")?;
        let request = || pb::UpdateNodeRequest {
            id: node.id.clone(),
            version: node.version,
            availability: "drain".to_owned(),
            labels: node.labels.clone(),
            ..Default::default()
        };
        self.call_with_retry(async |mut control| control.update_node(request()).await).await?;
        Ok(())
    }

    /// Lists all services page by page, as `service ls` does, and returns their number.
    pub async fn list_services(&self) -> Result<usize> {
        let mut after = String::new();
        let mut count = 0;
        loop {
            let request =
                || pb::ListServicesRequest { stale: false, after: after.clone(), limit: 0 };
            let page = self
                .call_with_retry(async |mut control| control.list_services(request()).await)
                .await?;
            count += page.services.len();
            if page.next.is_empty() {
                return Ok(count);
            }
            after = page.next;
        }
    }

    /// Lists all nodes, as `node ls` does.
    pub async fn list_nodes(&self) -> Result<Vec<types::Node>> {
        let mut after = String::new();
        let mut nodes = Vec::new();
        loop {
            let request = || pb::ListNodesRequest { stale: false, after: after.clone(), limit: 0 };
            let page = self
                .call_with_retry(async |mut control| control.list_nodes(request()).await)
                .await?;
            nodes.extend(page.nodes);
            if page.next.is_empty() {
                return Ok(nodes);
            }
            after = page.next;
        }
    }
}

/// Returns the spec of a replicated service with default settings.
pub fn service_spec(name: &str, replicas: u32) -> types::ServiceSpec {
    let container = types::ContainerSpec { image: "web:1".to_owned(), ..Default::default() };
    types::ServiceSpec {
        name: name.to_owned(),
        replicas,
        mode: types::service_spec::Mode::Replicated.into(),
        task: Some(types::TaskSpec { container: Some(container), ..Default::default() }),
        ..Default::default()
    }
}
