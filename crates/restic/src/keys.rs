//! Manages the passwords of a repository. All passwords unlock the same master key, so they grant the same access.

use serde::Deserialize;
use tokio::io::AsyncWriteExt as _;

use crate::error::ResticError;
use crate::process::{CommandSpec, read_stdout};
use crate::progress::StallSuspension;
use crate::repository::ResticRepository;

/// An entry of `key list --json`.
#[derive(Deserialize)]
struct KeyListEntry {
    id: String,
    /// Whether the repository was opened with this key.
    current: bool,
}

impl ResticRepository {
    /// Returns a handle to the same repository that uses another password.
    pub fn with_password(&self, password: &str) -> Self {
        Self { password: password.to_owned(), ..self.clone() }
    }

    /// Adds `password` to the repository. Returns false if the repository already accepts `password`; that case
    /// succeeds even if this handle's own password is wrong.
    pub async fn add_password(&self, password: &str) -> Result<bool, ResticError> {
        if self.accepts_password(password).await? {
            return Ok(false);
        }
        // restic holds a repository lock during the CPU-intensive key derivation. At low priority on a busy host, that
        // lock would block other runs for a long time, so normal priority is used.
        let repository = Self { low_priority: false, ..self.clone() };
        Box::pin(repository.retry_while_locked(|| repository.add_key(password))).await?;
        Ok(true)
    }

    /// Removes all keys that `password` unlocks. `password` must differ from this handle's own password.
    pub async fn remove_password(&self, password: &str) -> Result<(), ResticError> {
        // restic cannot open a repository that has more keys than this.
        const MAX_KEYS: usize = 20;
        let other = self.with_password(password);
        for _ in 0..MAX_KEYS {
            let output =
                match other.run(&CommandSpec::new(&["key", "list", "--json", "--no-lock"])).await {
                    Err(ResticError::WrongPassword { .. }) => break,
                    output => output?,
                };
            let list = output.lines().next_back().unwrap_or_default();
            let keys: Vec<KeyListEntry> = serde_json::from_str(list).unwrap_or_default();
            let Some(key) = keys.into_iter().find(|key| key.current) else {
                return Err(ResticError::Failed {
                    message: "cannot parse the key list".to_owned(),
                });
            };
            self.run_locked(&CommandSpec::new(&["key", "remove", key.id.as_str()])).await?;
        }
        Ok(())
    }

    async fn accepts_password(&self, password: &str) -> Result<bool, ResticError> {
        let other = self.with_password(password);
        let spec =
            CommandSpec { is_probe: true, ..CommandSpec::new(&["cat", "config", "--no-lock"]) };
        match other.run(&spec).await {
            Err(ResticError::WrongPassword { .. }) => Ok(false),
            result => result.map(|_| true),
        }
    }

    async fn add_key(&self, password: &str) -> Result<(), ResticError> {
        let spec = CommandSpec::new(&["key", "add"]);
        let (mut process, mut stdin, stdout) = self.spawn(&spec).await?;
        // Without a terminal, restic reads the new password from stdin. A write error is ignored: restic has then
        // exited and reports the cause itself.
        let _ = stdin.write_all(password.as_bytes()).await;
        drop(stdin);
        let suspension = StallSuspension::default();
        let (exit, _) = tokio::try_join!(process.wait(&suspension), read_stdout(stdout))?;
        self.check_exit(exit)
    }
}
