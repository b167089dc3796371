//! Sources of image archives: a file, standard input, or the local Docker or Podman.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use cluster_client::Error;

/// Container tools that can `save` images, in the order in which they are tried.
const CONTAINER_TOOLS: [&str; 2] = ["docker", "podman"];

pub type ArchiveReader = Box<dyn Read + Send>;

/// Opens `source`, which is `-` for standard input, a file, or else the name of a local image.
pub fn open_archive(source: &Path) -> Result<ArchiveReader, Error> {
    let name = source.display();
    if source.as_os_str() == "-" {
        if io::stdin().is_terminal() {
            return Err(Error::usage("standard input is a terminal")
                .hint("write for example `docker save app:1 | clusterctl image load -`"));
        }
        return Ok(Box::new(io::stdin()));
    }
    if source.is_dir() {
        return Err(Error::usage(format!("{name} is a directory"))
            .hint(format!("pack it first: tar -C {name} -c . | clusterctl image load -")));
    }
    match File::open(source) {
        Ok(file) => Ok(Box::new(file)),
        Err(error) if error.kind() == io::ErrorKind::NotFound && !is_explicit_path(source) => {
            save_image(&name.to_string(), &CONTAINER_TOOLS)
        }
        Err(error) => Err(Error::refused(format!("opening {name}")).cause(error.to_string())),
    }
}

/// Returns whether `source` can only be a path, and not an image name.
fn is_explicit_path(source: &Path) -> bool {
    source.is_absolute() || source.starts_with(".") || source.starts_with("..")
}

/// Exports `image` with the first of `tools` that has it.
fn save_image(image: &str, tools: &[&str]) -> Result<ArchiveReader, Error> {
    let mut failure = Error::refused(format!(
        "{image} is neither a file nor an image on this \
                                              machine"
    ));
    for tool in tools {
        let mut command = Command::new(tool);
        command.args(["image", "inspect", "--", image]).stdin(Stdio::null());
        match command.output() {
            Ok(output) if output.status.success() => return SaveProcess::start(tool, image),
            Ok(output) => {
                failure = failure.cause(format!("{tool}: {}", last_error_line(&output.stderr)))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                failure = failure.cause(format!("{tool} is not installed"));
            }
            Err(error) => failure = failure.cause(format!("running {tool}: {error}")),
        }
    }
    Err(failure)
}

/// Returns the last line of `stderr`, which contains the error message. Earlier lines may be other output, such as
/// `[]`.
pub fn last_error_line(stderr: &[u8]) -> String {
    let text = String::from_utf8_lossy(stderr);
    text.trim().lines().next_back().unwrap_or("it failed without a message").to_owned()
}

/// A running `save` command whose stdout is the archive. If the command fails, the last read returns an error, so that
/// a truncated archive is not mistaken for a complete one.
struct SaveProcess {
    tool: String,
    child: Child,
}

impl SaveProcess {
    fn start(tool: &str, image: &str) -> Result<ArchiveReader, Error> {
        let mut command = Command::new(tool);
        command.args(["save", "--", image]).stdin(Stdio::null());
        let child =
            command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().map_err(|error| {
                Error::refused(format!("running {tool} save")).cause(error.to_string())
            })?;
        Ok(Box::new(Self { tool: tool.to_owned(), child }))
    }
}

impl Read for SaveProcess {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let byte_count = self.child.stdout.as_mut().map_or(Ok(0), |stdout| stdout.read(buffer))?;
        if byte_count > 0 || buffer.is_empty() {
            return Ok(byte_count);
        }
        let mut stderr = Vec::new();
        if let Some(mut pipe) = self.child.stderr.take() {
            pipe.read_to_end(&mut stderr)?;
        }
        match self.child.wait()? {
            status if status.success() => Ok(0),
            _ => Err(io::Error::other(format!("{} save: {}", self.tool, last_error_line(&stderr)))),
        }
    }
}

impl Drop for SaveProcess {
    /// Kills the process, so that a caller that stops reading early does not leak it. It may already have exited.
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    /// Writes a fake Docker binary that has the images `app:1` and `cut:1`. Saving `cut:1` fails halfway.
    fn fake_docker(dir: &Path) -> String {
        let path = dir.join("tool");
        let script = "#!/bin/sh\ncase \"$1 $4$3\" in\n\
            image\\ app:1*|image\\ cut:1*) ;;\n\
            save\\ app:1) printf archive;;\n\
            save\\ cut:1) printf arch; echo disk is broken >&2; exit 1;;\n\
            *) echo []; echo \"Error: No such image: $4\" >&2; exit 1;;\nesac\n";
        fs::write(&path, script).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        path.to_string_lossy().into_owned()
    }

    #[test]
    fn local_image_is_saved_by_tool_that_has_it() {
        let dir = tempfile::tempdir().unwrap();
        let tools = ["/nowhere/docker", &fake_docker(dir.path())];
        let mut bytes = Vec::new();
        save_image("app:1", &tools).unwrap().read_to_end(&mut bytes).unwrap();
        assert_eq!(bytes, b"archive");

        let truncated = save_image("cut:1", &tools).unwrap().read_to_end(&mut Vec::new());
        assert!(truncated.unwrap_err().to_string().contains("disk is broken"));

        let Err(error) = save_image("absent:1", &tools) else { panic!("there is no such image") };
        assert!(error.causes[0].contains("not installed"), "{error:?}");
        assert!(error.causes[1].contains("No such image: absent:1"), "{error:?}");
    }

    #[test]
    fn missing_path_is_not_treated_as_an_image() {
        for source in ["/nowhere/app.tar", "./app.tar", "../app.tar"] {
            let Err(error) = open_archive(Path::new(source)) else {
                panic!("{source} is not there")
            };
            assert_eq!(error.message, format!("opening {source}"));
        }
    }
}
