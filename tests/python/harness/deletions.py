"""One cell of the matrix of deletions: every kind of deletion, against one kind of store in one state.

Each kind has a service of its own, and one service is left alone. The *member* is the node whose store is under test.
"""

import concurrent.futures
import contextlib
import itertools
import pathlib
import tempfile
from collections.abc import Iterator
from typing import Any, NamedTuple

from harness import common, persistence, prompts, restarts, testbed
from harness.persistence import Api
from harness.testbed import MIB, wait_until

STORES = ("disk", "block folder", "memory folder")
STATES = ("running", "loading", "absent", "forgotten")
# Three voters that all have the store, three of which one has it, a voter and a block member, and a standalone node.
LAYOUTS = ("cluster", "mixed", "block member", "alone")
KINDS = ("blocks", "erasure", "clearing", "purge")
SERVICES = {"services": {name: {} for name in (*KINDS, "untouched")}}
PROMPTS = range(36)
NAMES = [f"name-{number}" for number in range(60)]
DELETED_NAMES, KEPT_NAMES = NAMES[::2], NAMES[1::2]


class Cell(NamedTuple):
    store: str
    state: str
    layout: str

    def __str__(self) -> str:
        return "/".join(self).replace(" ", "-")

    def exists(self) -> bool:
        if self.store == "block folder":
            # Its node goes on running, so the other states are those of the disk.
            return self.state in ("running", "absent")
        return self.layout != "alone" or self.state in ("running", "loading")


CELLS = [cell for cell in itertools.starmap(Cell, itertools.product(STORES, STATES, LAYOUTS)) if cell.exists()]


class Result(NamedTuple):
    # The prompts and named blocks that were not deleted, or were stored again.
    kept: int
    loadable: int
    # The blocks that load although they were deleted, by kind.
    returned: dict[str, int]
    # Whether the erasure named the member just if its store still had the user's bytes.
    is_reported: bool


def _store_settings(store: str, folder: pathlib.Path, memory: pathlib.Path) -> dict[str, Any]:
    if store == "memory folder":
        return {"cache": restarts.settings(memory, 32 * MIB)["cache"], "limits": persistence.LIMITS}
    settings = persistence.settings(32 * MIB, 128 * MIB, folder / "main")
    if store == "block folder":
        settings["persistence"]["block_paths"] = [str(folder / "blocks")]
    return settings


@contextlib.contextmanager
def _start(binary: pathlib.Path, cell: Cell, folder: pathlib.Path, memory: pathlib.Path) -> Iterator[list[common.Node]]:
    """The nodes, the member last."""

    def with_store(number: int) -> dict[str, Any]:
        return _store_settings(cell.store, folder / str(number), memory / str(number))

    if cell.layout == "alone":
        with testbed.start_node(binary, SERVICES | with_store(0), arguments=["--data", folder / "data"]) as node:
            yield [node]
        return
    overrides = {
        "cluster": {number: with_store(number) for number in range(3)},
        "mixed": {2: with_store(2)},
        "block member": {0: {"cache": {"bytes_max": 16 * MIB}}, 1: with_store(1) | {"cluster": {"blocks_only": True}}},
    }[cell.layout]
    # A purge waits that long for a member that is down.
    settings = SERVICES | {"cache": {"bytes_max": 32 * MIB}, "cluster": {"repair_delay": "3s"}}
    with testbed.start_cluster(binary, max(overrides) + 1, settings, overrides=overrides) as cluster:
        yield cluster.nodes


def state_of(observer: common.Node, member: common.Node) -> str:
    members = persistence.status(observer)["cluster"]["members"]
    return next((it["state"] for it in members if it["node_id"] == member.said["node_id"]), "left")


def _store_deletable(node: common.Node) -> None:
    Api(node, "blocks").store(DELETED_NAMES)
    restarts.store(node, PROMPTS, "leaver", "erasure")
    for service in ("clearing", "purge"):
        restarts.store(node, PROMPTS, None, service)


def _store_kept(node: common.Node) -> None:
    Api(node, "blocks").store(KEPT_NAMES)
    restarts.store(node, PROMPTS, "stayer", "erasure")
    restarts.store(node, PROMPTS, None, "untouched")


def _count_kept(node: common.Node) -> int:
    named = len(Api(node, "blocks").read(KEPT_NAMES))
    return named + restarts.whole(node, PROMPTS, "stayer", "erasure") + restarts.whole(node, PROMPTS, None, "untouched")


def _count_deletable(node: common.Node) -> dict[str, int]:
    return {
        "blocks": len(Api(node, "blocks").read(DELETED_NAMES)),
        "erasure": sum(restarts.loadable(node, PROMPTS, "leaver", "erasure")),
        "clearing": sum(restarts.loadable(node, PROMPTS, None, "clearing")),
        "purge": sum(restarts.loadable(node, PROMPTS, None, "purge")),
    }


