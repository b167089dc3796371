//! Names that tasks look up: the resolver at 169.254.1.1 in the router of a node. Tasks also reach it at 127.0.0.11,
//! where Docker has one.
//!
//! # How a worker uses it
//!
//! 1. [`Resolver::open`] once there is a [`Door`](crate::router::Door), then [`Resolver::serve`] in the background.
//! 2. [`Resolver::know`] with the whole [`Directory`], whenever anything changes, and before a task starts.
//! 3. [`resolv_conf`] and [`hosts`] write the two files of a new task.
//!
//! # What managers have to say
//!
//! Of each service of the cluster that is in a network: its name, its label `com.docker.stack.namespace`,
//! when it was created (the index of its log entry will do), its networks in their order with its address and
//! aliases in each, and its tasks whose containers run: slot, order of creation, readiness, addresses. Readiness
//! and addresses come from the workers' reports. [`Directory::askers`] the worker fills itself, from its own
//! tasks.
//!
//! # Who is found
//!
//! The source address of a question, which the router has checked, says who asks; only services that share a
//! network with it have a name. A single name is (1) a service or alias of the asker's own application, (2) a
//! service of exactly that name, (3) an alias; of several the oldest. Services of one application that have the same
//! alias share it: it leads to all of them.
//!
//! | question | answer |
//! | --- | --- |
//! | `web`, `web.shop` | the service's address, or its ready tasks when it has none |
//! | `tasks.web` | all its tasks whose containers run |
//! | `web-1` | the task of slot 1, the newest ready one |
//! | `shop-web-1` | the same of `shop_web`, by its host name ([`hostname`]) |
//! | SRV `_6379._tcp.web` | that port on every ready task |
//! | an address | `web-1.web.cluster.internal` |
//! | another single name, `other.shop` | no such name, as long as there is an application `shop` |
//! | `db.shop` after its removal | no such name, as long as it is in [`Directory::removed`] |
//! | the rest | what the machine's resolvers say; REFUSED for a task that has only internal networks |
//!
//! A name in one of the domains in which the asker searches is first looked for without it: C libraries ask for
//! `web.lan` when a program means `web`.
//!
//! A task that is alone in its service finds itself by the service's names, ready or not: a health check asks them
//! before anybody else may, and programs listen at the address behind their own name.

mod answer;
mod directory;
mod files;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod large;
mod lookup;
mod resolver;
#[cfg(any(test, feature = "fuzzing"))]
mod sample;
#[cfg(test)]
mod tests;
mod trial;
mod upstream;

pub use directory::{Asker, Directory, Itself, Membership, RemovedNames, Service, Task, hostname};
pub use files::{Resolvers, hosts, resolv_conf};
pub use resolver::Resolver;
pub use trial::{NameTried, Reaction, try_name};
