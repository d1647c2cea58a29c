"""What a load into a GPU notices of damage to the node's memory, and what is found afterwards."""

import contextlib
import glob
import json
from time import time

import damage
import gpulib
import pytest
from harness import common, persistence, restarts, testbed
from harness.testbed import MIB, chain, wait_until


class Prompt:
    """Four blocks that a GPU has stored."""

    def __init__(self, node, memory, client, gpu):
        self.node = node
        self.gpu = gpu
        self.cache = client.namespace("damaged")
        self.keys = chain(4)
        self.blocks = memory.fill(self.keys)
        assert self.save() == 4

    def save(self, **request):
        return self.cache.for_request(**request).store_pages(self.keys, self.gpu, range(4))

    def load(self):
        return self.cache.load_pages(self.keys, self.gpu, range(4, 8))

    def plant(self, fault):
        fault(self.node, self.blocks[2], self.blocks[3], 3)


@contextlib.contextmanager
def stored(binary, memory, **settings):
    node = gpulib.start(binary, 1, bytes_max=16 * MIB, entry_bytes_max=MIB, **settings)
    with node, node.client() as client, memory.export(client) as gpu:
        yield Prompt(node, memory, client, gpu)


@pytest.mark.parametrize("fault", [damage.swap_block, damage.zero_page, damage.reuse_page])
@pytest.mark.parametrize("ecc", [False, True])
def test_a_wrong_page_ends_the_load_and_the_next_save_replaces_its_block(binary, memory, fault, ecc):
    with stored(binary, memory, ecc=ecc) as prompt:
        prompt.plant(fault)
        assert prompt.load() == 2
        # The background verifier has the damaged block too, and may remove its successor once.
        wait_until(lambda: prompt.save() == prompt.load() == 4, "the block to be replaced")
        assert [memory.read(page) for page in range(4, 8)] == prompt.blocks


@pytest.mark.simulated
@pytest.mark.parametrize("ecc", [False, True])
def test_a_page_that_is_reused_during_the_load_ends_it(binary, memory, ecc):
    with stored(binary, memory, ecc=ecc) as prompt:
        assert damage.during(prompt.node, prompt.load, lambda: prompt.plant(damage.reuse_page)) == 2


def test_what_a_sample_does_not_check_is_found_in_the_background(binary, memory):
    with stored(binary, memory, ecc=True) as prompt:
        assert "gpu_loads_sampled" in common.output(binary, "doctor", "--json", "--admin", prompt.node.admin)
        prompt.plant(damage.flip_bit)
        assert prompt.load() == 4 and memory.read(6) != prompt.blocks[2]
        wait_until(lambda: prompt.cache.lookup(prompt.keys) == 2, "the block's removal")
        # The engine has the damaged copy, even for its later requests.
        assert prompt.save(began=time() + 1, is_late=True) == 2
        assert prompt.load() == 2
        assert testbed.metric(prompt.node, "ultrakv_blocks_corrupt_total") == 1


def test_the_full_hash_finds_a_bit_at_once_without_ecc_and_on_other_paths(binary, memory):
    # Where the kernel shows no memory controller, the default is under test.
    settings = {"ecc": False} if glob.glob("/sys/devices/system/edac/mc/mc*") else {}
    with stored(binary, memory, **settings) as prompt:
        assert prompt.load() == 4
        prompt.plant(damage.flip_bit)
        assert prompt.load() == 2
        assert "gpu_loads_hashed" in common.output(binary, "doctor", "--json", "--admin", prompt.node.admin)
    with stored(binary, memory, ecc=True) as prompt:
        prompt.plant(damage.flip_bit)
        assert prompt.cache.load(prompt.keys, [bytearray(len(block)) for block in prompt.blocks]) == 2


def test_a_restored_block_is_hashed_in_full_at_its_first_load(binary, memory, tmp_path):
    with restarts.memory_folder() as folder:
        settings = restarts.settings(folder) | {"node": {"data": str(tmp_path)}}
        settings["cache"]["ecc"] = True
        with gpulib.Node(binary, json.dumps(settings), gpus=1) as node:
            with node.client() as client, memory.export(client) as gpu:
                prompt = Prompt(node, memory, client, gpu)
            prompt.plant(damage.flip_bit)
            persistence.stop(node)
            node.start()
            with node.client() as client, memory.export(client) as gpu:
                prompt.cache, prompt.gpu = client.namespace("damaged"), gpu
                wait_until(lambda: prompt.cache.lookup(prompt.keys) == 4, "the blocks to be restored")
                assert prompt.load() == 2
                damage.zero_page(node, prompt.blocks[1], None, 0)
                assert prompt.load() == 1
