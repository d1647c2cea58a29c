"""The two sides of a fleet's comparison: UltraKV's nodes and gateways, and vLLM's own connectors behind vllm-router."""

import asyncio
import contextlib
import json
import pathlib
import statistics
import struct
import tempfile
import urllib.request
from collections import Counter
from typing import NamedTuple

import xxhash
from harness import common, persistence, routers, testbed
from vllm.config import KVEventsConfig

from . import file_tier, mooncake, traffic
from .cache import Cache
from .engine import MOONCAKE, Setup
from .fleet import HANG_SECONDS, STRIDE, Fleet, Replay, SteppedEngine
from .node_clock import NodeClock
from .rows import ENDLESS, FILES, MOONCAKES, OFFLOADS, OURS, ROUTERS


class Result(NamedTuple):
    """Of the last two thirds of the requests."""

    repeated: int
    recomputed: int
    # Those among them whose pages were cached, but had no window or state after them. Mooncake's connector does not tell.
    unresumed: int
    loaded: int
    first_token_seconds: float
    # The true bytes a second of UltraKV or Mooncake, by `store` and `load`. UltraKV also has those of the `replaced` checkpoints.
    rates: dict[str, float]
    # The true bytes that the disks got in the whole run.
    written: int


def _setup(cache, row, gpu_tokens, flags, **fields):
    flags = flags | {"block_size": row.page_tokens, "prefix_match_unit": row.match_tokens}
    shape = {"model": row.model, "ranks": row.ranks, "context_ranks": row.context_ranks, "gpus": row.gpus}
    return Setup(cache, gpu_tokens=gpu_tokens, vllm_arguments=flags, **shape, **fields)


def _make_used_folder(path):
    """Makes a disk tier's folder that has been filled once, so that none of its writes is exempt from the budget."""
    path.mkdir(mode=0o700)
    header = (common.ROOT / "disk/golden/wear-v1").read_bytes()[:24]
    body = struct.pack("<3Q", 0, 0, 1 << 60)
    (path / "wear").write_bytes(header + body + struct.pack("<Q", xxhash.xxh3_64_intdigest(body)))


