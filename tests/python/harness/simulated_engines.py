"""Simulated inference engines behind a real router.

Results are computed on a simulated clock, and each event waits for the one before it, so the machine's load does not change them.
Events are also paced in real time, faster than the trace, so that a router can measure the engines' speeds.
"""

import asyncio
import collections
import dataclasses
import functools
import heapq
import itertools
import json
import random
import time

import aiohttp
import msgspec
import zmq
from aiohttp import web

from harness import nodes

# A block of a trace is sent as fewer words, each of one token.
BLOCK_TOKENS, WORDS = 512, 64
PREFILL_TOKENS_PER_S, DECODE_S = 10_000, 0.02
# With this many requests decoding, a token takes twice as long; with four times as many, so does prefilling.
BATCH = 32
CACHE_BLOCKS, SHARED_CACHE_BLOCKS = 2_000, 100_000
# Loading from the shared cache, relative to prefilling. tests/show/benchmarks/vllm-prefix measures 0.01 on a CPU.
LOAD_COST = 0.1


@dataclasses.dataclass
class Request:
    time: float
    blocks: list
    prompt_tokens: int
    output_tokens: int


def read_trace(path, count):
    """Generated traces have no lengths; their responses get 50 to 500 tokens."""
    rows, rng = map(json.loads, path.read_text().splitlines()), random.Random(1)
    requests = []
    for row in itertools.islice((row for row in rows if row.get("hash_ids")), count):
        lengths = row.get("input_length", len(row["hash_ids"]) * BLOCK_TOKENS), row.get("output_length", rng.randint(50, 500))
        requests.append(Request(row["timestamp"] / 1000, row["hash_ids"], *lengths))
    return requests


@functools.cache
def tokens_of(block):
    return random.Random(block).choices(range(10_000, 100_000), k=WORDS)


@functools.cache
def text_of(block):
    return "".join(f" {token}" for token in tokens_of(block))


class Cache:
    """Evicts the least recently used block, and a chain from its end."""

    def __init__(self, capacity):
        self.capacity, self.blocks = capacity, collections.OrderedDict()

    def use(self, chain):
        """Returns the number of leading blocks that it had, and the evicted ones."""
        found = sum(1 for _ in itertools.takewhile(self.blocks.__contains__, chain))
        for block in reversed(chain):
            self.blocks[block] = self.blocks.pop(block, None)
        return found, [self.blocks.popitem(last=False)[0] for _ in range(len(self.blocks) - self.capacity)]


def first_token_floor(requests):
    """The mean time to first token if every repeated block were a free hit, and no request waited for another."""
    cache = Cache(sum(len(request.blocks) for request in requests))
    new_tokens = (max(1, request.prompt_tokens - cache.use(request.blocks)[0] * BLOCK_TOKENS) for request in requests)
    return sum(new_tokens) / len(requests) / PREFILL_TOKENS_PER_S


class Engine:
    """Prefills one request at a time, in the order of arrival."""

    def __init__(self, shared, speed):
        self.shared, self.speed = shared, speed
        self.cache = Cache(CACHE_BLOCKS)
        self.busy_until, self.decodes_end = 0, []

    def admit(self, request):
        """The times of the first and the last token, the cached tokens, and vLLM's KV events."""
        found, evicted = self.cache.use(request.blocks)
        loadable = sum(1 for _ in itertools.takewhile(self.shared.blocks.__contains__, request.blocks))
        own, cached = (min(blocks * BLOCK_TOKENS, request.prompt_tokens - 1) for blocks in (found, max(found, loadable)))
        start = max(self.busy_until, request.time)
        self.decodes_end = [end for end in self.decodes_end if end > start]
        load = len(self.decodes_end) / BATCH
        work = request.prompt_tokens - cached + (cached - own) * LOAD_COST
        self.busy_until = start + work / (PREFILL_TOKENS_PER_S * self.speed) * (1 + load / 4)
        self.decodes_end.append(self.busy_until + request.output_tokens * DECODE_S * (1 + load))
        stored = {
            "type": "BlockStored",
            "block_hashes": [block + 1 for block in request.blocks[found:]],
            "parent_block_hash": request.blocks[found - 1] + 1 if found else None,
            "token_ids": [token for block in request.blocks[found:] for token in tokens_of(block)],
            "block_size": WORDS,
            "lora_id": None,
            "lora_name": None,
            "medium": "GPU",
        }
        removed = {"type": "BlockRemoved", "block_hashes": [block + 1 for block in evicted], "medium": "GPU"}
        return self.busy_until, self.decodes_end[-1], cached, [event for event in (stored, removed) if event["block_hashes"]]


@dataclasses.dataclass
class Response:
    """A stream that an engine holds back. Each method waits until the client has received that part."""

    engine: int
    parts: asyncio.Queue
    begun: asyncio.Event
    client: asyncio.Task

    async def begin(self):
        self.parts.put_nowait({"choices": [{"index": 0, "text": "x"}]})
        await asyncio.wait_for(self.begun.wait(), 30)

    async def end(self, prompt_tokens, cached):
        usage = {"prompt_tokens": prompt_tokens, "completion_tokens": 1, "prompt_tokens_details": {"cached_tokens": cached}}
        self.parts.put_nowait({"choices": [], "usage": usage})
        self.parts.put_nowait(None)
        await asyncio.wait_for(self.client, 30)


