//! Commands that stop tasks or give data up first say what that costs, and ask.

use cluster_client::Error;
use cluster_input::quote::one_line;

use crate::output::Printer;

#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Consent {
    /// Do not ask for confirmation; scripts need this
    #[arg(long, short)]
    pub yes: bool,
}

impl Consent {
    /// Returns if the user agrees. The costs are told with `--yes` too, for whoever reads the script's log.
    pub fn ask(self, printer: &mut Printer, costs: &[String]) -> Result<(), Error> {
        costs.iter().for_each(|line| printer.say(&one_line(line)));
        if self.yes {
            return Ok(());
        }
        match printer.ask("Continue? [y/N] ").map(|answer| answer.trim().to_lowercase()) {
            Some(answer) if ["y", "yes"].contains(&answer.as_str()) => Ok(()),
            Some(_) => Err(Error::refused("nothing was changed")),
            None => Err(Error::usage("nothing was changed: there is no terminal to ask on")
                .hint("add --yes to do it")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Captured;

    #[test]
    fn only_a_yes_agrees() {
        for (answer, agrees) in [("y\n", true), (" YES\n", true), ("\n", false), ("", false)] {
            let (printer, _, err) = Captured::printer(true);
            let asked =
                Consent { yes: false }.ask(&mut printer.answering(answer), &["It stops.".into()]);
            assert_eq!(asked.is_ok(), agrees, "{answer:?}");
            assert_eq!(err.text(), "It stops.\nContinue? [y/N] ");
        }
    }
}
