"""A mock of the two calls of Hetzner's API that `examples/floating-ip` makes."""

import json
from http.server import BaseHTTPRequestHandler, HTTPServer

floating_ip = {"server": 0}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        if self.headers["Authorization"] != "Bearer token":
            return self.send_error(401)
        if (self.command, self.path) == ("POST", "/floating_ips/7/actions/assign"):
            floating_ip.update(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        elif (self.command, self.path) != ("GET", "/floating_ips/7"):
            return self.send_error(404)
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps({"floating_ip": floating_ip}).encode())

    do_POST = do_GET

    def log_message(self, *_):
        pass


HTTPServer(("127.0.0.1", 8054), Handler).serve_forever()
