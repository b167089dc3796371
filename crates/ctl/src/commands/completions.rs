//! `completions SHELL`

use std::io::{self, Write as _};

use clap_complete::Shell;
use clap_complete::env::Shells;
use cluster_client::Error;

use crate::invocation::Invocation;

/// With this in its environment, the program completes a line for a shell and does nothing else.
pub const VARIABLE: &str = "CLUSTERCTL_COMPLETE";

#[derive(Debug, clap::Args)]
#[command(
    after_help = "For bash, put `source <(clusterctl completions bash)` into ~/.bashrc. The \
                        packages install completions for you."
)]
pub struct Args {
    /// The shell to complete for
    shell: Shell,
}

pub fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    // This very program, also where it is not on the path.
    let program =
        std::env::current_exe().ok().and_then(|path| path.into_os_string().into_string().ok());
    let program = program.unwrap_or_else(|| "clusterctl".to_owned());
    let script = script(&args.shell.to_string(), &program)
        .map_err(|error| Error::refused("writing the script").cause(error.to_string()))?;
    invocation.printer.raw(&script)
}

/// The script that a shell reads to complete for `program`.
pub fn script(shell: &str, program: &str) -> io::Result<Vec<u8>> {
    let shells = Shells::builtins();
    let unknown = || io::Error::new(io::ErrorKind::NotFound, format!("no shell {shell}"));
    let mut script = Vec::new();
    let name = "clusterctl";
    let completer = shells.completer(shell).ok_or_else(unknown)?;
    completer.write_registration(VARIABLE, name, name, program, &mut script)?;
    if shell == "zsh" {
        // As a file of zsh's own it is read at the first tab, which must not be in vain.
        let first =
            "[[ $funcstack[1] = _clusterctl ]] && _clap_dynamic_completer_clusterctl \"$@\"";
        writeln!(script, "{first}")?;
    }
    Ok(script)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_ask_the_program() {
        for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
            let script = String::from_utf8(script(shell, "/opt/clusterctl").unwrap()).unwrap();
            assert!(script.contains("/opt/clusterctl") && script.contains(VARIABLE), "{script}");
        }
        assert!(script("tcsh", "x").is_err());
    }
}
