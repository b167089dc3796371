//! Waiting for nodes that were switched on again.

use std::net::TcpStream;
use std::time::{Duration, Instant};

use super::Lab;
use crate::daemons::manager_address;
use crate::error::{Error, Result};
use crate::init::exit_record;
use crate::ready;
use crate::role::Role;
use crate::state::{Node, State};

/// Between questions; each costs a process and a handshake.
const ASK_PAUSE: Duration = Duration::from_millis(50);
const CONNECT_WITHIN: Duration = Duration::from_millis(500);
/// The exit code of a manager or worker that is no longer a member of its cluster.
const REMOVED_EXIT_CODE: i32 = 4;

/// What became of nodes that were switched on.
#[derive(Debug, Default)]
pub struct Settled {
    /// Those whose agent ended by itself, each with its last words.
    pub ended: Vec<Error>,
    /// Those that neither work nor ended in time.
    pub silent: Vec<String>,
}

impl Lab {
    /// Waits until each of the nodes works again or its agent has ended, and so long at most.
    pub fn settle(&self, nodes: &[String], within: Duration) -> Result<Settled> {
        let state = self.load()?;
        let deadline = Instant::now() + within;
        let mut settled = Settled { ended: Vec::new(), silent: nodes.to_vec() };
        loop {
            let mut waiting = Vec::new();
            for name in settled.silent {
                if let Some(how) = self.agent_exit(&name)? {
                    // The last thing that programs of ours say is why they end.
                    let last = self.folder.log_end(&name, 1);
                    let why = last.strip_prefix("error: ").unwrap_or(&last).to_owned();
                    // A manager that first learns of its removal shuts down in order, with code 0.
                    let is_manager = matches!(state.node(&name)?.role, Role::Manager);
                    let is_removed = how == exit_record(REMOVED_EXIT_CODE)
                        || (is_manager && how == exit_record(0));
                    settled.ended.push(Error::Ended { node: name, how, why, is_removed });
                } else if !self.works(&state, state.node(&name)?)? {
                    waiting.push(name);
                }
            }
            settled.silent = waiting;
            if settled.silent.is_empty() || Instant::now() >= deadline {
                return Ok(settled);
            }
            std::thread::sleep(ASK_PAUSE);
        }
    }

    /// The state of a node says little so soon: until its lease ends it is that of before the power-off.
    fn works(&self, state: &State, node: &Node) -> Result<bool> {
        match node.role {
            // It listens once it has read its state.
            Role::Manager => {
                let address = manager_address(node);
                self.inside("client", move || {
                    TcpStream::connect_timeout(&address, CONNECT_WITHIN).is_ok()
                })
            }
            // Only the worker itself can tell which images it has.
            Role::Worker => {
                let program = state.helper.display().to_string();
                let argv = [&program, "image", "ls", "--quiet", "--node", &node.name];
                Ok(ready::ask(self, &argv).is_ok())
            }
        }
    }
}
