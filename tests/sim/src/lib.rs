//! Deterministic simulation of whole clusters in one thread. The real code of managers, consensus, the log, the
//! dispatcher, planners and workers runs on simulated clocks, network, disks and containers. A seed determines
//! everything, so a failed run can be replayed from its seed.
//!
//! Reading order: `sim` (one run), `faults` (injected faults), `invariants` (safety checks), `client` (simulated
//! users), `manager` and `worker` (the nodes), `volumes`, `data` (second copies), `disk`, `host` (a simulated process),
//! `net`, `os` (clocks and randomness).
//!
//! The product keeps its real libraries, and the simulation hooks into four places: connections (`identity::net`), the
//! log's disk, the consensus threads, and blocking work (`daemon::blocking`). Code that starts its own threads would
//! break determinism, so a test compares the traces of two runs.
//!
//! Existing simulators do not fit. madsim replaces libraries, so the tested code would differ from the shipped code.
//! turmoil drops parts of streams, its hosts share one clock and cannot freeze, and it needs its own socket types.

pub mod client;
pub mod data;
pub mod disk;
pub mod faults;
pub mod host;
pub mod invariants;
pub mod manager;
pub mod net;
pub mod os;
pub mod rng;
pub mod sim;
pub mod trace;
pub mod volumes;
pub mod worker;
