//! Tests dumps, which are backups of a command's output.

use super::*;

#[test]
fn failed_or_cancelled_dump_leaves_no_backup() {
    with_real_host(async |mut host| {
        let (scope, node) = host.start_with_node().await;
        let (mut session, _) = host.manager.accept_session().await;
        session.assign(10, true, vec![script_task(1, "", |_| {})]).await;
        session.await_state(&id(1), "running").await;
        let backups = BackupFixture::start(&node);
        let failed = backups
            .run_backup(backups.dump_request(1, "(seq 100000; echo broken >&2; exit 3) | cat"))
            .await;
        assert_eq!(
            (&*failed.error, failed.backup),
            ("the backup command ended with code 3: broken", None)
        );

        let back_up = vec![backups.dump_request(2, "seq 100000; sleep 7701; true")];
        backups.volumes.set_desired(pb::VolumeWork { back_up, ..Default::default() });
        wait_until("the command", || count_processes("sleep 7701") == 1).await;
        backups.volumes.set_desired(pb::VolumeWork::default());
        wait_until("the end of the command", || count_processes("sleep 7701") == 0).await;

        let killed = backups.run_backup(backups.dump_request(3, "seq 100000; kill -9 $$")).await;
        assert!(killed.backup.is_none() && !killed.error.is_empty(), "{killed:?}");
        assert_eq!(backups.list_backups().await, []);
        host.stop_worker(scope).await;
        host
    });
}

#[test]
fn dump_restore_saves_current_data_and_never_repeats() {
    with_real_host(async |mut host| {
        let (scope, node) = host.start_with_node().await;
        let (mut session, _) = host.manager.accept_session().await;
        session.assign(10, true, vec![script_task(1, "", |_| {})]).await;
        session.await_state(&id(1), "running").await;
        let backups = BackupFixture::start(&node);
        assert_eq!(backups.run_backup(backups.dump_request(1, "seq 100000")).await.error, "");
        let restored = backups
            .run_work(backups.restore_work(2, None, ["cat >> /tmp/rows", "echo present"]))
            .await;
        assert_eq!(restored.error, "");
        assert_eq!(host.shell(1, "seq 100000 | cmp - /tmp/rows && echo same").await, "same\n");
        assert_eq!(
            backups.list_backups().await,
            [("dump".to_owned(), 588_895), ("set-aside".to_owned(), 8)]
        );
        let failed =
            backups.run_work(backups.restore_work(3, None, ["echo no >&2; exit 2", ""])).await;
        assert!(
            failed.error.starts_with("the restore command ended with code 2: no"),
            "{failed:?}"
        );

        let slow_restore =
            backups.restore_work(4, None, ["cat >> /tmp/rows; sleep 7702; true", ""]);
        backups.volumes.set_desired(slow_restore.clone());
        wait_until("the command", || count_processes("sleep 7702") == 1).await;
        drop(backups);
        wait_until("the end of the command", || count_processes("sleep 7702") == 0).await;
        let retried = BackupFixture::start(&node).run_work(slow_restore).await;
        assert!(retried.error.starts_with("it was cut off"), "{retried:?}");
        assert_eq!(host.shell(1, "wc -l < /tmp/rows").await.trim(), "200000");
        host.stop_worker(scope).await;
        host
    });
}
