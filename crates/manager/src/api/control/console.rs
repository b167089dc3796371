//! `ServeConsole`: serves the shared console and the API host, over connections that ingress workers forward.
//!
//! The console has no rights of its own. For each signed-in user, it gets a certificate of that user, which never leaves
//! this process, and calls the managers like any other client.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cluster_client::tunnel::TunnelEnd;
use cluster_client::{Client, Context, Error};
use cluster_console::shared::{self, Account, Accounts};
use cluster_daemon::OnError;
use cluster_identity::{Identity, KeyAndCsr, Role, Subject};
use cluster_model::user::{ConsoleKey, INVITATION_LIFETIME_MS, User, UserChange};
use cluster_model::{NodeId, State};
use cluster_pb::dispatcher::v1::ServeDockerRequest;
use cluster_wire::{ApiError, Code};
use tokio::io::DuplexStream;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::docker::{CHUNK_BYTES, DockerResponseStream, forward_requests, forward_responses};
use super::hooks::key_digest;
use super::users::propose_change;
use crate::context::ManagerContext;
use crate::credentials::certificates::sign_with_validity;
use crate::lookup;

const CONNECTIONS_MAX: usize = 1024;
/// The console asks for a new client, and so for a new certificate, whenever it cannot connect.
const CERTIFICATE_VALIDITY_S: u64 = 24 * 3600;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which this manager tries to catch up with the leader before it rejects an unknown session.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

pub struct ConsoleServer {
    context: ManagerContext,
    /// The runtime that serves users, or `None` to use the caller's runtime.
    user_runtime: Option<Handle>,
    /// The queue of the HTTP server, which starts with the first connection.
    connections: OnceLock<mpsc::Sender<DuplexStream>>,
    permits: Arc<Semaphore>,
}

impl ConsoleServer {
    pub fn new(context: &ManagerContext, user_runtime: Option<Handle>) -> Self {
        Self {
            context: context.clone(),
            user_runtime,
            connections: OnceLock::new(),
            permits: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
        }
    }

    pub fn serve(
        &self,
        node: NodeId,
        requests: Streaming<ServeDockerRequest>,
    ) -> Result<DockerResponseStream, ApiError> {
        let state = self.context.raft.view().state;
        if state.ingress_settings().manager_routes().next().is_none()
            || !state.node(node).is_some_and(|node| state.serves_routes(node))
        {
            return Err(ApiError::new(Code::NotNow, "this worker does not serve the console"));
        }
        let busy = || {
            ApiError::new(
                Code::Busy,
                format!("{CONNECTIONS_MAX} connections to the console are open already"),
            )
        };
        let permit = self.permits.clone().try_acquire_owned().map_err(|_| busy())?;
        let _runtime_guard = self.user_runtime.as_ref().map(Handle::enter);
        let scope = &self.context.dispatch.request_scope;
        let connections = self.connections.get_or_init(|| {
            let (sender, receiver) = mpsc::channel(CONNECTIONS_MAX);
            scope.spawn(
                "console",
                OnError::Log,
                shared::serve(receiver, Arc::new(ClusterAccounts(self.context.clone()))),
            );
            sender
        });
        let (relay_end, server_end) = tokio::io::duplex(CHUNK_BYTES);
        connections.try_send(server_end).map_err(|_| busy())?;
        let (sender, responses) = mpsc::channel(1);
        scope.spawn("console connection", OnError::Log, async move {
            let (reader, writer) = tokio::io::split(relay_end);
            tokio::select! {
                () = forward_responses(reader, &sender) => {}
                () = forward_requests(Vec::new(), requests, writer) => {}
                () = sender.closed() => {}
            }
            drop(permit);
        });
        Ok(ReceiverStream::new(responses))
    }
}

/// Returns the address of a page of the shared console, or `None` while the console is off.
pub fn page_address(state: &State, path: &str) -> Option<String> {
    Some(format!(
        "https://{}/c/{}/{path}",
        state.ingress_settings().console.as_ref()?.host,
        state.cluster()?.name
    ))
}

/// Returns a new link for a user, and its stored part. `parent` is the digest of the session that asks for it.
pub fn new_invitation(
    state: &State,
    user: &str,
    parent: Option<String>,
    now_ms: u64,
) -> Result<(String, ConsoleKey), ApiError> {
    let off = "the shared console is off; an admin can turn it on with `clusterctl cluster update --console HOST`";
    let route = state
        .ingress_settings()
        .console
        .as_ref()
        .ok_or_else(|| ApiError::new(Code::NotNow, off))?;
    let key = new_key(user);
    let stored = ConsoleKey {
        digest: key_digest(&key),
        expires_at_ms: now_ms + INVITATION_LIFETIME_MS,
        parent,
    };
    Ok((format!("https://{}/#{key}", route.host), stored))
}

/// A key is the user's name, a dot and 192 random bits.
fn new_key(user: &str) -> String {
    format!("{user}.{}", hex::encode(rand::random::<[u8; 24]>()))
}

fn user_of_key<'a>(state: &'a State, key: &'a str) -> Option<(&'a str, &'a User)> {
    let (name, _) = key.rsplit_once('.')?;
    Some((name, state.user(name)?))
}

