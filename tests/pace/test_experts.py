"""vLLM's expert balancer moves parameters in place, and the model stays the same."""

import time
from types import SimpleNamespace

import pytest
import torch
from ultrakv.vllm import _weights
from vllm.distributed.eplb.rebalance_execute import copy_rows
from vllm.model_executor.models.interfaces import MixtureOfExperts

EXPERTS = 4


def parameter(*shape):
    return torch.nn.Parameter(torch.randn(*shape), requires_grad=False)


class Experts(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = parameter(EXPERTS, 8, 8)
        self.scale = parameter(EXPERTS, 2)
        self.gate = parameter(EXPERTS, 8)

    def get_expert_weights(self):
        return [self.weight.view(EXPERTS, -1), self.scale.view(EXPERTS, -1)]

    def set_eplb_state(self, **_):
        pass


class Model(torch.nn.Module):
    """As in a multimodal model, the balancer knows only a submodule."""

    def __init__(self):
        super().__init__()
        self.language = torch.nn.Module()
        self.language.moe_layers = torch.nn.ModuleList([Experts(), Experts()])
        self.last = self.language.moe_layers[-1]
        MixtureOfExperts.set_eplb_state(self.language, None, None, None)

    def rebalance(self):
        """A redundant copy of the first expert replaces the second."""
        for tensors in self.language.expert_weights:
            copy_rows(tensors, [1], tensors, [0])


class Worker:
    def __init__(self, folder, monkeypatch, *, balances=True):
        torch.manual_seed(0)
        self.model = Model()
        self.draft = Model()
        self.model_runner = SimpleNamespace(reload_weights=lambda: None)
        files = SimpleNamespace(model=str(folder), model_weights="", revision=None)
        monkeypatch.setattr(_weights, "draft_config", lambda _: files)
        self.vllm_config = SimpleNamespace(
            instance_id=str(time.time_ns()),
            model_config=files,
            load_config=SimpleNamespace(load_format="auto", download_dir=None),
            parallel_config=SimpleNamespace(enable_eplb=balances),
            device_config=SimpleNamespace(device_type="cuda"),
        )
        self.weights = _weights.Weights(self, "revision")

    def get_model(self):
        return self.model

    def get_draft_model(self):
        return self.draft

    def apply_model(self, function):
        return function(self.model)

    def sleep(self, _level):
        self.model = self.draft = SimpleNamespace()

    def collective_rpc(self, method, args=()):
        return [getattr(self, method)(*args)]

    def name_after_reset(self):
        self.weights.may_have_changed = True
        self.weights.verify()
        return self.weights.identity(None).digest()


@pytest.fixture
def start(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return lambda **options: Worker(tmp_path, monkeypatch, **options)


def test_balanced_experts_keep_the_name_of_their_checkpoint(start):
    worker = start()
    name = start(balances=False).name_after_reset()
    assert name is not None
    for model in (worker.model, worker.draft):
        model.rebalance()
        worker.apply_model(repr)
        assert worker.name_after_reset() == name


def test_experts_that_apply_model_changes_are_noticed(start):
    worker = start()
    worker.apply_model(lambda model: model.last.weight.add_(1))
    assert worker.name_after_reset() is None


def test_apply_model_reads_no_weights_that_sleep(start):
    worker = start()
    worker.sleep(1)
    assert worker.apply_model(lambda _: "result") == "result"


@pytest.mark.parametrize(("name", "balances"), [("gate", True), ("weight", False)])
def test_a_write_to_what_does_not_move_is_noticed(start, name, balances):
    worker = start(balances=balances)
    getattr(worker.model.last, name).add_(1)
    assert worker.name_after_reset() is None


def test_runs_that_train_only_experts_share_no_name(start):
    names = {start().name_after_reset()}
    for change in (1, 2):
        worker = start()
        worker.model.last.weight.add_(change)
        _weights.name_version(worker, "step 1")
        worker.model.rebalance()
        names.add(worker.name_after_reset())
    assert len(names - {None}) == 3
