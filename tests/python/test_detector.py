"""The Detector's verdicts, its corpus and its embeddings."""

import concurrent.futures
import json
import random

import pytest
from harness import common, testbed
from harness.services import DETECTOR, SETTINGS, Services
from model_server import Reply

FIXTURE = common.ROOT / "model/fixtures/bert"


@pytest.fixture(scope="module")
def members(binary):
    with testbed.start_cluster(binary, 2, SETTINGS) as cluster:
        yield [Services.of(node) for node in cluster.nodes]


def text(seed, changed=0):
    words = [f"w{number}" for number in random.Random(seed).sample(range(5000), 60)]
    return " ".join("other" if at % 15 == 7 and at < 15 * changed else word for at, word in enumerate(words))


def compare(services, one, other, route="ai/semantic-similarity"):
    return services.json(f"{DETECTOR}/{route}", {"text1": one, "text2": other})


def found(services, content):
    return [match["id"] for match in services.json(f"{DETECTOR}/corpus/search", {"content": content})["data"]["matches"]]


def add(services, **documents):
    body = {"documents": [{"id": name, "content": content} for name, content in documents.items()]}
    return services.json(f"{DETECTOR}/corpus/documents", body)["data"]


def test_a_copy_is_found_and_the_released_score_stays(members):
    result = compare(members[0], text(1), text(1, changed=4), "similarity")["data"]
    assert (result["is_similar"], result["similarity_score"]) == (True, pytest.approx(46 / 70))
    result = compare(members[0], "We hire C++ developers in Leeds", "We hire C# developers in Leeds")
    assert (result["data"]["is_similar"], result["data"]["conflicts"]) == (False, [["c++", "c#"]])
    assert (result["data"]["method"], "Only the wording" in result["warnings"][0]) == ("lexical", True)
    page = "".join(f"<p class=\"text of page\">{word}</p>" for word in text(2).split())
    assert members[0].json(f"{DETECTOR}/ai/plagiarism", {"content": page, "reference_texts": [text(2)]})["data"]["is_plagiarized"]
    body = {"content": "We hire C++ developers in Leeds", "reference_texts": ["We hire C# developers in Leeds"]}
    assert not members[0].json(f"{DETECTOR}/ai/plagiarism", body)["data"]["is_plagiarized"]
    cut = members[0].json(f"{DETECTOR}/quality", {"content": "The first step is done, and the second is to"})
    assert cut["data"]["quality_rating"] == "poor"


def test_a_corpus_is_searched_from_any_node_and_follows_changes(members):
    first, second = members
    assert add(first, a=text(10), b=text(10, changed=2), c=text(11)) == {"added": 3, "replaced": 0}
    assert found(second, text(10).upper()) == ["a", "b"]
    assert add(second, a=text(12)) == {"added": 0, "replaced": 1}
    assert [first.json(f"{DETECTOR}/corpus/documents/b", method="DELETE")["data"]["deleted"] for _ in range(2)] == [1, 0]
    assert first.json(f"{DETECTOR}/corpus/search", {"content": text(10)})["data"] == {"matches": [], "compared": 0, "truncated": False}
    assert found(first, text(12, changed=3)) == ["a"]


def test_writers_of_the_same_buckets_lose_no_document(members):
    with concurrent.futures.ThreadPoolExecutor(6) as pool:
        list(pool.map(lambda number: add(members[number % 2], **{f"copy-{number}": text(20)}), range(10)))
    assert found(members[0], text(20)) == [f"copy-{number}" for number in range(10)]


def test_embeddings_of_the_own_model_equal_those_of_transformers(binary):
    expected = json.loads((FIXTURE / "expected.json").read_text())
    with testbed.start_node(binary, SETTINGS, arguments=["--embedding-model", FIXTURE]) as node:
        for one, other, cosine in expected:
            result = compare(Services.of(node), one, other)["data"]
            assert (result["method"], result["semantic_score"]) == ("semantic", pytest.approx(cosine, abs=1e-5))


def test_embeddings_come_from_a_model_server(binary, serve):
    server = serve("m", "e")
    server.play(*(Reply({"data": [{"index": 0, "embedding": vector}]}) for vector in ([3, 4], [4, 3])), Reply({"data": []}))
    with testbed.start_node(binary, SETTINGS, arguments=["--model", server.url, "--set", "model.embedding_name=e"]) as node:
        result = compare(Services.of(node), "The shop opens late", "La tienda abre tarde")["data"]
        assert (result["is_similar"], result["semantic_score"]) == (True, pytest.approx(0.96))
        assert (server.path, json.loads(server.bodies[0])["model"]) == ("/v1/embeddings", "e")
        failed = Services.of(node).send(f"{DETECTOR}/ai/semantic-similarity", {"text1": text(1), "text2": text(2)})
        assert (failed.status, failed.json()["code"]) == (502, "embedding_failed")
