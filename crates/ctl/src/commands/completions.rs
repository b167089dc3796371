//! `completions SHELL`

use std::io::{self, Write as _};

use clap_complete::Shell;
use clap_complete::env::Shells;
use cluster_client::Error;

use crate::invocation::Invocation;

/// If this environment variable is set, clusterctl only prints completions for a shell and exits.
pub const COMPLETE_ENV_VAR: &str = "CLUSTERCTL_COMPLETE";

#[derive(Debug, clap::Args)]
#[command(
    after_help = "For bash, put `source <(clusterctl completions bash)` into ~/.bashrc. The \
                        packages install completions for you."
)]
pub struct CompletionsArgs {
    /// The shell to complete for
    shell: Shell,
}

pub fn run(args: &CompletionsArgs, invocation: &mut Invocation) -> Result<(), Error> {
    // Use the full path of this executable, so that completion also works if it is not in `PATH`.
    let program =
        std::env::current_exe().ok().and_then(|path| path.into_os_string().into_string().ok());
    let program = program.unwrap_or_else(|| "clusterctl".to_owned());
    let script = script(&args.shell.to_string(), &program)
        .map_err(|error| Error::refused("writing the script").cause(error.to_string()))?;
    invocation.printer.write_stdout(&script)
}

/// Returns the script that registers `program` as the completer in `shell`.
pub fn script(shell: &str, program: &str) -> io::Result<Vec<u8>> {
    let shells = Shells::builtins();
    let unknown_shell_error =
        || io::Error::new(io::ErrorKind::NotFound, format!("no shell {shell}"));
    let mut script = Vec::new();
    let name = "clusterctl";
    let completer = shells.completer(shell).ok_or_else(unknown_shell_error)?;
    completer.write_registration(COMPLETE_ENV_VAR, name, name, program, &mut script)?;
    if shell == "zsh" {
        // If zsh autoloads the script, it runs the script at the first Tab press. The script must therefore also call
        // the completer, or that first press would complete nothing.
        let autoload_call =
            "[[ $funcstack[1] = _clusterctl ]] && _clap_dynamic_completer_clusterctl \"$@\"";
        writeln!(script, "{autoload_call}")?;
    }
    Ok(script)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_invoke_the_binary_for_completions() {
        for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
            let script = String::from_utf8(script(shell, "/opt/clusterctl").unwrap()).unwrap();
            assert!(
                script.contains("/opt/clusterctl") && script.contains(COMPLETE_ENV_VAR),
                "{script}"
            );
        }
        assert!(script("tcsh", "x").is_err());
    }
}
