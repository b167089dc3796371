//! Lets commands in quick succession share one SSH login, because `ufw limit ssh` refuses the sixth login within 30 s.

use std::fs::DirBuilder;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::Path;
use std::process::Stdio;

use tokio::process::Command;

const IDLE_TIMEOUT_S: u32 = 30;

/// Returns the options with which ssh shares its connection to `host`, if it may.
pub(super) async fn options(host: &str) -> Option<Vec<String>> {
    let (socket, config) = socket_and_config(host).await?;
    let mut options = vec![
        "-oControlMaster=auto".to_owned(),
        format!("-oControlPath={socket}"),
        format!("-oControlPersist={IDLE_TIMEOUT_S}"),
    ];
    // Retries would otherwise keep a dead connection in use for ever.
    if config.lines().any(|line| line == "serveraliveinterval 0") {
        options.push("-oServerAliveInterval=10".to_owned());
    }
    Some(options)
}

pub(crate) async fn has_shared_login(host: &str) -> bool {
    socket_and_config(host).await.is_some_and(|(socket, _)| Path::new(&socket).exists())
}

/// Returns the path of the shared login's socket, and ssh's settings for `host`. Returns `None` if the user's
/// configuration has a `ControlPath` of its own, or if there is no safe place for the socket.
async fn socket_and_config(host: &str) -> Option<(String, String)> {
    let mut print_config = Command::new("ssh");
    print_config.args(["-G", "--", host]).stdin(Stdio::null()).kill_on_drop(true);
    let output = print_config.output().await.ok().filter(|output| output.status.success())?;
    let config = String::from_utf8_lossy(&output.stdout);
    // A socket's path has at most 104 bytes, which `TMPDIR` may exceed.
    let dir = format!("/tmp/clusterctl-ssh-{}", rustix::process::geteuid().as_raw());
    if config.lines().any(|line| line.starts_with("controlpath ")) || !ensure_private(dir.as_ref())
    {
        return None;
    }
    // ssh's own `%C` is the same for two servers that have the same address behind different proxies.
    let mut hasher = DefaultHasher::new();
    (&config, std::env::var_os("SSH_AUTH_SOCK")).hash(&mut hasher);
    Some((format!("{dir}/{:016x}", hasher.finish()), config.into_owned()))
}

/// Creates `dir` if it is missing, and returns whether only this user can use it.
fn ensure_private(dir: &Path) -> bool {
    let _ = DirBuilder::new().mode(0o700).create(dir);
    dir.symlink_metadata().is_ok_and(|metadata| {
        metadata.is_dir()
            && metadata.uid() == rustix::process::geteuid().as_raw()
            && metadata.mode() & 0o777 == 0o700
    })
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    #[test]
    fn directory_that_others_could_use_is_rejected() {
        let parent = tempfile::tempdir().unwrap();
        let (dir, link) = (parent.path().join("sockets"), parent.path().join("link"));
        assert!(ensure_private(&dir) && ensure_private(&dir));
        symlink(&dir, &link).unwrap();
        assert!(!ensure_private(&link));
        fs::set_permissions(&dir, Permissions::from_mode(0o770)).unwrap();
        assert!(!ensure_private(&dir));
    }
}
