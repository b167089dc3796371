"""A DNS hook that keeps a floating IP of Hetzner Cloud on one of the cluster's public nodes."""

import json
import os
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.request import Request, urlopen

API = os.environ.get("HCLOUD_ENDPOINT", "https://api.hetzner.cloud/v1")
URL = f"{API}/floating_ips/{os.environ['FLOATING_IP_ID']}"
HEADERS = {"Authorization": f"Bearer {os.environ['HCLOUD_TOKEN']}", "Content-Type": "application/json"}


def call(url, body=None):
    with urlopen(Request(url, body and json.dumps(body).encode(), HEADERS), timeout=20) as response:
        return json.load(response)


class Hook(BaseHTTPRequestHandler):
    def do_POST(self):
        if self.path != "/servers":
            return self.send_error(404)
        nodes = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["nodes"]
        servers = [int(node["labels"]["hetzner-id"]) for node in nodes if "hetzner-id" in node["labels"]]
        # An exception closes the connection, so that the cluster warns and tries again.
        if call(URL)["floating_ip"]["server"] not in servers:
            call(f"{URL}/actions/assign", {"server": servers[0]})
        self.send_response(204)
        self.end_headers()


HTTPServer(("127.0.0.1", 8053), Hook).serve_forever()
