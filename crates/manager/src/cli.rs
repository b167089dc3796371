//! The command line of `cluster-manager`.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgGroup, ArgMatches, Args, Command, CommandFactory as _, FromArgMatches as _, Parser};
use cluster_daemon::settings;
use cluster_daemon::telemetry::LogFormat;
use cluster_setup::address;

use crate::lifecycle::setup::{InitArgs, JoinArgs};
use crate::managers::address::AdvertisedAddress;

/// A manager: keeps the cluster's desired state and makes the workers run it.
///
/// The first manager of a cluster starts with --bootstrap; it writes DIR/admin.json, the context file for clusterctl.
/// Further managers start with --join and --token. If the data directory already belongs to a cluster, the manager
/// resumes with it and ignores these options.
#[derive(Clone, Debug, Parser)]
#[command(name = "cluster-manager", version)]
#[command(group(ArgGroup::new("start").args(["bootstrap", "join"])))]
pub struct ManagerArgs {
    /// Directory for the log, snapshots and the manager's certificate
    #[arg(long, value_name = "DIR", env = "CLUSTER_MANAGER_DATA_DIR")]
    pub data_dir: PathBuf,

    /// Address and port to listen on
    #[arg(
        long,
        value_name = "IP:PORT",
        default_value = "0.0.0.0:7100",
        value_parser = address::parse_with_port,
        env = "CLUSTER_MANAGER_LISTEN"
    )]
    pub listen: SocketAddr,

    /// Address and port at which others reach this manager [default: the listen address]
    #[arg(
        long,
        value_name = "IP:PORT",
        value_parser = address::parse_with_port,
        env = "CLUSTER_MANAGER_ADVERTISE"
    )]
    pub advertise: Option<SocketAddr>,

    /// Address that `init` or `join` detected for --advertise. While the two are equal, the manager detects a new
    /// address if the host loses this one
    #[arg(long, value_name = "IP:PORT", env = "CLUSTER_MANAGER_FOUND")]
    pub found: Option<SocketAddr>,

    /// Port at which Prometheus reads metrics, at the address of --listen. It opens once `clusterctl metrics config`
    /// has created a token; 0 keeps it closed
    #[arg(
        long,
        value_name = "PORT",
        default_value_t = cluster_model::scrape::MANAGER_PORT,
        env = "CLUSTER_MANAGER_METRICS_PORT"
    )]
    pub metrics_port: u16,

    /// Name of this manager [default: the host name]
    #[arg(long, env = "CLUSTER_MANAGER_NAME")]
    pub name: Option<String>,

    /// Start a new cluster
    #[arg(long, env = "CLUSTER_MANAGER_BOOTSTRAP")]
    pub bootstrap: bool,

    /// Name of the new cluster
    #[arg(
        long,
        value_name = "NAME",
        default_value = "cluster",
        env = "CLUSTER_MANAGER_CLUSTER_NAME"
    )]
    pub cluster_name: String,

    /// How often workers of the new cluster send a heartbeat
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "1s",
        value_parser = settings::parse_duration,
        env = "CLUSTER_MANAGER_HEARTBEAT_PERIOD",
    )]
    pub heartbeat_period: Duration,

    /// How long a worker of the new cluster may miss heartbeats before it is marked down
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "3s",
        value_parser = settings::parse_duration,
        env = "CLUSTER_MANAGER_LEASE",
    )]
    pub lease: Duration,

    /// Managers of the cluster to join
    #[arg(long, value_name = "IP:PORT", value_delimiter = ',', env = "CLUSTER_MANAGER_JOIN")]
    pub join: Vec<String>,

    /// Join token for managers, from `clusterctl cluster token --role manager`
    #[arg(long, env = "CLUSTER_JOIN_TOKEN", hide_env_values = true)]
    pub token: Option<String>,

    /// Join as a spare: hold the log and serve, but do not vote until promoted
    #[arg(long, requires = "join", env = "CLUSTER_MANAGER_SPARE")]
    pub spare: bool,

    /// Directory for scheduled snapshots [default: snapshots-scheduled in the data directory]
    #[arg(long, value_name = "DIR", env = "CLUSTER_MANAGER_SNAPSHOT_DIR")]
    pub snapshot_dir: Option<PathBuf>,

    /// Up to this many workers, each receives the addresses of all tasks. Above it, each receives only those that it needs
    #[arg(
        long,
        value_name = "COUNT",
        default_value_t = 100,
        env = "CLUSTER_MANAGER_FULL_ENDPOINTS_MAX_NODES"
    )]
    pub full_endpoints_max_nodes: usize,

    /// File with the unlock key of a locked data directory; without it a locked manager waits for `cluster-manager
    /// unlock`
    #[arg(long, value_name = "FILE", env = "CLUSTER_UNLOCK_KEY_FILE")]
    pub unlock_key_file: Option<PathBuf>,

    /// Log format: on stderr, or in the systemd journal
    #[arg(long, value_enum, default_value_t = LogFormat::Text, env = "CLUSTER_MANAGER_LOG_FORMAT")]
    pub log_format: LogFormat,
}

