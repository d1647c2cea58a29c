"""The matrix of disk faults: each folder of one member of three is full, hung, slow, read-only or absent, while it runs and at its start.

A client of another member runs Redis transactions with `ack=disk` and deletes blocks throughout, and an engine stores prompts on the sick
member. During each fault, a block on its disks is deleted and a user is erased. Once the disk is healed, the member must get back its
slots, its prompts and its budget. It is only restarted if it has exited, as a supervisor would do.

Each disk is an ext4 file system on a loop device. Needs root. `tests/show/faults/sick-disks` runs all cells, and `tests/run` a few.
"""

import contextlib
import dataclasses
import itertools
import pathlib
import re
import shutil
import threading
import time

from harness import common, faulty_disk, nodes, persistence, resp, testbed
from harness.faulty_disk import FaultyDisk
from harness.machine import Machine
from harness.persistence import Api
from harness.testbed import MIB, wait_until

# isort: split
from ultrakv import Client, UnavailableError

FOLDERS = ["data", "main", "blocks"]
DISK_FAULTS = {"full": FaultyDisk.full, "hung": FaultyDisk.frozen, "read-only": FaultyDisk.read_only, "absent": FaultyDisk.detached}
CELLS = ["/".join(cell) for cell in itertools.product(FOLDERS, [*DISK_FAULTS, "slow"], ["running", "start"])]
SLOW_FLUSH_MS = 1000
# A deletion waits 2 s for a slow disk.
ROUND_SECONDS_MAX = 3
WAIT_SECONDS = 240
DISK_BYTES = 400 * MIB
BLOCK = testbed.payload(b"block", persistence.BLOCK_BYTES)
PROMPTS = [testbed.chain(16) for _ in range(40)]
PRIVATE_PROMPTS = [testbed.chain(2) for _ in range(4)]


@dataclasses.dataclass
class Outcome:
    # From the fault to the end of the client's last round that failed or was slow.
    outage_seconds: float
    writes: int
    lost_writes: int
    lost_prompts: int
    # Deleted blocks and erased prompts that can be read again.
    returned: int


class Writer(threading.Thread):
    """In each round, writes a pair of keys in a transaction, and deletes the second key and a block."""

    def __init__(self, node, name):
        super().__init__(daemon=True)
        self.node = node
        self.prefix = name
        self.stopping = threading.Event()
        self.expected = {}
        self.good_rounds = 0
        self.troubled_at = 0

    def run(self):
        with resp.Raw(resp.port(self.node)) as client:
            for number in itertools.takewhile(lambda _: not self.stopping.wait(0.05), itertools.count()):
                began = time.monotonic()
                key = f"{self.prefix}-{number}"
                is_good = self.write(client, key) and delete_block(self.node, key)
                self.good_rounds += is_good
                if not is_good or time.monotonic() - began > ROUND_SECONDS_MAX:
                    self.troubled_at = time.monotonic()

    def write(self, client, key):
        if client.pipeline([["MULTI"], ["SET", key, 1], ["SET", f"{key}-lock", 1], ["EXEC"]])[-1] != b"*2\r\n+OK\r\n+OK\r\n":
            return False
        self.expected[key] = b"$1\r\n1\r\n"
        if client.call("DEL", f"{key}-lock") != b":1\r\n":
            return False
        self.expected[f"{key}-lock"] = b"$-1\r\n"
        return True

    def finish(self):
        """Stops after some more good rounds."""
        goal = self.good_rounds + 10
        wait_until(lambda: self.good_rounds >= goal, "the other members to serve", WAIT_SECONDS)
        self.stopping.set()
        self.join()

    def count_lost(self):
        def read(key):
            reply = client.call("GET", key)
            return not reply.startswith(b"-") and reply

        with resp.Raw(resp.port(self.node)) as client:
            return sum(wait_until(lambda key=key: read(key), key) != value for key, value in self.expected.items())


def name_of(cell):
    """The name of the cell's user, and of its block."""
    return cell.replace("/", "-")


def delete_block(node, name):
    with contextlib.closing(Api(node)) as api:
        return api.block("DELETE", name)[0] in (200, 204, 404)


@contextlib.contextmanager
def engine(node, user):
    with Client(testbed.url(node), timeout=60, response_timeout=30) as client:
        yield client.namespace("sick-disks").for_user(user)


def store(node, prompts, user="staying"):
    with engine(node, user) as cache:
        for keys in prompts:
            cache.store(keys, [BLOCK] * len(keys))


def count_loadable(node, prompts, user="staying"):
    with engine(node, user) as cache:
        return sum(cache.load(keys, [bytearray(len(BLOCK))] * len(keys)) == len(keys) for keys in prompts)


def is_whole(node):
    """Whether the node is ready, with its entry log and its whole disk tier; None if it does not say."""
    with contextlib.suppress(OSError, ValueError):
        node.read_addresses()
        disk = persistence.report(node)
        has_tier = disk["limit_bytes"] > 0.99 * DISK_BYTES and all(it["status"] == "ready" for it in disk["folders"].values())
        return has_tier and testbed.metric(node, "ultrakv_entry_log_ready") == 1 and node.get("/readyz", "admin")[0] == 200
    return None


def waits_for_thaw(node):
    """Whether one of the node's threads waits for a frozen file system."""
    with contextlib.suppress(OSError):
        # A kernel without symbols gives 0 for every thread.
        waits = {it.read_text() for it in pathlib.Path(f"/proc/{node.process.pid}/task").glob("*/wchan")}
        return waits == {"0"} or any("percpu_rwsem" in it for it in waits)
    return False


