//! `doctor [--role manager|worker]`

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use clap::ValueEnum;
use cluster_client::Error;
use cluster_identity::{CaDigest, JoinToken};
use cluster_setup::preflight::{
    DaemonRole, PreflightFinding, PreflightOptions, Severity, Subnet, format_findings,
    max_severity, run_checks,
};
use serde::Serialize;

use crate::invocation::Invocation;
use crate::output::OutputFormat;

/// Exit code if no check fails, but some features will not work.
const EXIT_DEGRADED: i32 = 5;
/// Maximum size of a token file; a token is much smaller.
const MAX_TOKEN_FILE_BYTES: u64 = 4096;

#[derive(Debug, clap::Args)]
pub struct DoctorArgs {
    /// Role of the machine [default: the installed roles, or both]
    #[arg(long)]
    role: Option<DoctorRole>,

    /// A manager of the cluster to join, to check that it can be reached; may be repeated
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    join: Vec<String>,

    /// File with the join token, to compare this machine's clock with the managers'
    #[arg(long, value_name = "FILE", requires = "join")]
    token_file: Option<PathBuf>,

    /// Name of the node [default: the host name]
    #[arg(long)]
    name: Option<String>,

    /// Data directory [default: that of the role's package]
    #[arg(long, value_name = "DIR", requires = "role")]
    data_dir: Option<PathBuf>,

    /// Port to listen on [default: 7100 for managers, 7101 for workers]
    #[arg(long, requires = "role", value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,

    /// Address to listen on
    #[arg(long, value_name = "IP", default_value = "0.0.0.0")]
    listen: IpAddr,

    /// Subnet of a worker's containers
    #[arg(long, value_name = "CIDR", default_value = "10.88.0.0/16")]
    subnet: Subnet,

    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum DoctorRole {
    Manager,
    Worker,
}

#[derive(Serialize)]
struct DoctorView {
    level: Severity,
    findings: Vec<PreflightFinding>,
}

pub async fn run(args: &DoctorArgs, invocation: &mut Invocation) -> Result<i32, Error> {
    let roles = match args.role {
        Some(DoctorRole::Manager) => vec![DaemonRole::Manager],
        Some(DoctorRole::Worker) => vec![DaemonRole::Worker],
        None => installed_roles(&binary_dirs()),
    };
    let ca_digest = args.token_file.as_deref().map(read_ca_digest).transpose()?;
    let mut findings = Vec::new();
    for role in roles {
        let mut options = PreflightOptions::new(role);
        options.name.clone_from(&args.name);
        options.managers.clone_from(&args.join);
        options.listen = args.listen;
        options.subnet = args.subnet;
        options.ca_digest = ca_digest;
        options.port = args.port.unwrap_or(options.port);
        if let Some(data_dir) = &args.data_dir {
            options.data_dir.clone_from(data_dir);
        }
        findings.extend(run_checks(&options).await);
    }
    let level = max_severity(&findings);
    match args.output {
        OutputFormat::Json => invocation.printer.json(&DoctorView { level, findings })?,
        OutputFormat::Table => {
            invocation.printer.write_stdout(format_findings(&findings).as_bytes())?
        }
    }
    if level > Severity::Warn && !rustix::process::geteuid().is_root() {
        invocation.printer.message("Several checks fail without root. Run `sudo clusterctl doctor` before you follow this advice.");
    }
    Ok(match level {
        Severity::Ok | Severity::Warn => 0,
        Severity::Degraded => EXIT_DEGRADED,
        Severity::Fail => 1,
    })
}

/// Returns the directories that may contain the daemons: all of `PATH`, and the directory of this executable.
fn binary_dirs() -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let exe_dir = std::env::current_exe().ok().and_then(|file| Some(file.parent()?.to_owned()));
    std::env::split_paths(&path).chain(exe_dir).collect()
}

/// Returns the roles whose daemons are installed, or both roles if neither daemon is.
fn installed_roles(directories: &[PathBuf]) -> Vec<DaemonRole> {
    let all = [DaemonRole::Manager, DaemonRole::Worker];
    let is_installed =
        |role: &DaemonRole| directories.iter().any(|path| path.join(role.binary_name()).is_file());
    let installed: Vec<DaemonRole> = all.into_iter().filter(is_installed).collect();
    if installed.is_empty() { all.into() } else { installed }
}

fn read_ca_digest(path: &Path) -> Result<CaDigest, Error> {
    let message = || format!("cannot use the join token in {}", path.display());
    let text = std::fs::File::open(path)
        .and_then(|file| cluster_input::text::read(file, MAX_TOKEN_FILE_BYTES))
        .map_err(|error| Error::refused(message()).cause(error.to_string()))?;
    let token = text.parse::<JoinToken>();
    Ok(token.map_err(|error| Error::refused(message()).cause(error.to_string()))?.ca_digest)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::{DaemonRole, installed_roles};
    use crate::testing::{ca, clusterctl, context};

    #[test]
    fn only_installed_roles_are_checked_by_default() {
        let directory = tempfile::tempdir().unwrap();
        let roles = || installed_roles(&[directory.path().to_owned()]);
        assert_eq!(roles(), [DaemonRole::Manager, DaemonRole::Worker]);
        std::fs::write(directory.path().join("cluster-manager"), "").unwrap();
        assert_eq!(roles(), [DaemonRole::Manager]);
        std::fs::write(directory.path().join("cluster-worker"), "").unwrap();
        assert_eq!(roles(), [DaemonRole::Manager, DaemonRole::Worker]);
    }

    #[test]
    fn port_in_use_fails_with_fix_and_exit_code() {
        let listener = TcpListener::bind("0.0.0.0:0").unwrap();
        let port = listener.local_addr().unwrap().port().to_string();
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().to_str().unwrap();
        let context = context(&ca("c1"), "a", vec!["127.0.0.1:1".into()]);
        let args = ["doctor", "--role", "manager", "--port", &port, "--data-dir", dir];
        let output = clusterctl(&context, &args);
        assert_eq!(output.code, 1, "{output:?}");
        assert!(output.out.contains("FAIL      port"), "{}", output.out);
        assert!(output.out.contains("fix: stop that program"), "{}", output.out);

        let output = clusterctl(&context, &[&args[..], &["--output", "json"]].concat());
        let json: serde_json::Value = serde_json::from_str(&output.out).unwrap();
        assert_eq!(json["level"], "FAIL");
        let findings = json["findings"].as_array().unwrap();
        let port = findings.iter().find(|finding| finding["name"] == "port").unwrap();
        assert_eq!((&port["role"], &port["level"]), (&"manager".into(), &"FAIL".into()));
        assert!(
            findings.iter().all(|finding| finding["why"].as_str().is_some_and(|w| !w.is_empty()))
        );

        drop(listener);
        let output = clusterctl(&context, &args);
        assert_eq!(output.code, 0, "{output:?}");
    }
}
