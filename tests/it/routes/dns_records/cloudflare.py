"""A mock of Cloudflare's API for DNS records, which serves its one zone through Knot.

Arguments: address, zone, zone file, and the command that reloads Knot. `POST /mock` reads and changes the mock's state,
and `/alerts` is a webhook.
"""

import copy
import json
import subprocess
import sys
import uuid
from http.server import BaseHTTPRequestHandler, HTTPServer
from urllib.parse import parse_qsl, urlsplit

ADDRESS, ZONE, ZONE_FILE, *RELOAD = sys.argv[1:]
ZONE_ID = "0" * 32
state = {"records": [], "requests": 0, "fails_with": None, "max_page": 5_000_000, "alerts": []}
serial = 1


class Refusal(Exception):
    pass


def publish():
    global serial
    serial += 1
    lines = [f"@ 60 SOA ns admin {serial} 60 60 60 60", "@ 60 NS ns", f"ns 60 A {ADDRESS}"]
    for record in state["records"]:
        content = record["content"] + ("." if record["type"] in ("CNAME", "MX") else "")
        priority = "10 " if record["type"] == "MX" else ""
        ttl = 300 if record["ttl"] == 1 else record["ttl"]
        lines.append(f"{record['name']}. {ttl} {record['type']} {priority}{content}")
    with open(ZONE_FILE, "w") as file:
        file.write("\n".join(lines) + "\n")
    subprocess.run(RELOAD, check=True, stdout=subprocess.DEVNULL)


def check(record, others):
    if record["ttl"] != 1 and not 60 <= record["ttl"] <= 86400:
        raise Refusal(400, 9021, "invalid TTL")
    if len(record["comment"] or "") > 100:
        raise Refusal(400, 9313, "the comment is too long")
    if record["name"].startswith("bad."):
        raise Refusal(400, 9000, "this name is not allowed")
    for other in (other for other in others if other["name"] == record["name"] and other is not record):
        types = {other["type"], record["type"]}
        if len(types) == 1 and other["content"] == record["content"]:
            raise Refusal(400, 81058, "an identical record exists")
        if "CNAME" in types and types <= {"A", "AAAA", "CNAME"}:
            raise Refusal(400, 81053, "a CNAME cannot share its name")
    if record["proxied"]:
        record["ttl"] = 1
    record["comment"] = record["comment"] or None


def batch(body):
    """Applies all changes or none, in Cloudflare's order."""
    if sum(map(len, body.values())) > 200:
        raise Refusal(400, 1004, "the batch is too large")
    records = {record["id"]: record for record in copy.deepcopy(state["records"])}
    result = {"deletes": [], "patches": [], "puts": [], "posts": []}
    for kind, done in result.items():
        for change in body.get(kind, []):
            if kind == "posts":
                record = {"id": uuid.uuid4().hex, "proxied": False, "comment": None, **change}
                record.update(meta={}, proxiable=True, created_on="2027-01-01T00:00:00Z", modified_on="2027-01-01T00:00:00Z")
                records[record["id"]] = record
            elif change["id"] not in records:
                raise Refusal(404, 81044, "no such record")
            elif kind == "deletes":
                record = records.pop(change["id"])
            else:
                record = records[change["id"]]
                record.update(change)
            if kind != "deletes":
                check(record, records.values())
            done.append(record)
    state["records"] = list(records.values())
    publish()
    return {"result": result}


def page(items, query):
    number, size = int(query.get("page", 1)), min(int(query.get("per_page", 100)), state["max_page"])
    result = items[(number - 1) * size : number * size]
    info = {"page": number, "per_page": size, "count": len(result), "total_count": len(items), "total_pages": -(-len(items) // size)}
    return {"result": result, "result_info": info}


def call(method, path, query, token, body):
    state["requests"] += 1
    if state["fails_with"]:
        raise Refusal(state["fails_with"], 971, "the mock fails")
    if token not in ("Bearer writer", "Bearer reader") or (method, token) == ("POST", "Bearer reader"):
        raise Refusal(403, 10000, "Authentication error")
    if (method, path) == ("GET", "/zones"):
        return page([{"id": ZONE_ID, "name": ZONE, "status": "active"}] if query.get("name") == ZONE else [], query)
    if (method, path) == ("GET", f"/zones/{ZONE_ID}/dns_records"):
        filters = {key.removesuffix(".exact"): value for key, value in query.items() if key in ("type", "name.exact")}
        return page([record for record in state["records"] if filters.items() <= record.items()], query)
    if (method, path) == ("POST", f"/zones/{ZONE_ID}/dns_records/batch"):
        return batch(body)
    raise Refusal(404, 7003, "no such path")


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        url, length = urlsplit(self.path), int(self.headers.get("Content-Length", 0))
        body, status = json.loads(self.rfile.read(length) or "{}"), 200
        try:
            if url.path == "/mock":
                if "batch" in body:
                    batch(body.pop("batch"))
                state.update(body)
                answer = state
            elif url.path == "/alerts":
                state["alerts"].append(body)
                answer = {}
            else:
                answer = call(self.command, url.path, dict(parse_qsl(url.query)), self.headers["Authorization"], body)
                answer.update(success=True, errors=[], messages=[])
        except Refusal as refusal:
            status, code, message = refusal.args
            answer = {"success": False, "errors": [{"code": code, "message": message}], "messages": [], "result": None}
        text = json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    do_POST = do_GET

    def log_message(self, *_):
        pass


HTTPServer((ADDRESS, 8091), Handler).serve_forever()
