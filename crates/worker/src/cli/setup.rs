//! `cluster-worker join`: sets this host up as a worker that runs as a systemd service.
//!
//! *Flow.* The command first checks the existing contents of the data directory. It then runs the preflight checks,
//! writes the unit's settings, enables and starts the unit, and waits for it (`cluster_setup`). The daemon itself joins
//! the cluster, just as it does without a unit.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use clap::Args;
use cluster_identity::{CaDigest, DataDirOwner, Role};
use cluster_model::validate;
use cluster_network::Subnet;
use cluster_setup::command::{EnrollArgs, print_stderr, require_root};
use cluster_setup::env_file::EnvSettings;
use cluster_setup::preflight::{PreflightOptions, run_checks};
use cluster_setup::{EnrollOutcome, EnrollPlan, EnrollState, SystemdClient, TokenSource, enroll};

use super::{parse_label, print_lines};
use crate::managers::member::MemberRecord;
use crate::managers::{instance, join};
use crate::node::data_dir::DataDir;

const UNIT: &str = "cluster-worker";
const COMMAND: &str = "cluster-worker join";
/// The data directory that the package uses.
pub(super) const DATA_DIR: &str = "/var/lib/cluster-worker";
const ENV_PREFIX: &str = "CLUSTER_WORKER_";
const TOKEN_ENV: &str = "CLUSTER_JOIN_TOKEN";
const DEFAULT_MESH_PORT: u16 = 7101;

/// Make this machine a worker: check it, write the settings of cluster-worker.service, start it now and at every boot.
///
/// If run again, the command resumes where it stopped, or reports that there is nothing to do. The token is removed
/// from the machine after the join. Set further worker options in /etc/default/cluster-worker.
#[derive(Debug, Args)]
pub(super) struct JoinArgs {
    /// Managers of the cluster.
    #[arg(required = true, value_name = "HOST:PORT", value_delimiter = ',')]
    managers: Vec<String>,
    /// Join token for workers, from `clusterctl cluster token --role worker`; `-` reads it from
    /// standard input.
    #[arg(long, env = TOKEN_ENV, hide_env_values = true)]
    token: Option<String>,
    /// File with the join token.
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Address at which other workers reach this one; by default the source address of the route to the managers.
    #[arg(long, value_name = "IP")]
    advertise: Option<IpAddr>,
    /// Name of this node; by default the host name.
    #[arg(long)]
    name: Option<String>,
    /// Label of this node, KEY=VALUE; may be repeated.
    #[arg(long, value_parser = parse_label, value_name = "KEY=VALUE")]
    label: Vec<(String, String)>,
    /// Subnet for containers' addresses.
    #[arg(long, value_name = "CIDR")]
    subnet: Option<Subnet>,
    /// Port at which other workers reach this one.
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    mesh_port: Option<u16>,
    /// Directory for this node's state.
    #[arg(long, value_name = "DIR", env = "CLUSTER_WORKER_DATA_DIR", default_value = DATA_DIR)]
    data_dir: PathBuf,
    #[command(flatten)]
    enroll: EnrollArgs,
    /// File for the unit's settings.
    #[arg(long, value_name = "FILE", default_value = "/etc/cluster/worker.env", hide = true)]
    env_file: PathBuf,
    /// File with the user's own settings for the unit.
    #[arg(long, value_name = "FILE", default_value = "/etc/default/cluster-worker", hide = true)]
    defaults_file: PathBuf,
}

