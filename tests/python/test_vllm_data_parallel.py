"""The vLLM connector without vLLM: ranks that step together."""

from unittest import mock

import pytest
from fake_vllm import Engine
from harness import testbed
from test_vllm_connector import BY_LAYER
from ultrakv.vllm import _worker


@pytest.mark.parametrize(("ranks", "waits"), [(1, True), (2, False)])
def test_an_idle_rank_waits_for_transfers_only_if_no_other_waits_for_it(node, ranks, waits):
    def set_ranks(config):
        config.parallel_config.data_parallel_size = ranks

    with Engine(testbed.url(node), BY_LAYER, change=set_ranks) as engine, mock.patch.object(_worker, "wait", wraps=_worker.wait) as wait:
        engine.step()
        assert wait.called == waits
