//! Judging what happened. Pure: values in, objections out.
//!
//! [`writes`] looks at what clients were told, [`watches`] at one stream, [`slots`] at the processes
//! that really run, [`growth`] at what daemons use. The first and the third list their rules. These are the others,
//! most of which the run judges as it goes:
//!
//! | rule | objects to |
//! | --- | --- |
//! | `watch` | a stream that goes back, repeats itself or omits the last state |
//! | `growth` | memory, descriptors or data that grow by a quarter over a daemon's life of at least two minutes |
//! | `convergence` | desired and running tasks that differ 60 s after the last fault |
//! | `name` | a task that cannot reach a service by name 10 s after that |
//! | `stopped`, `panic` | a daemon that ends or panics |
//! | `silent-stop` | a manager that does not report a full disk |
//! | `data` | a counter in a volume that repeats a number |
//! | `damage` | a manager that accepts or does not name damaged files, or a worker that fails to start with them |
//! | `replace` | a replaced manager without a vote after 30 s |
//! | `harness` | a failure of the test itself |

pub mod growth;
pub mod slots;
pub mod watches;
pub mod writes;

use std::fmt;

/// Something that must not be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Objection {
    /// The rule's name, as in the module's comment.
    pub rule: &'static str,
    pub detail: String,
}

impl Objection {
    pub fn new(rule: &'static str, detail: impl Into<String>) -> Self {
        Self { rule, detail: detail.into() }
    }
}

impl fmt::Display for Objection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule, self.detail)
    }
}
