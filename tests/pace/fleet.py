"""Paced engines behind a real router, on one simulated clock: whatever is due first runs next, be it a step or a request.

An engine computes a prompt and its first token. The rest of the answer takes a step's time for each token, but no work and no pages.
"""

import asyncio
import functools
import heapq
import itertools
import time
from types import SimpleNamespace
from typing import NamedTuple

import msgspec
from aiohttp import web
from harness import simulated_engines
from ultrakv.vllm import _queue, _staging
from vllm.distributed.kv_events import AllBlocksCleared, BlockStored, KVEventBatch

from . import config, file_tier, traffic
from .core import Core
from .models import STEP_SECONDS
from .process import Child

HANG_SECONDS = 600
# About the longest step. The nodes skip the rest of an idle time, in which they would miss heartbeats.
LEAP_SECONDS_MAX = 1.5
# All routers see only every eighth token, in prompts and in events. Parsing them would otherwise take most of a run.
STRIDE = simulated_engines.BLOCK_TOKENS // simulated_engines.WORDS


class Step(NamedTuple):
    end: float
    has_work: bool
    answers: list
    event_batches: list[bytes]


class Outcome(NamedTuple):
    first_token_seconds: float
    cached: int
    loaded: int
    paged: int


def _serve(pipe, setup, vllm_config):
    # Copies take no time here, so a transfer need not be cut into requests that overlap them.
    _staging._CHUNK_BYTES = config.CONTEXT_TOKENS * setup.model.token_bytes
    # This wait is in real time, where a busy machine would make every lookup miss its step.
    _queue._LOOKUP_WAIT_SECONDS = HANG_SECONDS
    core = Core(setup, vllm_config)
    core.warm_up()
    core.drain()
    origin = core.now()
    answers = []
    batches = []
    core.vllm.scheduler.kv_event_publisher = SimpleNamespace(publish=lambda batch: batches.append(_encode(batch.events)))
    pipe.send("ready")
    while True:
        now, arrivals, is_stopping = pipe.recv()
        core.advance_to(origin + now)
        for number, request in arrivals:
            core.add(traffic.tokens(request), tag=number, on_end=answers.append)
        if not core.step():
            # Other requests are decoding, so whatever waits for a lookup or a load waits for their step.
            core.advance_to(origin + now + STEP_SECONDS)
        file_tier.finish_transfers()
        if is_stopping:
            core.begin_stop()
        pipe.send(Step(core.now() - origin, core.has_work(), answers, batches))
        answers.clear()
        batches.clear()


def _encode(events):
    for event in events:
        if isinstance(event, BlockStored):
            event.token_ids = event.token_ids[STRIDE - 1 :: STRIDE]
            event.block_size //= STRIDE
    return msgspec.msgpack.encode(KVEventBatch(time.time(), events, 0))


class SteppedEngine:
    def __init__(self, setup):
        self.arrivals = []
        self.is_stepping = False
        self.is_stopping = False
        self._child = Child(_serve, setup, config.vllm_config(setup))
        self._child.pipe.recv()

    def step(self, now):
        self._child.pipe.send((now, self.arrivals, self.is_stopping))
        self.arrivals = []
        assert self._child.pipe.poll(HANG_SECONDS), "an engine hangs"
        return self._child.pipe.recv()

    def close(self):
        self._child.kill()


class Fleet(simulated_engines.Fleet):
    """The servers from number `serving` on report that they are down."""

    def __init__(self, count, gpu_tokens):
        super().__init__(count)
        self.gpu_tokens = gpu_tokens
        self.serving = count
        self._rendered = b""

    async def route_request(self, url, request):
        # vllm-router asks the servers for the tokens.
        self._rendered = msgspec.json.encode([{"request_id": "r", "token_ids": traffic.tokens(request, STRIDE)}])
        return await self.route(url, "".join(map(simulated_engines.text_of, request.blocks)))

    async def handle(self, http):
        if self.engine_of(http) >= self.serving:
            return web.Response(status=503)
        if http.path == "/metrics":
            return web.Response(text=f'vllm:cache_config_info{{engine="0",kv_cache_size_tokens="{self.gpu_tokens}"}} 1.0\n')
        if http.path.endswith("/render"):
            await http.read()
            return web.json_response(body=self._rendered)
        return await super().handle(http)


class Replay:
    """Sends the requests to the routers in turn. A load of so many tokens delays the first token by `load_seconds(tokens)`."""

    def __init__(self, fleet, engines, requests, urls, load_seconds):
        self._fleet = fleet
        self._engines = list(engines)
        self._requests = requests
        self._load_seconds = load_seconds
        self._responses = {}
        self._outcomes = [None] * len(requests)
        self._now = 0.0
        self._due = []
        self._order = itertools.count()
        for number, request in enumerate(requests):
            self.at(request.time, self._arrive, number, urls[number % len(urls)])

    def at(self, moment, action, *arguments):
        heapq.heappush(self._due, (moment, next(self._order), functools.partial(action, *arguments)))

    async def run(self, advance_cache):
        """`advance_cache(seconds)` moves the clock of a cache that has one."""
        while self._due:
            moment, _, action = heapq.heappop(self._due)
            advance_cache(min(moment - self._now, LEAP_SECONDS_MAX))
            self._now = moment
            await action()
            # Serves the routers' health checks.
            await asyncio.sleep(0)
        return self._outcomes

    async def restart(self, server, successor):
        """New requests go to the successor at once, while the old engine finishes its own and stops cleanly."""
        self._engines[server].is_stopping = True
        self._wake(self._engines[server])
        self._engines[server] = successor
        self._fleet.publish(server, _encode([AllBlocksCleared()]))

    async def _arrive(self, number, url):
        request = self._requests[number]
        response = await self._fleet.route_request(url, request)
        self._responses[number] = response
        engine = self._engines[response.engine]
        engine.arrivals.append((number, request))
        self._wake(engine)

    def _wake(self, engine):
        if not engine.is_stepping:
            engine.is_stepping = True
            self.at(self._now, self._step, engine)

    async def _step(self, engine):
        step = engine.step(self._now)
        self.at(step.end, self._end_step, engine, step)

    async def _end_step(self, engine, step):
        if engine in self._engines:
            for batch in step.event_batches:
                self._fleet.publish(self._engines.index(engine), batch)
        for answer in step.answers:
            self.at(self._now + self._load_seconds(answer.loaded), self._answer, answer)
        engine.is_stepping = step.has_work or bool(engine.arrivals)
        if engine.is_stepping:
            await self._step(engine)
        elif engine.is_stopping:
            engine.close()

    async def _answer(self, answer):
        request = self._requests[answer.tag]
        response = self._responses.pop(answer.tag)
        self._outcomes[answer.tag] = Outcome(self._now - request.time, answer.cached, answer.loaded, answer.paged)
        await response.begin()
        self.at(self._now + request.output_tokens * STEP_SECONDS, response.end, request.prompt_tokens, answer.cached)
