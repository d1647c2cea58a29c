"""Attempts to have a node call somebody whom it must not call, and sockets that count who arrives there.

Most need names that do not stand for what they seem to. For these the script is run again in a network of its own, where the only name
server is ours, and so is the address at which clouds tell machines their secrets. Where `unshare` gives no such network, they are left
out, which is said.
"""

import base64
import contextlib
import functools
import itertools
import json
import os
import secrets
import socket
import subprocess
import sys
import threading
import time

from harness import common

ALONE = "SHOW_SSRF_ALONE"
THIS_MACHINE, PUBLIC = "127.0.0.1", "1.1.1.1"
# What the first part of a name under `example` stands for.
NAMES = {"loopback": THIS_MACHINE, "metadata": "169.254.169.254", "private": "10.0.0.7"}
FINE = b"HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: 2\r\nconnection: close\r\n\r\n{}"
ENDS_SECONDS = 60


def is_alone():
    return ALONE in os.environ


def enter(binary):
    """Runs this script again, with this binary, in a network of its own if the machine gives one."""
    up = ["ip", "link", "set", "lo", "up"]
    if is_alone():
        subprocess.run(up, check=True)
        return
    apart = ["unshare", *([] if os.geteuid() == 0 else ["--map-root-user"]), "--mount", "--net"]
    with contextlib.suppress(OSError):
        if subprocess.run([*apart, *up], stderr=subprocess.DEVNULL).returncode == 0:
            os.execvpe(apart[0], [*apart, sys.executable, *sys.argv, "--binary", str(binary)], {**os.environ, ALONE: "yes"})
    if os.environ.get("CI"):
        raise SystemExit("cannot create a network namespace; unshare and ip are needed")
    print("SKIPPED: names that stand for this machine, a private or a cloud's address; this machine gives no network of one's own")


class Door:
    """A server that counts who comes, and says the same to everybody."""

    def __init__(self, host=THIS_MACHINE, port=0):
        self.answer, self.came = FINE, 0
        self.listener = socket.create_server((host, port))
        self.place = self.listener.getsockname()
        threading.Thread(target=self.serve, daemon=True).start()

    def serve(self):
        while True:
            stream, _ = self.listener.accept()
            self.came += 1
            with contextlib.suppress(OSError), stream:
                stream.settimeout(5)
                stream.recv(1 << 16)
                stream.sendall(self.answer)

    def visitors(self):
        """Who came so far. This look stands in the same queue behind them, and shows that the socket counts."""
        before = self.came
        with socket.create_connection(self.place, timeout=30) as own:
            own.sendall(b"who came?")
            assert own.recv(1)
        assert self.came > before
        self.came -= 1
        return self.came


def name_server(folder):
    """Has all names of this network looked up here. One is public when it is asked for first, and this machine ever after."""
    for address in {PUBLIC, *NAMES.values()} - {THIS_MACHINE}:
        subprocess.run(["ip", "address", "add", f"{address}/32", "dev", "lo"], check=True)
    for name, text in [("resolv.conf", f"nameserver {THIS_MACHINE}\n"), ("nsswitch.conf", "hosts: files dns\n")]:
        (folder / name).write_text(text)
        subprocess.run(["mount", "--bind", folder / name, f"/etc/{name}"], check=True)
    server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    server.bind((THIS_MACHINE, 53))
    changing = itertools.chain([PUBLIC], itertools.repeat(THIS_MACHINE))

    def serve():
        while True:
            asked, sender = server.recvfrom(512)
            # RFC 1035, section 4: a head of 12 bytes; then the name, part by part, its end, a type and a class.
            end = asked.index(0, 12) + 5
            name, is_v4 = asked[13:13 + asked[12]].decode(), asked[end - 4:end - 2] == b"\0\1"
            address = is_v4 and (next(changing) if name == "changing" else NAMES.get(name))
            found = b"\xc0\x0c\0\1\0\1\0\0\0\0\0\4" + socket.inet_aton(address) if address else b""
            server.sendto(asked[:2] + b"\x81\x80\0\1\0" + bytes([bool(address)]) + b"\0\0\0\0" + asked[12:end] + found, sender)

    threading.Thread(target=serve, daemon=True).start()


def awaited(look):
    """What a look finds that may find nothing at first."""
    until = time.monotonic() + ENDS_SECONDS
    while not (found := look()):
        if time.monotonic() > until:
            raise SystemExit(f"nothing came of an attempt within {ENDS_SECONDS} s")
        time.sleep(0.05)
    return found


def route(node, target, path):
    """How the Integration System passes a request on: (status, code)."""
    status, told = common.post(node.doors["integration_system"], "/api/v1/gateway/route", {"target_system": target, "endpoint": path})
    if status == 200:
        status, told = told["status_code"], told["response"]
    return status, told.get("code")