/// Rebuild the cluster from one manager after a permanent loss of quorum.
///
/// Prints a report of the data to be kept, lost and dropped; changes nothing without --yes. All other managers must be
/// off: they cannot return with their old data directories, but may join again with empty ones. Workers reconnect
/// automatically and their containers keep running.
#[derive(Clone, Debug, Default, Args)]
#[command(group(ArgGroup::new("source").args(["from_data", "from_snapshot", "from_backup"]).required(true)))]
pub struct RecoverArgs {
    /// Data directory of the surviving manager, or a new directory with --from-snapshot and --from-backup
    #[arg(long, value_name = "DIR", env = "CLUSTER_MANAGER_DATA_DIR")]
    pub data_dir: PathBuf,

    /// Recover from the log and state in the data directory
    #[arg(long)]
    pub from_data: bool,

    /// File with the unlock key, if the data directory is locked
    #[arg(long, value_name = "FILE", env = "CLUSTER_UNLOCK_KEY_FILE")]
    pub unlock_key_file: Option<PathBuf>,

    /// Recover from a scheduled snapshot, or a file that `clusterctl cluster snapshot save` wrote
    #[arg(long, value_name = "FILE")]
    pub from_snapshot: Option<PathBuf>,

    /// Recover from the newest state backup at the target of `clusterctl cluster update --backup-to`
    #[arg(long, value_name = "TARGET", requires = "key")]
    pub from_backup: Option<String>,

    /// File with the output of `clusterctl cluster backup-key`
    #[arg(long, value_name = "FILE", conflicts_with_all = ["from_data", "from_snapshot"])]
    pub key: Option<PathBuf>,

    /// Id of the state backup to use instead of the newest
    #[arg(long, value_name = "ID", conflicts_with_all = ["from_data", "from_snapshot"])]
    pub state_id: Option<String>,

    /// File with the target's credentials, as lines KEY=VALUE; the recovered cluster uses them too
    #[arg(long, value_name = "FILE", conflicts_with_all = ["from_data", "from_snapshot"])]
    pub credentials: Option<PathBuf>,

    /// All workers are permanently lost: remove them, and restore volumes from their newest backups on new workers
    #[arg(long)]
    pub machines_are_lost: bool,

    /// Place tasks and volumes only when this many new workers are ready, or five minutes after the first one
    #[arg(long, value_name = "COUNT", requires = "machines_are_lost")]
    pub wait_for_workers: Option<usize>,

    /// Replaces the files of `key` and `credentials`.
    #[arg(skip)]
    pub secrets: Option<crate::lifecycle::recover::BackupSecrets>,

    /// Address and port (7100 if none is given) at which others will reach this manager [default: as before]
    #[arg(long, value_name = "IP[:PORT]", value_parser = address::parse_manager_address)]
    pub advertise: Option<SocketAddr>,

    /// Name of the manager [default: as before, or the host name]
    #[arg(long)]
    pub name: Option<String>,

    /// Perform the recovery
    #[arg(long)]
    pub yes: bool,
}

/// Unlock a manager on this host that has started and reports that it is locked.
///
/// Reads the unlock key from standard input, or from a file. A wrong key changes nothing.
#[derive(Clone, Debug, Args)]
pub struct UnlockArgs {
    /// Data directory of the manager
    #[arg(long, value_name = "DIR", env = "CLUSTER_MANAGER_DATA_DIR")]
    pub data_dir: PathBuf,

    /// File with the unlock key
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
}

