//! The address of the Docker daemon's API.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use super::EngineError;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DockerEndpoint {
    Unix(PathBuf),
    /// A TCP address as `HOST:PORT`, without TLS.
    Tcp(String),
}

impl DockerEndpoint {
    pub const DEFAULT: &str = "unix:///var/run/docker.sock";

    /// Returns the endpoint from the `--host` flag, or else from `DOCKER_HOST`, or else Docker's default.
    pub fn resolve(
        flag: Option<&str>,
        get_env: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, EngineError> {
        let non_empty_env = |name| get_env(name).filter(|value| !value.is_empty());
        let text = flag.map(str::to_owned).or_else(|| non_empty_env("DOCKER_HOST"));
        let host = text.as_deref().unwrap_or(Self::DEFAULT).parse()?;
        // If the user requested TLS, secrets must not be sent in plain text.
        if matches!(host, Self::Tcp(_))
            && non_empty_env("DOCKER_TLS_VERIFY").or(non_empty_env("DOCKER_TLS")).is_some()
        {
            return Err(EngineError::UnsupportedTransport {
                host: host.to_string(),
                transport: "TLS",
            });
        }
        Ok(host)
    }
}

impl FromStr for DockerEndpoint {
    type Err = EngineError;

    fn from_str(text: &str) -> Result<Self, EngineError> {
        let unsupported =
            |transport| Err(EngineError::UnsupportedTransport { host: text.to_owned(), transport });
        match text.split_once("://") {
            Some(("unix", path)) if !path.is_empty() => Ok(Self::Unix(path.into())),
            None if text.starts_with('/') => Ok(Self::Unix(text.into())),
            Some(("ssh", _)) => unsupported("SSH"),
            Some(("https", _)) => unsupported("TLS"),
            Some(("tcp" | "http", address)) if !address.is_empty() => {
                let address = address.trim_end_matches('/');
                match address.rsplit_once(':').map(|(_, port)| port.parse::<u16>()) {
                    // Port 2376 is Docker's standard TLS port.
                    Some(Ok(2376)) => unsupported("TLS"),
                    Some(Ok(_)) => Ok(Self::Tcp(address.to_owned())),
                    Some(Err(_)) if !address.ends_with(']') => {
                        Err(EngineError::InvalidHost(text.to_owned()))
                    }
                    _ => Ok(Self::Tcp(format!("{address}:2375"))),
                }
            }
            _ => Err(EngineError::InvalidHost(text.to_owned())),
        }
    }
}

impl fmt::Display for DockerEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix://{}", path.display()),
            Self::Tcp(address) => write!(f, "tcp://{address}"),
        }
    }
}
