//! Options of containers with one value.

use clap::ValueEnum;
use cluster_compose::values::amount::{bytes, pids};
use cluster_compose::values::container::{LogOption, log_option};
use cluster_pb::types::v1 as pb;

use super::put;
use crate::flags::switch;

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Container")]
pub struct Container {
    /// Run an init process that forwards signals and reaps zombies
    #[arg(
        long,
        value_name = "BOOL",
        value_parser = switch(),
        ignore_case = true,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    init: Option<bool>,

    /// Give the process a terminal
    #[arg(
        long,
        short,
        value_name = "BOOL",
        value_parser = switch(),
        ignore_case = true,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    tty: Option<bool>,

    /// All capabilities and devices; only on nodes whose worker allows it
    #[arg(
        long,
        value_name = "BOOL",
        value_parser = switch(),
        ignore_case = true,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    privileged: Option<bool>,

    /// What the service's name leads to: vip, one address for all tasks, or dnsrr, the tasks' own
    /// addresses (default: vip)
    #[arg(long, value_name = "MODE", ignore_case = true)]
    endpoint_mode: Option<EndpointMode>,

    /// Maximum number of processes and threads of a task; 0: no limit
    #[arg(long, value_name = "N", value_parser = pids, allow_hyphen_values = true)]
    limit_pids: Option<u64>,

    /// -1000 to 1000: when memory runs out, the kernel kills tasks with a high value first
    #[arg(long, value_name = "N", allow_hyphen_values = true)]
    oom_score_adj: Option<i32>,

    /// Size of /dev/shm (default: 64M)
    #[arg(long, value_name = "BYTES", value_parser = bytes)]
    shm_size: Option<u64>,

    /// Limits of each task's log: max-size=10m, max-file=3
    #[arg(long, value_name = "KEY=VALUE", value_parser = log_option)]
    log_opt: Vec<LogOption>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum EndpointMode {
    Vip,
    Dnsrr,
}

/// A spec without options has none, as it was read.
pub fn drop_unset(container: &mut pb::ContainerSpec) {
    if let Some(options) = &mut container.options {
        options.image_check.take_if(|times| *times == pb::CheckTimes::default());
    }
    container.options.take_if(|options| **options == pb::ContainerOptions::default());
}

impl Container {
    pub fn apply(&self, container: &mut pb::ContainerSpec) {
        let options = container.options.get_or_insert_default();
        put(&mut options.init, self.init);
        put(&mut options.tty, self.tty);
        put(&mut options.privileged, self.privileged);
        // The default is left out, as it was read.
        let endpoint_mode = self.endpoint_mode.map(|mode| match mode {
            EndpointMode::Vip => pb::EndpointMode::Unspecified,
            EndpointMode::Dnsrr => pb::EndpointMode::Dnsrr,
        });
        put(&mut options.endpoint_mode, endpoint_mode.map(i32::from));
        put(&mut options.pids_limit, self.limit_pids.map(Some));
        put(&mut options.oom_score_adj, self.oom_score_adj);
        put(&mut options.shm_size_bytes, self.shm_size);
        for option in &self.log_opt {
            let log = options.log.get_or_insert_default();
            match option {
                LogOption::MaxSize(bytes) => log.max_size_bytes = *bytes,
                LogOption::MaxFile(files) => log.max_files = *files,
            }
        }
    }
}
