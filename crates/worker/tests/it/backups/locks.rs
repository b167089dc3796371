//! Backups while another restic uses the repository.

use std::fs;

use cluster_restic::{Label, Repository, Target};
use tokio::io::{AsyncReadExt as _, repeat};

use super::{Backups, FOLDER, stored};
use crate::machine::on_a_machine;

#[test]
fn shared_lock_postpones_the_retention_without_failing_the_backup() {
    on_a_machine(async |mut machine| {
        let (scope, node) = machine.begin().await;
        let backups = Backups::start(&node);
        fs::write(backups.open(1, FOLDER).join("file"), "rows").unwrap();
        let back_up = async |ticket| {
            assert_eq!(backups.run(backups.backup(ticket, stored(1, FOLDER))).await.error, "");
            backups.listed().await.len()
        };
        assert_eq!(back_up(1).await, 1);

        let given = backups.repository();
        let other = Repository::new(Target::new(&given.address, b"").unwrap(), &given.password);
        let label = Label { host: "other", method: "dump", is_set_aside: false };
        let while_locked = async {
            assert_eq!(back_up(2).await, 2);
            Err("cancelled".to_owned())
        };
        // The stream exceeds a pipe's capacity, so restic has its lock when the stream ends.
        let storing = other.store_stream(label, "dump", repeat(0).take(1 << 20), while_locked);
        assert_eq!(Box::pin(storing).await.unwrap_err().to_string(), "cancelled");
        assert_eq!(back_up(3).await, 1);
        machine.stop(scope).await;
        machine
    });
}
