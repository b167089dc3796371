//! Tests of alert targets: filters, rate limits and failed deliveries.

use cluster_model::alerts::AlertKind::{NodeDown, ServiceDown, ServiceFails, TargetFails};
use cluster_model::alerts::AlertPhase::{Began, Ended, Summary};
use cluster_model::alerts::{AlertChange, AlertMessage};
use cluster_model::spec::{DisconnectPolicy, ServiceSpec};
use cluster_model::{Command, NodeId};

use super::{AlertWorld, HOUR, MINUTE, OPS};
use crate::world::{CRASH_IMAGE, spec};

#[test]
fn filters_match_stacks_services_and_their_nodes() {
    let mut world = AlertWorld::new(1);
    world.add_target("shop", &["stack=shop"], false);
    world.add_target("blog", &["service=blog", "service=other"], false);
    let mut shop_spec = spec("shop_web", 1);
    shop_spec.labels.insert("com.docker.stack.namespace".into(), "shop".into());
    world.create_service(shop_spec);
    world.deploy("mail", 1, "web:1");
    world.run_seconds(5);
    world.join_node(2);
    world.disconnect(NodeId(1));
    world.run_seconds(MINUTE);
    assert_eq!(world.expect_message(OPS, Began, NodeDown).objects, ["node-1", "mail", "shop_web"]);
    let shop_message = world.expect_message("shop", Began, NodeDown);
    assert_eq!(shop_message.details, ["shop_web: 1 task lost, starting again on node-2"]);
    world.assert_no_messages();

    world.deploy("blog", 1, CRASH_IMAGE);
    world.join_node(1);
    world.run_seconds(MINUTE);
    let began = world.expect_message("blog", Began, ServiceFails);
    world.expect_message("shop", Ended, NodeDown);
    assert!(world.take_messages(OPS).contains(&began), "the same message has the same id");
}

#[test]
fn only_when_down_skips_services_with_ready_tasks() {
    let mut world = AlertWorld::new(2);
    world.add_target("nights", &[], true);
    let web = world.deploy("web", 2, "web:1");
    world.run_seconds(5);
    for _ in 0..10 {
        world.crash_slot(web, 1);
        world.run_seconds(70);
    }
    world.expect_message(OPS, Began, ServiceFails);
    world.run_seconds(5 * MINUTE);
    world.expect_message(OPS, Ended, ServiceFails);
    world.assert_no_messages();

    let api = world.deploy("api", 1, CRASH_IMAGE);
    world.run_seconds(20 * MINUTE);
    world.expect_message(OPS, Began, ServiceFails);
    let down = world.expect_message("nights", Began, ServiceDown);
    assert!(down.title.starts_with("api is down: api.1 ended") && down.task.is_some(), "{down:?}");
    world.apply(Command::RemoveService { id: api, at_ms: 0, version: None }).expect("removed");
    world.run_seconds(2);
    assert!(
        world.expect_message("nights", Ended, ServiceDown).title.starts_with("api was removed")
    );
}

#[test]
fn only_when_down_reports_nodes_that_caused_outages() {
    let mut world = AlertWorld::new(2);
    world.add_target("of-web", &["service=web"], true);
    world.add_target("of-db", &["service=db"], true);
    world.deploy("web", 2, "web:1");
    let db =
        world.create_service(ServiceSpec { disconnect: DisconnectPolicy::Wait, ..spec("db", 1) });
    world.run_seconds(5);
    let node = world.slot_task(db, 1).node.expect("placed");
    world.disconnect(node);
    world.run_seconds(10 * MINUTE);
    assert_eq!(world.expect_message(OPS, Began, NodeDown).objects[1..], ["db", "web"]);
    assert!(world.expect_message("of-db", Began, NodeDown).details[0].starts_with("db is down"));
    world.assert_no_messages();
}

