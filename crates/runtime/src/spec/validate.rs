//! Validation of a container spec that needs no access to the host.

use std::path::{Component, Path};

use crate::spec::{ContainerSpec, InvalidSpec, MIN_MEMORY_BYTES, Mount};

/// Maximum length of one argument or environment variable. The kernel's own limit is 128 KiB.
const MAX_ARG_BYTES: usize = (128 << 10) - 1;

/// Maximum total size of arguments and environment. The kernel allows a quarter of the stack limit, usually 2 MiB.
const MAX_COMMAND_BYTES: usize = 1 << 20;

impl ContainerSpec {
    /// Checks the spec for all errors that can be detected without access to the host.
    pub fn validate(&self) -> Result<(), InvalidSpec> {
        if self.image.layers.is_empty() {
            return Err(InvalidSpec::new("image.layers", "an image has at least one layer"));
        }
        for (index, layer) in self.image.layers.iter().enumerate() {
            // These characters have a special meaning in overlay mount options, so a layer path cannot contain them.
            let text = layer.to_string_lossy();
            if !layer.is_absolute() || text.contains([':', ',', '\\']) {
                return Err(InvalidSpec::new(
                    format!("image.layers[{index}]"),
                    format!("`{text}` must be absolute, without `:`, `,` and `\\`"),
                ));
            }
        }
        let command = self.command();
        if command.first().is_none_or(|program| program.is_empty()) {
            return Err(InvalidSpec::new("args", "neither the image nor the spec names a command"));
        }
        if command.iter().any(|arg| arg.contains('\0')) {
            return Err(InvalidSpec::new("args", "an argument holds a NUL byte"));
        }
        for (index, (name, value)) in self.env.iter().enumerate() {
            if name.is_empty() || name.contains(['=', '\0']) || value.contains('\0') {
                return Err(InvalidSpec::new(
                    format!("env[{index}]"),
                    "a variable needs a name without `=` and no NUL byte",
                ));
            }
        }
        self.validate_size(&command)?;
        if self.limits.memory_bytes.is_some_and(|bytes| bytes < MIN_MEMORY_BYTES) {
            return Err(InvalidSpec::new(
                "limits.memory_bytes",
                format!("must be at least {MIN_MEMORY_BYTES} (4 MiB)"),
            ));
        }
        if self.limits.cpu_nanos.is_some_and(|nanos| nanos < 10_000_000) {
            return Err(InvalidSpec::new(
                "limits.cpu_nanos",
                "must be at least 10000000 (0.01 CPU)",
            ));
        }
        if self.limits.pids == Some(0) {
            return Err(InvalidSpec::new("limits.pids", "must be at least 1"));
        }
        if self.hostname.as_ref().is_some_and(|name| !is_valid_hostname(name)) {
            return Err(InvalidSpec::new("hostname", "1-64 letters, digits, `-` and `.`"));
        }
        if self.log.max_files == 0 || self.log.max_bytes < 4096 {
            return Err(InvalidSpec::new("log", "keep at least 1 file of at least 4096 bytes"));
        }
        self.options.validate()?;
        self.validate_paths()
    }

    /// Rejects sizes that would otherwise make `execve` fail only after the whole setup.
    fn validate_size(&self, command: &[String]) -> Result<(), InvalidSpec> {
        let env_sizes = self.env.iter().map(|(name, value)| name.len() + value.len() + 2);
        let longest = command.iter().map(String::len).chain(env_sizes.clone()).max().unwrap_or(0);
        let total: usize = command.iter().map(|arg| arg.len() + 1).chain(env_sizes).sum();
        if longest > MAX_ARG_BYTES {
            return Err(InvalidSpec::new(
                "env",
                format!(
                    "an argument or variable of {longest} bytes; at most {MAX_ARG_BYTES}, put it in a file"
                ),
            ));
        }
        if total > MAX_COMMAND_BYTES {
            return Err(InvalidSpec::new(
                "env",
                format!(
                    "arguments and variables of {total} bytes; at most {MAX_COMMAND_BYTES}, put them in a file"
                ),
            ));
        }
        Ok(())
    }

    fn validate_paths(&self) -> Result<(), InvalidSpec> {
        if let Some(dir) = &self.workdir
            && !is_clean_absolute_path(dir)
        {
            return Err(InvalidSpec::new("workdir", "must be an absolute path without `..`"));
        }
        for (index, mount) in self.mounts.iter().enumerate() {
            let field_path = |name: &str| format!("mounts[{index}].{name}");
            if !is_clean_absolute_path(mount.target()) || mount.target() == Path::new("/") {
                return Err(InvalidSpec::new(
                    field_path("target"),
                    "must be an absolute path below `/`, without `..`",
                ));
            }
            let host_field = match mount {
                Mount::Bind { source, .. } => Some(("source", source)),
                Mount::Volume { host_path, .. } => Some(("host_path", host_path)),
                Mount::Tmpfs { .. } => None,
            };
            if let Some((name, path)) = host_field
                && !is_clean_absolute_path(path)
            {
                return Err(InvalidSpec::new(
                    field_path(name),
                    "must be an absolute path without `..`",
                ));
            }
        }
        Ok(())
    }
}

fn is_clean_absolute_path(path: &Path) -> bool {
    path.is_absolute()
        && !path.as_os_str().as_encoded_bytes().contains(&0)
        && !path.components().any(|part| matches!(part, Component::ParentDir))
}

fn is_valid_hostname(name: &str) -> bool {
    (1..=64).contains(&name.len())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '.'))
}
