//! Where an archive of images comes from: a file, standard input, or this machine's Docker or Podman.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read, Write as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use cluster_client::Error;
use cluster_compose::stack::Build;

/// Programs that pack images they have with `save`, in the order in which they are asked.
const TOOLS: [&str; 2] = ["docker", "podman"];

pub type Archive = Box<dyn Read + Send>;

/// What the user named: `-`, a file, or else an image.
pub fn open(named: &Path) -> Result<Archive, Error> {
    let shown = named.display();
    if named.as_os_str() == "-" {
        if io::stdin().is_terminal() {
            return Err(Error::usage("standard input is a terminal")
                .hint("write for example `docker save app:1 | clusterctl image load -`"));
        }
        return Ok(Box::new(io::stdin()));
    }
    if named.is_dir() {
        return Err(Error::usage(format!("{shown} is a folder"))
            .hint(format!("pack it first: tar -C {shown} -c . | clusterctl image load -")));
    }
    match File::open(named) {
        Ok(file) => Ok(Box::new(file)),
        Err(error) if error.kind() == io::ErrorKind::NotFound && !is_path(named) => {
            saved(&shown.to_string(), &TOOLS)
        }
        Err(error) => Err(Error::refused(format!("opening {shown}")).cause(error.to_string())),
    }
}

/// No image is called so.
fn is_path(named: &Path) -> bool {
    named.is_absolute() || named.starts_with(".") || named.starts_with("..")
}

/// The image as the first of these programs packs it that has it.
fn saved(image: &str, tools: &[&str]) -> Result<Archive, Error> {
    let mut missing = Error::refused(format!(
        "{image} is neither a file nor an image on this \
                                              machine"
    ));
    for tool in tools {
        let mut look = Command::new(tool);
        look.args(["image", "inspect", "--", image]).stdin(Stdio::null());
        match look.output() {
            Ok(found) if found.status.success() => return Saving::start(tool, image),
            Ok(refused) => missing = missing.cause(format!("{tool}: {}", said(&refused.stderr))),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                missing = missing.cause(format!("{tool} is not installed"));
            }
            Err(error) => missing = missing.cause(format!("running {tool}: {error}")),
        }
    }
    Err(missing)
}

/// A program that builds images.
pub struct Builder {
    tool: String,
}

impl Builder {
    /// The first that works.
    pub fn found() -> Result<Self, Error> {
        Self::of(&TOOLS)
    }

    fn of(tools: &[&str]) -> Result<Self, Error> {
        let mut missing = Error::refused(
            "--build: neither Docker nor Podman works on this machine",
        )
        .hint(
            "build the image elsewhere, push it to a registry, and write `image:` for the service",
        );
        for tool in tools {
            // Docker's client may be there without the daemon that builds, which this asks.
            let builder = Self { tool: (*tool).to_owned() };
            match Command::new(tool).arg("version").stdin(Stdio::null()).output() {
                Ok(ran) if ran.status.success() => return Ok(builder),
                Ok(refused) => {
                    missing = missing.cause(format!("{tool}: {}", said(&refused.stderr)))
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    missing = missing.cause(format!("{tool} is not installed"));
                }
                Err(error) => missing = missing.cause(format!("running {tool}: {error}")),
            }
        }
        Err(missing)
    }

    /// Builds an image, and gives it a second tag with the beginning of its id; its name with that.
    pub fn build(&self, image: &str, build: &Build) -> Result<String, Error> {
        let mut line = vec!["build".to_owned(), "--tag".to_owned(), image.to_owned()];
        if let Some(file) = &build.dockerfile {
            // Docker looks for it from here, Compose from the context.
            let is_address = build.context.contains("://");
            let path = if is_address { file.into() } else { Path::new(&build.context).join(file) };
            line.extend(["--file".to_owned(), path.display().to_string()]);
        }
        if build.inline.is_some() {
            line.extend(["--file".to_owned(), "-".to_owned()]);
        }
        let contexts = build.contexts.iter();
        line.extend(contexts.flat_map(|one| ["--build-context".to_owned(), one.clone()]));
        if let Some(target) = &build.target {
            line.extend(["--target".to_owned(), target.clone()]);
        }
        line.extend(build.args.iter().flat_map(|arg| ["--build-arg".to_owned(), arg.clone()]));
        line.push(build.context.clone());
        // What it says is talk, not data.
        let mut command = Command::new(&self.tool);
        command.args(&line).stdin(Stdio::piped()).stdout(io::stderr());
        let ran = command.spawn().and_then(|mut child| {
            if let Some(mut input) = child.stdin.take() {
                // If the builder exits early, it reports the reason itself.
                let _ = input.write_all(build.inline.as_deref().unwrap_or_default().as_bytes());
            }
            child.wait()
        });
        let is_good = ran.as_ref().is_ok_and(std::process::ExitStatus::success);
        if !is_good {
            return Err(Error::refused(format!("{} could not build {image}", self.tool)));
        }
        let id = self.ask(&["image", "inspect", "--format", "{{.Id}}", image])?;
        let id: String = id.trim().trim_start_matches("sha256:").chars().take(12).collect();
        let is_tagged = image.rsplit('/').next().is_some_and(|name| name.contains(':'));
        let name = format!("{image}{}{id}", if is_tagged { '-' } else { ':' });
        self.ask(&["tag", image, &name])?;
        Ok(name)
    }

