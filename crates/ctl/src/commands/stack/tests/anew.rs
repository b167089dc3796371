//! Services that a deploy replaces by new ones, since something about them is fixed.

use cluster_pb::control::v1::forecast_request::Change;
use cluster_pb::control::v1::{
    CreateServiceRequest, CreateServiceResponse, ForecastRequest, ListServicesRequest,
    ListServicesResponse, RemoveServiceRequest, ReplacedService, UpdateServiceRequest, Volume,
    VolumePart,
};
use cluster_pb::types::v1 as pb;
use cluster_wire::{Code, Failure};
use rustix::process::{Signal, getpid, kill_process};

use super::{refuse_new, run, specs, stored, with};
use crate::testing::fake::{FakeManager, Script};
use crate::testing::runs_alone_instead;

#[test]
fn a_service_that_becomes_a_job_is_made_anew() {
    let text = |mode: &str| format!("services:\n  a: {{image: a:1, deploy: {{mode: {mode}}}}}\n");
    for (from, to, says) in [
        ("replicated", "replicated-job", "shop_a becomes a job"),
        ("replicated-job", "global", "shop_a is no job any more"),
    ] {
        let before = || with(stored(specs(&text(from)).remove(0)));
        let (ran, manager) = run(before(), &text(to), &["deploy", "--detach"]);
        assert!(ran.code == 0 && ran.err.contains(says), "{}", ran.err);
        let asked = |manager: &FakeManager| {
            let removed = manager.sent::<RemoveServiceRequest>().len();
            (removed, manager.sent::<CreateServiceRequest>().len())
        };
        assert_eq!(asked(&manager), (0, 1));
        let replaced = ReplacedService { id: "s1".into(), version: 4 };
        assert_eq!(manager.sent::<CreateServiceRequest>()[0].replaces, Some(replaced));
        assert!(manager.sent::<UpdateServiceRequest>().is_empty());
        let (ran, manager) = run(before(), &text(to), &["deploy", "--dry-run"]);
        assert!(ran.code == 0 && ran.err.contains(says), "{}", ran.err);
        assert_eq!(asked(&manager), (0, 0));
        let foreseen = manager.sent::<ForecastRequest>().remove(0);
        assert!(matches!(&foreseen.change, Some(Change::Remove(remove)) if remove.service == "s1"));
        assert!(matches!(foreseen.then[0].change, Some(Change::Create(_))));
    }
}

#[test]
fn whoever_ends_a_deploy_finds_the_service_that_is_made_anew() {
    let name =
        "commands::stack::tests::anew::whoever_ends_a_deploy_finds_the_service_that_is_made_anew";
    if runs_alone_instead(name) {
        return;
    }
    let text = |mode: &str| {
        format!("services:\n  a: {{image: a:1, deploy: {{mode: {mode}}}}}\n  b: {{image: b:1}}\n")
    };
    let before = stored(specs(&text("replicated")).remove(0));
    for (signal, code) in [(Signal::TERM, 143), (Signal::HUP, 129), (Signal::INT, 0)] {
        let mut script = with(before.clone());
        script.own.push(Box::new(move |request| {
            request.downcast_ref::<CreateServiceRequest>()?.replaces.as_ref()?;
            kill_process(getpid(), signal).unwrap();
            // On a busy machine it takes a moment until some thread has taken it.
            while std::fs::read_to_string("/proc/self/status")
                .unwrap()
                .lines()
                .any(|line| line.starts_with("ShdPnd:") && line.contains(['1', '2', '4']))
            {
            }
            None
        }));
        let (ran, manager) = run(script, &text("replicated-job"), &["deploy"]);
        assert_eq!(ran.code, code, "{}", ran.err);
        assert!(ran.err.contains("service shop_a is created"), "{}", ran.err);
        assert!(ran.err.contains("service shop_b is created"), "{}", ran.err);
        assert_eq!(manager.sent::<CreateServiceRequest>().len(), 2);
    }
}

#[test]
fn managers_that_choose_a_leader_delay_a_service_that_is_made_anew() {
    let text = |mode: &str| format!("services:\n  a: {{image: a:1, deploy: {{mode: {mode}}}}}\n");
    let mut asked = 0;
    let script = with(stored(specs(&text("replicated")).remove(0)));
    let script = script.answer(move |_: &CreateServiceRequest| {
        asked += 1;
        match asked {
            1 => Err(Failure::new(Code::NoLeader, "there is no leader")),
            _ => Ok(CreateServiceResponse { id: "s2".into(), version: 9, ..Default::default() }),
        }
    });
    let (ran, _manager) = run(script, &text("global"), &["deploy", "--detach"]);
    assert!(ran.err.contains("service shop_a is created"), "{}", ran.err);
}

#[test]
fn a_service_that_was_replaced_unheard_is_not_replaced_again() {
    let text = |mode: &str| format!("services:\n  a: {{image: a:1, deploy: {{mode: {mode}}}}}\n");
    let [before, after] = ["replicated", "global"].map(|mode| stored(specs(&text(mode)).remove(0)));
    let new = pb::Service { id: "s2".into(), ..after };
    let mut asked = 0;
    let script = with(before.clone()).answer(move |_: &CreateServiceRequest| {
        asked += 1;
        Err::<CreateServiceResponse, _>(match asked {
            // It had passed the command on before.
            1 => Failure::new(Code::NoLeader, "there is no leader"),
            _ => Failure::not_found("service", "s1"),
        })
    });
    let mut lists = 0;
    let script = script.answer(move |_: &ListServicesRequest| {
        lists += 1;
        let services = vec![if lists == 1 { before.clone() } else { new.clone() }];
        Ok(ListServicesResponse { services, ..Default::default() })
    });
    let (ran, manager) =
        run(script, &text("global"), &["deploy", "--detach", "--resolve-image=never"]);
    assert!(ran.err.contains("service shop_a is as "), "{}", ran.err);
    assert_eq!(manager.sent::<CreateServiceRequest>().len(), 2);
}

#[test]
fn a_service_is_removed_only_if_the_managers_take_the_new_one() {
    let text = |mode: &str| {
        format!(
            "services:\n  a: {{image: a:1, volumes: ['d:/d'], deploy: {{mode: {mode}}}}}\nvolumes: {{d: }}\n"
        )
    };
    let part = VolumePart { name: "1".into(), ..Default::default() };
    let volume = Volume { name: "shop_d".into(), parts: vec![part], ..Default::default() };
    let before = with(stored(specs(&text("replicated")).remove(0)));
    let service = before.service;
    let deploy = |script: Script| {
        let (service, volumes) = (service.clone(), vec![volume.clone()]);
        let script = Script { service, volumes, ..script };
        run(script, &text("global"), &["deploy", "--detach"])
    };

    let no_disk = || Failure::new(Code::Internal, "no disk");

    // In one step nothing is lost.
    let (ran, manager) = deploy(refuse_new(Script::default(), no_disk()));
    assert!(ran.code == 1 && ran.err.contains("no disk"), "{}", ran.err);
    assert!(manager.sent::<RemoveServiceRequest>().is_empty());

    let (ran, _manager) = deploy(Script::default());
    assert!(ran.code == 0 && ran.err.contains("made anew, and away meanwhile"), "{}", ran.err);
    assert!(ran.err.contains("without the data of volume shop_d, which stays"), "{}", ran.err);
}
