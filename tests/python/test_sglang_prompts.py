"""The chains and users of SGLang's pages, with stand-ins for its tree and controller. full/test_sglang_server.py has the real ones."""

from dataclasses import dataclass, replace
from types import SimpleNamespace

import pytest
from ultrakv._sglang_prompts import Owner, Prompts, chain_through, watch


@dataclass
class Key:
    tokens: str
    cache_salt: str | None = None
    request_cache_salt: str | None = None

    def __len__(self):
        return len(self.tokens)

    def __getitem__(self, part):
        return replace(self, tokens=self.tokens[part])

    def maybe_to_bigram_view(self, _is_eagle):
        return self, None


class Controller(SimpleNamespace):
    def _page_transfer(self, operation):
        return operation.prefix_keys


class Tree:
    page_size = 2
    hicache_storage_pass_prefix_keys = True
    tree_core = SimpleNamespace(is_eagle=False, get_hash_values=lambda _node: ["own"])

    def __init__(self, **backend):
        self.cache_controller = Controller(storage_backend=SimpleNamespace(**backend))

    def match_prefix(self, _params):
        return "result"

    insert = match_prefix

    def get_prefix_hash_values(self, _node):
        return ["ancestor"]


watch(Tree, Controller, lambda key, page_size: [key.tokens])


def request(*key):
    return SimpleNamespace(key=Key(*key), req=object())


@pytest.mark.parametrize("prefix", ["ab", "abc", "abcde", "abb", "abcdebcd"])
def test_a_chain_has_each_page_once(prefix):
    assert chain_through(list("cd"), list(prefix)) == list("abcd")


def test_only_our_backend_gets_longer_prefixes():
    def prefixes(tree):
        assert tree.match_prefix(request("abc")) == "result"
        operation = SimpleNamespace(prefix_keys=None, sidecar_hash_values=["gained", "read"])
        return tree.get_prefix_hash_values(1), tree.cache_controller._page_transfer(operation)

    assert prefixes(Tree(ultrakv_prompts=Prompts())) == (["ancestor", "own"], ["gained", "read"])
    assert prefixes(Tree()) == (["ancestor"], None)


def test_a_prompt_belongs_to_the_salt_and_the_time_of_its_request():
    prompts = Prompts()
    tree = Tree(ultrakv_prompts=prompts)
    tree.match_prefix(request("abc", "derived from images", "ana"))
    owner = prompts.owner("ab")
    tree.insert(request("abcd", "derived from images", "derived from images"))
    assert owner.cache_salt == "ana"
    assert prompts.owner("ab") == owner


def test_a_forgotten_prompt_is_not_taken_for_one_without_a_user(monkeypatch):
    monkeypatch.setattr("ultrakv._sglang_prompts._PROMPTS_MAX", 2)
    prompts = Prompts()
    for key in "abac":
        prompts.record(key, "ana", is_request=True)
    assert [key for key in "abc" if prompts.owner(key) is None] == ["b"]


def test_pages_without_chains_have_no_user():
    prompts = Prompts()
    tree = Tree(ultrakv_prompts=prompts)
    tree.hicache_storage_pass_prefix_keys = False
    tree.match_prefix(request("abcd", "ana", "ana"))
    assert prompts.owner("cd") == Owner()
