//! Turns Linux machines into nodes over SSH, for `cluster init` and `node add`.
//!
//! *Flow.* All machines are inspected first, and nothing is changed unless each is reachable and can get its packages.
//! Then the missing packages are installed, and each machine runs its packages' own `init` or `join`, which has further
//! preflight checks.
//!
//! *Guarantees.* Every step is idempotent, so a repeated or interrupted command resumes. Only `cluster upgrade` replaces an
//! installed package. Tokens are passed on standard input, because every user of a machine can read command lines.

pub mod facts;
pub mod packages;
pub mod remote;

use std::cell::RefCell;
use std::ffi::OsString;
use std::net::IpAddr;

use cluster_client::{Client, Error};
use cluster_pb::control::v1::{GetClusterRequest, GetTokenRequest};
use futures::{StreamExt as _, stream};

pub use self::facts::{MachineFacts, name_conflict};
use self::packages::{PackageFile, PackageSource};
use self::remote::{RemoteInput, SshSession};
use crate::output::Printer;

/// Maximum number of machines that are set up at the same time.
pub const MAX_PARALLEL_MACHINES: usize = 8;
pub const RESUME_HINT: &str = "fix this, then run the same command again: it resumes from here";

/// The options that `cluster init` and `node add` share.
#[derive(Debug, clap::Args)]
pub struct ProvisionArgs {
    /// Directory with the Debian packages, or the address of a release, for machines that lack them [default: the
    /// release that this program was downloaded from]
    #[arg(long, value_name = "DIR|URL", env = "CLUSTERCTL_PACKAGES", hide_env_values = true)]
    packages: Option<String>,

    /// Ignore a failure of this preflight check; may be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    ignore_preflight: Vec<String>,

    /// Address at which the other machines reach this one, as behind NAT; may be repeated [default: the source address
    /// of its route to the managers]
    #[arg(long, value_name = "USER@HOST=IP", value_parser = parse_node_address)]
    node_address: Vec<(String, IpAddr)>,

    /// The ssh program
    #[arg(long, value_name = "PROGRAM", default_value = "ssh", hide = true)]
    ssh_program: OsString,
}

fn parse_node_address(text: &str) -> Result<(String, IpAddr), String> {
    let parsed =
        text.rsplit_once('=').and_then(|(host, ip)| Some((host.to_owned(), ip.parse().ok()?)));
    parsed.ok_or_else(|| {
        "expected a machine and an IP address, such as root@server-2=203.0.113.2".to_owned()
    })
}

/// The role of a daemon. One machine may have both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DaemonRole {
    Manager,
    Worker,
}

impl DaemonRole {
    pub fn name(self) -> &'static str {
        match self {
            Self::Manager => "manager",
            Self::Worker => "worker",
        }
    }

    /// Returns the name of the daemon's program, which is also the name of its package.
    pub fn program(self) -> &'static str {
        match self {
            Self::Manager => "cluster-manager",
            Self::Worker => "cluster-worker",
        }
    }
}

/// An inspected machine, and the roles that it is to get.
pub struct Machine {
    pub ssh: SshSession,
    pub facts: MachineFacts,
    pub roles: Vec<DaemonRole>,
}

impl Machine {
    pub fn has_role(&self, role: DaemonRole) -> bool {
        self.roles.contains(&role)
    }

    /// Returns the packages to install. `clusterctl` accompanies a daemon, so that `clusterctl doctor` can run there.
    fn missing_packages(&self) -> Vec<&'static str> {
        let is_missing = |program: &&str| !self.facts.has_program(program);
        let mut missing: Vec<&str> =
            self.roles.iter().map(|role| role.program()).filter(is_missing).collect();
        if !missing.is_empty() {
            missing.extend(Some("clusterctl").filter(is_missing));
        }
        missing
    }
}

/// Runs the steps of a setup, and prints their progress.
pub struct Provisioner<'a> {
    args: &'a ProvisionArgs,
    /// Steps on several machines run concurrently, and each prints its progress.
    printer: RefCell<&'a mut Printer>,
    /// Whether new managers get no vote.
    pub joins_spares: bool,
}

impl<'a> Provisioner<'a> {
    pub fn new(args: &'a ProvisionArgs, printer: &'a mut Printer) -> Self {
        Self { args, printer: RefCell::new(printer), joins_spares: false }
    }

    pub fn report(&self, line: &str) {
        self.printer.borrow_mut().message(line);
    }

    /// Returns whether the user has named a source of packages.
    pub fn has_packages_option(&self) -> bool {
        self.args.packages.is_some()
    }

    /// Logs in to each host and gathers its facts. The machines are returned in order, without roles. Changes nothing.
    pub async fn inspect(&self, hosts: &[String]) -> Result<Vec<Machine>, Error> {
        if let Some((host, _)) =
            self.args.node_address.iter().find(|(host, _)| !hosts.contains(host))
        {
            let message = format!("--node-address names {host}, which is not one of the machines");
            return Err(Error::usage(message).hint(format!("name one of {}", hosts.join(", "))));
        }
        let session = |host: &String| SshSession::new(&self.args.ssh_program, host);
        let inspect = async |ssh: SshSession| (MachineFacts::gather(&ssh).await, ssh);
        let inspections = stream::iter(hosts).map(session).map(inspect);
        let results: Vec<_> = inspections.buffered(MAX_PARALLEL_MACHINES).collect().await;
        let mut machines = Vec::new();
        for (mut facts, ssh) in results {
            // A new server's host key is unknown. Let ssh ask about it, for one machine at a time.
            let ssh_failed = facts.as_ref().is_err_and(remote::is_ssh_failure);
            if ssh_failed
                && self.printer.borrow().is_interactive()
                && ssh.log_in_interactively().await
            {
                facts = MachineFacts::gather(&ssh).await;
            }
            machines.push(facts.map(|facts| Machine { ssh, facts, roles: Vec::new() }));
        }
        self.collect_or_report(machines).map_err(nothing_changed)
    }