def _count_stored_again(node: common.Node) -> int:
    counts = _count_deletable(node)
    return counts.pop("blocks") + sum(counts.values()) // restarts.BLOCKS


def _post(node: common.Node, service: str, route: str, body: dict[str, str]) -> dict[str, Any]:
    """Repeats the call until it is confirmed, as its errors advise."""

    def confirmed() -> dict[str, Any] | None:
        status, response = node.post(f"/api/v1/kv-cache/{route}", body, {"x-ultrakv-service": service})
        return response if status == 200 else None

    return wait_until(confirmed, f"{route} of {service}", 120)


def _delete(node: common.Node) -> dict[str, Any]:
    """Deletes in every way, and returns the erasure's report."""
    api = Api(node, "blocks")
    for name in DELETED_NAMES:
        wait_until(lambda name=name: api.block("DELETE", name)[0] in (200, 204, 404), "a deletion")
    _post(node, "clearing", "clear/computed", {})
    _post(node, "purge", "clear/all", {})
    return _post(node, "erasure", "erase", {"cache_salt": "leaver"})


def _stop(nodes: list[common.Node]) -> None:
    persistence.stop(nodes[-1])
    if len(nodes) > 1:
        wait_until(lambda: state_of(nodes[0], nodes[-1]) == "down", "the member to be down")


def _await_store(member: common.Node) -> None:
    def is_loaded() -> bool:
        disk = persistence.status(member).get("disk")
        return disk["status"] != "loading" if disk else restarts.beginning(member).startswith(("restored", "started"))

    wait_until(is_loaded, "the store to load")


def _restart(nodes: list[common.Node]) -> None:
    persistence.stop(nodes[-1])
    nodes[-1].start()
    _await_store(nodes[-1])


@contextlib.contextmanager
def _in_state(cell: Cell, nodes: list[common.Node], block_folder: pathlib.Path) -> Iterator[None]:
    """Within the block, the store is in the cell's state. Afterwards it has loaded."""
    first, member = nodes[0], nodes[-1]
    if cell.state == "running":
        _restart(nodes)
        yield
        return
    _stop(nodes)
    if cell.store == "block folder":
        unplugged, plugged = block_folder.with_name("unplugged"), block_folder.with_name("plugged")
        block_folder.rename(unplugged)
        block_folder.symlink_to(plugged)
        member.start()
        _await_store(member)
        yield
        _stop(nodes)
        unplugged.rename(plugged)
        member.start()
    elif cell.state == "loading":
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            started = pool.submit(member.start)
            if member is first:
                started.result()
            else:
                wait_until(lambda: state_of(first, member) != "down", "the member to join")
            yield
            started.result()
    else:
        if cell.state == "forgotten":
            wait_until(lambda: prompts.command(first.command[0], first, "node", "forget", member.said["node_id"]).returncode == 0, "forget")
        yield
        member.start()
    _await_store(member)


def _settled(count: Any, target: int) -> int:
    """The count once it has reached its target. The directory lags behind a store."""
    with contextlib.suppress(TimeoutError):
        wait_until(lambda: count() == target, "all to load", 30)
    return count()


def run(binary: pathlib.Path, cell: Cell) -> Result:
    kept = len(KEPT_NAMES) + 2 * len(PROMPTS)
    stored_again = len(DELETED_NAMES) + 3 * len(PROMPTS)
    with tempfile.TemporaryDirectory() as temporary, restarts.memory_folder() as memory:
        folder = pathlib.Path(temporary)
        with _start(binary, cell, folder, memory) as nodes:
            member = nodes[-1]
            own_files = [parent / str(len(nodes) - 1) for parent in (folder, memory)]
            _await_store(member)
            _store_kept(member)
            _store_deletable(member)
            with _in_state(cell, nodes, own_files[0] / "blocks"):
                assert prompts.files_with("leaver-secret", *own_files), "the store must have the user's blocks"
                report = _delete(nodes[0])
                is_named = member.said["node_id"] in report["pending_nodes"] + report["former_nodes"]
                has_bytes = bool(prompts.files_with("leaver-secret", *own_files))
            # A member that is loading may finish between the report and the search.
            is_reported = is_named == has_bytes or (is_named and cell.state == "loading")
            loadable = _settled(lambda: _count_kept(member), kept)
            returned = _count_deletable(member)
            wait_until(lambda: not prompts.files_with("leaver-secret", *own_files), "the user's bytes to go")
            # The first restart finds what was only hidden, and the second what a replay takes although it came later.
            _restart(nodes)
            loadable = min(loadable, _settled(lambda: _count_kept(member), kept))
            returned = {kind: max(count, returned[kind]) for kind, count in _count_deletable(member).items()}
            _store_deletable(member)
            _restart(nodes)
            loadable += _settled(lambda: _count_stored_again(member), stored_again)
    return Result(kept + stored_again, loadable, returned, is_reported)
