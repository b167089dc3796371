//! Mocks of real container registries, for testing code that pulls images.
//!
//! [`PROFILES`] is a table of registries and of individual quirks, each with the pull results that a client should get.
//! [`MockRegistry`] serves one profile. The registry, its storage and its token server appear to a client as three
//! hosts, and all run as threads of this process.
//!
//! This crate implements only the server side. It never pulls, and uses only loopback addresses or addresses that the
//! caller provides.

mod images;
mod profile;
mod profiles;
mod protocol;
mod request;
mod server;
mod tokens;

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

pub use images::{ImageCatalog, digest};
pub use profile::{PullOutcome, RegistryProfile};
pub use profiles::PROFILES;
pub use request::{HostRole, HttpRequest, StubResponse};

use profile::{LoginKind, RegistryQuirk};
use protocol::RegistryState;

/// User name and password for all profiles that do not define their own.
pub const DEFAULT_LOGIN: (&str, &str) = ("zoo", "lion");
/// Number of attempts to find a port that is free on all three addresses.
const BIND_ATTEMPTS: u32 = 50;

/// A bearer token that clients may send directly, without contacting the token server.
pub const STATIC_TOKEN: &str = "registry-token";

/// A mock registry that serves requests until it is dropped.
pub struct MockRegistry {
    /// `HOST:PORT`, as used in image references.
    pub address: String,
    state: Arc<RegistryState>,
}

/// The listeners of the registry, its storage (or upstream registry) and its token server.
pub struct RegistrySockets {
    pub registry: TcpListener,
    pub storage: TcpListener,
    pub tokens: TcpListener,
}

/// A test case: the image to pull, the credentials and the expected outcome.
#[derive(Debug)]
pub struct PullCase {
    pub image: String,
    pub login: PullLogin,
    pub outcome: PullOutcome,
    /// The mirror URL, for clients that use it to pull Docker Hub images such as `docker.io/library/app:1`.
    pub mirror: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PullLogin {
    Anonymous,
    Password {
        username: String,
        password: String,
    },
    /// The identity token that `docker login` stores instead of a password.
    IdentityToken(String),
}

impl MockRegistry {
    /// Starts a registry with the sample images on a free port of 127.0.0.1. Its storage listens on 127.0.0.2 and its
    /// token server on 127.0.0.3.
    ///
    /// # Panics
    /// If the profile is unknown or no port is free.
    pub fn start(profile: &str) -> Self {
        Self::start_with(profile, ImageCatalog::samples().clone())
    }

    /// Like [`Self::start`], but serves the given images.
    ///
    /// # Panics
    /// If the profile is unknown or no port is free.
    pub fn start_with(profile: &str, images: ImageCatalog) -> Self {
        let found = RegistryProfile::find(profile);
        let sockets = (0..BIND_ATTEMPTS).find_map(|_| RegistrySockets::on_loopback(found).ok());
        Self::serve(profile, images, sockets.expect("a free port"))
    }

    /// Serves on the given sockets, which may belong to another network namespace.
    ///
    /// # Panics
    /// If the profile is unknown or a socket has no address.
    pub fn serve(profile: &str, images: ImageCatalog, sockets: RegistrySockets) -> Self {
        let RegistrySockets { registry, storage, tokens } = sockets;
        let host = |socket: &TcpListener| socket.local_addr().expect("its address").to_string();
        let address = host(&registry);
        let hosts = [&registry, &storage, &tokens].map(host);
        let state = Arc::new(RegistryState::new(RegistryProfile::find(profile), images, hosts));
        for (role, socket) in [
            (HostRole::Registry, registry),
            (HostRole::Storage, storage),
            (HostRole::TokenServer, tokens),
        ] {
            server::start(socket, role, Arc::clone(&state));
        }
        Self { address, state }
    }

    /// Adds an image under `REPOSITORY:TAG_LEN` and under its digest. Clears all stubbed responses for its repository.
    pub fn add_image<'a>(
        &self,
        name: &str,
        manifest: &[u8],
        blobs: impl IntoIterator<Item = &'a [u8]>,
    ) {
        let repository = format!("/v2/{}/", name.split(':').next().unwrap_or_default());
        self.state.stubs().retain(|path, _| !path.starts_with(&repository));
        self.state.images().add_image(name, manifest, blobs);
    }

