//! `log-target create NAME URL`

use std::fs::File;
use std::path::{Path, PathBuf};

use cluster_client::Error;
use cluster_model::log_target::CA_BYTES_MAX;
use cluster_pb::control::v1::{CreateLogTargetRequest, LogFilter};
use cluster_wire::Code;

use crate::commands::service::warnings::print_warnings;
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
pub struct LogTargetCreateArgs {
    /// Name of the log target
    name: String,

    /// loki+https://HOST, otlp+https://HOST or syslog+tls://HOST; loki+http and otlp+http are unencrypted
    ///
    /// A port and a path may follow. The default paths are /loki/api/v1/push and /v1/logs. HOST may be the name of a
    /// service that publishes the port.
    url: String,

    /// Forward this service; a trailing `*` matches any suffix (default: all services)
    #[arg(long, value_name = "FILTER")]
    service: Vec<String>,

    /// Forward the services of this stack
    #[arg(long, value_name = "FILTER")]
    stack: Vec<String>,

    /// Exclude this service, such as a proxy in front of the target
    #[arg(long, value_name = "FILTER")]
    exclude: Vec<String>,

    /// Secret with one HTTP header a line, such as `Authorization: Bearer TOKEN`
    #[arg(long, value_name = "SECRET")]
    header_secret: Option<String>,

    /// Trust only the certificates in this PEM file (default: the CAs of each worker's machine)
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
}

pub async fn run(args: &LogTargetCreateArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let request = CreateLogTargetRequest {
        name: args.name.clone(),
        url: args.url.clone(),
        filter: Some(LogFilter {
            services: args.service.clone(),
            stacks: args.stack.clone(),
            excluded: args.exclude.clone(),
        }),
        header_secret: args.header_secret.clone().unwrap_or_default(),
        ca: args.ca.as_deref().map(read_ca).transpose()?.unwrap_or_default(),
    };
    let created = invocation.client()?.create_log_target(request).await.map_err(with_hint)?;
    print_warnings(invocation, &created.warnings);
    invocation.printer.print_line(&args.name)
}

fn read_ca(path: &Path) -> Result<String, Error> {
    let ca_error = |cause: &dyn ToString| {
        Error::usage(format!("field `--ca`: cannot use {}", path.display()))
            .cause(cause.to_string())
    };
    match File::open(path).and_then(|file| cluster_input::text::read(file, CA_BYTES_MAX as u64)) {
        Ok(pem) if pem.is_empty() => Err(ca_error(&"it is empty")),
        result => result.map_err(|error| ca_error(&error)),
    }
}

fn with_hint(error: Error) -> Error {
    match error.code {
        Some(Code::NotFound) => error.hint("`clusterctl secret ls` lists the secrets"),
        Some(Code::NameTaken) => {
            error.hint("choose another name, or `clusterctl log-target rm` the target first")
        }
        _ => error,
    }
}
