//! Runs the tour of README.md verbatim, on realistic host configurations.

use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::{Cluster, until};

use crate::manual::pages::ManualPage;
use crate::manual::shell::UserShell;

const LAB_UP: &str = "clusterctl lab up ";

/// A shell, and the commands of the tour that have not run yet.
struct TourRunner {
    shell: UserShell,
    commands: std::vec::IntoIter<String>,
    /// Additional options for `lab up`.
    lab_options: String,
}

impl TourRunner {
    fn new(lab_options: String) -> Self {
        let blocks = ManualPage::read("README.md").blocks();
        let tour = blocks.iter().find(|block| block.info == "sh tour").expect("a tour");
        Self { shell: UserShell::new(), commands: tour.commands().into_iter(), lab_options }
    }

    /// Runs the tour up to and including the command that begins with `prefix`. Returns that command's output.
    fn run_until(&mut self, prefix: &str) -> String {
        loop {
            let command = self.commands.next();
            let command = command.unwrap_or_else(|| panic!("README.md has no `{prefix}…` here"));
            let extra = if command.starts_with(LAB_UP) { self.lab_options.as_str() } else { "" };
            let output = self.shell.run_ok(&format!("{command}{extra}"));
            if command.starts_with(prefix) {
                return output;
            }
        }
    }
}

/// Runs the whole tour. `lab_options` are the options of `lab up` that configure the hosts.
fn run_tour(name: &str, lab_options: &str) {
    let mut runner = TourRunner::new(format!(" --name {name} {lab_options}"));
    let cluster = Cluster::adopt(name, || {
        let output = runner.run_until(LAB_UP);
        assert!(output.contains("3 managers, 2 workers") && output.contains("web:1"), "{output}");
    });

    let page = runner.run_until("curl ");
    assert!(page.contains("version 1\n") && page.contains("service shop_web\n"), "{page}");
    runner.run_until("clusterctl lab kill worker-1 ");
    // The README's delay is only long enough on an idle host.
    until("both replicas run on the other worker", SHORT_TIMEOUT, || {
        let listed = runner.shell.run_ok("clusterctl stack ps shop");
        let is_running = |line: &&str| line.contains("worker-2") && line.contains("running");
        if listed.lines().filter(is_running).count() == 2 { Ok(()) } else { Err(listed) }
    });
    runner.run_until("sed ");
    let page = runner.shell.run_ok("curl --cacert ca.pem https://shop.localhost:8443/");
    assert!(page.contains("version 2\n"), "{page}");
    runner.run_until("clusterctl lab down");
    assert_eq!(runner.commands.next(), None, "README.md has more commands");
    let labs = runner.shell.run_ok("clusterctl lab ls --output json");
    assert!(!labs.contains(name), "{labs}");
    drop(cluster);
}

#[test]
fn tour_works_with_secondary_addresses_and_clock_skew() {
    run_tour("tour-secondary", "--secondary-ip --clock-offset -2h");
}

#[test]
fn tour_works_with_ipv6_only() {
    run_tour("tour-ipv6", "--ip-family ipv6");
}