    fn ask(&self, line: &[&str]) -> Result<String, Error> {
        let failed =
            |why: String| Error::refused(format!("{} {}", self.tool, line.join(" "))).cause(why);
        let ran = Command::new(&self.tool).args(line).stdin(Stdio::null()).output();
        let ran = ran.map_err(|error| failed(error.to_string()))?;
        match ran.status.success() {
            true => Ok(String::from_utf8_lossy(&ran.stdout).into_owned()),
            false => Err(failed(said(&ran.stderr))),
        }
    }
}

/// The last line has the error; the ones before may be an empty result.
fn said(stderr: &[u8]) -> String {
    let text = String::from_utf8_lossy(stderr);
    text.trim().lines().next_back().unwrap_or("it failed without a message").to_owned()
}

/// A program at work whose output is the archive. Its failure is an error of the last read, so that half
/// an archive is not taken for one.
struct Saving {
    tool: String,
    child: Child,
}

impl Saving {
    fn start(tool: &str, image: &str) -> Result<Archive, Error> {
        let mut save = Command::new(tool);
        save.args(["save", "--", image]).stdin(Stdio::null());
        let child =
            save.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().map_err(|error| {
                Error::refused(format!("running {tool} save")).cause(error.to_string())
            })?;
        Ok(Box::new(Self { tool: tool.to_owned(), child }))
    }
}

impl Read for Saving {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.child.stdout.as_mut().map_or(Ok(0), |stdout| stdout.read(buffer))?;
        if read > 0 || buffer.is_empty() {
            return Ok(read);
        }
        let mut stderr = Vec::new();
        if let Some(mut pipe) = self.child.stderr.take() {
            pipe.read_to_end(&mut stderr)?;
        }
        match self.child.wait()? {
            status if status.success() => Ok(0),
            _ => Err(io::Error::other(format!("{} save: {}", self.tool, said(&stderr)))),
        }
    }
}

impl Drop for Saving {
    /// A caller that stops reading early leaves no process behind. One that has already exited is no error.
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

    /// A stand-in for Docker that has `app:1`, and `cut:1` whose archive breaks off.
    fn tool(folder: &Path) -> String {
        let path = folder.join("tool");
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
    fn an_image_of_the_machine_is_packed_by_the_program_that_has_it() {
        let folder = tempfile::tempdir().unwrap();
        let tools = ["/nowhere/docker", &tool(folder.path())];
        let mut bytes = Vec::new();
        saved("app:1", &tools).unwrap().read_to_end(&mut bytes).unwrap();
        assert_eq!(bytes, b"archive");

        let cut = saved("cut:1", &tools).unwrap().read_to_end(&mut Vec::new());
        assert!(cut.unwrap_err().to_string().contains("disk is broken"));

        let Err(error) = saved("absent:1", &tools) else { panic!("there is no such image") };
        assert!(error.causes[0].contains("not installed"), "{error:?}");
        assert!(error.causes[1].contains("No such image: absent:1"), "{error:?}");
    }

    #[test]
    fn paths_are_never_taken_for_images() {
        for named in ["/nowhere/app.tar", "./app.tar", "../app.tar"] {
            let Err(error) = open(Path::new(named)) else { panic!("{named} is not there") };
            assert_eq!(error.message, format!("opening {named}"));
        }
    }

    /// Stands for Docker: writes down what it is asked, and knows an image's id.
    #[test]
    fn a_built_image_is_called_by_its_content() {
        let folder = tempfile::tempdir().unwrap();
        let (tool, asked) = (folder.path().join("tool"), folder.path().join("asked"));
        let script = format!(
            "#!/bin/sh\necho \"$*\" >> {}\n[ \"$1\" != image ] || echo sha256:0123456789abcdef\n",
            asked.display()
        );
        fs::write(&tool, script).unwrap();
        fs::set_permissions(&tool, fs::Permissions::from_mode(0o755)).unwrap();
        let idle = folder.path().join("idle");
        fs::write(&idle, "#!/bin/sh\necho Cannot connect to the Docker daemon >&2; exit 1\n")
            .unwrap();
        fs::set_permissions(&idle, fs::Permissions::from_mode(0o755)).unwrap();
        let (idle, tool) = (idle.display().to_string(), tool.display().to_string());
        let Err(refused) = Builder::of(&[&idle, "/nowhere/podman"]) else {
            panic!("nothing works")
        };
        assert!(refused.causes[0].contains("Cannot connect"), "{refused:?}");
        let builder = Builder::of(&[&idle, &tool]).unwrap();
        let build = Build {
            context: "/src/app".into(),
            dockerfile: Some("Dockerfile.prod".into()),
            target: Some("final".into()),
            args: vec!["V=1".into()],
            ..Build::default()
        };
        assert_eq!(builder.build("shop_app", &build).unwrap(), "shop_app:0123456789ab");
        let asked = fs::read_to_string(asked).unwrap();
        let wanted = "build --tag shop_app --file /src/app/Dockerfile.prod --target final --build-arg V=1 /src/app";
        assert_eq!(asked.lines().nth(1), Some(wanted));
        assert_eq!(asked.lines().last(), Some("tag shop_app shop_app:0123456789ab"));
        let inline = Build {
            context: "/src".into(),
            inline: Some("FROM base".into()),
            contexts: vec!["base=/base".into()],
            ..Build::default()
        };
        builder.build("inline", &inline).unwrap();
        let asked = fs::read_to_string(folder.path().join("asked")).unwrap();
        let wanted = "build --tag inline --file - --build-context base=/base /src";
        assert!(asked.lines().any(|line| line == wanted), "{asked}");
        let plain = Build { context: ".".into(), ..Build::default() };
        assert_eq!(
            builder.build("host:5000/app:dev", &plain).unwrap(),
            "host:5000/app:dev-0123456789ab"
        );
    }
}