fn to_client_error(error: ApiError) -> Error {
    Error::from_status(&Status::from(error))
}

struct ClusterAccounts(ManagerContext);

impl ClusterAccounts {
    /// Proposes a change to the user's own sign-ins, for which the key is the authorization.
    async fn propose(&self, user: &str, change: UserChange) -> Result<(), Error> {
        propose_change(&self.0.with_user(user), change).await.map_err(to_client_error)
    }
}

#[async_trait::async_trait]
impl Accounts for ClusterAccounts {
    fn host_and_cluster(&self) -> Option<(String, String)> {
        self.0.raft.with_view(|view| {
            Some((
                view.state.ingress_settings().console.as_ref()?.host.clone(),
                view.state.cluster()?.name.clone(),
            ))
        })
    }

    fn is_api_host(&self, host: &str) -> bool {
        self.0.raft.with_view(|view| {
            view.state.ingress_settings().api.as_ref().is_some_and(|route| route.host == host)
        })
    }

    async fn connect_to_manager(&self) -> Option<Box<dyn TunnelEnd>> {
        let state = self.0.raft.view().state;
        let address = &state.cluster()?.managers.get(&self.0.node_id)?.address;
        let socket =
            tokio::time::timeout(REQUEST_TIMEOUT, self.0.identity.transport().connect(address))
                .await
                .ok()?
                .ok()?;
        socket.set_tcp_options();
        Some(Box::new(socket))
    }

    fn account(&self, session: &str) -> Option<Account> {
        let state = self.0.raft.view().state;
        state.ingress_settings().console.as_ref()?;
        let (name, user) = user_of_key(&state, session)?;
        user.session(&key_digest(session), self.0.clock.now_ms())?;
        Some(Account { name: name.to_owned(), id: user.id, rights: user.rights().clone() })
    }

    fn is_current(&self, account: &Account) -> bool {
        let state = self.0.raft.view().state;
        state
            .user(&account.name)
            .is_some_and(|user| user.id == account.id && *user.rights() == account.rights)
    }

    async fn catch_up(&self) {
        drop(tokio::time::timeout(CATCH_UP_TIMEOUT, self.0.read(false)).await);
    }

    async fn sign_in(&self, key: &str, address: &str) -> Result<Option<String>, Error> {
        let (state, at_ms) =
            (self.0.read(false).await.map_err(to_client_error)?.state, self.0.clock.now_ms());
        let invitation = key_digest(key);
        let Some((name, _)) =
            user_of_key(&state, key).filter(|(_, user)| user.is_invited_with(&invitation, at_ms))
        else {
            return Ok(None);
        };
        let session = new_key(name);
        let change = UserChange::SignIn {
            name: name.to_owned(),
            invitation,
            session: key_digest(&session),
            address: address.to_owned(),
            at_ms,
        };
        // A command whose response was lost is applied twice, and its second result is a refusal.
        match self.propose(name, change).await {
            _ if self.account(&session).is_some() => Ok(Some(session)),
            Err(error) if error.code != Some(Code::NotNow) => Err(error),
            _ => Ok(None),
        }
    }

    async fn sign_out(&self, account: &Account, session: &str) -> Result<(), Error> {
        self.propose(
            &account.name,
            UserChange::SignOut { name: account.name.clone(), session: Some(key_digest(session)) },
        )
        .await
    }

    async fn invite(&self, account: &Account, session: &str) -> Result<String, Error> {
        let (state, now_ms) = (self.0.raft.view().state, self.0.clock.now_ms());
        let (link, invitation) =
            new_invitation(&state, &account.name, Some(key_digest(session)), now_ms)
                .map_err(to_client_error)?;
        self.propose(
            &account.name,
            UserChange::Invite { name: account.name.clone(), id: account.id, invitation },
        )
        .await?;
        Ok(link)
    }

    fn open_client(&self, account: &Account) -> Result<Client, Error> {
        let state = self.0.raft.view().state;
        let cluster = lookup::cluster(&state).map_err(to_client_error)?;
        let key = KeyAndCsr::generate().map_err(|error| Error::caused(&error))?;
        let subject = Subject {
            role: Role::Admin,
            node_id: account.id.to_string(),
            cluster_id: cluster.id.to_string(),
        };
        let chain = sign_with_validity(
            &state,
            key.csr_pem.as_bytes(),
            &subject,
            Some(&account.name),
            CERTIFICATE_VALIDITY_S,
        );
        let identity =
            Identity::new(chain.map_err(to_client_error)?, key.key_pem, state.trusted_cas())
                .map_err(|error| Error::caused(&error))?;
        let mut managers: Vec<_> = cluster.managers.iter().collect();
        managers.sort_by_key(|(id, _)| **id != self.0.node_id);
        let addresses = managers.into_iter().map(|(_, manager)| manager.address.clone()).collect();
        let context = Context::new(&cluster.name, addresses, &identity)
            .map_err(|error| Error::caused(&error))?;
        Client::new(&context, REQUEST_TIMEOUT)
    }
}
