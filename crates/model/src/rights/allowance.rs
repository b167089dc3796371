//! The values of `--allow`. Each permits a user's stacks one kind of access beyond themselves.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::network::is_reserved;
use crate::secrets::FileKind;
use crate::validate;

const MAX_VALUE_BYTES: usize = 1024;
const FORMS: &str = "write route=HOST[/PATH], forward-auth=SERVICE, port=N, network=NAME, secret=NAME, config=NAME, volume=NAME, \
                     copy=VOLUME, bind=PATH, cap=NAME, device=PATH or priority=N";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Allowance {
    /// A host, and a path without a trailing slash, which includes the paths below it.
    Route {
        host: String,
        path: String,
    },
    Port(u16),
    Network(String),
    File(FileKind, String),
    Volume(String),
    /// Exactly this source. A path below it could be a link that a container has created.
    Bind(String),
    Capability(String),
    Device(String),
    /// This priority, or a lower one.
    Priority(u8),
    /// A service of another stack that routes may send their authentication requests to.
    ForwardAuth(String),
    /// A volume whose backups may be copied into branches.
    #[serde(with = "crate::format::since::v0_5::variant")]
    Copy(String),
}

impl Allowance {
    pub fn route(host: &str, path: &str) -> Self {
        Self::Route { host: host.to_ascii_lowercase(), path: path.trim_end_matches('/').to_owned() }
    }

    pub fn capability(name: &str) -> Self {
        Self::Capability(name.to_ascii_uppercase().trim_start_matches("CAP_").to_owned())
    }

    /// Whether a user who has this allowance also has `needed`.
    pub fn includes(&self, needed: &Self) -> bool {
        match (self, needed) {
            (Self::Route { host, path }, Self::Route { host: needed_host, path: needed_path }) => {
                let rest = needed_path.strip_prefix(path.as_str());
                host == needed_host
                    && rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            }
            (Self::Priority(granted), Self::Priority(needed)) => granted >= needed,
            _ => self == needed,
        }
    }

    /// Whether a container can use this to gain control of its node.
    pub fn can_equal_root(&self) -> bool {
        matches!(self, Self::Bind(_) | Self::Capability(_) | Self::Device(_))
    }
}

impl fmt::Display for Allowance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Route { host, path } => write!(f, "route={host}{path}"),
            Self::ForwardAuth(service) => write!(f, "forward-auth={service}"),
            Self::Port(port) => write!(f, "port={port}"),
            Self::Network(name) => write!(f, "network={name}"),
            Self::File(kind, name) => write!(f, "{}={name}", kind.name()),
            Self::Volume(name) => write!(f, "volume={name}"),
            Self::Copy(name) => write!(f, "copy={name}"),
            Self::Bind(path) => write!(f, "bind={path}"),
            Self::Capability(name) => write!(f, "cap={name}"),
            Self::Device(path) => write!(f, "device={path}"),
            Self::Priority(priority) => write!(f, "priority={priority}"),
        }
    }
}

impl FromStr for Allowance {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (key, value) = text.split_once('=').ok_or(FORMS)?;
        if value.is_empty() || value.len() > MAX_VALUE_BYTES {
            return Err(FORMS.to_owned());
        }
        let name =
            || validate::name(key, value).map(|()| value.to_owned()).map_err(|error| error.problem);
        match key {
            "route" => match value.split_at(value.find('/').unwrap_or(value.len())) {
                (host, path) if !host.is_empty() && !path.starts_with("//") => {
                    Ok(Self::route(host, path))
                }
                _ => {
                    Err("write a host without a scheme, such as route=shop.example.com".to_owned())
                }
            },
            "forward-auth" => name().map(Self::ForwardAuth),
            "port" => match value.parse() {
                Ok(port @ 1..) => Ok(Self::Port(port)),
                _ => Err("write a port from 1 to 65535, such as port=5432".to_owned()),
            },
            "network" if is_reserved(value) => {
                Err(format!("`{value}` is a network mode, which cannot be allowed"))
            }
            "network" => name().map(Self::Network),
            "secret" => name().map(|name| Self::File(FileKind::Secret, name)),
            "config" => name().map(|name| Self::File(FileKind::Config, name)),
            "volume" => name().map(Self::Volume),
            "copy" => name().map(Self::Copy),
            "bind" if value.starts_with('/') && !value.contains("{{") => {
                Ok(Self::Bind(value.to_owned()))
            }
            "bind" => {
                Err("write an absolute path without placeholders, such as bind=/srv/db".to_owned())
            }
            "cap" => Ok(Self::capability(value)),
            "device" => Ok(Self::Device(value.to_owned())),
            "priority" => match value.parse() {
                Ok(priority @ 0..=100) => Ok(Self::Priority(priority)),
                _ => Err("write a priority up to 100, such as priority=70".to_owned()),
            },
            _ => Err(FORMS.to_owned()),
        }
    }
}
