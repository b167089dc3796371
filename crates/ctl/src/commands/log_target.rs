//! `log-target create|ls|rm`: manages the destinations to which workers forward task logs.

mod create;
mod ls;

use clap::Subcommand;
use cluster_client::Error;
use cluster_pb::control::v1::RemoveLogTargetRequest;
use cluster_wire::Code;

use crate::invocation::{Invocation, for_each};

#[derive(Debug, Subcommand)]
pub enum LogTargetCommand {
    /// Forward what tasks write from now on to Loki, an OpenTelemetry collector or syslog
    Create(create::LogTargetCreateArgs),
    /// List log targets, with lost lines and the nodes that cannot send
    Ls(ls::LogTargetLsArgs),
    /// Remove log targets; lines that still wait are not sent
    Rm(LogTargetRmArgs),
}

#[derive(Debug, clap::Args)]
pub struct LogTargetRmArgs {
    /// Names of log targets
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
}

pub async fn run(verb: &LogTargetCommand, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        LogTargetCommand::Create(args) => create::run(args, invocation).await,
        LogTargetCommand::Ls(args) => ls::run(args, invocation).await,
        LogTargetCommand::Rm(args) => {
            let mut client = invocation.client()?;
            for_each(invocation, &args.names, async |invocation, name| {
                client
                    .remove_log_target(RemoveLogTargetRequest { name: name.clone() })
                    .await
                    .map_err(with_hint)?;
                invocation.printer.print_line(name)
            })
            .await
        }
    }
}

fn with_hint(error: Error) -> Error {
    match error.code {
        Some(Code::NotFound) => error.hint("`clusterctl log-target ls` lists the log targets"),
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use cluster_pb::control::v1 as pb;

    use crate::testing::fake::ManagerScript;
    use crate::testing::run;

    #[test]
    fn ls_groups_errors_and_shows_exclusions() {
        let failing = (1..=7).map(|number| pb::FailingNode {
            node_name: format!("n{number}"),
            error: "HTTP 401".into(),
        });
        let target = pb::LogTarget {
            name: "logs".into(),
            own_services: vec!["loki".into()],
            nodes: 9,
            lost_lines: 12,
            uncounted_gaps: 1,
            failing: failing.collect(),
            ..Default::default()
        };
        let (targets, older_nodes) = (vec![target], vec!["old".to_owned()]);
        let log_targets = pb::ListLogTargetsResponse { targets, older_nodes, index: 1 };
        let (output, _manager) =
            run(ManagerScript { log_targets, ..ManagerScript::default() }, &["log-target", "ls"]);
        for cell in ["all but loki", "fails on 7/9 nodes", "12+"] {
            assert!(output.out.contains(cell), "{}", output.out);
        }
        let expected_stderr = "logs fails on n1, n2, n3, n4, n5 and 2 more: HTTP 401\n\
                       warning: workers of an earlier release forward nothing: old\n";
        assert_eq!((output.code, output.err.as_str()), (0, expected_stderr));
    }

    #[test]
    fn empty_ca_file_is_rejected() {
        let args = ["log-target", "create", "logs", "syslog+tls://a.example", "--ca", "/dev/null"];
        let (output, manager) = run(ManagerScript::default(), &args);
        assert!(output.code == 2 && output.err.contains("it is empty"), "{}", output.err);
        assert!(manager.received::<pb::CreateLogTargetRequest>().is_empty());
    }
}
