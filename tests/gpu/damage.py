"""Plants faults in the memory of a node that the test has started."""

import concurrent.futures
import os
import pathlib
import re

from harness.testbed import MIB, wait_until

PAGE_BYTES = 4096
SEARCHED_BYTES = 64 * MIB


def find(node, block):
    """The address of a block near the start of the node's pool, which is left out of core dumps."""
    folder = pathlib.Path(f"/proc/{node.process.pid}")
    mappings = re.findall(r"(?ms)^([0-9a-f]+)-([0-9a-f]+) (.*?^VmFlags:.*?)$", (folder / "smaps").read_text())
    with (folder / "mem").open("rb", buffering=0) as file:
        for start, end, details in mappings:
            if details.startswith("rw-") and " dd" in details:
                address = int(start, 16)
                offset = os.pread(file.fileno(), min(SEARCHED_BYTES, int(end, 16) - address), address).find(block)
                if offset >= 0:
                    return address + offset
    return None


def overwrite(node, block, offset, new):
    address = find(node, block)
    assert address, "the block is not in the node's memory"
    with open(f"/proc/{node.process.pid}/mem", "r+b", buffering=0) as file:
        os.pwrite(file.fileno(), new, address + offset)


def swap_block(node, block, other, _page):
    overwrite(node, block, 0, other)


def zero_page(node, block, _other, page):
    overwrite(node, block, page * PAGE_BYTES, bytes(PAGE_BYTES))


def reuse_page(node, block, other, page):
    overwrite(node, block, page * PAGE_BYTES, other[page * PAGE_BYTES :][:PAGE_BYTES])


def flip_bit(node, block, _other, page):
    """In a line that the sample leaves out."""
    offset = page * PAGE_BYTES + 64 * next(line for line in (1, 2) if line != page * 23 % 64)
    overwrite(node, block, offset, bytes([block[offset] ^ 1]))


def during(node, load, plant):
    """Runs `plant` once the node has leased the blocks of `load`, and before the GPU copies them. Returns the result of `load`."""
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        with node.stalled():
            calls = node.counts()["calls"]
            loading = pool.submit(load)
            # The node polls the stalled copy, which an idle one does not.
            wait_until(lambda: node.counts()["calls"] > calls + 200, "the copy to begin")
            plant()
        return loading.result()
