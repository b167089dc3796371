//! Invariant checks. They are pure functions from recorded observations to violations.
//!
//! [`writes`] checks the responses that clients received, [`watches`] checks one watch stream, [`slots`] checks the
//! processes that actually run, and [`growth`] checks the daemons' resource usage. `writes` and `slots` list their own
//! rules. The remaining rules follow; most of them are checked during the run:
//!
//! | rule | violated by |
//! | --- | --- |
//! | `watch` | a stream that goes backwards, repeats a message or omits the final state |
//! | `growth` | memory, descriptors or data that grow by a quarter over a process lifetime of at least two minutes |
//! | `convergence` | desired and running tasks that differ 60 s after the last fault |
//! | `name` | a task that cannot reach a service by name 10 s after convergence |
//! | `stopped`, `panic` | a daemon that exits or panics |
//! | `silent-stop` | a manager that stops on a full disk without reporting it |
//! | `data` | a counter in a volume that repeats a number |
//! | `damage` | a manager that accepts or does not name corrupt files, or a worker that fails to start with them |
//! | `replace` | a replaced manager that is not a voter after 30 s |
//! | `harness` | a failure of the test itself |

pub mod growth;
pub mod slots;
pub mod watches;
pub mod writes;

use std::fmt;

/// A violation of one of the checked rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RuleViolation {
    /// Name of the rule, as listed in the module documentation.
    pub rule: &'static str,
    pub detail: String,
}

impl RuleViolation {
    pub fn new(rule: &'static str, detail: impl Into<String>) -> Self {
        Self { rule, detail: detail.into() }
    }
}

impl fmt::Display for RuleViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule, self.detail)
    }
}