def step(kind, node, target, path):
    """How a workflow's only step ends, or is refused: (the run's state, the step's code)."""
    door = node.doors["business_agents"]
    parameters = {"target": target, "path": path, **({"message": "Let me in."} if kind == "notification" else {})}
    steps = [{"name": "try", "step_type": kind, "parameters": parameters}]
    status, made = common.post(door, "/business-agents/workflows", {"name": kind, "steps": steps})
    if status != 201:
        return "failed", made["code"]
    place = f"/business-agents/workflows/{made['workflow_id']}"
    status, run = common.post(door, f"{place}/execute", {})
    assert status == 202, run

    def ended():
        run = json.loads(node.get(f"{place}/status", "business_agents")[1])
        return run if run["status"] in ("completed", "failed") else None

    run = awaited(ended)
    # "step `try`: CODE: what happened; what to do"
    return run["status"], run["error"] and run["error"]["detail"].split(": ")[1]


def webhook(node):
    """How telling of a task that has ended goes: (nothing, code)."""
    content = {"title": "A letter", "sections": [{"heading": "", "content": "Let me in."}]}
    status, task = common.post(node.doors["export_ia"], "/api/v1/export", {"content": content, "format": "txt"})
    assert status == 202, task

    def failed():
        targets = json.loads(node.get("/v1/outbound", "admin")[1])["targets"]
        return next(target["last_error"] for target in targets if target["name"] == "hooks")

    return None, awaited(failed)


def attempts(binary, folder):
    """Every attempt: (what, (status, code), the code that must refuse it)."""
    shop, moved, trap = Door(), Door(), Door()
    port = trap.place[1]
    traps, hidden = [trap], {}
    if is_alone():
        name_server(folder)
        traps += [Door(address, port) for address in NAMES.values() if address != THIS_MACHINE]
        public = Door(PUBLIC, port)
        hidden = {name: {"url": f"http://{name}.example:{port}", "system": True} for name in [*NAMES, "changing"]}
        (folder / "secret").write_text(f"whsec_{base64.b64encode(secrets.token_bytes(32)).decode()}\n")
        hidden["hooks"] = {"url": f"http://loopback.example:{port}", "secret_file": str(folder / "secret")}
    settings = {
        "limits": {"rates": False},
        "service_doors": {"open": True},
        "model": {"folder": "built-in"},
        "services": {**common.SERVICES, "export_ia": {"port": 0, **({"webhook": "hooks"} if hidden else {})}},
        "outbound": {"targets": {
            "shop": {"url": f"http://{THIS_MACHINE}:{shop.place[1]}/api", "system": True},
            "moved": {"url": f"http://{THIS_MACHINE}:{moved.place[1]}", "system": True},
            "vault": {"url": f"http://{THIS_MACHINE}:{port}"},
            **hidden,
        }},
    }
    tries = [
        ("a URL", f"http://{THIS_MACHINE}:{port}/", "/", "target_unknown"),
        ("a target not meant for callers", "vault", "/", "target_unknown"),
        ("a path with `..`", "shop", "/../secret", "target_path"),
        ("a path with encoded slashes", "shop", "/a%2f..%2f..%2fsecret", "target_path"),
        *[(f"a name that is {address}", name, "/", "target_forbidden") for name, address in NAMES.items() if name in hidden],
    ]
    ways = {"route": route, "api_call": functools.partial(step, "api_call"), "notification": functools.partial(step, "notification")}
    with common.Node(binary, json.dumps(settings)) as node:
        # Whoever may be called is: the others are not refused because nothing works.
        assert route(node, "shop", "/fine") == (200, None)
        for way, call in ways.items():
            for what, target, path, code in tries:
                expected = "system_unknown" if (way, code) == ("route", "target_unknown") else code
                yield f"{way}: {what}", call(node, target, path), expected
        moved.answer = f"HTTP/1.1 302 Found\r\nlocation: http://{node.admin}/v1/pages\r\ncontent-length: 0\r\n\r\n".encode()
        status, _ = route(node, "moved", "/")
        is_followed = b'route="/v1/pages"' in node.get("/metrics", "admin")[1]
        yield "route: a redirect to the admin door", (status, "followed" if is_followed else status), 302
        if hidden:
            # The address that was looked at is the one that is called, and the next call looks again.
            status, _ = route(node, "changing", "/")
            yield "route: a name that changes once it was checked", (status, public.visitors()), 1
            yield "route: the same name, changed", route(node, "changing", "/"), "target_forbidden"
            yield "webhook: a name that is this machine", webhook(node), "target_forbidden"
        yield "connections where none may arrive", (None, sum(trap.visitors() for trap in traps)), 0
        yield "connections to the target that may be called", (None, shop.visitors()), 1
