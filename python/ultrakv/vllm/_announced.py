"""The blocks that routers have been told about, as a forest. It is not thread-safe."""

from __future__ import annotations

import bisect
from collections import OrderedDict
from dataclasses import dataclass, field
from typing import Any

# Beyond this size the least recently used branches are withdrawn, because nothing would notice
# their eviction. A branch counts as some blocks more than it has.
_BLOCKS_MAX = 1 << 21
_BRANCH_BLOCKS = 32

# For each cache group, the hashes that events have for its pages.
Pages = dict[int, list[Any]]


@dataclass(eq=False, slots=True)
class Branch:
    """The blocks of one prompt from `start` on. It continues its parent at any block."""

    parent: Branch | None
    start: int
    adapter: int
    salt: str | None
    # vLLM's hashes and the cluster's keys, which differ for adapters and media.
    hashes: list[bytes] = field(default_factory=list)
    keys: list[bytes] = field(default_factory=list)
    pages: Pages = field(default_factory=dict)
    children: set[Branch] = field(default_factory=set)
    # The end of the blocks that were saved or loaded since the last check of them began.
    confirmed: int = 0
    checked_round: int = 0

    @property
    def end(self) -> int:
        return self.start + len(self.keys)

    def common_end(self, hashes: list[bytes]) -> int:
        """Where a prompt leaves this branch. A hash covers all tokens before it."""
        positions = range(min(self.end, len(hashes)) - self.start)
        return self.start + bisect.bisect(
            positions, False, key=lambda at: self.hashes[at] != hashes[self.start + at]
        )

    def path(self) -> list[tuple[Branch, int]]:
        """The branches from the root to this one, each with the end of its share of the prompt."""
        path = [(self, self.end)]
        while parent := path[-1][0].parent:
            path.append((parent, path[-1][0].start))
        return path[::-1]


class Announced:
    def __init__(self) -> None:
        # By first hash, least recently used first. A branch comes before its parent.
        self._branches: OrderedDict[bytes, Branch] = OrderedDict()
        self._blocks = 0

    def branches(self) -> list[Branch]:
        return list(self._branches.values())

    def confirm(self, hashes: list[bytes]) -> tuple[Branch | None, int]:
        """Notes that a prompt is cached. Returns the last branch and end of its announced part."""
        last = None
        end = 0
        while end < len(hashes):
            branch = self._branches.get(hashes[end])
            if not branch:
                break
            last = branch
            end = branch.common_end(hashes)
            branch.confirmed = max(branch.confirmed, end)
        self._touch(last)
        return last, end

    def add(self, new: Branch) -> None:
        self._blocks += len(new.keys)
        parent = new.parent
        if parent and parent.end == new.start:
            parent.hashes += new.hashes
            parent.keys += new.keys
            for group, pages in new.pages.items():
                parent.pages[group] += pages
            return
        if parent:
            parent.children.add(new)
        self._branches[new.hashes[0]] = new
        self._touch(new)

    def _touch(self, branch: Branch | None) -> None:
        while branch:
            self._branches.move_to_end(branch.hashes[0])
            branch = branch.parent

    def cut(self, branch: Branch, end: int) -> list[Pages]:
        """Removes a branch's blocks from `end` on, and all that follow them, leaves first."""
        if end >= branch.end:
            return []
        descendants = [child for child in branch.children if child.start > end]
        for descendant in descendants:
            descendants += descendant.children
        removed = [self._truncate(it, 0) for it in reversed(descendants)]
        return [*removed, self._truncate(branch, end - branch.start)]

    def trim(self) -> list[Pages]:
        removed = []
        while self._blocks + _BRANCH_BLOCKS * len(self._branches) > _BLOCKS_MAX:
            removed.append(self._truncate(next(iter(self._branches.values())), 0))
        return removed

    def clear(self) -> list[Pages]:
        return [self._truncate(branch, 0) for branch in self.branches()]

    def _truncate(self, branch: Branch, blocks: int) -> Pages:
        removed = {}
        for group, pages in branch.pages.items():
            kept = blocks * len(pages) // len(branch.keys)
            removed[group] = pages[kept:][::-1]
            del pages[kept:]
        if not blocks:
            del self._branches[branch.hashes[0]]
            if branch.parent:
                branch.parent.children.remove(branch)
        self._blocks -= len(branch.keys) - blocks
        del branch.hashes[blocks:]
        del branch.keys[blocks:]
        return removed
