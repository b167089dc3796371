//! `doctor [--role manager|worker]`

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use clap::ValueEnum;
use cluster_client::Error;
use cluster_identity::{CaDigest, JoinToken};
use cluster_setup::preflight::{
    Finding, Level, Options, Role as Checked, Subnet, examine, text, worst,
};
use serde::Serialize;

use crate::invocation::Invocation;
use crate::output::Format;

/// Nothing fails, but not all of it will work.
const DEGRADED: i32 = 5;
/// Far more than a token has.
const TOKEN_FILE_MAX: u64 = 4096;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Role of the machine [default: those that are installed, or both]
    #[arg(long)]
    role: Option<Role>,

    /// A manager of the cluster to join, to check that it can be reached; may be repeated
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    join: Vec<String>,

    /// File with the join token, to compare this machine's clock with the managers'
    #[arg(long, value_name = "FILE", requires = "join")]
    token_file: Option<PathBuf>,

    /// Name of the node [default: the host name]
    #[arg(long)]
    name: Option<String>,

    /// Data folder [default: that of the role's package]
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
    output: Format,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Role {
    Manager,
    Worker,
}

#[derive(Serialize)]
struct DoctorView {
    level: Level,
    findings: Vec<Finding>,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<i32, Error> {
    let roles = match args.role {
        Some(Role::Manager) => vec![Checked::Manager],
        Some(Role::Worker) => vec![Checked::Worker],
        None => installed_roles(&program_directories()),
    };
    let ca = args.token_file.as_deref().map(ca_of).transpose()?;
    let mut findings = Vec::new();
    for role in roles {
        let mut options = Options::new(role);
        options.name.clone_from(&args.name);
        options.managers.clone_from(&args.join);
        options.listen = args.listen;
        options.subnet = args.subnet;
        options.ca = ca;
        options.port = args.port.unwrap_or(options.port);
        if let Some(data_dir) = &args.data_dir {
            options.data_dir.clone_from(data_dir);
        }
        findings.extend(examine(&options).await);
    }
    let level = worst(&findings);
    match args.output {
        Format::Json => invocation.printer.json(&DoctorView { level, findings })?,
        Format::Table => invocation.printer.raw(text(&findings).as_bytes())?,
    }
    if level > Level::Warn && !rustix::process::geteuid().is_root() {
        invocation.printer.say("Several checks fail without root. Run `sudo clusterctl doctor` before you follow this advice.");
    }
    Ok(match level {
        Level::Ok | Level::Warn => 0,
        Level::Degraded => DEGRADED,
        Level::Fail => 1,
    })
}

/// Where the daemons may be: in `PATH`, or beside this program.
fn program_directories() -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let own = std::env::current_exe().ok().and_then(|file| Some(file.parent()?.to_owned()));
    std::env::split_paths(&path).chain(own).collect()
}

/// The roles whose daemons are installed. A machine without either may still become both.
fn installed_roles(directories: &[PathBuf]) -> Vec<Checked> {
    let all = [Checked::Manager, Checked::Worker];
    let is_installed =
        |role: &Checked| directories.iter().any(|path| path.join(role.program()).is_file());
    let installed: Vec<Checked> = all.into_iter().filter(is_installed).collect();
    if installed.is_empty() { all.into() } else { installed }
}

fn ca_of(path: &Path) -> Result<CaDigest, Error> {
    let unusable = || format!("cannot use the join token in {}", path.display());
    let text = std::fs::File::open(path)
        .and_then(|file| cluster_input::text::read(file, TOKEN_FILE_MAX))
        .map_err(|error| Error::refused(unusable()).cause(error.to_string()))?;
    let token = text.parse::<JoinToken>();
    Ok(token.map_err(|error| Error::refused(unusable()).cause(error.to_string()))?.ca_digest)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::{Checked, installed_roles};
    use crate::testing::{ca, clusterctl, context};

    #[test]
    fn only_installed_roles_are_checked_by_default() {
        let directory = tempfile::tempdir().unwrap();
        let roles = || installed_roles(&[directory.path().to_owned()]);
        assert_eq!(roles(), [Checked::Manager, Checked::Worker]);
        std::fs::write(directory.path().join("cluster-manager"), "").unwrap();
        assert_eq!(roles(), [Checked::Manager]);
        std::fs::write(directory.path().join("cluster-worker"), "").unwrap();
        assert_eq!(roles(), [Checked::Manager, Checked::Worker]);
    }

    #[test]
    fn a_port_that_is_taken_fails_with_its_fix_and_exit_code() {
        let listener = TcpListener::bind("0.0.0.0:0").unwrap();
        let port = listener.local_addr().unwrap().port().to_string();
        let folder = tempfile::tempdir().unwrap();
        let folder = folder.path().to_str().unwrap();
        let context = context(&ca("c1"), "a", vec!["127.0.0.1:1".into()]);
        let line = ["doctor", "--role", "manager", "--port", &port, "--data-dir", folder];
        let ran = clusterctl(&context, &line);
        assert_eq!(ran.code, 1, "{ran:?}");
        assert!(ran.out.contains("FAIL      port"), "{}", ran.out);
        assert!(ran.out.contains("fix: stop that program"), "{}", ran.out);

        let ran = clusterctl(&context, &[&line[..], &["--output", "json"]].concat());
        let json: serde_json::Value = serde_json::from_str(&ran.out).unwrap();
        assert_eq!(json["level"], "FAIL");
        let findings = json["findings"].as_array().unwrap();
        let port = findings.iter().find(|finding| finding["name"] == "port").unwrap();
        assert_eq!((&port["role"], &port["level"]), (&"manager".into(), &"FAIL".into()));
        assert!(
            findings.iter().all(|finding| finding["why"].as_str().is_some_and(|w| !w.is_empty()))
        );

        drop(listener);
        let ran = clusterctl(&context, &line);
        assert_eq!(ran.code, 0, "{ran:?}");
    }
}
