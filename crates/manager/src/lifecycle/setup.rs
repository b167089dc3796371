//! `cluster-manager init` and `join`: install a manager on this host as a systemd service.
//!
//! *Flow.* The command inspects the data directory, runs the preflight checks, writes the unit's environment file,
//! enables and starts the unit, and waits until it is ready (`cluster_setup`). The daemon itself bootstraps or joins
//! the cluster, as it does without systemd.
//! *Guarantees.* Both commands are idempotent: they detect a completed setup and resume an interrupted one.

mod init;
mod join;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use clap::{Args, Parser as _};
use cluster_identity::{DataDirOwner, Role};
use cluster_setup::address::MANAGER_PORT;
use cluster_setup::command::{EnrollArgs, print_stderr};
use cluster_setup::env_file::{self, EnvSettings};
use cluster_setup::preflight::{PreflightOptions, run_manager_checks};
use cluster_setup::{EnrollOutcome, EnrollPlan, EnrollState, SystemdClient, address, enroll};

use crate::cli::ManagerArgs;
use crate::lifecycle::{bootstrap, markers};
use crate::managers::membership_check;

pub use init::{InitArgs, run as init};
pub use join::{JoinArgs, run as join};

const UNIT_NAME: &str = "cluster-manager";
const DEFAULT_DATA_DIR: &str = "/var/lib/cluster-manager";
const ENV_PREFIX: &str = "CLUSTER_MANAGER_";
/// Variables that apply only until this host has become a manager. Some of them require each other.
const TRANSIENT_ENV_VARS: &[&str] = &[
    "CLUSTER_JOIN_TOKEN",
    "CLUSTER_MANAGER_BOOTSTRAP",
    "CLUSTER_MANAGER_CLUSTER_NAME",
    "CLUSTER_MANAGER_HEARTBEAT_PERIOD",
    "CLUSTER_MANAGER_JOIN",
    "CLUSTER_MANAGER_LEASE",
    "CLUSTER_MANAGER_SPARE",
];

/// Arguments that `init` and `join` share.
#[derive(Clone, Debug, Args)]
pub struct HostSetupArgs {
    /// Address at which other nodes reach this manager [default: the host's only address, or for a join the one that
    /// routes to the managers; port 7100]
    #[arg(long, value_name = "IP[:PORT]")]
    pub advertise: Option<String>,

    /// Address and port to listen on [default: all addresses, the advertised port]
    #[arg(long, value_name = "IP:PORT", value_parser = address::parse_with_port)]
    pub listen: Option<SocketAddr>,

    /// Name of this manager [default: the host name]
    #[arg(long)]
    pub name: Option<String>,

    /// Directory for the log, snapshots and the manager's certificate
    #[arg(long, value_name = "DIR", env = "CLUSTER_MANAGER_DATA_DIR", default_value = DEFAULT_DATA_DIR)]
    pub data_dir: PathBuf,

    #[command(flatten)]
    pub enroll: EnrollArgs,

    /// File for the unit's settings
    #[arg(long, value_name = "FILE", default_value = "/etc/cluster/manager.env", hide = true)]
    pub env_file: PathBuf,

    /// The user's settings of the unit
    #[arg(long, value_name = "FILE", default_value = "/etc/default/cluster-manager", hide = true)]
    pub defaults_file: PathBuf,
}

/// Returns the environment variable, as name and value, that sets an option of the daemon.
fn env_setting(option: &str, value: impl Into<String>) -> (String, String) {
    (format!("{ENV_PREFIX}{option}"), value.into())
}

impl HostSetupArgs {
    /// Returns the address to advertise. In order of precedence: `--advertise`, the saved address if this host is
    /// already a member, and the address that `detect` returns.
    fn advertise_address(
        &self,
        is_member: bool,
        detect: impl FnOnce() -> anyhow::Result<IpAddr>,
    ) -> anyhow::Result<SocketAddr> {
        let saved = if is_member { self.saved_advertise_address()? } else { None };
        match (&self.advertise, saved) {
            (Some(text), _) => address::parse_manager_address(text)
                .map_err(|error| anyhow::anyhow!("field `--advertise`: {error}")),
            (None, Some(address)) => Ok(address),
            (None, None) => Ok(SocketAddr::new(
                detect()?,
                self.listen.map_or(MANAGER_PORT, |listen| listen.port()),
            )),
        }
    }

