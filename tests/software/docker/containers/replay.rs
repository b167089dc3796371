//! The requests of programs that no package brings, and the fields without which they fail.

use std::net::Ipv4Addr;

use serde_json::{Value, json};

use super::super::api::{Api, request};

/// `id`: the container of slot 1 of `box`, in the network `back`.
pub fn discovery(api: &Api, id: &str, network_id: &str) {
    let address = traefik(api, id, network_id);
    prometheus(api, id, &address);
    dozzle_and_portainer(api, id);
}

fn filters(filters: &Value) -> String {
    filters.to_string().bytes().map(|byte| format!("%{byte:02X}")).collect()
}

fn one_with<'a>(list: &'a Value, pointer: &str, wanted: &str) -> &'a Value {
    let found =
        list.as_array().unwrap().iter().find(|it| it.pointer(pointer) == Some(&json!(wanted)));
    found.unwrap_or_else(|| panic!("none has {wanted} at {pointer}: {list}"))
}

/// Returns the container's address, on which both of its providers agree.
fn traefik(api: &Api, id: &str, network_id: &str) -> String {
    let running =
        filters(&json!({ "service": { "box": true }, "desired-state": { "running": true } }));
    let tasks = api.get(&format!("/v1.24/tasks?filters={running}"));
    let task = one_with(&tasks, "/Status/ContainerStatus/ContainerID", id);
    assert_eq!((&task["Status"]["State"], &task["Slot"]), (&json!("running"), &json!(1)));
    let attachment = one_with(&task["NetworksAttachments"], "/Network/ID", network_id);
    let (address, length) = attachment["Addresses"][0].as_str().unwrap().split_once('/').unwrap();
    assert!(address.parse::<Ipv4Addr>().is_ok() && length.parse::<u8>().unwrap() < 32);

    let container = api.get(&format!("/v1.24/containers/{id}/json"));
    assert_eq!(container["State"]["Health"]["Status"], "healthy");
    assert_eq!(container["NetworkSettings"]["Networks"]["back"]["IPAddress"], address);
    assert_eq!(container["NetworkSettings"]["Ports"], json!({ "80/tcp": [] }));
    assert!(api.good(&["exec", id, "/busybox", "ip", "address"]).contains(address));
    address.to_owned()
}

fn prometheus(api: &Api, id: &str, address: &str) {
    let containers = api.get("/v1.41/containers/json?limit=0");
    let container = one_with(&containers, "/Id", id);
    assert_eq!(container["HostConfig"]["NetworkMode"], "back");
    assert_eq!(container["NetworkSettings"]["Networks"]["back"]["IPAddress"], address);
    assert_eq!(container["Ports"], json!([{ "PrivatePort": 80, "Type": "tcp" }]));
    assert_eq!(container["Labels"]["com.docker.swarm.service.name"], "box");
}

fn dozzle_and_portainer(api: &Api, id: &str) {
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