    /// Overrides the response for a path of the registry host. The response does not have to be valid.
    pub fn stub_response(&self, path: &str, stub_response: StubResponse) {
        self.state.stubs().insert(path.to_owned(), stub_response);
    }

    /// Sets the delay before a large layer, which simulates a cache that is fetching it.
    pub fn set_layer_delay(&self, delay: Duration) {
        *self.state.layer_delay() = delay;
    }

    /// Returns the requests received so far whose target contains `pattern`.
    pub fn requests(&self, pattern: &str) -> Vec<HttpRequest> {
        let requests = self.state.requests();
        requests.iter().filter(|request| request.target.contains(pattern)).cloned().collect()
    }

    /// Returns the requests that sent credentials to the storage, which a client must never do.
    pub fn credential_leaks(&self) -> Vec<HttpRequest> {
        let is_login = |request: &HttpRequest| match self.state.profile.quirk {
            // The upstream registry of a gateway legitimately receives its own tokens.
            RegistryQuirk::Gateway => request.authorization().0 == "basic",
            _ => request.header("authorization").is_some(),
        };
        let mut requests = self.requests("");
        requests.retain(|request| request.role == HostRole::Storage && is_login(request));
        requests
    }

    pub fn cases(&self) -> Vec<PullCase> {
        let profile = self.state.profile;
        let images = self.state.images();
        let (user, password) = profile.user;
        let login = |username: &str, password: &str| PullLogin::Password {
            username: username.to_owned(),
            password: password.to_owned(),
        };
        let case = |(image, login_kind, outcome): &(&str, LoginKind, PullOutcome)| {
            let (name, pinned) = image.split_once('@').unwrap_or((image, ""));
            let pinned = images.tag_digest(pinned).map(|digest| format!("@{digest}"));
            PullCase {
                image: format!("{}/{name}{}", self.address, pinned.unwrap_or_default()),
                login: match login_kind {
                    LoginKind::Anonymous => PullLogin::Anonymous,
                    LoginKind::User => login(user, password),
                    LoginKind::WrongPassword => login(user, "mouse"),
                    LoginKind::ExpiredPassword => login("AWS", "expired"),
                    LoginKind::IdentityToken => PullLogin::IdentityToken(
                        profile.identity_token.unwrap_or_default().to_owned(),
                    ),
                },
                outcome: *outcome,
                mirror: profile.mirror.map(|path| format!("http://{}{path}", self.address)),
            }
        };
        profile.cases.iter().map(case).collect()
    }
}

impl Drop for MockRegistry {
    fn drop(&mut self) {
        self.state.close();
    }
}

impl RegistrySockets {
    /// Binds the registry to this address and the other two servers to free ports on the same IP address. A client
    /// still treats them as three hosts.
    pub fn bind(registry: SocketAddr) -> io::Result<Self> {
        let bind_free_port = || TcpListener::bind((registry.ip(), 0));
        Ok(Self {
            registry: TcpListener::bind(registry)?,
            storage: bind_free_port()?,
            tokens: bind_free_port()?,
        })
    }

    fn on_loopback(profile: &RegistryProfile) -> io::Result<Self> {
        if profile.quirk == RegistryQuirk::Ipv6 {
            return Self::bind(SocketAddr::from((Ipv6Addr::LOCALHOST, 0)));
        }
        let bind =
            |last_octet: u8, port| TcpListener::bind((Ipv4Addr::new(127, 0, 0, last_octet), port));
        let registry = bind(1, 0)?;
        let port = registry.local_addr()?.port();
        // The port must be unused on 127.0.0.4, which serves as the address of unreachable storage.
        bind(4, port).map_err(|_| io::Error::from(ErrorKind::AddrInUse))?;
        Ok(Self { registry, storage: bind(2, port)?, tokens: bind(3, port)? })
    }
}
