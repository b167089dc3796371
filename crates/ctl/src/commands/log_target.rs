//! `log-target create|ls|rm`: where workers send the output of tasks.

mod create;
mod ls;

use clap::Subcommand;
use cluster_client::Error;
use cluster_pb::control::v1::RemoveLogTargetRequest;
use cluster_wire::Code;

use crate::invocation::{Invocation, for_each};

#[derive(Debug, Subcommand)]
pub enum Verb {
    /// Forward what tasks write from now on to Loki, an OpenTelemetry collector or syslog
    Create(create::Args),
    /// List log targets, with lost lines and the nodes that cannot send
    Ls(ls::Args),
    /// Remove log targets; lines that still wait are not sent
    Rm(RmArgs),
}

#[derive(Debug, clap::Args)]
pub struct RmArgs {
    /// Names of log targets
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,
}

pub async fn run(verb: &Verb, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        Verb::Create(args) => create::run(args, invocation).await,
        Verb::Ls(args) => ls::run(args, invocation).await,
        Verb::Rm(args) => {
            let mut client = invocation.client()?;
            for_each(invocation, &args.names, async |invocation, name| {
                client
                    .remove_log_target(RemoveLogTargetRequest { name: name.clone() })
                    .await
                    .map_err(with_hint)?;
                invocation.printer.data(name)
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

    use crate::testing::fake::Script;
    use crate::testing::run;

    #[test]
    fn the_list_names_each_error_once_and_what_is_left_out() {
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
        let (ran, _manager) =
            run(Script { log_targets, ..Script::default() }, &["log-target", "ls"]);
        for cell in ["all but loki", "fails on 7/9 nodes", "12+"] {
            assert!(ran.out.contains(cell), "{}", ran.out);
        }
        let remarks = "logs fails on n1, n2, n3, n4, n5 and 2 more: HTTP 401\n\
                       warning: workers of an earlier release forward nothing: old\n";
        assert_eq!((ran.code, ran.err.as_str()), (0, remarks));
    }

    #[test]
    fn an_empty_file_does_not_stand_for_the_usual_cas() {
        let line = ["log-target", "create", "logs", "syslog+tls://a.example", "--ca", "/dev/null"];
        let (ran, manager) = run(Script::default(), &line);
        assert!(ran.code == 2 && ran.err.contains("it is empty"), "{}", ran.err);
        assert!(manager.sent::<pb::CreateLogTargetRequest>().is_empty());
    }
}