    /// Reads the advertised address from the environment file. Detection could give a different result: the host's
    /// addresses may have changed, or the managers' addresses may be temporarily unknown.
    fn saved_advertise_address(&self) -> anyhow::Result<Option<SocketAddr>> {
        let text = env_file::read(&self.env_file)?.unwrap_or_default();
        let name = format!("{ENV_PREFIX}ADVERTISE");
        let entry = env_file::parse(&text).into_iter().find(|(key, _)| *key == name);
        Ok(entry.and_then(|(_, value)| value.parse().ok()))
    }

    /// Returns the settings that the daemon needs at every start.
    fn persistent_settings(&self, advertise: SocketAddr) -> EnvSettings {
        let wildcard = match advertise {
            SocketAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            SocketAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        };
        let listen = self.listen.unwrap_or_else(|| SocketAddr::new(wildcard, advertise.port()));
        let mut settings = vec![
            env_setting("LISTEN", listen.to_string()),
            env_setting("ADVERTISE", advertise.to_string()),
        ];
        if self.advertise.is_none() {
            // `FOUND` records that the address was detected and not specified, so it may change later.
            settings.push(env_setting("FOUND", advertise.to_string()));
        }
        settings.extend(self.name.iter().map(|name| env_setting("NAME", name)));
        if self.data_dir != Path::new(DEFAULT_DATA_DIR) {
            settings.push(env_setting("DATA_DIR", self.data_dir.display().to_string()));
        }
        settings
    }

    /// Returns the subset of `settings` that the user specified on the command line.
    fn explicit_settings(&self, settings: &[(String, String)]) -> EnvSettings {
        let given = [
            ("LISTEN", self.listen.is_some()),
            ("ADVERTISE", self.advertise.is_some()),
            ("NAME", self.name.is_some()),
        ];
        let is_given = |name: &str| {
            given
                .iter()
                .any(|(option, given)| *given && name.strip_prefix(ENV_PREFIX) == Some(*option))
        };
        settings.iter().filter(|(name, _)| is_given(name)).cloned().collect()
    }

    /// Returns the node that owns the data directory. Fails if a manager cannot use the directory.
    fn data_dir_owner(&self) -> anyhow::Result<Option<DataDirOwner>> {
        let dir = self.data_dir.display();
        membership_check::ensure_not_removed(&self.data_dir)?;
        let owner =
            DataDirOwner::load(&self.data_dir).with_context(|| format!("cannot use {dir}"))?;
        match owner {
            Some(owner) if owner.role != Role::Manager => bail!(
                "field `--data-dir`: {dir} belongs to a {}; a manager needs a directory of its own",
                owner.role
            ),
            owner => Ok(owner),
        }
    }

    /// Determines from the data directory how far the setup has progressed.
    fn setup_state(&self) -> EnrollState {
        let bootstrap_pending = !matches!(bootstrap::load_pending(&self.data_dir), Ok(None));
        match DataDirOwner::load(&self.data_dir) {
            Ok(None) if !bootstrap_pending => EnrollState::Unenrolled,
            Ok(Some(_))
                if !bootstrap_pending
                    && markers::MEMBER.is_set(&self.data_dir).unwrap_or(false) =>
            {
                EnrollState::Member
            }
            _ => EnrollState::Joining,
        }
    }

    /// Validates the settings as the daemon would, then runs the preflight checks of the host. Changes nothing.
    fn run_preflight(
        &self,
        persistent: &[(String, String)],
        one_time: &[(String, String)],
        options: PreflightOptions,
    ) -> anyhow::Result<()> {
        validate_daemon_args(&self.data_dir, persistent, one_time)?;
        if self.setup_state() == EnrollState::Member {
            return Ok(());
        }
        Ok(self.enroll.run_preflight(run_manager_checks(&options))?)
    }

    fn preflight_options(
        &self,
        persistent: &[(String, String)],
        advertise: SocketAddr,
    ) -> PreflightOptions {
        let listen = persistent.iter().find(|(name, _)| name.ends_with("_LISTEN"));
        let listen = listen.and_then(|(_, listen)| listen.parse::<SocketAddr>().ok());
        let listen = listen.unwrap_or(advertise);
        PreflightOptions {
            name: self.name.clone(),
            data_dir: self.data_dir.clone(),
            listen: listen.ip(),
            port: listen.port(),
            ..PreflightOptions::new(cluster_setup::preflight::DaemonRole::Manager)
        }
    }

    /// Writes the environment file, starts the unit and waits until it is ready.
    fn install_and_start(
        &self,
        command: &str,
        persistent: EnvSettings,
        one_time: EnvSettings,
    ) -> anyhow::Result<EnrollOutcome> {
        let plan = EnrollPlan {
            unit: UNIT_NAME,
            command,
            env_file: &self.env_file,
            defaults_file: &self.defaults_file,
            data_dir: &self.data_dir,
            explicit_settings: self.explicit_settings(&persistent),
            persistent_settings: persistent,
            one_time_settings: one_time,
            other_one_time_names: TRANSIENT_ENV_VARS,
            read_state: &|| self.setup_state(),
            ready_timeout: self.enroll.wait,
        };
        Ok(enroll(&plan, &SystemdClient::default(), &mut print_stderr)?)
    }
}