class Matrix:
    def __init__(self, cluster, disks):
        self.cluster = cluster
        self.disks = disks
        self.sick, self.healthy, _ = cluster.nodes
        self.machine = Machine()
        self.new_prompts = []
        self.writers = []
        persistence.stop(self.sick)
        at = self.sick.command.index("--data") + 1
        self.sick.command[at] = shutil.copytree(self.sick.command[at], disks["data"].root / "data")
        common.output("sync", "--file-system", disks["data"].root)
        # Or it would found a second cluster while its folders are absent.
        self.sick.command.remove("--found")
        self.machine.adopt(self.sick)
        self.heal()

    @contextlib.contextmanager
    def fault(self, folder, kind):
        """Yields a function that tells whether the member has run into the fault."""
        disk = self.disks[folder]
        if kind == "slow":
            with self.machine.slow_flushes(disk.root, SLOW_FLUSH_MS) as count_flushes:
                yield count_flushes
            return
        logged = self.sick.log.stat().st_size
        signs = {"full": b"No space left", "read-only": b"not permitted", "absent": b"mounted|No such device"}

        def is_hit():
            if kind == "hung":
                return waits_for_thaw(self.sick)
            if (folder, kind) == ("blocks", "full"):
                return is_whole(self.sick) is not None and persistence.report(self.sick)["folders"][str(disk.cache)]["write_errors"]
            return not self.sick.alive() or re.search(signs[kind], self.sick.log.read_bytes()[logged:])

        with DISK_FAULTS[kind](disk):
            yield is_hit

    def provoke(self):
        """Has the member write blocks, if it listens. They must not fill its disks."""
        if self.new_prompts and is_whole(self.sick) is not None:
            # It may exit at any moment because of the fault.
            with contextlib.suppress(UnavailableError):
                store(self.sick, [self.new_prompts.pop()])

    def heal(self):
        def has_recovered():
            if not self.sick.alive():
                self.sick.launch()
            return is_whole(self.sick)

        wait_until(has_recovered, "the member to recover", WAIT_SECONDS)
        self.cluster.settle()

    def erase(self, user):
        def attempt():
            status, body = self.healthy.post("/api/v1/kv-cache/erase", {"cache_salt": user})
            return status == 200 and body

        return wait_until(attempt, "the erasure", WAIT_SECONDS)

    def count_doomed(self, name):
        with contextlib.closing(Api(self.sick)) as api:
            return len(api.read([name])) + count_loadable(self.sick, PRIVATE_PROMPTS, name)

    def run(self, cell, seconds):
        """Keeps up the fault for `seconds`, and until the other members have served through it."""
        folder, kind, moment = cell.split("/")
        name = name_of(cell)
        assert self.count_doomed(name) == 1 + len(PRIVATE_PROMPTS)
        writer = Writer(self.healthy, name)
        self.writers.append(writer)
        self.new_prompts = [testbed.chain(16) for _ in range(200 if folder == "blocks" else 20)]
        writer.start()
        began = time.monotonic()
        if moment == "start":
            testbed.kill(self.sick)
        with self.fault(folder, kind) as is_hit:
            if moment == "start":
                self.sick.launch()
            wait_until(lambda: is_hit() or self.provoke(), "the member to run into the fault", WAIT_SECONDS)
            wait_until(lambda: delete_block(self.healthy, name), "the deletion", WAIT_SECONDS)
            self.erase(name)
            time.sleep(max(0, began + seconds - time.monotonic()))
            writer.finish()
        may_exit = folder == "data" or (folder, moment) == ("main", "start")
        assert self.sick.process.poll() in ([None, 1] if may_exit else [None]), cell
        self.heal()
        # A pending erasure hides the user's prompts, whether or not they are gone.
        wait_until(lambda: not self.erase("nobody")["pending_nodes"], "the member to catch up", WAIT_SECONDS)
        return Outcome(
            outage_seconds=max(0, writer.troubled_at - began),
            writes=len(writer.expected),
            lost_writes=writer.count_lost(),
            lost_prompts=len(PROMPTS) - count_loadable(self.sick, PROMPTS),
            returned=self.count_doomed(name),
        )

    def count_lost_from_logs(self):
        """Kills all members, and counts the writes of all cells that they lack afterwards."""
        for node in self.cluster.nodes:
            testbed.kill(node)
        persistence.start(*self.cluster.nodes)
        return sum(writer.count_lost() for writer in self.writers)


@contextlib.contextmanager
def matrix(binary, cells, timeouts=None):
    """A cluster on which each of these cells can be run once."""

    def fill(founder):
        store(persistence.loaded(founder), PROMPTS)
        for name in map(name_of, cells):
            store(founder, PRIVATE_PROMPTS, name)
            Api(founder).store([name])

    with contextlib.ExitStack() as stack:
        disks = {name: stack.enter_context(faulty_disk.mounted(256 * MIB)) for name in [*FOLDERS, "other blocks"]}
        settings = persistence.without_write_budget(persistence.settings(4 * MIB, DISK_BYTES)) | resp.SETTINGS
        settings |= {"services": {"default": {"ack": "disk"}}, "cluster": timeouts or {}}
        paths = {"path": str(disks["main"].cache), "block_paths": [str(disks[name].cache) for name in ("blocks", "other blocks")]}
        overrides = {0: {"persistence": settings["persistence"] | paths}}
        cluster = stack.enter_context(nodes.Cluster(binary, 3, settings, overrides=overrides, founded=fill))
        try:
            yield Matrix(cluster, disks)
        except Exception:
            print(*(node.log.read_text()[-4000:] for node in cluster.nodes), sep="\n")
            raise
