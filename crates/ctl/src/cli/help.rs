//! The top-level help page, which begins with examples and lists the commands in groups.

use std::fmt::Write as _;

use clap::builder::styling::Style;

const EXAMPLES: [(&str, &str); 3] = [
    ("cluster init --ssh root@server-1", "Turn a server into a cluster"),
    ("stack deploy", "Build and deploy the Compose file of this directory"),
    ("stack ps", "Show where its containers run"),
];

/// Each group's title, and its commands with their descriptions.
const GROUPS: [(&str, &[(&str, &str)]); 7] = [
    (
        "Applications",
        &[
            ("stack", "Deploy, roll back and remove the applications of Compose files"),
            ("service", "Create, update and scale single services"),
            ("route", "Host names that lead to services, and their HTTPS certificates"),
            ("run", "Run a program once, such as a migration"),
            ("image", "Load, list and remove images on the workers"),
            ("registry", "Logins for private registries"),
            ("network", "Networks, in which services find each other by name"),
        ],
    ),
    (
        "Data",
        &[
            ("volume", "Persistent data, its second copies and its backups"),
            ("secret", "Passwords and keys that only tasks can read"),
            ("config", "Files that are mounted into tasks"),
        ],
    ),
    (
        "Troubleshooting",
        &[
            ("console", "Open the web console, which shows what is wrong and why"),
            ("explain", "Explain why a task runs where it does, or why it waits"),
            ("exec", "Run a program in a running task"),
            ("port-forward", "Reach a port of a task from this machine"),
            ("cp", "Copy files to or from a running task"),
            ("top", "Show the CPU, memory and network usage of services"),
            ("events", "Show the history of changes and failures"),
        ],
    ),
    (
        "Monitoring",
        &[
            ("alert", "Notifications by mail or webhook when something fails"),
            ("metrics", "Let Prometheus read the metrics of containers and nodes"),
            ("log-target", "Forward the output of tasks to a log server"),
        ],
    ),
    (
        "Cluster",
        &[
            ("cluster", "Create the cluster; its settings, certificates and snapshots"),
            ("node", "Add, list, drain and remove machines"),
            ("manager", "The managers, which hold the cluster's state"),
            ("context", "Choose the cluster to connect to"),
            ("doctor", "Check whether this machine can be a manager or a worker"),
        ],
    ),
    (
        "Teams",
        &[
            ("user", "Give people and pipelines access, with roles"),
            ("proposal", "Approve or reject changes that others have proposed"),
            ("mcp", "Let an AI tool diagnose problems and propose changes"),
        ],
    ),
    (
        "Other",
        &[
            ("lab", "Run a test cluster on this machine"),
            ("import", "Move applications from Docker into the cluster"),
            ("docker-api", "Serve Docker's API for the cluster on this machine"),
            ("completions", "Print a shell completion script"),
        ],
    ),
];

/// The commands that other systems lack.
const LINUX_COMMANDS: [&str; 3] = ["doctor", "import", "lab"];

/// Returns the template of the page, in clap's syntax.
pub fn template() -> String {
    let (heading, literal) = (Style::new().bold().underline(), Style::new().bold());
    let mut text = format!("{{about-with-newline}}\n{heading}Examples:{heading:#}\n");
    for (command, description) in EXAMPLES {
        let _ = writeln!(text, "  clusterctl {command:<33} {description}");
    }
    text.push_str("\n{usage-heading} {usage}\n");
    for (title, commands) in GROUPS {
        let _ = writeln!(text, "\n{heading}{title}:{heading:#}");
        for (name, description) in commands
            .iter()
            .filter(|(name, _)| cfg!(target_os = "linux") || !LINUX_COMMANDS.contains(name))
        {
            let _ = writeln!(text, "  {literal}{name:<13}{literal:#} {description}");
        }
    }
    text + &format!("\n{heading}Options:{heading:#}\n{{options}}{{after-help}}")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::CommandFactory as _;

    use super::*;
    use crate::Cli;

    #[test]
    fn every_visible_command_is_in_a_group() {
        let listed: BTreeSet<&str> =
            GROUPS.iter().flat_map(|(_, commands)| *commands).map(|(name, _)| *name).collect();
        let root = Cli::command();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set());
        assert_eq!(listed, visible.map(clap::Command::get_name).collect());
    }

    #[test]
    fn examples_of_all_help_pages_parse() {
        fn collect_examples(command: &clap::Command, examples: &mut Vec<String>) {
            let text = command.get_before_help().map(ToString::to_string).unwrap_or_default();
            examples.extend(
                text.lines().skip(1).filter_map(|line| Some(line.split('#').next()?.to_owned())),
            );
            command.get_subcommands().for_each(|command| collect_examples(command, examples));
        }
        let mut examples = EXAMPLES.map(|(command, _)| format!("clusterctl {command}")).to_vec();
        collect_examples(&Cli::command(), &mut examples);
        assert!(examples.len() > 20);
        for example in examples {
            Cli::parse_args(shlex::split(&example).unwrap())
                .unwrap_or_else(|error| panic!("{example}: {error}"));
        }
    }
}
