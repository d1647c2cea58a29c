"""Recorded sessions of coding agents, replayed so that a fixed number of them is open."""

import collections
import csv
import dataclasses
import gzip
import heapq
import itertools
import random
from typing import NamedTuple

from harness.simulated_engines import BLOCK_TOKENS, Request

PROMPT_TOKENS_MAX = 128_000
PAUSE_SECONDS_MAX = 300


class Turn(NamedTuple):
    """A row of the recording. Its first `shared_tokens` are those of the turn `earlier`."""

    seconds: int
    prompt_tokens: int
    output_tokens: int
    earlier: int
    shared_tokens: int


@dataclasses.dataclass
class RecordedRequest(Request):
    # For each turn that wrote a part of the prompt: a number for that turn, and where its part ends.
    parts: list[tuple[int, int]]


def read(path):
    """The turns of each session, until its prompt outgrows the engines' context."""
    sessions = collections.defaultdict(list)
    with gzip.open(path, "rt") as file:
        for session, _, *fields in itertools.islice(csv.reader(file), 1, None):
            sessions[session].append(Turn(*map(int, fields)))
    cut = (list(itertools.takewhile(lambda turn: turn.prompt_tokens <= PROMPT_TOKENS_MAX, turns)) for turns in sessions.values())
    return [turns for turns in cut if turns]


def _blocks(parts):
    """A block's number stands for its position, and for the turn that wrote its last token."""
    blocks = []
    for writer, end in parts:
        blocks += [writer << 8 | at for at in range(len(blocks), end // BLOCK_TOKENS)]
    return blocks


def _requests(turns, first, began, writers):
    """Yields a session's requests from turn `first` on, with tokens that no other session has."""
    prompts = []
    now = began
    for number, turn in enumerate(turns):
        parts = []
        for writer, end in prompts[turn.earlier] if turn.shared_tokens else ():
            parts.append((writer, min(end, turn.shared_tokens)))
            if end >= turn.shared_tokens:
                break
        parts.append((next(writers), turn.prompt_tokens))
        prompts.append(parts)
        if number > first:
            now += min(max(turn.seconds - turns[number - 1].seconds, 1), PAUSE_SECONDS_MAX)
        if number >= first:
            yield RecordedRequest(now, _blocks(parts), turn.prompt_tokens, turn.output_tokens, parts)


def requests_of(turns):
    """All requests of one session."""
    return list(_requests(turns, 0, 0, itertools.count(1)))


def replay(sessions, at_once, count, seed=1):
    """The first sessions are joined at a random turn. When one ends, the next begins."""
    rng = random.Random(seed)
    order = itertools.cycle(rng.sample(sessions, len(sessions)))
    writers = itertools.count(1)
    due = []

    def schedule(slot, requests):
        request = next(requests, None)
        if request:
            heapq.heappush(due, (request.time, slot, request, requests))
        return request is not None

    # A session is open for long if it has many turns.
    for slot, turns in enumerate(rng.choices(sessions, [len(turns) for turns in sessions], k=at_once)):
        schedule(slot, _requests(turns, rng.randrange(len(turns)), rng.uniform(0, PAUSE_SECONDS_MAX), writers))
    for _ in range(count):
        now, slot, request, rest = heapq.heappop(due)
        yield request
        if not schedule(slot, rest):
            schedule(slot, _requests(next(order), 0, now + 1, writers))


def repeated_tokens(requests):
    """Yields, for each request, the tokens of its prompt that an earlier one had."""
    seen = {}
    for request in requests:
        starts = [0, *(end for _, end in request.parts)]
        yield sum(max(0, min(end, seen.get(writer, 0)) - start) for (writer, end), start in zip(request.parts, starts, strict=False))
        for writer, end in request.parts:
            seen[writer] = max(seen.get(writer, 0), end)


def needed_bytes(model, requests):
    """The memory with which LRU loses nothing, if it has equal pages once and a checkpoint for each request.

    That is what the requests touch during the longest pause.
    """
    recent = [request for request in requests if request.time > requests[-1].time - PAUSE_SECONDS_MAX]
    blocks = {block for request in recent for block in request.blocks}
    return len(blocks) * BLOCK_TOKENS * model.token_bytes + len(recent) * model.checkpoint_bytes
