//! DNS for tasks: the resolver at 169.254.1.1 in each node's *router*, the network namespace that forwards its tasks'
//! packets. Tasks also reach the resolver at 127.0.0.11, the address of Docker's embedded resolver.
//!
//! An *application* is a stack: the services with the same label `com.docker.stack.namespace`. A *slot* identifies one
//! replica of a service, across the tasks that replace each other in it.
//!
//! # Usage in a worker
//!
//! 1. Call [`DnsResolver::open`] once the [router](crate::Router) exists, then run [`DnsResolver::serve`] in the
//!    background.
//! 2. Call [`DnsResolver::set_directory`] with the complete [`DnsDirectory`] after every change, and before a task
//!    starts.
//! 3. [`resolv_conf`] and [`hosts_file`] generate the `resolv.conf` and `hosts` files of a new task.
//!
//! # Input from the managers
//!
//! For each service that is attached to a network, the managers send its name, its label `com.docker.stack.namespace`,
//! its creation order (the index of its log entry is sufficient), its ordered networks with its address and aliases in
//! each, and its running tasks: slot, creation order, readiness and addresses. Readiness and addresses come from the
//! workers' reports. The worker fills in [`DnsDirectory::clients`] from its own tasks.
//!
//! # Name resolution
//!
//! The source address of a query, which the router has validated, identifies the client. Only services that share a
//! network with the client are resolved. A single-label name matches (1) a service or alias of the client's own
//! application, (2) a service with exactly that name, or (3) an alias; the oldest match wins. If several services of
//! one application have the same alias, it resolves to all of them.
//!
//! | query | response |
//! | --- | --- |
//! | `web`, `web.shop` | the service's address, or its ready tasks if it has no address |
//! | `tasks.web` | all running tasks of the service |
//! | `web-1` | the newest ready task of slot 1 |
//! | `shop-web-1` | the same for `shop_web`, by the task's host name ([`task_hostname`]) |
//! | SRV `_6379._tcp.web` | that port on every ready task |
//! | PTR for a task's address | `web-1.web.cluster.internal` |
//! | any other single label, `other.shop` | NXDOMAIN, as long as an application `shop` exists |
//! | `db.shop` after its removal | NXDOMAIN, as long as the name is in [`DnsDirectory::removed`] |
//! | anything else | forwarded to the host's resolvers; REFUSED for a task that has only internal networks |
//!
//! A name in one of the client's search domains is first looked up without that domain, because C libraries query
//! `web.lan` when a program asks for `web`.
//!
//! If a service has only one task, that task resolves the service's names to its own address, even before it is ready.
//! The task's health check may connect to these names while the virtual IP has no ready backend, and some programs bind
//! to the address of their own name.

mod connectivity_check;
mod directory;
mod files;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod lookup;
mod mtu_probe;
mod path_probe;
mod resolver;
mod response;
#[cfg(any(test, feature = "fuzzing"))]
mod sample;
#[cfg(test)]
mod tests;
mod upstream;

pub use connectivity_check::{ConnectOutcome, ConnectivityReport, check_connectivity};
pub use directory::{
    DnsAttachment, DnsClient, DnsClientTask, DnsDirectory, DnsService, DnsTask, RemovedNames,
    task_hostname,
};
pub use files::{ResolvConf, hosts_file, resolv_conf};
pub use path_probe::{PathProbe, PathState};
pub use resolver::DnsResolver;