class Shared:
    """UltraKV on its defaults, but for the settings in `cache`. Every node is a gateway too, and the engines reach the nodes by TCP."""

    def __init__(self, stack, fleet, row, nodes, clock, cache, seconds):
        self._row = row
        self._gpu_tokens = fleet.gpu_tokens
        self.advance = clock.advance
        # An overloaded engine is silent for long, and its requests wait for longer.
        targets = {f"e{number}": {"url": url, "timeout": "2m"} for number, url in enumerate(fleet.urls)}
        sections = {"outbound": {"targets": targets}, "model": {"name": "m", "servers": list(targets)}}
        sections["limits"] = {"request_timeout": "2h"}
        if nodes > 1:
            # The clock leaps.
            sections["cluster"] = {"heartbeat_ms": 1000, "election_ms_min": 8000, "election_ms_max": 10000}
        if row.written_target:
            # The whole budget of the run is there from its start, and next to nothing refills.
            sizes = {"bytes_max": row.tier_bytes, "write_bytes_per_day": row.write_budget(seconds)}
            folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm")))
            sections["persistence"] = {"enabled": True, "path": str(folder / "0")}
            sections["persistence"] |= {key: size // row.scale // nodes for key, size in sizes.items()}
            cache = cache | {"disk_folder": folder}
            for number in range(nodes):
                _make_used_folder(folder / str(number))
        self._cache = stack.enter_context(Cache(nodes, row.gib / nodes, row.scale, sections, clock.environment, device="cpu", **cache))
        if row.written_target:
            for node in self._cache.nodes:
                persistence.loaded(node)
        self.urls = [testbed.url(node) for node in self._cache.nodes]

    def setup(self, number):
        options = {"url": self.urls[number % len(self.urls)], "transport": "tcp"}
        return _setup(self._cache, self._row, self._gpu_tokens, {"shutdown_timeout": 30}, options=options)

    def routes_to(self, count):
        return all(node.get("/v1/model-servers", "admin")[1].count(b'"m"') == count for node in self._cache.nodes)

    def moved_bytes(self):
        moved = Counter()
        for node in self._cache.nodes:
            for operation in ("store", "load"):
                moved[operation] += self._row.scale * testbed.metric(node, f'ultrakv_binary_bytes_total{{operation="{operation}"}}')
            moved["replaced"] += self._row.scale * testbed.metric(node, "ultrakv_replaced_bytes_total")
            if self._row.written_target:
                disk = persistence.report(node)
                assert disk["status"] == "ready", disk
                moved["written"] += self._row.scale * disk["written_bytes"]
        return moved

    async def double(self, fleet):
        """The gateways find the new engines within five simulated seconds. The nodes grow by what the peer's new engines bring."""
        fleet.serving *= 2
        budget = json.dumps({"bytes": (2 * self._row.gib << 30) // self._row.scale // len(self.urls)}).encode()
        for node in self._cache.nodes:
            request = urllib.request.Request(f"http://{node.admin}/v1/budget", budget, {"content-type": "application/json"}, method="PUT")
            urllib.request.urlopen(request, timeout=60).close()


class Offloading:
    """One router sees all requests. An engine that joins brings memory of its own."""

    def __init__(self, stack, fleet, row, peer):
        self._row = row
        self._gpu_tokens = fleet.gpu_tokens
        offload, router = peer.split(":")
        command = f"vllm-router {ROUTERS[router]} --health-check-interval-secs 2 --health-check-timeout-secs 60"
        if router == "kv_aware":
            command += f" --kv-event-model m --kv-event-block-size {row.page_tokens // STRIDE}"
            for url, port in zip(fleet.urls, fleet.event_ports, strict=True):
                command += f" --kv-event-source={url}=tcp://127.0.0.1:{port}"
        self._needs_events = router == "kv_aware"
        # It does not start until all its servers are up.
        fleet.serving = len(fleet.urls)
        self.urls = [stack.enter_context(routers.python_router(command, fleet.urls))[1]]
        self._cache = stack.enter_context(Cache(nodes=0, scale=row.scale))
        self._choose(stack, offload)

    def _choose(self, _stack, offload):
        self._connector, options = OFFLOADS[offload]
        self._options = options | {"cpu_bytes_to_use": (self._row.gib << 30) // self._row.scale // self._row.engines}

    def advance(self, _seconds):
        """Does nothing: these connectors have no clock."""

    def setup(self, number):
        flags = {}
        options = self._options | ({"lookup_rpc_port": number} if self._connector == MOONCAKE else {})
        if self._needs_events:
            flags["kv_events_config"] = KVEventsConfig(enable_kv_cache_events=True, publisher="null")
            options = options | {"self_describing_kv_events": True}
        return _setup(self._cache, self._row, self._gpu_tokens, flags, connector=self._connector, options=options)

    def routes_to(self, count):
        with urllib.request.urlopen(f"{self.urls[0]}/workers", timeout=60) as response:
            return sum(worker["is_healthy"] for worker in json.load(response)["workers"]) == count

    def moved_bytes(self):
        return Counter()

    async def double(self, fleet):
        """The router runs in real time, so the simulation waits for it."""
        await _serve_with(fleet, self, 2 * fleet.serving)


class Mooncake(Offloading):
    """All engines share one store, whose size is fixed."""

    def _choose(self, stack, offload):
        self._connector = MOONCAKE
        # A busy machine must not make a lookup time out.
        self._options = {"lookup_timeout_s": HANG_SECONDS}
        gib = self._row.gib * (2 if self._row.doubles else 1)
        self._store = stack.enter_context(mooncake.Master()).Store((gib << 30) // self._row.scale)
        mooncake.install(self._store, self._cache.control, MOONCAKES[offload])

    def advance(self, seconds):
        self._store.advance(seconds)

    def moved_bytes(self):
        return Counter({operation: self._row.scale * size for operation, size in self._store.moved_bytes().items()})


class Files(Offloading):
    """Each engine has memory of its own, and all share one folder."""

    def _choose(self, stack, _offload):
        super()._choose(stack, "lru")
        self._folder = stack.enter_context(file_tier.Server()).Folder(self._row.tier_bytes // self._row.scale)
        self._options |= file_tier.install(self._folder, self._cache.control / "files")

    def moved_bytes(self):
        return Counter(written=self._row.scale * self._folder.written_bytes())


class Endless(Offloading):
    """Engines without a connector."""

    def _choose(self, _stack, _offload):
        self._connector = None
        self._options = {}


async def _serve_with(fleet, side, count):
    fleet.serving = count
    await asyncio.to_thread(testbed.wait_until, lambda: side.routes_to(count), f"the routers to use {count} engines")


async def _replay(name, row, requests, nodes, gigabits, gpu_tokens, cache):
    """Returns the outcomes, the bytes that moved after the first third of the requests, and all that moved."""
    servers = row.engines * (2 if row.doubles else 1)
    third = len(requests) // 3
    async with Fleet(servers, gpu_tokens) as fleet:
        with contextlib.ExitStack() as stack:
            clock = NodeClock(stack.enter_context(tempfile.TemporaryDirectory()))
            fleet.serving = row.engines
            # A router queries the engines while it starts.
            peer = {ENDLESS: Endless, FILES: Files, **dict.fromkeys(MOONCAKES, Mooncake)}.get(name.partition(":")[0], Offloading)
            seconds = requests[-1].time - requests[0].time
            start = [Shared, stack, fleet, row, nodes, clock, cache, seconds] if name == OURS else [peer, stack, fleet, row, name]
            side = await asyncio.to_thread(*start)
            engines = []
            for number in range(servers + (row.engines if row.restarts else 0)):
                engines.append(stack.enter_context(contextlib.closing(SteppedEngine(side.setup(number)))))
                await asyncio.sleep(0)
            await _serve_with(fleet, side, row.engines)
            run = Replay(fleet, engines[:servers], requests, side.urls, lambda tokens: row.load_bytes(tokens) * 8e-9 / gigabits)
            for server, successor in enumerate(engines[servers:]):
                run.at(requests[third + third * server // row.engines].time, run.restart, server, successor)
            if row.doubles:
                run.at(requests[2 * third].time, side.double, fleet)
            uncounted = Counter()

            async def begin_counting():
                uncounted.update(side.moved_bytes())

            run.at(requests[third].time, begin_counting)
            clock.start()
            outcomes = await run.run(side.advance)
            moved = side.moved_bytes()
            return outcomes, moved - uncounted, moved


def _endless_tokens(row, requests):
    """A cache that holds the new pages of every request, and for each three checkpoints, would hold so many tokens' pages."""
    tokens = sum(request.prompt_tokens for request in requests) - sum(traffic.repeated_tokens(requests, row.page_tokens))
    checkpoint_tokens = row.model.checkpoint_bytes // row.ranks // row.model.rank_token_bytes(row.ranks)
    return tokens + 3 * len(requests) * (checkpoint_tokens + row.page_tokens)


def measure(name, row, requests, nodes, gigabits, gpu_tokens, **cache):
    """`name` is `OURS` or one of the peer's set-ups. Each engine's own cache holds `gpu_tokens`. `cache` has our nodes' settings."""
    if name.startswith(ENDLESS):
        gpu_tokens = _endless_tokens(row, requests)
    counted = slice(len(requests) // 3, None)
    outcomes, moved, all_moved = asyncio.run(_replay(name, row, requests, nodes, gigabits, gpu_tokens, cache))
    outcomes = outcomes[counted]
    repeated = sum(traffic.repeated_tokens(requests, row.match_tokens or row.page_tokens * row.context_ranks)[counted])
    seconds = requests[-1].time - requests[counted.start].time
    return Result(
        repeated,
        recomputed=repeated - sum(outcome.cached for outcome in outcomes),
        unresumed=sum(max(outcome.paged - outcome.cached, 0) for outcome in outcomes),
        loaded=sum(outcome.loaded for outcome in outcomes),
        first_token_seconds=statistics.fmean(outcome.first_token_seconds for outcome in outcomes),
        rates={operation: size / seconds for operation, size in moved.items()},
        written=all_moved["written"],
    )
