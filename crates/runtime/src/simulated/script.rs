//! Scripted behaviour of simulated containers.

use std::time::Duration;

use crate::spec::ContainerSpec;

/// Timing and failure settings that apply to all simulated containers.
#[derive(Clone, Debug)]
pub struct SimulationScript {
    /// Duration of each `create` call.
    pub create_duration: Duration,
    /// Duration of each `start` call.
    pub start_duration: Duration,
    /// Run time and exit code of each container. With `None`, containers run until they are stopped.
    pub exit_after: Option<(Duration, u8)>,
    /// Whether containers ignore all signals except SIGKILL.
    pub ignore_stop: bool,
    /// Number of failures in every 1000 creates. The failures are deterministic and evenly spread.
    pub failures_per_thousand: u32,
}

impl Default for SimulationScript {
    fn default() -> Self {
        Self {
            create_duration: Duration::ZERO,
            start_duration: Duration::ZERO,
            exit_after: None,
            ignore_stop: false,
            failures_per_thousand: 0,
        }
    }
}

/// The behaviour of one container, derived from the script and the container's command.
pub struct ContainerBehaviour {
    /// Run time and exit code, if the container exits by itself.
    pub exit_after: Option<(Duration, u8)>,
    /// Whether the container ignores all signals except SIGKILL.
    pub ignore_stop: bool,
}

impl ContainerBehaviour {
    /// Derives the behaviour from the command. `["exit", CODE]` exits immediately with that code, `["run"]` runs until
    /// it is stopped, and `["ignore-stop"]` runs until it is killed. Any other command follows the script.
    pub fn from_spec(spec: &ContainerSpec, script: &SimulationScript) -> Self {
        let command = spec.command();
        let words: Vec<&str> = command.iter().map(String::as_str).collect();
        match words.as_slice() {
            ["exit", code] => Self {
                exit_after: Some((Duration::ZERO, code.parse().unwrap_or(0))),
                ignore_stop: false,
            },
            ["run"] => Self { exit_after: None, ignore_stop: false },
            ["ignore-stop"] => Self { exit_after: None, ignore_stop: true },
            _ => Self { exit_after: script.exit_after, ignore_stop: script.ignore_stop },
        }
    }
}
