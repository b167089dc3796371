//! Where Docker listens.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use super::Error;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Host {
    Unix(PathBuf),
    /// `HOST:PORT`, without TLS.
    Tcp(String),
}

impl Host {
    pub const DEFAULT: &str = "unix:///var/run/docker.sock";

    /// The host of the flag, else that of `DOCKER_HOST`, else Docker's default.
    pub fn chosen(
        flag: Option<&str>,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Self, Error> {
        let set = |name| variable(name).filter(|value| !value.is_empty());
        let text = flag.map(str::to_owned).or_else(|| set("DOCKER_HOST"));
        let host = text.as_deref().unwrap_or(Self::DEFAULT).parse()?;
        // Whoever asked for TLS must not have secrets sent without it.
        if matches!(host, Self::Tcp(_)) && set("DOCKER_TLS_VERIFY").or(set("DOCKER_TLS")).is_some()
        {
            return Err(Error::Transport { host: host.to_string(), what: "TLS" });
        }
        Ok(host)
    }
}

impl FromStr for Host {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let lacking = |what| Err(Error::Transport { host: text.to_owned(), what });
        match text.split_once("://") {
            Some(("unix", path)) if !path.is_empty() => Ok(Self::Unix(path.into())),
            None if text.starts_with('/') => Ok(Self::Unix(text.into())),
            Some(("ssh", _)) => lacking("SSH"),
            Some(("https", _)) => lacking("TLS"),
            Some(("tcp" | "http", address)) if !address.is_empty() => {
                let address = address.trim_end_matches('/');
                match address.rsplit_once(':').map(|(_, port)| port.parse::<u16>()) {
                    // Docker's port for TLS.
                    Some(Ok(2376)) => lacking("TLS"),
                    Some(Ok(_)) => Ok(Self::Tcp(address.to_owned())),
                    Some(Err(_)) if !address.ends_with(']') => Err(Error::Host(text.to_owned())),
                    _ => Ok(Self::Tcp(format!("{address}:2375"))),
                }
            }
            _ => Err(Error::Host(text.to_owned())),
        }
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix://{}", path.display()),
            Self::Tcp(address) => write!(f, "tcp://{address}"),
        }
    }
}
