"""A cluster of our own on loopback, for scripts that measure what its users see."""

import collections
import concurrent.futures
import json
import pathlib
import socket
import subprocess
import tempfile
import time

from harness import common
from harness.link import Link

# A slow machine settles slowly: it is given up when nothing changes any more, or after all of this.
STILL_SECONDS = 120
SETTLES_SECONDS = 900


# Sockets that are bound and do not listen. While one is open, the system gives its port to nobody else, but a server may bind it.
_reserved = collections.deque(maxlen=128)


def free_ports(count):
    """Ports on loopback that nothing listens on, and that tests in other processes will not get."""
    sockets = [socket.socket() for _ in range(count)]
    for one in sockets:
        one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        one.bind(("127.0.0.1", 0))
    _reserved.extend(sockets)
    return [one.getsockname()[1] for one in sockets]


class Cluster:
    """Nodes of one cluster on loopback, with these settings beside their addresses; gone when the `with` block ends.

    `headers` open their admin doors, where the settings close them. Blocks travel as fast as loopback does, or `link_bytes` a second to
    each node and from it. `overrides` replaces sections of the settings, by node number. The nodes take the `zones` in turn. They
    start one after another, or `together` with each other as seeds. `founded` is called with the first while it is alone.
    `advertise` gives the address at which the others reach a control port. `stored` are existing data folders, each named by its node's id.
    """

    def __init__(self, binary, count, settings, headers=None, link_bytes=None, overrides=None, zones=None, together=False, founded=None,
                 advertise=None, stored=None):
        self.headers = headers
        self.folder = tempfile.TemporaryDirectory(prefix="ultrakv-show-")
        folder = pathlib.Path(self.folder.name)
        certs = [binary, "certs"]
        subprocess.run([*certs, "init", "--out", folder / "ca", "--cluster", "show"], check=True, stdout=subprocess.DEVNULL)
        self.nodes, self.links = [], []
        ports, starts = [free_ports(2) for _ in range(count)], []
        seeds = ",".join(f"127.0.0.1:{control}" for control, _ in ports[: count if together else 1])
        for number, (control, bulk) in enumerate(ports):
            home = folder / f"node-{number}"
            data = stored[number] if stored else folder / f"data-{number}"
            known = ["--id", data.name] if stored else []
            subprocess.run([*certs, "node", "--ca", folder / "ca", "--out", home, *known], check=True, stdout=subprocess.DEVNULL)
            lanes = {"bind": f"127.0.0.1:{control}", "bulk_bind": f"127.0.0.1:{bulk}"}
            if link_bytes:
                self.links.append(Link(f"127.0.0.1:{bulk}", rate=link_bytes))
                lanes["bulk_advertise"] = f"127.0.0.1:{self.links[-1].port}"
            if advertise:
                lanes["advertise"] = advertise(control)
            if zones:
                lanes["zone"] = zones[number % len(zones)]
            own = (overrides or {}).get(number, {})
            config = {**settings, **own, "cluster": {**settings.get("cluster", {}), **own.get("cluster", {}), **lanes}}
            way = ["--found"] * (number == 0) + ["--join", seeds] * (together or number > 0)
            starts.append((json.dumps(config), ["--certs", home, "--data", data, *way]))
        if founded:
            self.nodes.append(common.Node(binary, *starts.pop(0)))
            try:
                founded(self.nodes[0])
            except BaseException:
                self.__exit__()
                raise
        with concurrent.futures.ThreadPoolExecutor(count if together else 1) as pool:
            self.nodes += pool.map(lambda start: common.Node(binary, *start), starts)

    def __enter__(self):
        try:
            self.settle()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        # Nodes that stop one by one would hand their slots to each other, which takes longer than most tests.
        for node in self.nodes:
            node.process.kill()
        for node in self.nodes:
            node.process.wait()
            node.close()
        for link in self.links:
            link.close()

    def settle(self):
        """Waits until every node has its slots."""
        began = changed = time.monotonic()
        seen = None
        while True:
            layouts = [self.layout(node) for node in self.nodes]
            if all(self.is_settled(layout) for layout in layouts):
                return
            now = time.monotonic()
            if layouts != seen:
                seen, changed = layouts, now
            if now - changed > STILL_SECONDS or now - began > SETTLES_SECONDS:
                raise SystemExit(f"the cluster did not settle: {layouts}")
            time.sleep(0.5)

    def layout(self, node):
        """Where the slots are, as a node tells it; nothing while it does not."""
        status, raw = node.get("/v1/cluster/layout", "admin", self.headers)
        return json.loads(raw) if status == 200 else None

    def is_settled(self, layout):
        # A new member is listed a moment before it is planned, and the previous plan may be settled then.
        planned = layout and [row["target_owned"] > 0 or row["quota"] == 0 and row["state"] == "up" for row in layout["nodes"]]
        return planned == [True] * len(self.nodes) and layout["plan"] > 0 and layout["unsettled"] == 0

    def ask(self, path):
        """Every node's answer at its admin door."""
        answers = []
        for node in self.nodes:
            status, raw = node.get(path, "admin", self.headers)
            assert status == 200, raw
            answers.append(json.loads(raw))
        return answers