/// The parsed command line: either a manager to run, or a subcommand.
#[derive(Clone, Debug)]
pub enum ManagerCommand {
    Run(Box<ManagerArgs>),
    Init(Box<InitArgs>),
    Join(Box<JoinArgs>),
    Recover(Box<RecoverArgs>),
    Unlock(UnlockArgs),
}

impl ManagerCommand {
    /// Builds the complete clap command, which accepts either a manager's flags or a subcommand.
    pub fn command() -> Command {
        let recover = RecoverArgs::augment_args(Command::new("recover"));
        let unlock = UnlockArgs::augment_args(Command::new("unlock"));
        let init = InitArgs::augment_args(Command::new("init"));
        let join = JoinArgs::augment_args(Command::new("join"));
        ManagerArgs::command()
            .subcommand(init)
            .subcommand(join)
            .subcommand(recover)
            .subcommand(unlock)
            .subcommand_negates_reqs(true)
            .args_conflicts_with_subcommands(true)
            .disable_help_subcommand(true)
    }

    /// Returns the error for options that are valid individually but conflict with each other.
    pub fn usage_error(problem: String) -> clap::Error {
        Self::command().error(ErrorKind::ValueValidation, problem)
    }

    pub fn parse_from<T: Into<OsString> + Clone>(
        args: impl IntoIterator<Item = T>,
    ) -> Result<Self, clap::Error> {
        let matches =
            settings::ignore_empty_env_vars(Self::command()).try_get_matches_from(args)?;
        match matches.subcommand() {
            Some(("init", matches)) => {
                InitArgs::from_arg_matches(matches).map(Box::new).map(Self::Init)
            }
            Some(("join", matches)) => {
                JoinArgs::from_arg_matches(matches).map(Box::new).map(Self::Join)
            }
            Some(("recover", matches)) => {
                RecoverArgs::from_arg_matches(matches).map(Box::new).map(Self::Recover)
            }
            Some(("unlock", matches)) => UnlockArgs::from_arg_matches(matches).map(Self::Unlock),
            _ => {
                check_dependent_options(&matches)?;
                ManagerArgs::from_arg_matches(&matches).map(Box::new).map(Self::Run)
            }
        }
    }
}

/// Rejects options for a new cluster without --bootstrap, and --join without a token. Environment variables are exempt,
/// because a settings file keeps the join address forever but loses the token once it has been used.
fn check_dependent_options(matches: &ArgMatches) -> Result<(), clap::Error> {
    let on_command_line = |id: &str| matches.value_source(id) == Some(ValueSource::CommandLine);
    let missing = |option: &str, needed: &str| {
        let problem = format!("--{option} needs --{needed}");
        ManagerCommand::command().error(ErrorKind::MissingRequiredArgument, problem)
    };
    if !matches.get_flag("bootstrap") {
        let options = [
            ("cluster_name", "cluster-name"),
            ("heartbeat_period", "heartbeat-period"),
            ("lease", "lease"),
        ];
        if let Some((_, option)) = options.iter().find(|(id, _)| on_command_line(id)) {
            return Err(missing(option, "bootstrap"));
        }
    }
    if on_command_line("join") && !matches.contains_id("token") {
        return Err(missing("join", "token"));
    }
    Ok(())
}

impl ManagerArgs {
    /// Checks the constraints that clap cannot express. The error names the flag and its problem.
    pub fn check(&self) -> Result<(), String> {
        if self.listen.port() == 0 || self.advertised().port() == 0 {
            return Err(
                "--listen and --advertise need a port: others must know where this manager \
                        is, such as 10.0.0.1:7100"
                    .to_owned(),
            );
        }
        let names = [("--cluster-name", Some(&self.cluster_name)), ("--name", self.name.as_ref())];
        for (option, name) in names {
            let checked = name.map(|name| cluster_model::validate::name(option, name)).transpose();
            checked.map_err(|invalid| invalid.to_string())?;
        }
        if let Some(advertise) = self.advertise.or(Some(self.listen))
            && advertise.ip().is_unspecified()
        {
            let problem = match self.advertise {
                Some(given) => format!("--advertise {given} stands for all interfaces"),
                None => {
                    "--advertise is needed when --listen is an address of all interfaces".to_owned()
                }
            };
            return Err(format!("{problem}: give the IP:PORT at which others reach this manager"));
        }
        if self.lease < self.heartbeat_period * 2 {
            return Err("--lease must be at least twice --heartbeat-period".to_owned());
        }
        if self.heartbeat_period < Duration::from_millis(100) {
            return Err("--heartbeat-period must be at least 100ms".to_owned());
        }
        Ok(())
    }

