//! The confirmation prompt of commands that stop tasks or discard data.

use cluster_client::Error;
use cluster_input::quote::one_line;

use crate::compat::Release;
use crate::invocation::Invocation;
use crate::output::Printer;

#[derive(Clone, Copy, Debug, clap::Args)]
pub struct ConfirmArgs {
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
}

impl ConfirmArgs {
    /// Prints the impact, and returns `Ok` if the user confirms. The impact is printed with `--yes` too, so that it
    /// appears in a script's log.
    pub fn confirm(self, printer: &mut Printer, impact: &[String]) -> Result<(), Error> {
        impact.iter().for_each(|line| printer.message(&one_line(line)));
        if self.yes {
            return Ok(());
        }
        match printer.prompt("Continue? [y/N] ").map(|answer| answer.trim().to_lowercase()) {
            Some(answer) if ["y", "yes"].contains(&answer.as_str()) => Ok(()),
            Some(_) => Err(Error::refused("nothing was changed")),
            None => Err(Error::usage("nothing was changed: there is no terminal to ask on")
                .hint("add --yes to do it")),
        }
    }

    /// Like [`Self::confirm`], for commands that 0.3.0 ran without asking. Scripts need no `--yes`.
    pub fn confirm_on_terminal(
        self,
        invocation: &mut Invocation,
        impact: &str,
    ) -> Result<(), Error> {
        let printer = &mut invocation.printer;
        let is_on_terminal = printer.is_interactive() && printer.stdout_is_terminal();
        if self.yes || !is_on_terminal || invocation.global.compat.expects(Release::V0_3) {
            Ok(())
        } else {
            self.confirm(printer, &[impact.to_owned()])
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::CapturedOutput;

    #[test]
    fn only_yes_confirms() {
        for (answer, confirms) in [("y\n", true), (" YES\n", true), ("\n", false), ("", false)] {
            let (printer, _, err) = CapturedOutput::printer(true);
            let result = ConfirmArgs { yes: false }
                .confirm(&mut printer.with_input(answer), &["It stops.".into()]);
            assert_eq!(result.is_ok(), confirms, "{answer:?}");
            assert_eq!(err.text(), "It stops.\nContinue? [y/N] ");
        }
    }
}
