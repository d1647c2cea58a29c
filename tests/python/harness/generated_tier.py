"""Writes a block folder with the files and rows of a large one, as `docs/reference/formats.md` specifies them.

Each payload has 16 bytes, and a hole gives its file the true length. Each segment has one chain.
"""

import random
import struct

from xxhash import xxh3_64_intdigest as checksum

PAYLOAD = b"generated block."
HEADER_BYTES = 24
RUN_BLOCKS = 16
SLOTS = 16384
LISTED_BLOCKS = 3
UNLISTED = 1 << 15
NEVER = (1 << 64) - 1
# The user of the sample owns the end of every so many chains.
USER_CHAINS_APART = 100
USER_BLOCKS = 16


def seal(data, seed=0):
    return data + checksum(data, seed).to_bytes(8, "little")


def segment_count(folder_bytes):
    """The segments of a full folder."""
    return max(1, folder_bytes // min(max(folder_bytes >> 15, 64 << 20), 1 << 30))


def chain_rows(number, keys, sample, offset):
    domain = sample[96:112]
    header = sample[112:136] + struct.pack("<Q", len(PAYLOAD))
    parent = bytes(32)
    for depth, key in enumerate(keys):
        run = keys[depth - depth % RUN_BLOCKS]
        slot = int.from_bytes(run[30:], "big") % SLOTS | UNLISTED * (depth >= LISTED_BLOCKS)
        digest = checksum(key + header + PAYLOAD, int.from_bytes(key[16:24], "little"))
        tail = struct.pack("<QQIHH", digest, NEVER, offset + depth * len(PAYLOAD), slot, depth)
        yield seal(b"".join((key, run, parent, domain, header, tail)), number << 32 | depth)
        parent = key


def generate(folder, sample, folder_bytes, block_bytes):
    """Adds segments whose blocks have the domain of the row `sample`. Returns the number of blocks, and of those of the sample's user."""
    count = segment_count(folder_bytes)
    length = folder_bytes // count // block_bytes
    first = 1 + max((int(path.stem) for path in folder.glob("*.index")), default=0)
    generator = random.Random(str(folder))
    private = 0
    for number in range(first, first + count):
        keys = [generator.randbytes(32) for _ in range(length)]
        if number % USER_CHAINS_APART == 0:
            keys[-USER_BLOCKS:] = [key[:16] + sample[16:24] + key[24:] for key in keys[-USER_BLOCKS:]]
            private += min(USER_BLOCKS, length)
        offset = length * (block_bytes - len(PAYLOAD))
        with (folder / f"{number:010}.blocks").open("wb") as file:
            file.write(seal(struct.pack("<8sII", b"UKVBLOCK", 1, number)))
            file.seek(offset)
            file.write(PAYLOAD * length)
        rows = b"".join(chain_rows(number, keys, sample, offset))
        (folder / f"{number:010}.index").write_bytes(seal(struct.pack("<8sII", b"UKVINDEX", 1, number)) + rows)
    return count * length, private