    /// Checks that every machine can get its roles, and then installs the missing packages.
    pub async fn install(&self, machines: &[Machine]) -> Result<(), Error> {
        let incomplete: Vec<&Machine> =
            machines.iter().filter(|machine| !machine.missing_packages().is_empty()).collect();
        let Some(first) = incomplete.first() else { return Ok(()) };
        let checks = incomplete.iter().map(|machine| facts::check_installable(machine, machines));
        self.collect_or_report(checks.collect()).map_err(nothing_changed)?;
        let Some(source) = PackageSource::select(self.args.packages.as_deref()) else {
            let missing = first.missing_packages().join(", ");
            let error = Error::refused(format!("{} lacks the packages {missing}", first.ssh.host));
            return Err(nothing_changed(error.hint(
                "name a directory with the packages with --packages DIR; `cargo xtask deb` builds them in target/debian",
            )));
        };
        let catalog = source.open().await.map_err(nothing_changed)?;
        let mut uploads: Vec<(&Machine, Vec<PackageFile>)> = Vec::new();
        for machine in incomplete {
            uploads.push((
                machine,
                catalog
                    .files_for(machine, &machine.missing_packages())
                    .await
                    .map_err(nothing_changed)?,
            ));
        }
        let install = async |(machine, files): &(&Machine, Vec<PackageFile>)| {
            let names = machine.missing_packages().join(", ");
            self.report(&format!("{}: installing {names}", machine.ssh.host));
            packages::upload(&machine.ssh, files).await?;
            packages::install(&machine.ssh, files).await
        };
        let results = stream::iter(&uploads).map(install).buffered(MAX_PARALLEL_MACHINES);
        self.collect_or_report(results.collect().await).map(drop)
    }

    /// Appends the options that `init` and `join` share to a daemon's command line.
    pub fn with_preflight_options(&self, argv: &[&str]) -> Vec<String> {
        let mut argv: Vec<String> = argv.iter().map(|&word| word.to_owned()).collect();
        if !self.args.ignore_preflight.is_empty() {
            argv.extend(["--ignore-preflight".to_owned(), self.args.ignore_preflight.join(",")]);
        }
        argv
    }

    /// Returns the address that the user has chosen for a machine.
    pub fn node_address(&self, machine: &Machine) -> Option<String> {
        let chosen = self.args.node_address.iter().rfind(|(host, _)| *host == machine.ssh.host);
        chosen.map(|(_, ip)| ip.to_string())
    }

    /// Joins the machines that have `role` to the cluster in that role.
    pub async fn join(
        &self,
        machines: &[Machine],
        role: DaemonRole,
        client: &mut Client,
    ) -> Result<(), Error> {
        let machines: Vec<&Machine> =
            machines.iter().filter(|machine| machine.has_role(role)).collect();
        if machines.is_empty() {
            return Ok(());
        }
        let request = GetTokenRequest { role: role.name().to_owned(), rotate: false };
        let token = client.get_token(request).await?.token;
        let mut argv = self.with_preflight_options(&[role.program(), "join", "--token", "-"]);
        argv.extend(
            (self.joins_spares && role == DaemonRole::Manager).then(|| "--spare".to_owned()),
        );
        argv.extend(manager_addresses(client).await?);
        let join = async |machine: &Machine| {
            self.report(&format!("{}: joining as a {}", machine.ssh.host, role.name()));
            let advertise = self.node_address(machine).map(|ip| format!("--advertise={ip}"));
            let argv: Vec<String> = argv.iter().cloned().chain(advertise).collect();
            self.run_with_progress(machine, &argv, &token).await
        };
        if role == DaemonRole::Manager {
            // The Raft membership changes by one manager at a time.
            for machine in machines {
                join(machine).await?;
            }
            return Ok(());
        }
        let results = stream::iter(machines).map(join).buffered(MAX_PARALLEL_MACHINES);
        self.collect_or_report(results.collect().await).map(drop)
    }

    /// Runs a daemon's `init` or `join`, and prints its progress and the findings of its preflight checks.
    pub async fn run_with_progress(
        &self,
        machine: &Machine,
        argv: &[String],
        input: &str,
    ) -> Result<(), Error> {
        let print = |line: &str| self.report(&format!("{}:   {line}", machine.ssh.host));
        machine.ssh.run(argv, RemoteInput::Text(input), &print).await.map(drop)
    }

    /// Returns the values if all results are `Ok`. Otherwise prints all errors but the first, and returns that.
    fn collect_or_report<T>(&self, results: Vec<Result<T, Error>>) -> Result<Vec<T>, Error> {
        let further_errors = results.iter().filter_map(|result| result.as_ref().err()).skip(1);
        further_errors.for_each(|error| self.printer.borrow_mut().error(error));
        results.into_iter().collect()
    }
}

pub fn nothing_changed(error: Error) -> Error {
    Error { message: format!("{}; nothing was changed", error.message), ..error }
}

/// Returns the addresses of all managers.
pub async fn manager_addresses(client: &mut Client) -> Result<Vec<String>, Error> {
    let response = client.get_cluster(GetClusterRequest::default()).await?;
    Ok(response.managers.into_iter().map(|manager| manager.address).collect())
}

/// Returns a warning if the number of managers is even. The last one then adds no fault tolerance.
pub fn even_managers_warning(count: usize) -> Option<String> {
    count.is_multiple_of(2).then(|| {
        format!(
            "warning: {count} managers tolerate no more failures than {}; add one with `clusterctl node add --role both \
             USER@HOST`",
            count.saturating_sub(1)
        )
    })
}
