//! The passwords of a repository. Each one unlocks the same master key, so all of them give the same access.

use serde::Deserialize;
use tokio::io::AsyncWriteExt as _;

use crate::error::Error;
use crate::program::{Call, output};
use crate::progress::Waiting;
use crate::repository::Repository;

/// An entry of `key list --json`.
#[derive(Deserialize)]
struct Key {
    id: String,
    /// The repository was opened with this key.
    current: bool,
}

impl Repository {
    /// The same repository, opened with another password.
    pub fn with_password(&self, password: &str) -> Self {
        Self { password: password.to_owned(), ..self.clone() }
    }

    /// Makes `password` open the repository too. Returns false if it already did; this value's own password is then not
    /// needed.
    pub async fn add_password(&self, password: &str) -> Result<bool, Error> {
        if self.accepts(password).await? {
            return Ok(false);
        }
        // restic derives the key while it holds a lock. With low priority, a busy machine would block others for long.
        let urgent = Self { steps_back: false, ..self.clone() };
        Box::pin(urgent.despite_stale_locks(|| urgent.add_key(password))).await?;
        Ok(true)
    }

    /// Removes all keys that `password` unlocks. It must differ from this value's own password.
    pub async fn remove_password(&self, password: &str) -> Result<(), Error> {
        // restic itself opens no repository with more keys.
        const KEYS_MAX: usize = 20;
        let other = self.with_password(password);
        for _ in 0..KEYS_MAX {
            let listed = match other.run(&Call::of(&["key", "list", "--json", "--no-lock"])).await {
                Err(Error::WrongPassword { .. }) => break,
                listed => listed?,
            };
            let list = listed.lines().next_back().unwrap_or_default();
            let keys: Vec<Key> = serde_json::from_str(list).unwrap_or_default();
            let Some(key) = keys.into_iter().find(|key| key.current) else {
                return Err(Error::Failed {
                    said: "its list of keys is not understood".to_owned(),
                });
            };
            self.run_locked(&Call::of(&["key", "remove", key.id.as_str()])).await?;
        }
        Ok(())
    }

    async fn accepts(&self, password: &str) -> Result<bool, Error> {
        let other = self.with_password(password);
        let call = Call { is_first: true, ..Call::of(&["cat", "config", "--no-lock"]) };
        match other.run(&call).await {
            Err(Error::WrongPassword { .. }) => Ok(false),
            read => read.map(|_| true),
        }
    }

    async fn add_key(&self, password: &str) -> Result<(), Error> {
        let call = Call::of(&["key", "add"]);
        let (mut running, mut stdin, stdout) = self.start(&call).await?;
        // Without a terminal, restic reads the new password from its input. If it has ended already, it reports why.
        let _ = stdin.write_all(password.as_bytes()).await;
        drop(stdin);
        let waiting = Waiting::default();
        let (ended, _) = tokio::try_join!(running.end(&waiting), output(stdout))?;
        self.judge(ended)
    }
}
