"""An operator's mistakes with settings and folders, and a model of the entries that must outlast them."""

import collections
import concurrent.futures
import contextlib
import fcntl
import json
import pathlib
import random
import re
import shutil
import tempfile

from harness import common, persistence, testbed
from harness.testbed import KIB, MIB, wait_until

SERVICE = "orders"
NAMES = [f"order-{number}" for number in range(24)]
# Together they exceed the lowered budget.
BULKY = {f"bulky-{number}": bytes([number]) * 200 * KIB for number in range(8)}


class Model:
    """The values that each entry may have; None is a deletion. A write without a response leaves two."""

    def __init__(self, rng):
        self.rng, self.allowed = rng, {}

    @staticmethod
    def call(node, method, name, value=None):
        with contextlib.closing(persistence.Api(node, SERVICE)) as api:
            return api.entry(method, name, value)

    def write(self, node, name, value):
        status, body = self.call(node, "DELETE" if value is None else "PUT", f"{name}?ack=disk", value)
        assert status < 300 or status >= 500, (name, status, body)
        self.allowed[name] = {value} | (set() if status < 300 else self.allowed.get(name, {None}))
        return status < 300

    def change(self, node):
        value = None if self.rng.random() < 0.2 else self.rng.randbytes(self.rng.randrange(8, 300))
        return self.write(node, self.rng.choice(NAMES), value)

    def read(self, node, name):
        """Whether the node served the entry. Fails if it served anything but the acknowledged value."""
        status, body = self.call(node, "GET", name)
        if status >= 500:
            return False
        assert status in (200, 404) and (body if status == 200 else None) in self.allowed[name], (name, status, body[:200])
        return True

    def verify(self, node):
        for name in self.allowed:
            wait_until(lambda name=name: self.read(node, name), f"{name} to return", 120)


def option(node, flag):
    return pathlib.Path(node.command[node.command.index(flag) + 1])


def volume(node):
    """The data folder is in it, and so is that of the disk tier."""
    return option(node, "--data")


def cache(node):
    return volume(node) / "cache"


@contextlib.contextmanager
def flags(node, *more):
    original, node.command = node.command, [*node.command, *more]
    yield
    node.command = original


@contextlib.contextmanager
def hidden_path(path):
    """Hides a file or folder, as a late mount does. Afterwards it replaces whatever was created at its path."""
    hidden = path.rename(path.with_name(f"{path.name}.hidden"))
    yield hidden
    shutil.rmtree(path, ignore_errors=True)
    hidden.replace(path)


