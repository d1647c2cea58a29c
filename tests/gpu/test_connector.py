"""The vLLM connector's copies of GPU pages. Driver calls stand in for torch's streams and copies."""

import contextlib
from time import monotonic
from types import SimpleNamespace as Object

import fake_vllm  # noqa: F401 (it provides the modules that the connector imports)
import gpulib
import pytest
from clientlib import chain
from gpulib import Memory
from ultrakv.vllm._copier import Copier, Job
from ultrakv.vllm._pages import CudaPages

FALLBACK = "through pinned host memory"


def tensor(layer):
    return Object(
        shape=[Memory.PAGES, layer.page_bytes],
        dtype="uint8",
        device=Object(type="cuda", index=0),
        stride=lambda: [layer.page_stride, 1],
        element_size=lambda: 1,
        data_ptr=lambda: layer.address,
        untyped_storage=lambda: Object(data_ptr=lambda: layer.address),
    )


class Pages(CudaPages):
    """`pending` is work that the model has started: it takes effect only when somebody waits for the fence."""

    def __init__(self):
        self.memory, self.pending, self.pinned = Memory(), [], 0
        tensors = {f"layer {number}": tensor(layer) for number, layer in enumerate(self.memory.tensors)}
        super().__init__(tensors, dict.fromkeys(tensors, Object(page_size_bytes=Memory.PAGE_BYTES)), Memory.PAGES)

    def _view(self, *_):
        return None

    def pin(self, _):
        self.pinned += 1

    def unpin(self, _):
        self.pinned -= 1

    def fence(self):
        return self

    def synchronize(self):
        gpulib.use_gpu()
        while self.pending:
            self.pending.pop()()

    def copy(self, pages, blocks, fence, *, load):
        fence.synchronize()
        for page, block in zip(pages, blocks, strict=True):
            if load:
                self.memory.write(page, block)
            else:
                block[:] = self.memory.read(page)


@contextlib.contextmanager
def engine(client, use_ipc=True):
    pages = Pages()
    with contextlib.closing(Copier(client, [pages], 3, 120, use_ipc=use_ipc)) as copier:
        yield copier, pages, client.namespace("connector")


def hand_over(writer, reader, attachment=None):
    """One engine saves a chain, and the other loads it."""
    (saver, source, cache), (loader, target, _), keys = writer, reader, chain(3)
    source.pending.append(lambda: source.memory.fill(keys))
    if attachment:
        cache.store(keys, [b"block"] * 3)
        cache = cache.attachment(attachment)
    assert saver.store(Job(keys, source.fence(), monotonic() + 120), cache, source, 0, [0, 1, 2]) == 3
    assert sum(loader.load(Job([*keys, b"missing"], target.fence(), monotonic() + 120), cache, target, 1, [9, 7, 8])) == 2
    assert [target.memory.read(page) for page in (9, 7)] == source.memory.fill(keys)[1:]


def test_engines_with_and_without_ipc_share_blocks(client, caplog):
    with engine(client) as direct, engine(client, use_ipc=False) as staged:
        for attachment in (None, "window"):
            hand_over(direct, staged, attachment)
            hand_over(staged, direct, attachment)
        assert (direct[1].pinned, staged[1].pinned) == (0, 3)
    assert FALLBACK not in caplog.text


def test_without_a_local_node_the_connector_stages_and_says_so_once(node, caplog):
    with node.client(transport="tcp") as client, engine(client) as remote:
        hand_over(remote, remote)
    assert caplog.text.count(FALLBACK) == 1


@pytest.mark.simulated
def test_the_connector_goes_on_when_the_node_loses_its_gpu(binary, caplog):
    with gpulib.start(binary, 1) as node, node.client() as client, engine(client) as local:
        hand_over(local, local)
        assert FALLBACK not in caplog.text
        node.inject("lost-0")
        hand_over(local, local)
    assert caplog.text.count(FALLBACK) == 1
