//! Replays the requests of Docker clients that are not available as packages, and checks the response fields that they
//! depend on.

use std::net::Ipv4Addr;

use serde_json::{Value, json};

use super::super::api::{DockerApi, request};

/// Replays the requests of all clients. `id` is the container in slot 1 of the service `box`, which is attached to the
/// network `back`.
pub fn check_discovery_clients(api: &DockerApi, id: &str, network_id: &str) {
    let address = check_traefik(api, id, network_id);
    check_prometheus(api, id, &address);
    check_dozzle_and_portainer(api, id);
}

/// Percent-encodes JSON for the query parameter `filters`.
fn filters(filters: &Value) -> String {
    filters.to_string().bytes().map(|byte| format!("%{byte:02X}")).collect()
}

fn find_by_field<'a>(list: &'a Value, pointer: &str, expected: &str) -> &'a Value {
    let found = list
        .as_array()
        .unwrap()
        .iter()
        .find(|item| item.pointer(pointer) == Some(&json!(expected)));
    found.unwrap_or_else(|| panic!("no item has {expected} at {pointer}: {list}"))
}

/// Replays the requests of Traefik's Swarm and Docker providers. Returns the container's address, which must be the
/// same for both.
fn check_traefik(api: &DockerApi, id: &str, network_id: &str) -> String {
    let running =
        filters(&json!({ "service": { "box": true }, "desired-state": { "running": true } }));
    let tasks = api.get(&format!("/v1.24/tasks?filters={running}"));
    let task = find_by_field(&tasks, "/Status/ContainerStatus/ContainerID", id);
    assert_eq!((&task["Status"]["State"], &task["Slot"]), (&json!("running"), &json!(1)));
    let attachment = find_by_field(&task["NetworksAttachments"], "/Network/ID", network_id);
    let (address, prefix_length) =
        attachment["Addresses"][0].as_str().unwrap().split_once('/').unwrap();
    assert!(address.parse::<Ipv4Addr>().is_ok() && prefix_length.parse::<u8>().unwrap() < 32);

    let container = api.get(&format!("/v1.24/containers/{id}/json"));
    assert_eq!(container["State"]["Health"]["Status"], "healthy");
    assert_eq!(container["NetworkSettings"]["Networks"]["back"]["IPAddress"], address);
    assert_eq!(container["NetworkSettings"]["Ports"], json!({ "80/tcp": [] }));
    assert!(api.docker_ok(&["exec", id, "/busybox", "ip", "address"]).contains(address));
    address.to_owned()
}

fn check_prometheus(api: &DockerApi, id: &str, address: &str) {
    let containers = api.get("/v1.41/containers/json?limit=0");
    let container = find_by_field(&containers, "/Id", id);
    assert_eq!(container["HostConfig"]["NetworkMode"], "back");
    assert_eq!(container["NetworkSettings"]["Networks"]["back"]["IPAddress"], address);
    assert_eq!(container["Ports"], json!([{ "PrivatePort": 80, "Type": "tcp" }]));
    assert_eq!(container["Labels"]["com.docker.swarm.service.name"], "box");
}

fn check_dozzle_and_portainer(api: &DockerApi, id: &str) {
    let container = api.get(&format!("/containers/{}/json", &id[..12]));
    assert_eq!(api.get("/containers/box-1/json")["Id"], id);
    assert_eq!(
        (&container["Config"]["Tty"], &container["Config"]["Env"]),
        (&json!(false), &json!(["WORD=hidden"]))
    );
    assert_eq!(container["HostConfig"]["Memory"], 64 << 20);
    assert_eq!(container["State"]["FinishedAt"], "0001-01-01T00:00:00Z");
    let (status, body) = request(&api.socket(), "GET", "/containers/nobody/json", None);
    assert_eq!((status, body), (404, json!({ "message": "No such container: nobody" })));

    let path = format!("/containers/{id}/logs?stderr=1&timestamps=1&since=-62135596800.000000000");
    let frame = api.get(&path);
    let (head, line) = frame.as_str().unwrap().split_at(8);
    assert_eq!((head, &line[29..]), ("\x02\0\0\0\0\0\0\x23", "Z err\n"));
}
