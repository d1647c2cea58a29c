"""Workloads and checks for an engine whose own cache is the first tier. They run in the engine's process."""

import os
import random
import signal
import time

from .models import OUTPUT_TOKEN, PAGE_TOKENS
from .workloads import tokens

SYSTEM_TOKENS = 256
ABORT_CHANCE = 0.02
PAUSE_SECONDS = (0.05, 1.5)


def _pool(core):
    return core.vllm.scheduler.kv_cache_manager.block_pool


def is_saving_late(core):
    return bool(core.vllm.scheduler.connector._scheduler._holds._saving)


def free_pages(core):
    """In the order of eviction."""
    return [page.block_id for page in _pool(core).free_block_queue.get_all_free_blocks()]


def leaked_pages(core):
    """The pages of an idle engine that are in use, or that its queue of free pages has lost. vLLM keeps one for itself."""
    pool = _pool(core)
    # Only a step tells the scheduler that a stalled transfer has ended.
    core.add(tokens("one more step", 2), saves=False)
    core.drain()
    free = free_pages(core)
    assert len(free) == len(set(free)) == pool.get_num_free_blocks(), "the queue of free pages is damaged"
    return len(pool.blocks) - 1 - len(free)


def release_all(core):
    """As a load would that takes every page."""
    core.vllm.scheduler.connector._scheduler._holds.are_saved(len(_pool(core).blocks), 0)


def stop(core):
    core.begin_stop()


class Faults:
    """Signals a node while late saves run: it pauses the node again and again, or kills it once."""

    def __init__(self, pid, number, seed):
        self._pid = pid
        self._number = number
        self._rng = random.Random(seed)
        self._resume_at = None
        self.count = 0

    def step(self, core):
        if self._resume_at is not None:
            if time.monotonic() > self._resume_at:
                self.end()
            return
        is_dead = self._number == signal.SIGKILL and self.count
        is_due = not self.count or self._rng.random() < 0.1
        if self._number and not is_dead and is_saving_late(core) and is_due:
            os.kill(self._pid, self._number)
            self.count += 1
            if self._number == signal.SIGSTOP:
                self._resume_at = time.monotonic() + self._rng.uniform(*PAUSE_SECONDS)

    def end(self):
        if self._resume_at is not None:
            os.kill(self._pid, signal.SIGCONT)
            self._resume_at = None


def crowded_chats(core, seed, chats, turns, faults):
    """A few of the chats run at a time, and some requests are aborted. Returns the aborts, the preemptions and the faults."""
    rng = random.Random(seed)
    system = tokens("system prompt", SYSTEM_TOKENS)
    histories = [system + tokens(f"{seed} chat {chat}", rng.randrange(200, 900)) for chat in range(chats)]
    requests = []
    aborts = 0
    while len(requests) < turns or core.unanswered:
        # Only a crowd makes vLLM preempt, and only a lull leaves pages to save late.
        is_crowd = len(requests) % 32 >= 22
        if len(requests) < turns and len(core.unanswered) < (10 if is_crowd else 2):
            chat = rng.randrange(chats)
            reply = rng.randrange(100, 200) if is_crowd else rng.randrange(1, 2 * PAGE_TOKENS)
            prompt = histories[chat] + tokens(f"{seed} turn {len(requests)}", rng.randrange(1, 40))
            core.add(prompt, reply)
            requests.append(next(reversed(core.vllm.scheduler.requests.values())))
            # Some turns leave the response out, as they do with a model's reasoning.
            histories[chat] = prompt + [OUTPUT_TOKEN] * rng.choice([0, min(reply, PAGE_TOKENS)])
        if core.unanswered and rng.random() < ABORT_CHANCE:
            core.abort(rng.choice(list(core.unanswered)))
            aborts += 1
        core.step()
        faults.step(core)
    faults.end()
    return aborts, sum(request.num_preemptions for request in requests), faults.count