/// Parses the settings with the daemon's own argument parser, and returns the error that the daemon would report.
fn validate_daemon_args(
    data_dir: &Path,
    persistent: &[(String, String)],
    one_time: &[(String, String)],
) -> anyhow::Result<()> {
    let mut args =
        vec![UNIT_NAME.to_owned(), "--data-dir".to_owned(), data_dir.display().to_string()];
    for (name, value) in persistent.iter().chain(one_time) {
        let option = match name.strip_prefix(ENV_PREFIX) {
            Some("DATA_DIR") => continue,
            Some(option) => option.to_ascii_lowercase().replace('_', "-"),
            None => "token".to_owned(),
        };
        args.push(match value.as_str() {
            "true" => format!("--{option}"),
            value => format!("--{option}={value}"),
        });
    }
    let cli = ManagerArgs::try_parse_from(args)?;
    cli.check().map_err(|error| anyhow::anyhow!("{error}"))
}

fn print_line(text: &str) -> anyhow::Result<()> {
    use std::io::Write as _;
    writeln!(std::io::stdout(), "{text}").context("writing to stdout")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(clap::Parser)]
    struct TestCli {
        #[command(flatten)]
        machine: HostSetupArgs,
    }

    fn parse_args(args: &[&str]) -> HostSetupArgs {
        TestCli::try_parse_from([&["x"], args].concat()).expect("parses").machine
    }

    #[test]
    fn settings_are_derived_from_flags() {
        let host = parse_args(&["--advertise", "10.0.0.1", "--name", "m1"]);
        let advertise =
            host.advertise_address(false, || unreachable!("the address was specified")).unwrap();
        let persistent = host.persistent_settings(advertise);
        let expected = [("LISTEN", "0.0.0.0:7100"), ("ADVERTISE", "10.0.0.1:7100"), ("NAME", "m1")];
        let expected: EnvSettings =
            expected.iter().map(|(name, value)| env_setting(name, *value)).collect();
        assert_eq!(persistent, expected);
        let explicit: Vec<_> =
            host.explicit_settings(&persistent).into_iter().map(|(name, _)| name).collect();
        assert_eq!(explicit, ["CLUSTER_MANAGER_ADVERTISE", "CLUSTER_MANAGER_NAME"]);
        assert!(
            validate_daemon_args(&host.data_dir, &persistent, &[env_setting("BOOTSTRAP", "true")])
                .is_ok()
        );
        let persistent = self::parse_args(&[]).persistent_settings(advertise);
        assert!(
            persistent.contains(&env_setting("FOUND", "10.0.0.1:7100")),
            "a detected address may change later"
        );
        assert!(
            validate_daemon_args(&host.data_dir, &persistent, &[env_setting("BOOTSTRAP", "true")])
                .is_ok()
        );
        let short_lease = [env_setting("BOOTSTRAP", "true"), env_setting("LEASE", "1s")];
        let error = validate_daemon_args(&host.data_dir, &persistent, &short_lease)
            .unwrap_err()
            .to_string();
        assert!(error.contains("--lease"), "{error}");
    }

    #[test]
    fn member_keeps_its_saved_address() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("manager.env");
        let host = parse_args(&["--env-file", file.to_str().unwrap()]);
        let detect = || Ok(IpAddr::from([10, 0, 0, 9]));
        let saved: SocketAddr = "10.0.0.1:7200".parse().unwrap();
        env_file::write(&file, "x", &[env_setting("ADVERTISE", saved.to_string())]).unwrap();
        assert_eq!(host.advertise_address(true, detect).unwrap(), saved);
        // The address that an aborted attempt saved is ignored, because it may have caused the failure.
        assert_eq!(host.advertise_address(false, detect).unwrap().to_string(), "10.0.0.9:7100");
    }

    #[test]
    fn setup_state_is_derived_from_data_dir() {
        let dir = tempfile::tempdir().unwrap();
        let host = parse_args(&["--data-dir", dir.path().to_str().unwrap()]);
        assert_eq!(host.setup_state(), EnrollState::Unenrolled);
        std::fs::write(dir.path().join("founding.json"), "{").unwrap();
        assert_eq!(host.setup_state(), EnrollState::Joining);
    }
}