class Site:
    """Nodes that an operator restarts wrongly. Each `mistake_*` is made on one stopped node, and undone when its block ends."""

    def __init__(self, members, foreign_node, seed):
        self.members, self.foreign_node, self.rng = members, foreign_node, random.Random(seed)
        self.model, self.outcomes = Model(self.rng), collections.Counter()

    def mistake_persistence_off(self, node):
        return flags(node, "--set=persistence.enabled=false")

    def mistake_share_group(self, node):
        return flags(node, f"--set=services.{SERVICE}.share_group=other")

    def mistake_low_budget(self, node):
        return flags(node, f"--set=cache.entry_bytes_max={MIB}")

    def mistake_disk_not_mounted(self, node):
        return hidden_path(cache(node))

    def mistake_foreign_folder(self, node):
        """A standalone node gets a member's, and the reverse."""
        return flags(node, f"--set=persistence.path={cache(self.foreign_node)}")

    def mistake_swapped_folder(self, node):
        ring = self.members if len(self.members) > 1 else [node, self.foreign_node]
        return flags(node, f"--set=persistence.path={cache(ring[ring.index(node) - 1])}")

    @contextlib.contextmanager
    def mistake_data_not_mounted(self, node):
        with tempfile.TemporaryDirectory() as empty, flags(node, f"--set=persistence.path={cache(node)}"):
            node.command[node.command.index("--data") + 1] = empty
            yield

    @contextlib.contextmanager
    def mistake_service_left_out(self, node):
        path = option(node, "--config")
        settings = json.loads(path.read_text())
        with hidden_path(path):
            path.write_text(json.dumps(settings | {"services": {}}))
            yield

    @contextlib.contextmanager
    def mistake_locked_folder(self, node):
        with (cache(node) / "lock").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield

    @contextlib.contextmanager
    def mistake_flipped_bit(self, node):
        path = self.rng.choice([cache(node) / "entries"] * 4 + [cache(node) / "state", volume(node) / "entry-log"])
        data = bytearray(path.read_bytes())
        # The bulky records fill most of the log, so half of the bits are drawn outside them.
        bulky = [range(*run.span()) for run in re.finditer(rb"[\x00-\x07]{100000,}", data)] * self.rng.randrange(2)
        offsets = self.rng.sample(range(len(data)), min(len(data), 20_000))
        data[next(at for at in offsets if not any(at in span for span in bulky))] ^= 1 << self.rng.randrange(8)
        path.write_bytes(data)
        yield
        if node.process.returncode == 1:
            assert persistence.storage(node, "salvage")["lost"] == []

    def step(self, mistake):
        for _ in range(3):
            wait_until(lambda: self.model.change(self.rng.choice(self.members)), "a write", 120)
        victims = self.members if self.rng.random() < 0.4 else [self.rng.choice(self.members)]
        self.halt(victims)
        with contextlib.ExitStack() as undo:
            for node in victims:
                undo.enter_context(getattr(self, f"mistake_{mistake}")(node))
            with concurrent.futures.ThreadPoolExecutor() as pool:
                started = list(pool.map(try_start, victims))
            self.outcomes[mistake, "started" if any(started) else "refused"] += 1
            serving = [node for node in self.members if node.alive()]
            if mistake == "service_left_out":
                serving = [node for node in serving if node not in victims]
            for node in serving:
                # Each refusal takes seconds, so the first one ends the reads.
                if all(self.model.read(node, name) for name in self.rng.sample(list(self.model.allowed), 8)):
                    self.model.change(node)
            self.halt([node for node in victims if node.alive()])
        persistence.start(*victims)
        self.model.verify(self.rng.choice(victims))

    def halt(self, victims):
        if self.rng.random() < 0.5:
            persistence.stop(*victims)
        else:
            for node in victims:
                testbed.kill(node)

    def run(self, steps):
        """Makes each mistake once, in a random order, before it makes any again."""
        for name, value in BULKY.items():
            wait_until(lambda name=name, value=value: self.model.write(self.members[0], name, value), "a write")
        order = []
        for number in range(steps):
            order = order or self.rng.sample(MISTAKES, len(MISTAKES))
            mistake = order.pop()
            try:
                self.step(mistake)
            except BaseException as error:
                error.add_note(f"step {number}: {mistake}\n" + "\n".join(node.log.read_text()[-3000:] for node in self.members))
                raise
        return self.outcomes


MISTAKES = sorted(name.removeprefix("mistake_") for name in vars(Site) if name.startswith("mistake_"))


def try_start(node):
    """Whether the node runs. A refusal must come with an error code."""
    node.log.write_text("")
    node.launch()
    wait_until(lambda: node.announce.exists() or not node.alive(), "a start or a refusal", 120)
    if not node.alive():
        assert node.process.returncode == 1 and "error[" in node.log.read_text(), node.log.read_text()
        return False
    node.read_addresses()
    return True


@contextlib.contextmanager
def deployment(binary, count):
    """A standalone node, or the members of a cluster."""
    settings = persistence.settings(64 * MIB, 64 * MIB) | {"services": {SERVICE: {}}}
    if count > 1:
        with testbed.start_cluster(binary, count, settings) as cluster:
            yield cluster.nodes
    else:
        with tempfile.TemporaryDirectory() as data, common.Node(binary, json.dumps(settings), ["--data", data]) as node:
            yield [node]


def run(binary, count, steps, seed):
    """Returns how often each mistake was refused, and how often a node started with it."""
    with deployment(binary, 2 if count == 1 else 1) as foreign_nodes:
        wait_until(lambda: Model(random.Random(seed)).write(foreign_nodes[0], NAMES[0], b"another node's"), "a write")
        persistence.stop(*foreign_nodes)
        with deployment(binary, count) as members:
            return Site(members, foreign_nodes[0], seed).run(steps)
