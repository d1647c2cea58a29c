"""A gateway in front of prefillers, decoders and data-parallel ranks that follow the protocols of vLLM and SGLang."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from fleet import admin, document, route, send, settings, vllm_metrics
from harness import testbed
from harness.testbed import wait_until
from model_server import Reply, chunk, stream, whole

RANK = "x-data-parallel-rank"
OK = whole({"content": "ok"})
ERROR = Reply({"error": {"message": "the engine is dead"}}, 500)
NIXL = {"do_remote_prefill": True, "do_remote_decode": False, "remote_block_ids": [[4, 9]], "remote_engine_id": "p", "remote_port": 5600}


def vllm(serve, ranks=1):
    server = serve("m", owned_by="vllm")
    server.pages["/metrics"] = lambda: vllm_metrics(*[0] * ranks)
    return server


def sglang(serve, ranks=1, mode="null", port=8998):
    server = serve("m", owned_by="sglang")
    info = {"dp_size": 1, "attn_dp_size": ranks, "disaggregation_mode": mode, "disaggregation_bootstrap_port": port}
    server.pages["/server_info"] = lambda: json.dumps(info)
    return server


def sent(server, field):
    return [json.loads(body).get(field) for body in server.bodies]


def nixl_prefill(body, _):
    is_valid = body["kv_transfer_params"]["do_remote_decode"] and not body["stream"] and "stream_options" not in body
    return Reply(OK.body | {"kv_transfer_params": NIXL}) if is_valid else ERROR


def test_a_decoder_gets_nixls_parameters_for_a_single_sequence(binary, serve):
    prefiller = vllm(serve)
    decoder = vllm(serve)
    prefiller.play(nixl_prefill)
    requests = [
        ("chat/completions", {"messages": [{"content": document()}], "stream": True, "stream_options": {"include_usage": True}}, NIXL),
        ("messages", {"messages": [{"content": document()}]}, NIXL),
        ("responses", {"input": document()}, NIXL),
        ("completions", {"prompt": list(range(2000))}, NIXL),
        ("completions", {"prompt": [document()]}, NIXL),
        ("completions", {"prompt": [document(), document()]}, None),
        ("completions", {"prompt": document(), "n": 2}, None),
    ]
    with testbed.start_node(binary, settings(prefill=["p"], p=prefiller, d=decoder)) as node:
        assert {send(node.http, "POST", f"/v1/{path}", body)[0] for path, body, _ in requests} == {200}
    # In push mode, the two requests of a hand-over need an id of their own.
    ids = [parameters.get("transfer_id") for parameters in sent(prefiller, "kv_transfer_params")]
    expected = [parameters and parameters | {"transfer_id": name} for (*_, parameters), name in zip(requests, ids, strict=True)]
    assert sent(decoder, "kv_transfer_params") == expected
    assert (len(set(filter(None, ids))), ids[5:]) == (5, [None, None])


def test_a_second_decoder_is_not_sent_to_blocks_that_the_first_may_have_freed(binary, serve):
    servers = {name: vllm(serve) for name in "pab"}
    servers["p"].play(nixl_prefill)
    for name in "ab":
        servers[name].play(lambda body, _: ERROR if "kv_transfer_params" in body else OK)
    with testbed.start_node(binary, settings(prefill=["p"], **servers)) as node:
        assert route(node, document()).endswith("reason=failover")


class Rooms:
    """Each half of SGLang responds only once the other has come to the same room, at the prefiller's address and rank."""

    def __init__(self):
        self.barriers = {}

    def meet(self, body, *place):
        assert 0 <= body["bootstrap_room"] < 2**63
        self.barriers.setdefault((body["bootstrap_room"], *place), threading.Barrier(2, timeout=30)).wait()

    def prefiller(self, serve, port, ranks=1):
        def prefill(body, headers):
            self.meet(body, "127.0.0.1", port, int(headers.get(RANK, 0)))
            return stream({"content": "o"}, reason="length") if body.get("stream") else whole({"content": "o"}, "length")

        server = sglang(serve, ranks, "prefill", port)
        server.play(prefill)
        return server

    def decoder(self, serve, reply=lambda: OK):
        def decode(body, _):
            self.meet(body, body["bootstrap_host"], body["bootstrap_port"], body["disagg_prefill_dp_rank"])
            return reply()

        server = sglang(serve, mode="decode")
        server.play(decode)
        return server


@pytest.mark.parametrize("is_stream", [False, True])
def test_sglangs_halves_meet_and_a_conversation_stays_on_its_prefill_rank(binary, serve, is_stream):
    rooms = Rooms()
    decoder = rooms.decoder(serve)
    texts = [document() for _ in range(4)]
    turns = [*enumerate(texts), *((None, f"{text} And then?") for text in texts), (2, "hi")]
    with testbed.start_node(binary, settings(prefill=["p"], p=rooms.prefiller(serve, 9001, ranks=4), d=decoder)) as node:
        for rank, text in turns:
            body = {"messages": [{"content": text}], "stream": is_stream, "routed_dp_rank": rank, "bootstrap_room": 7, "bootstrap_port": 1}
            assert '"ok"' in send(node.http, "POST", "/v1/chat/completions", body)[1]
    assert sent(decoder, "disagg_prefill_dp_rank") == [0, 1, 2, 3, 0, 1, 2, 3, 2]
    assert len(set(sent(decoder, "bootstrap_room"))) == len(turns)