class Fleet:
    """The engines' HTTP servers and event publishers. Each response is held back until `replay` releases its parts."""

    def __init__(self, count):
        ports = nodes.free_ports(2 * count)
        self.ports, self.event_ports = ports[:count], ports[count:]
        self.urls = [f"http://127.0.0.1:{port}" for port in self.ports]
        self.arrivals, self.sequences = asyncio.Queue(), [itertools.count() for _ in range(count)]

    async def __aenter__(self):
        self.runner = web.ServerRunner(web.Server(self.handle, access_log=None), shutdown_timeout=0.1)
        await self.runner.setup()
        self.context = zmq.Context()
        self.publishers = [self.context.socket(zmq.PUB) for _ in self.ports]
        for port, event_port, publisher in zip(self.ports, self.event_ports, self.publishers, strict=True):
            await web.TCPSite(self.runner, "127.0.0.1", port).start()
            publisher.bind(f"tcp://127.0.0.1:{event_port}")
        self.session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), timeout=aiohttp.ClientTimeout())
        return self

    async def __aexit__(self, *_):
        await self.session.close()
        await self.runner.cleanup()
        self.context.destroy(0)

    def engine_of(self, http):
        return self.ports.index(http.transport.get_extra_info("sockname")[1])

    def publish(self, number, batch):
        self.publishers[number].send_multipart([b"", next(self.sequences[number]).to_bytes(8, "big"), batch])

    async def handle(self, http):
        if http.method == "GET":
            return web.json_response({"data": [{"id": "m", "owned_by": "vllm"}], "served_model_name": "m", "model_path": "m"})
        if "/completions" not in http.path:
            return web.Response(status=404)
        prompt = json.loads(await http.read())["prompt"]
        if http.path.endswith("/render"):
            return web.json_response([{"request_id": "r", "token_ids": list(map(int, prompt.split()))}])
        parts = asyncio.Queue()
        if prompt == "0":
            parts.put_nowait(None)
        else:
            self.arrivals.put_nowait((self.engine_of(http), parts))
        response = web.StreamResponse(headers={"content-type": "text/event-stream"})
        await response.prepare(http)
        while part := await parts.get():
            await response.write(f"data: {json.dumps(part)}\n\n".encode())
        await response.write(b'data: {"choices": [{"index": 0, "text": "", "finish_reason": "stop"}]}\n\ndata: [DONE]\n\n')
        return response

    async def send(self, url, prompt, begun):
        body = {"model": "m", "prompt": prompt, "max_tokens": 16, "stream": True, "stream_options": {"include_usage": True}}
        async with self.session.post(f"{url}/v1/completions", json=body) as response:
            assert response.status == 200, await response.text()
            await response.content.readany()
            begun.set()
            await response.read()

    async def ready(self, url):
        """Waits until a router passes requests on."""
        async with asyncio.timeout(60):
            while True:
                try:
                    return await self.send(url, "0", asyncio.Event())
                except (aiohttp.ClientError, AssertionError):
                    await asyncio.sleep(0.2)

    async def route(self, url, prompt):
        """Sends a request to a router, and returns its `Response` once it has reached an engine."""
        begun = asyncio.Event()
        client = asyncio.create_task(self.send(url, prompt, begun))
        number, parts = await asyncio.wait_for(self.arrivals.get(), 30)
        return Response(number, parts, begun, client)

    async def simulate(self, request, url, engines):
        """One request. Yields the simulated times at which it continues, and then its wait and its cached tokens."""
        response = await self.route(url, "".join(map(text_of, request.blocks)))
        number = response.engine
        first, last, cached, events = engines[number].admit(request)
        yield first
        engines[number].shared.use(request.blocks)
        self.publish(number, msgspec.msgpack.encode([time.time(), events, 0]))
        await response.begin()
        yield last
        await response.end(request.prompt_tokens, cached)
        yield first - request.time, cached

    async def replay(self, requests, urls, engines, speedup):
        """Sends the requests to the routers in turn. Returns the sorted times to the first token, and the share of cached tokens."""
        lifecycles = (self.simulate(request, url, engines) for request, url in zip(requests, itertools.cycle(urls)))
        due = [(request.time, number, lifecycle) for number, (request, lifecycle) in enumerate(zip(requests, lifecycles, strict=True))]
        results, began = [], time.monotonic() - requests[0].time / speedup
        while due:
            now, number, lifecycle = heapq.heappop(due)
            if now <= requests[-1].time and (early := began + now / speedup - time.monotonic()) > 0.001:
                await asyncio.sleep(early)
            step = await anext(lifecycle)
            if isinstance(step, tuple):
                results.append(step)
            else:
                heapq.heappush(due, (step, number, lifecycle))
        waits, cached = zip(*results, strict=True)
        return sorted(waits), sum(cached) / sum(request.prompt_tokens for request in requests)
