//! Sources of image archives: a file, standard input, or the local Docker or Podman, which can also build images.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read, Write as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use cluster_client::Error;
use cluster_compose::stack::BuildConfig;

/// Container tools that can build and `save` images, in the order in which they are tried.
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
        return Err(Error::usage(format!("{name} is a folder"))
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

/// The container tool that builds images.
pub struct ImageBuilder {
    tool: String,
}

impl ImageBuilder {
    /// Selects the first container tool that works.
    pub fn detect() -> Result<Self, Error> {
        Self::from_tools(&CONTAINER_TOOLS)
    }

    fn from_tools(tools: &[&str]) -> Result<Self, Error> {
        let mut failure = Error::refused(
            "--build: neither Docker nor Podman works on this machine",
        )
        .hint(
            "build the image elsewhere, push it to a registry, and write `image:` for the service",
        );
        for tool in tools {
            // Docker's client may be installed without a running daemon; `version` fails in that case.
            let builder = Self { tool: (*tool).to_owned() };
            match Command::new(tool).arg("version").stdin(Stdio::null()).output() {
                Ok(output) if output.status.success() => return Ok(builder),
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

    /// Builds an image, and adds a second tag that contains a prefix of the image id. Returns the name with that tag.
    pub fn build(&self, image: &str, build: &BuildConfig) -> Result<String, Error> {
        let mut args = vec!["build".to_owned(), "--tag".to_owned(), image.to_owned()];
        if let Some(file) = &build.dockerfile {
            // Docker resolves the Dockerfile relative to the working directory, but Compose relative to the build
            // context.
            let is_url = build.context.contains("://");
            let path = if is_url { file.into() } else { Path::new(&build.context).join(file) };
            args.extend(["--file".to_owned(), path.display().to_string()]);
        }
        if build.inline_dockerfile.is_some() {
            args.extend(["--file".to_owned(), "-".to_owned()]);
        }
        let contexts = build.additional_contexts.iter();
        args.extend(contexts.flat_map(|context| ["--build-context".to_owned(), context.clone()]));
        if let Some(target) = &build.target {
            args.extend(["--target".to_owned(), target.clone()]);
        }
        args.extend(build.args.iter().flat_map(|arg| ["--build-arg".to_owned(), arg.clone()]));
        args.push(build.context.clone());
        // The builder's output is progress, not data, so it goes to stderr.
        let mut command = Command::new(&self.tool);
        command.args(&args).stdin(Stdio::piped()).stdout(io::stderr());
        let status = command.spawn().and_then(|mut child| {
            if let Some(mut input) = child.stdin.take() {
                // If the builder exits early, it reports the reason itself.
                let _ = input
                    .write_all(build.inline_dockerfile.as_deref().unwrap_or_default().as_bytes());
            }
            child.wait()
        });
        let succeeded = status.as_ref().is_ok_and(std::process::ExitStatus::success);
        if !succeeded {
            return Err(Error::refused(format!("{} could not build {image}", self.tool)));
        }
        let id = self.run_tool(&["image", "inspect", "--format", "{{.Id}}", image])?;
        let id: String = id.trim().trim_start_matches("sha256:").chars().take(12).collect();
        let is_tagged = image.rsplit('/').next().is_some_and(|name| name.contains(':'));
        let name = format!("{image}{}{id}", if is_tagged { '-' } else { ':' });
        self.run_tool(&["tag", image, &name])?;
        Ok(name)
    }

    fn run_tool(&self, args: &[&str]) -> Result<String, Error> {
        let tool_error = |reason: String| {
            Error::refused(format!("{} {}", self.tool, args.join(" "))).cause(reason)
        };
        let output = Command::new(&self.tool).args(args).stdin(Stdio::null()).output();
        let output = output.map_err(|error| tool_error(error.to_string()))?;
        if output.status.success() {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        } else {
            Err(tool_error(last_error_line(&output.stderr)))
        }
    }
}

/// Returns the last line of `stderr`, which contains the error message. Earlier lines may be other output, such as
/// `[]`.
fn last_error_line(stderr: &[u8]) -> String {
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

    /// The fake Docker binary logs its arguments and prints a fixed image id.
    #[test]
    fn built_image_is_tagged_with_its_id() {
        let dir = tempfile::tempdir().unwrap();
        let (tool, log) = (dir.path().join("tool"), dir.path().join("asked"));
        let script = format!(
            "#!/bin/sh\necho \"$*\" >> {}\n[ \"$1\" != image ] || echo sha256:0123456789abcdef\n",
            log.display()
        );
        fs::write(&tool, script).unwrap();
        fs::set_permissions(&tool, fs::Permissions::from_mode(0o755)).unwrap();
        let no_daemon = dir.path().join("idle");
        fs::write(&no_daemon, "#!/bin/sh\necho Cannot connect to the Docker daemon >&2; exit 1\n")
            .unwrap();
        fs::set_permissions(&no_daemon, fs::Permissions::from_mode(0o755)).unwrap();
        let (no_daemon, tool) = (no_daemon.display().to_string(), tool.display().to_string());
        let Err(error) = ImageBuilder::from_tools(&[&no_daemon, "/nowhere/podman"]) else {
            panic!("nothing works")
        };
        assert!(error.causes[0].contains("Cannot connect"), "{error:?}");
        let builder = ImageBuilder::from_tools(&[&no_daemon, &tool]).unwrap();
        let build = BuildConfig {
            context: "/src/app".into(),
            dockerfile: Some("Dockerfile.prod".into()),
            target: Some("final".into()),
            args: vec!["V=1".into()],
            ..BuildConfig::default()
        };
        assert_eq!(builder.build("shop_app", &build).unwrap(), "shop_app:0123456789ab");
        let log = fs::read_to_string(log).unwrap();
        let expected = "build --tag shop_app --file /src/app/Dockerfile.prod --target final --build-arg V=1 /src/app";
        assert_eq!(log.lines().nth(1), Some(expected));
        assert_eq!(log.lines().last(), Some("tag shop_app shop_app:0123456789ab"));
        let inline = BuildConfig {
            context: "/src".into(),
            inline_dockerfile: Some("FROM base".into()),
            additional_contexts: vec!["base=/base".into()],
            ..BuildConfig::default()
        };
        builder.build("inline", &inline).unwrap();
        let log = fs::read_to_string(dir.path().join("asked")).unwrap();
        let expected = "build --tag inline --file - --build-context base=/base /src";
        assert!(log.lines().any(|line| line == expected), "{log}");
        let plain = BuildConfig { context: ".".into(), ..BuildConfig::default() };
        assert_eq!(
            builder.build("host:5000/app:dev", &plain).unwrap(),
            "host:5000/app:dev-0123456789ab"
        );
    }
}
