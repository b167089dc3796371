use super::*;

fn service(id: &str, backends: usize) -> pb::ServiceEndpoints {
    let backend = |n: usize| pb::Backend {
        task_id: format!("t{n}"),
        node_id: "n".into(),
        address: "10.0.0.1".into(),
        mesh_port: 7101,
    };
    pb::ServiceEndpoints {
        service_id: id.into(),
        service_name: id.into(),
        ports: vec![PortSpec { published: 80, target: 8080, ..Default::default() }],
        backends: (0..backends).map(backend).collect(),
        ..Default::default()
    }
}

#[test]
fn parts_and_changes_make_whole_pictures() {
    let mut told = EndpointsIntake::default();
    let early = pb::Endpoints { version: 1, ..Default::default() };
    assert!(matches!(told.accept(early), Err(Refused::NotFull)));
    let first = pb::Endpoints {
        version: 2,
        full: true,
        more: true,
        services: vec![service("a", 1)],
        ..Default::default()
    };
    assert_eq!(told.accept(first).unwrap(), None);
    let last = pb::Endpoints {
        version: 2,
        full: true,
        services: vec![service("b", 2)],
        ..Default::default()
    };
    let whole = told.accept(last).unwrap().unwrap();
    let whole = whole.endpoints;
    assert_eq!((whole.version, whole.ports.len()), (2, 2));
    let change = pb::Endpoints { version: 3, gone: vec!["a".into()], ..Default::default() };
    let whole = told.accept(change).unwrap().unwrap().endpoints;
    assert_eq!(whole.ports.len(), 1);
    assert_eq!(whole.ports[0].backends[1].node_mesh_addr.to_string(), "10.0.0.1:7101");
    assert_eq!(whole.ports[0].backends[0].target_port, 8080);
}

#[test]
fn a_change_of_a_service_leaves_its_other_backends() {
    let mut told = EndpointsIntake::default();
    let message = |version, service| pb::Endpoints {
        version,
        full: version == 1,
        services: vec![service],
        ..Default::default()
    };
    let tasks = |told: &mut EndpointsIntake, message| -> Vec<String> {
        let whole = told.accept(message).unwrap().unwrap().endpoints;
        whole.ports[0].backends.iter().map(|backend| backend.task_id.clone()).collect()
    };
    assert_eq!(tasks(&mut told, message(1, service("a", 2))), ["t0", "t1"]);
    let mut change = service("a", 0);
    change.delta = true;
    change.gone = vec!["t0".into()];
    change.backends =
        vec![pb::Backend { task_id: "t7".into(), ..service("a", 1).backends[0].clone() }];
    assert_eq!(tasks(&mut told, message(2, change.clone())), ["t1", "t7"]);
    // Again is as good as once.
    assert_eq!(tasks(&mut told, message(3, change)), ["t1", "t7"]);
    assert_eq!(tasks(&mut told, message(4, service("a", 1))), ["t0"]);
}

#[test]
fn an_older_picture_is_not_followed() {
    let picture = |version| Picture {
        endpoints: Arc::new(Endpoints { version, ..Endpoints::default() }),
        ..Picture::default()
    };
    let following = Following::default();
    let mut wanted = following.wanted.subscribe();
    following.want(picture(5));
    wanted.borrow_and_update();
    following.want(picture(4));
    assert!(!wanted.has_changed().unwrap());
    following.want(picture(5));
    assert_eq!(wanted.borrow_and_update().endpoints.version, 5);
}

#[test]
fn names_of_removed_services_survive_a_restart() {
    let picture = |version: u64, services: Vec<pb::NetworkService>| {
        let network =
            pb::Network { network_id: "n".into(), name: "shared".into(), ..Default::default() };
        let (pool, networks) = ("10.192.0.0/10".to_owned(), vec![network]);
        let networks = Some(pb::Networks { pool, networks, services, ..Default::default() });
        let message = pb::Endpoints { version, full: true, networks, ..Default::default() };
        EndpointsIntake::default().accept(message).unwrap().unwrap()
    };
    let db = pb::NetworkService {
        service_id: "s".into(),
        name: "shop_db".into(),
        application: "shop".into(),
        networks: vec![pb::NetworkMembership { network_id: "n".into(), ..Default::default() }],
        ..Default::default()
    };
    let following = Following::default();
    following.want(picture(1, vec![db]));
    following.want(picture(2, Vec::new()));
    let stored = encode(&following.wanted.borrow()).unwrap();
    let kept: Picture = serde_json::from_slice(&stored).unwrap();
    // A manager may be faster than the disk.
    let fresh = picture(3, Vec::new());
    for pictures in [[kept.clone(), fresh.clone()], [fresh, kept]] {
        let restarted = Following::default();
        for picture in pictures {
            restarted.want(picture);
        }
        let wanted = restarted.wanted.borrow().clone();
        assert_eq!(wanted.endpoints.version, 3);
        assert_eq!(wanted.networks.removed[0].names, ["shop_db", "db"]);
    }
}
