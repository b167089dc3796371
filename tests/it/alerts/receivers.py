"""Mail servers (aiosmtpd) and webhooks, good and bad. Prints their ports, then a JSON line for all that arrives.

Arguments: the address to listen on, and a folder with server.pem, stranger.pem and their keys.
"""

import asyncio
import email
import email.policy
import http.server
import json
import logging
import os
import ssl
import sys
import threading
import time

from aiosmtpd.smtp import SMTP, AuthResult

ADDRESS, FOLDER = sys.argv[1:]
LOCK = threading.Lock()
CALLED = set()


def say(**fields):
    with LOCK:
        print(json.dumps({"at": time.monotonic(), **fields}), flush=True)


def tls(name):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(f"{FOLDER}/{name}.pem", f"{FOLDER}/{name}.key")
    return context


class Webhook(http.server.BaseHTTPRequestHandler):
    """The first part of the path says how it behaves."""

    def do_POST(self):
        name = self.path.split("/")[1]
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        is_first = name not in CALLED
        CALLED.add(name)
        kind = self.headers["Content-Type"]
        body = json.loads(body) if kind == "application/json" else body.decode()
        say(to=name, path=self.path, method=self.command, type=kind, authorization=self.headers["Authorization"], body=body)
        if name == "silent" or name == "held" and is_first:
            threading.Event().wait()
        elif name == "limited" and is_first:
            self.answer(429, {"Retry-After": "3"})
        elif name == "moved":
            self.answer(307, {"Location": "/followed"})
        elif name == "gone":
            self.answer(404, {}, f"Cannot POST {self.path}".encode())
        else:
            self.answer(200, {})

    do_GET = do_POST

    def answer(self, status, headers, body=b""):
        self.send_response(status)
        for key, value in {"Content-Length": len(body), **headers}.items():
            self.send_header(key, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class Mailbox:
    def __init__(self, name):
        self.name = name

    async def handle_RCPT(self, server, session, envelope, address, options):
        if self.name == "refusing":
            return "550 5.7.1 Relaying denied"
        if address.startswith("left@"):
            return "550 5.1.1 User unknown"
        if address.startswith("deferred@") and not os.path.exists(f"{FOLDER}/accept-deferred"):
            say(to="deferred")
            return "450 4.1.2 Recipient address rejected: Domain not found"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, server, session, envelope):
        mail = email.message_from_bytes(envelope.content, policy=email.policy.strict)
        headers = {key: str(value) for key, value in mail.items()}
        say(to=self.name, recipients=envelope.rcpt_tos, headers=headers, text=mail.get_content())
        return "250 OK"


def authenticate(server, session, envelope, mechanism, login):
    return AuthResult(success=(login.login, login.password) == (b"anna", b"pass:word"), handled=False)


async def main():
    logging.disable()
    loop, ports = asyncio.get_running_loop(), {}

    async def mail_server(name, implicit=None, **options):
        server = await loop.create_server(lambda: SMTP(Mailbox(name), hostname="mail.test", **options), ADDRESS, 0, ssl=implicit)
        ports[name] = server.sockets[0].getsockname()[1]

    await mail_server("starttls", tls_context=tls("server"), require_starttls=True, auth_required=True, authenticator=authenticate)
    await mail_server("implicit", implicit=tls("server"))
    await mail_server("refusing", tls_context=tls("server"))
    await mail_server("stranger", tls_context=tls("stranger"))
    await mail_server("selfmade", tls_context=tls("ca"))
    await mail_server("plain")
    slow = await loop.create_server(asyncio.Protocol, ADDRESS, 0)
    ports["slow"] = slow.sockets[0].getsockname()[1]
    for scheme in ["http", "https"]:
        server = http.server.ThreadingHTTPServer((ADDRESS, 0), Webhook)
        if scheme == "https":
            server.socket = tls("server").wrap_socket(server.socket, server_side=True)
        ports[scheme] = server.server_address[1]
        threading.Thread(target=server.serve_forever, daemon=True).start()
    say(**ports)
    # Until the test closes it.
    await loop.run_in_executor(None, sys.stdin.read)


asyncio.run(main())