pub(super) fn run(args: &JoinArgs) -> anyhow::Result<()> {
    require_root(COMMAND)?;
    let file = args.token_file.as_deref();
    let source = TokenSource { argument: args.token.as_deref(), file, role: "worker" };
    let token = source.read()?;
    let ca_digest = join::parse_token(&token)?.ca_digest;
    check_name_and_labels(args)?;
    let data = DataDir::new(&args.data_dir);
    if instance::check_not_duplicate(&data).is_err() {
        let aside = instance::set_duplicate_aside(&data)
            .with_context(|| format!("moving the contents of {}", args.data_dir.display()))?;
        print_stderr(&format!("the copy of the other node's data is now in {}", aside.display()));
    }
    check_data_dir(&args.data_dir, &ca_digest)?;
    let join_settings =
        vec![setting("JOIN", args.managers.join(",")), (TOKEN_ENV.to_owned(), token)];
    let state = enroll_state(&args.data_dir);
    if state != EnrollState::Member {
        args.enroll.run_preflight(run_checks(&preflight_options(args, ca_digest)))?;
    }
    let settings = persistent_settings(args);
    let plan = EnrollPlan {
        unit: UNIT,
        command: COMMAND,
        env_file: &args.env_file,
        defaults_file: &args.defaults_file,
        data_dir: &args.data_dir,
        // These settings are compared with the existing ones. The data directory is left out, because it is compared
        // separately.
        explicit_settings: settings
            .iter()
            .filter(|(name, _)| !name.ends_with("_DATA_DIR"))
            .cloned()
            .collect(),
        persistent_settings: [settings, new_worker_settings(state)].concat(),
        one_time_settings: join_settings,
        other_one_time_names: &[],
        read_state: &|| enroll_state(&args.data_dir),
        ready_timeout: args.enroll.wait,
    };
    let outcome = enroll(&plan, &SystemdClient::default(), &mut print_stderr)?;
    if outcome == EnrollOutcome::AlreadyMember {
        print_stderr("this machine is a worker already; nothing was changed");
    }
    let member = MemberRecord::load(&data)?;
    let name = member.map_or_else(String::new, |member| format!(" `{}`", member.name));
    print_lines(&[
        format!("This machine is the worker{name} of the cluster."),
        "`clusterctl node ls` shows all of them, where a context of the cluster is known."
            .to_owned(),
    ])
}

/// Returns the unit's environment variable for an option of the daemon.
fn setting(option: &str, value: impl Into<String>) -> (String, String) {
    (format!("{ENV_PREFIX}{option}"), value.into())
}

/// Returns the settings that apply to every start, not only to the first join.
fn persistent_settings(args: &JoinArgs) -> EnvSettings {
    let mut settings = EnvSettings::new();
    settings.extend(args.advertise.map(|advertise| setting("ADVERTISE", advertise.to_string())));
    settings.extend(args.name.as_ref().map(|name| setting("NAME", name)));
    let labels: Vec<String> =
        args.label.iter().map(|(key, value)| format!("{key}={value}")).collect();
    if !labels.is_empty() {
        settings.push(setting("LABEL", labels.join(",")));
    }
    settings.extend(args.subnet.map(|subnet| setting("SUBNET", subnet.to_string())));
    settings.extend(args.mesh_port.map(|port| setting("MESH_PORT", port.to_string())));
    if args.data_dir != Path::new(DATA_DIR) {
        settings.push(setting("DATA_DIR", args.data_dir.display().to_string()));
    }
    settings
}

/// Returns the settings that only a new worker gets, because they could break the tasks of an existing one.
fn new_worker_settings(state: EnrollState) -> EnvSettings {
    match state {
        EnrollState::Member => EnvSettings::new(),
        EnrollState::Unenrolled | EnrollState::Joining => vec![setting("BLOCK_ISCSI", "true")],
    }
}

fn preflight_options(args: &JoinArgs, ca_digest: CaDigest) -> PreflightOptions {
    let defaults = PreflightOptions::new(cluster_setup::preflight::DaemonRole::Worker);
    let listen = match args.advertise {
        Some(advertise) if advertise.is_loopback() => advertise,
        _ => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
    };
    PreflightOptions {
        name: args.name.clone(),
        data_dir: args.data_dir.clone(),
        listen,
        port: args.mesh_port.unwrap_or(DEFAULT_MESH_PORT),
        managers: args.managers.clone(),
        ca_digest: Some(ca_digest),
        subnet: args.subnet.unwrap_or(defaults.subnet),
        ..defaults
    }
}