    pub fn advertised(&self) -> SocketAddr {
        self.advertise.unwrap_or(self.listen)
    }

    pub fn own_address(&self) -> AdvertisedAddress {
        let advertised = self.advertised();
        AdvertisedAddress { advertised, auto_detected: self.found == Some(advertised) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subcommands_are_parsed_instead_of_manager_flags() {
        ManagerCommand::command().debug_assert();
        let parse = |line: &str| ManagerCommand::parse_from(line.split(' '));
        let run = parse("cluster-manager --data-dir d --join 10.0.0.1:7100 --token t --spare");
        assert!(matches!(run, Ok(ManagerCommand::Run(cli)) if cli.spare));
        let recover = parse("cluster-manager recover --data-dir d --from-data");
        assert!(
            matches!(recover, Ok(ManagerCommand::Recover(recover)) if recover.from_data && !recover.yes)
        );
        assert!(parse("cluster-manager recover --data-dir d").is_err(), "a source is required");
        let both = "cluster-manager recover --data-dir d --from-data --from-snapshot f";
        assert!(parse(both).is_err());
        let parse_source =
            |source: &str| parse(&format!("cluster-manager recover --data-dir d {source}"));
        assert!(
            parse_source("--from-backup /b --key k --credentials c --machines-are-lost").is_ok()
        );
        assert!(
            parse_source("--from-backup /b").is_err()
                && parse_source("--from-data --key k").is_err()
        );
        assert!(parse("cluster-manager --data-dir d recover --from-data").is_err());
        let parse_advertise = |address: &str| {
            parse(&format!(
                "cluster-manager recover --data-dir d --from-snapshot f --advertise {address}"
            ))
        };
        let port = |recover: &RecoverArgs| recover.advertise.map(|address| address.port());
        assert!(
            matches!(parse_advertise("10.0.0.1"), Ok(ManagerCommand::Recover(args)) if port(&args) == Some(7100))
        );
        let message = parse_advertise("manager-1").unwrap_err().to_string();
        assert!(
            message.contains("--advertise") && message.contains("use IP or IP:PORT"),
            "{message}"
        );
        assert!(parse("cluster-manager").is_err());
        assert!(parse("cluster-manager --data-dir d --spare").is_err(), "--spare requires --join");
    }

    #[test]
    fn unlock_is_parsed_instead_of_manager_flags() {
        ManagerCommand::command().debug_assert();
        let parse = |line: &str| ManagerCommand::parse_from(line.split(' '));
        assert!(matches!(
            parse("cluster-manager unlock --data-dir d"),
            Ok(ManagerCommand::Unlock(_))
        ));
        assert!(matches!(parse("cluster-manager --data-dir d"), Ok(ManagerCommand::Run(_))));
        assert!(parse("cluster-manager unlock").is_err());
    }

    #[test]
    fn every_option_has_an_environment_variable() {
        let exceptions =
            [("token", "CLUSTER_JOIN_TOKEN"), ("unlock-key-file", "CLUSTER_UNLOCK_KEY_FILE")];
        let violations =
            settings::lint_env_vars(&ManagerCommand::command(), "CLUSTER_MANAGER", &exceptions);
        assert_eq!(violations, Vec::<String>::new());
    }

    #[test]
    fn bootstrap_and_join_exclude_each_other() {
        let parse = |args: &[&str]| {
            ManagerCommand::parse_from([&["cluster-manager", "--data-dir", "d"], args].concat())
        };
        assert!(parse(&["--bootstrap"]).is_ok());
        assert!(parse(&["--lease", "5s"]).is_err(), "--lease requires --bootstrap");
        assert!(parse(&["--bootstrap", "--lease", "5s"]).is_ok());
        assert!(parse(&["--join", "10.0.0.1:7100"]).is_err(), "a token is needed");
        assert!(parse(&["--bootstrap", "--join", "10.0.0.1:7100", "--token", "t"]).is_err());
    }
}
