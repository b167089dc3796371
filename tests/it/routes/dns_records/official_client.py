"""Checks the mock with Cloudflare's own client, and creates the records that do not belong to the cluster."""

import sys

import cloudflare

url, zone_name, worker = sys.argv[1:]
client = cloudflare.Cloudflare(api_token="writer", base_url=url, max_retries=0)
[zone] = client.zones.list(name=zone_name, status="active")
records = [
    ("MX", zone_name, f"mail.{zone_name}"),
    ("TXT", zone_name, '"v=spf1 -all"'),
    ("A", f"mail.{zone_name}", "198.51.100.1"),
    ("A", f"old.{zone_name}", "198.51.100.2"),
    ("CNAME", f"www.{zone_name}", zone_name),
    ("A", zone_name, worker),
    ("A", f"spare.{zone_name}", worker),
]
posts = [{"type": kind, "name": name, "content": content, "ttl": 3600} for kind, name, content in records]
created = client.dns.records.batch(zone_id=zone.id, posts=posts).posts
patch = {"id": created[2].id, "type": "A", "name": created[2].name, "ttl": 3600, "comment": "by hand"}
client.dns.records.batch(zone_id=zone.id, deletes=[{"id": created[-1].id}], patches=[patch])
listed = list(client.dns.records.list(zone_id=zone.id, per_page=2))
assert [(record.type, record.name, record.content) for record in listed] == records[:-1], listed
[mail] = client.dns.records.list(zone_id=zone.id, type="A", name={"exact": f"mail.{zone_name}"})
assert mail.comment == "by hand", mail
try:
    client.dns.records.batch(zone_id=zone.id, deletes=[{"id": mail.id}], posts=posts[:1])
    sys.exit("the mock accepts a duplicate")
except cloudflare.BadRequestError as error:
    assert error.errors[0].code == 81058, error
