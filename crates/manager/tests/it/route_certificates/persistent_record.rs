//! Tests `dns-persist-01` with a mock, because Debian's Pebble does not offer that challenge.

use std::sync::{Arc, OnceLock};

use cluster_pb::control::v1 as pb;
use cluster_pb::types::v1 as types;
use hickory_proto::op::{Message, MessageType};
use hickory_proto::rr::rdata::TXT;
use hickory_proto::rr::{RData, Record, RecordType};
use tokio::net::UdpSocket;

use super::mock::MockAcmeServer;
use super::test_env::RouteTestEnv;
use crate::harness::{TestCluster, spec};

const HOST: &str = "*.apps.example.com";
const RECORD_NAME: &str = "_validation-persist.apps.example.com.";

/// Answers each query for the record with its value, once that is set.
async fn serve_record(socket: UdpSocket, value: Arc<OnceLock<String>>) {
    let mut buffer = [0; 512];
    while let Ok((length, peer)) = socket.recv_from(&mut buffer).await {
        let mut message = Message::from_vec(&buffer[..length]).unwrap();
        message.metadata.message_type = MessageType::Response;
        let query = message.queries[0].clone();
        let is_for_record =
            query.query_type() == RecordType::TXT && query.name().to_ascii() == RECORD_NAME;
        if let Some(value) = value.get().filter(|_| is_for_record) {
            let (first, second) = value.split_at(20);
            let data =
                RData::TXT(TXT::try_new([first, second].map(str::as_bytes).into_iter()).unwrap());
            message.answers.push(Record::from_rdata(query.name().clone(), 60, data));
        }
        socket.send_to(&message.to_vec().unwrap(), peer).await.unwrap();
    }
}

#[tokio::test]
async fn order_waits_for_the_record_that_the_route_status_names() {
    let mut env = RouteTestEnv::new(TestCluster::with_managers(3).await).await;
    let mock = MockAcmeServer::start(&env, 90 * 86_400).await;
    mock.state().awaits_persistent_challenge = true;
    let (socket, record) =
        (UdpSocket::bind("127.0.0.1:0").await.unwrap(), Arc::new(OnceLock::new()));
    let resolver = socket.local_addr().unwrap().to_string();
    tokio::spawn(serve_record(socket, record.clone()));
    env.update_settings(|settings| settings.acme_dns_resolver = Some(resolver)).await;
    let route = types::Route { host: HOST.into(), dns_challenge: true, ..Default::default() };
    let routing = Some(types::Routing { routes: vec![route], ..Default::default() });
    let request =
        pb::CreateServiceRequest { spec: Some(spec("apps", 0, 0)), routing, ..Default::default() };
    env.control().create_service(request).await.unwrap();

    let problem =
        env.wait_for_problem(HOST, &format!("create this DNS record: {RECORD_NAME} TXT")).await;
    let value = problem.split('"').nth(1).unwrap();
    assert!(
        value.starts_with("ca.example; accounturi=https://")
            && value.ends_with("/account/1; policy=wildcard"),
        "{value}"
    );
    assert!(mock.state().awaits_persistent_challenge, "the CA was asked too early");

    // A new leader looks for the record at once.
    record.set(value.to_owned()).unwrap();
    env.kill_leader().await;
    env.wait_for_certificate(HOST).await;
    assert_eq!(mock.state().new_orders.len(), 1);
}