def test_a_half_gets_no_request_until_it_has_reported_its_role(binary, serve):
    rooms = Rooms()
    servers = {"p": rooms.prefiller(serve, 9001), "d": rooms.decoder(serve)}
    may_respond = threading.Event()
    reads = []
    info = servers["d"].pages["/server_info"]
    servers["d"].pages["/server_info"] = lambda: reads.append(1) or (may_respond.wait(120) and info())
    with testbed.start_node(binary, settings(prefill=["p"], **servers)) as node:
        status, _ = send(node.http, "POST", "/v1/chat/completions", {"messages": [{"content": "hi"}]})
        assert (status, servers["d"].bodies, admin(node)["d"]["state"]) == (503, [], "down")
        may_respond.set()
        wait_until(lambda: admin(node)["d"]["state"] == "up", "the decoder's role")
        assert (route(node, "hi"), reads) == ("d; reason=prefilled", [1])


def test_only_a_server_in_a_pool_must_report_its_role(binary, serve):
    server = sglang(serve)
    server.pages["/server_info"] = lambda: Reply({}, 429)
    with testbed.start_node(binary, settings(a=server)) as node:
        assert route(node, "hi").startswith("a")
    with testbed.start_node(binary, settings(prefill=["p"], p=sglang(serve, mode="prefill"), a=server)) as node:
        wait_until(lambda: admin(node)["p"]["state"] == "up", "the prefiller's role")
        assert admin(node)["a"]["state"] == "down"


def test_a_prefiller_is_free_while_its_decoder_generates(binary, serve):
    rooms = Rooms()
    may_end = threading.Event()
    config = settings(prefill=["p"], p=rooms.prefiller(serve, 9001), d=rooms.decoder(serve, lambda: may_end.wait(120) and OK))
    with testbed.start_node(binary, config) as node, ThreadPoolExecutor(1) as pool:
        response = pool.submit(route, node, "hi")
        wait_until(lambda: admin(node)["p"]["requests"] and not admin(node)["p"]["active"], "the prefill to end")
        may_end.set()
        assert response.result() == "d; reason=prefilled"


@pytest.mark.parametrize(("pool", "hangs"), [("pq", False), ("pq", True), ("de", False)])
def test_a_broken_half_is_replaced_in_a_new_room(binary, serve, pool, hangs):
    rooms = Rooms()
    ended = threading.Event()
    servers = {"p": rooms.prefiller(serve, 9001), "q": rooms.prefiller(serve, 9002), "d": rooms.decoder(serve), "e": rooms.decoder(serve)}
    first = threading.Lock()

    def failing_first(respond):
        def reply(*request):
            if not first.acquire(blocking=False):
                return respond(*request)
            ended.wait(120 * hangs)
            return ERROR

        return reply

    config = settings(prefill="pq", **servers)
    for name in pool:
        servers[name].play(failing_first(servers[name].replies[0]), ERROR)
        config["outbound"]["targets"][name]["timeout"] = "2s"
    with testbed.start_node(binary, config) as node:
        assert route(node, document())[0] in "de"
        ended.set()
    assert len({sent(servers[name], "bootstrap_room")[0] for name in pool}) == 2


def test_a_request_fails_at_once_if_a_half_refuses_it_or_a_pool_is_empty(binary, serve):
    rooms = Rooms()
    servers = {"p": rooms.prefiller(serve, 9001), "d": rooms.decoder(serve)}
    servers["p"].play(Reply({"message": "too long"}, 400))
    with testbed.start_node(binary, settings(prefill=["p"], **servers)) as node:
        assert send(node.http, "POST", "/v1/completions", {"prompt": "hi"})[0] == 400
        for name in servers:
            admin(node, "PUT", name, {"draining": True})
            assert send(node.http, "POST", "/v1/completions", {"prompt": "hi"})[0] == 503
            admin(node, "PUT", name, {"draining": False})


@pytest.mark.parametrize("engine", [vllm, sglang])
def test_a_conversation_stays_on_its_rank_through_any_gateway(binary, serve, engine):
    server = engine(serve, 4)
    may_end = threading.Event()

    def held(*_):
        yield chunk({"content": "x"})
        may_end.wait(120)
        yield from stream()

    with testbed.start_cluster(binary, 2, settings(a=server)) as cluster, ThreadPoolExecutor(1) as pool:
        first, second = cluster.nodes
        ranks = {text: route(first, text)[-1] for text in (document() for _ in range(12))}
        assert len(set(ranks.values())) > 1
        server.play(held, OK)
        chosen = pool.submit(route, first, "hi", extra_headers={RANK: "3"})
        # The load reaches the other gateway after the requests before it.
        wait_until(lambda: len(server.bodies) == admin(second)["a"]["active"] == 1, "the load of rank 3")
        may_end.set()
        assert chosen.result().endswith("rank=3")
        for text, rank in ranks.items():
            assert route(second, f"{text} And then?") == f"a; reason=prefix; rank={rank}"
            assert server.headers[RANK] == rank


def test_a_failover_leaves_the_server_before_it_tries_other_ranks(binary, serve):
    servers = {"a": vllm(serve, 16), "b": vllm(serve)}
    servers["a"].play(ERROR)
    with testbed.start_node(binary, settings(**servers)) as node:
        assert {route(node, document())[0] for _ in range(8)} == {"b"}
    assert RANK not in servers["b"].headers


def test_a_server_that_has_lost_ranks_fails_no_request(binary, serve):
    server = vllm(serve, 8)
    refusal = Reply({"error": {"message": "data_parallel_rank 5 is out of range [0, 1)."}}, 400)
    with testbed.start_node(binary, settings(a=server)) as node:
        server.pages["/metrics"] = lambda: vllm_metrics(0)
        server.play(lambda _, headers: refusal if int(headers.get(RANK, 0)) else OK)
        wait_until(lambda: "rank" not in route(node, document()), "the new number of ranks", 40)