#[test]
fn new_target_receives_open_alerts() {
    let mut world = AlertWorld::new(1);
    world.deploy("api", 1, CRASH_IMAGE);
    world.run_seconds(10 * MINUTE);
    let first = world.expect_message(OPS, Began, ServiceFails);
    world.add_target("later", &[], false);
    world.run_seconds(2 * MINUTE);
    assert_eq!(world.expect_message("later", Began, ServiceFails).trouble, first.trouble);
    world.assert_no_messages();
}

#[test]
fn messages_above_the_hourly_limit_are_summarized() {
    let mut world = AlertWorld::new(1);
    world.add_target("one", &["service=s49"], false);
    let count_non_summaries = |messages: &[AlertMessage]| {
        messages.iter().filter(|message| message.phase != Summary).count()
    };
    for number in 0..50 {
        world.deploy(&format!("s{number}"), 1, CRASH_IMAGE);
        world.run_in_steps(30, 10);
    }
    world.elect_new_leader();
    world.run_in_steps(10 * MINUTE, 10);
    let messages = world.take_messages(OPS);
    let summaries: Vec<&AlertMessage> =
        messages.iter().filter(|message| message.phase == Summary).collect();
    assert_eq!((count_non_summaries(&messages), summaries.len()), (20, 2), "{summaries:#?}");
    assert!(summaries[1].at_ms - summaries[0].at_ms >= 10 * MINUTE * 1000);
    let summarized_count =
        |message: &&AlertMessage| message.title.split(' ').next().unwrap().parse::<u32>().unwrap();
    assert_eq!(summaries.iter().map(summarized_count).sum::<u32>(), 30);
    assert!(summaries[1].details.last().unwrap().starts_with("s49 fails"), "{summaries:#?}");
    world.expect_message("one", Began, ServiceFails);

    let service_ids: Vec<_> = world.state.services().map(|service| service.id).collect();
    service_ids.into_iter().for_each(|id| world.scale(id, 0));
    world.run_in_steps(HOUR, MINUTE);
    assert_eq!(
        world.take_messages(OPS).iter().map(|message| message.phase).collect::<Vec<_>>(),
        [Summary]
    );
    world.deploy("next", 1, CRASH_IMAGE);
    world.run_seconds(10);
    world.expect_message(OPS, Began, ServiceFails);
}

#[test]
fn rate_limit_is_announced_and_node_alerts_bypass_it() {
    let mut world = AlertWorld::new(2);
    for number in 0..22 {
        world.deploy(&format!("s{number}"), 1, CRASH_IMAGE);
    }
    world.run_seconds(10);
    let messages = world.take_messages(OPS);
    let announces_limit =
        |message: &AlertMessage| message.details.iter().any(|line| line.contains("as a summary"));
    assert_eq!((messages.len(), messages.iter().position(announces_limit)), (20, Some(19)));

    world.disconnect(NodeId(1));
    world.run_seconds(10);
    let messages = world.take_messages(OPS);
    assert_eq!(messages.iter().map(|sent| sent.phase).collect::<Vec<_>>(), [Summary, Began]);
    assert!(messages[1].title.starts_with("node-1 is down"), "{messages:#?}");
}

#[test]
fn undeliverable_message_expires_and_alerts_other_targets() {
    let mut world = AlertWorld::new(2);
    world.add_target("broken", &[], false);
    world.failing_target = "broken";
    world.disconnect(NodeId(1));
    world.run_seconds(10);
    world.change_alerts(AlertChange::Failed { target: "broken".into(), reason: "HTTP 404".into() });
    world.join_node(1);
    world.run_in_steps(59 * MINUTE, 10);
    assert_eq!(world.take_messages(OPS).len(), 2);
    assert_eq!(world.state.monitoring().alerts.pending_messages("broken").count(), 2);
    world.run_seconds(2 * MINUTE);
    assert!(world.expect_message(OPS, Began, TargetFails).title.ends_with("HTTP 404"));
    let alerts = &world.state.monitoring().alerts;
    assert_eq!((alerts.targets["broken"].dropped_messages, alerts.outbox.len()), (2, 0));
    world.change_alerts(AlertChange::Delivered { target: "broken".into(), message: None });
    world.run_seconds(1);
    world.expect_message(OPS, Ended, TargetFails);
}