fn enroll_state(data_dir: &Path) -> EnrollState {
    match (DataDirOwner::load(data_dir), MemberRecord::load(&DataDir::new(data_dir))) {
        (Ok(None), _) => EnrollState::Unenrolled,
        (Ok(Some(_)), Ok(Some(_))) => EnrollState::Member,
        _ => EnrollState::Joining,
    }
}

/// Rejects a data directory that belongs to another cluster or role.
fn check_data_dir(data_dir: &Path, ca_digest: &CaDigest) -> anyhow::Result<()> {
    let path = data_dir.display();
    let Some(owner) = DataDirOwner::load(data_dir).with_context(|| format!("cannot use {path}"))?
    else {
        return Ok(());
    };
    if owner.role != Role::Worker {
        let role = owner.role;
        bail!(
            "field `--data-dir`: {path} belongs to a {role}; a worker needs a directory of its own"
        );
    }
    if !owner.has_trusted_ca(ca_digest) {
        bail!(
            "this machine is a worker of cluster {} already, and the token is of another cluster; to \
             move it, drain and remove it there (`clusterctl node rm`), `systemctl disable --now \
             {UNIT}`, and use an empty data directory; keep {path}, because it holds the node's volumes, \
             which `clusterctl volume create --from` imports",
            owner.cluster_id
        );
    }
    Ok(())
}

/// Rejects a node name or labels that the daemon would reject.
fn check_name_and_labels(args: &JoinArgs) -> anyhow::Result<()> {
    let labels = args.label.iter().cloned().collect::<std::collections::BTreeMap<_, _>>();
    let checked = validate::labels("--label", labels.iter()).and_then(|()| match &args.name {
        Some(name) => validate::name("--name", name),
        None => Ok(()),
    });
    checked.map_err(|invalid| anyhow::anyhow!("{invalid}"))?;
    if args.label.iter().any(|(key, value)| key.contains(',') || value.contains(',')) {
        bail!(
            "field `--label`: a label cannot contain a comma, because all labels are stored in one setting"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct TestCli {
        #[command(flatten)]
        args: JoinArgs,
    }

    fn parse_args(line: &str) -> JoinArgs {
        TestCli::try_parse_from(line.split(' ')).expect("parses").args
    }

    #[test]
    fn options_become_unit_settings() {
        let args = parse_args(
            "x --token t --wait 90 --label a=b --label c=d --mesh-port 7201 m1:7100 m2:7100",
        );
        assert_eq!(args.managers, ["m1:7100", "m2:7100"]);
        let expected = [setting("LABEL", "a=b,c=d"), setting("MESH_PORT", "7201")];
        assert_eq!(persistent_settings(&args), expected);
        assert_eq!(args.enroll.wait.as_secs(), 90);
        assert!(check_name_and_labels(&args).is_ok());
        let ca_digest = CaDigest::from_der(b"");
        assert_eq!(preflight_options(&args, ca_digest).port, 7201);
        assert!(
            TestCli::try_parse_from(["x", "--token", "t"]).is_err(),
            "a manager address is required"
        );
    }

    #[test]
    fn only_a_new_worker_blocks_iscsi() {
        assert_eq!(new_worker_settings(EnrollState::Unenrolled), [setting("BLOCK_ISCSI", "true")]);
        assert_eq!(new_worker_settings(EnrollState::Member), []);
    }

    #[test]
    fn invalid_name_or_label_is_rejected() {
        let error = check_name_and_labels(&parse_args("x --name a/b m:1")).unwrap_err().to_string();
        assert!(error.contains("--name"), "{error}");
        assert!(check_name_and_labels(&parse_args("x --label a=b,c m:1")).is_err());
    }

    #[test]
    fn empty_data_dir_is_not_enrolled() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(enroll_state(dir.path()), EnrollState::Unenrolled);
        assert!(check_data_dir(dir.path(), &CaDigest::from_der(b"")).is_ok());
    }
}
