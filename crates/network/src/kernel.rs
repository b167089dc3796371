//! Low-level interfaces to the kernel's networking: devices, addresses, routes, namespaces, firewall rules and change
//! notifications. These modules contain no policy.

pub mod abort;
pub mod changes;
pub mod family;
pub mod netfilter;
pub mod netlink;
pub mod netns;
pub mod nft;
pub mod sock_diag;
pub mod wireguard;
