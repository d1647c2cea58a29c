"""On default settings, no party gets another's data, no answer is replayed wrongly, and logs have no prompts or passwords."""

import contextlib
import itertools
import json
import pathlib
import stat
import subprocess

import pytest
from fleet import settings
from harness import launcher, persistence, resp, testbed
from harness.persistence import Api
from harness.services import SETTINGS, Services
from model_server import SNAPSHOT, Reply, stream, whole
from ultrakv import RequestError

PROCESS, CHAT = "/api/v1/kv-cache/process", "/v1/chat/completions"
HELLO = {"model": "m", "messages": [{"role": "user", "content": "hello"}]}


def post(node, path, body, headers=None, service="default"):
    status, text = Api(node, service).call("POST", path, json.dumps(body), {"content-type": "application/json"} | (headers or {}))
    return status, json.loads(text)


def numbering(server):
    """Makes each response differ."""
    numbers = itertools.count()
    server.play(lambda body, _: (stream if body.get("stream") else whole)({"content": f"answer {next(numbers)}"}))
    return server


def user_file(binary, folder, *names):
    path = folder / "users"
    path.touch(0o600)
    commands = ([binary, "token", "user", name, "--scope", "default:write", "--password-stdin"] for name in names)
    path.write_text("".join(subprocess.check_output(command, input="a long password\n", text=True) for command in commands))
    return {"auth": {"user_file": str(path)}}


def log_in(node, name):
    _, session = post(node, "/api/v1/auth/login", {"username": name, "password": "a long password"})
    return {"authorization": f"Bearer {session['access_token']}"}


def test_people_share_no_conversation_and_no_response(binary, serve, tmp_path):
    server = numbering(serve("m", root=SNAPSHOT))
    with testbed.start_node(binary, settings(a=server) | user_file(binary, tmp_path, "ana", "ben")) as node:
        ana, ben = log_in(node, "ana"), log_in(node, "ben")
        for person, text in [(ana, "salary"), (ben, "what?"), (log_in(node, "ana"), "what?")]:
            assert post(node, PROCESS, {"text": text, "session_id": "chat", "continues": True}, person)[0] == 200
        assert ["salary" in body["prompt"] for body in map(json.loads, server.bodies)] == [True, False, True]

        def ask(person):
            return post(node, CHAT, HELLO | {"temperature": 0}, person)[1]["choices"][0]["message"]["content"]

        answer = ask(ana)
        testbed.wait_until(lambda: ask(ana) == answer, "a cached response")
        assert ask(ben) != answer

        server.play(Reply({"id": "resp_1", "object": "response"}))
        stored = post(node, "/v1/responses", {"model": "m", "input": "a"}, ana)[1]["id"]
        assert [Api(node).call("GET", f"/v1/responses/{stored}", headers=person)[0] for person in (ana, ben)] == [200, 404]


@pytest.mark.parametrize(("root", "fields"), [(SNAPSHOT, {}), ("/model", {"temperature": 0})])
def test_a_sampled_response_or_one_of_uncertain_weights_is_given_again_only_on_request(binary, serve, root, fields):
    request = {"text": "Invent a name."} | fields
    with testbed.start_node(binary, settings(a=numbering(serve("m", root=root)))) as node:
        assert post(node, CHAT, HELLO)[0] == 200
        assert len({post(node, PROCESS, request)[1]["result"] for _ in range(3)}) == 3
        stale = {"cache-control": "max-stale"}
        testbed.wait_until(lambda: post(node, PROCESS, request, stale)[1]["metadata"]["cache"] == "response", "a hit")
        assert post(node, PROCESS, request)[1]["metadata"]["cache"] != "response"
        _, batch = post(node, f"{PROCESS}/batch", {"requests": [{"text": "Invent a name."}] * 3})
        assert len({it["answer"]["result"] for it in batch["results"]}) == 3


def test_tenants_share_no_id_of_a_picture(binary, serve):
    server, part = serve("m"), {"type": "image_url", "image_url": {"url": "data:,"}, "uuid": "upload-1"}
    with testbed.start_node(binary, settings(a=server) | {"services": {"red": {}, "blue": {}}}) as node:
        for service in ("red", "red", "blue"):
            assert post(node, CHAT, {"model": "m", "messages": [{"role": "user", "content": [part]}]}, service=service)[0] == 200
    red, again, blue = (body["messages"][0]["content"][0] for body in map(json.loads, server.bodies))
    assert red == again != blue and red | {"uuid": "upload-1"} == part


@pytest.mark.parametrize(("engine", "status", "sent"), [("vllm", 200, [{"ultrakv_save": False}]), ("sglang", 400, [])])
def test_no_store_reaches_the_engine_or_is_refused(binary, serve, engine, status, sent):
    server = serve("m", owned_by=engine)
    with testbed.start_node(binary, settings(a=server)) as node:
        assert post(node, CHAT, HELLO)[0] == 200
        assert post(node, CHAT, HELLO, {"cache-control": "no-store"})[0] == status
    assert [body.get("kv_transfer_params") for body in map(json.loads, server.bodies)] == [None, *sent]


@pytest.mark.parametrize(("engine", "status"), [("vllm", 400), ("sglang", 400), ("llamacpp", 200)])
def test_no_store_is_refused_for_embeddings_that_an_engine_could_save(binary, serve, engine, status):
    server, request = serve("m", owned_by=engine), {"model": "m", "input": "a"}
    server.play(Reply({"data": []}))
    with testbed.start_node(binary, settings(a=server)) as node:
        assert post(node, "/v1/embeddings", request)[0] == 200
        assert post(node, "/v1/embeddings", request, {"cache-control": "no-store"})[0] == status


def test_no_name_of_an_engines_pages_transfers_or_sessions_passes(binary, serve):
    server = serve("m")
    with testbed.start_node(binary, settings(a=server)) as node:
        pages = {"ultrakv_ttl": 1, "do_remote_prefill": True, "remote_block_ids": [1]}
        for field, value in {"kv_transfer_params": pages, "ec_transfer_params": {"a": 1}, "session_params": {"id": "a"}}.items():
            status, problem = post(node, CHAT, HELLO | {field: value})
            assert (status, problem["error"]["param"]) == (400, field)
        request = HELLO | {"rid": "a", "bootstrap_room": 7, "kv_transfer_params": {"ultrakv_ttl": 1}}
        assert post(node, CHAT, request, {"x-override-rid": "a"})[0] == 200
    (body,) = map(json.loads, server.bodies)
    assert body["kv_transfer_params"]["ultrakv_ttl"] == 1 and not body.keys() & {"rid", "bootstrap_room"}


@pytest.mark.parametrize(("length", "is_accepted"), [(1024, True), (1025, False)])
def test_every_salt_has_one_limit(node, connect, length, is_accepted):
    def stores(cache):
        with contextlib.suppress(RequestError):
            return cache.store(testbed.chain(1), [b"a"]) == 1
        return False

    salt, client = "s" * length, connect(node)
    statuses = [
        post(node, PROCESS, {"text": "a", "max_length": 1, "cache_salt": salt})[0],
        post(node, "/api/v1/kv-cache/erase", {"cache_salt": salt})[0],
        Api(node).call("PUT", "/v1/kv/blocks/a", b"a", {"x-ultrakv-salt": salt})[0],
    ]
    assert [status < 400 for status in statuses] == [is_accepted] * 3
    assert stores(client.namespace("m", salt=salt)) == stores(client.namespace("m").for_user(salt)) == is_accepted


def test_a_servers_error_that_quotes_the_prompt_is_not_logged(binary, serve):
    server = serve("m")
    server.play(lambda body, _: Reply({"error": {"message": f"cannot process {body}"}}, 500))
    with testbed.start_node(binary, settings(a=server)) as node:
        assert post(node, PROCESS, {"text": "code K5090"})[0] >= 500
        persistence.stop(node)
        log = node.log.read_text()
    assert "model_server_failed" in log and "K5090" not in log


def test_no_refusal_shows_the_password_of_a_url(binary):
    url = "http://reader:w0rd@127.0.0.1:1"
    jwt = [f"--set=auth.jwt_{it}" for it in (f"keys={url}", "issuer=a", "audience=b")]
    said = [launcher.refusal(binary, *jwt), launcher.refusal(binary, f"--set=outbound.targets.up.url={url}")]
    said.append(subprocess.run([binary, "cluster", "status", "--admin", url], capture_output=True, text=True).stderr)
    assert all("password" in text and "w0rd" not in text for text in said), said


def test_an_open_data_folder_is_closed(binary, tmp_path):
    data = pathlib.Path(tmp_path, "data")
    data.mkdir()
    data.chmod(0o755)
    with testbed.start_node(binary, arguments=["--data", data]):
        assert stat.S_IMODE(data.stat().st_mode) == 0o700


def test_the_services_write_nothing_without_a_model(binary):
    with testbed.start_node(binary, SETTINGS | {"model": {}}) as node:
        services = Services.of(node)
        status = services.document({"query": "Write to Ana"})
        assert status["status"] == "failed" and "model_unnamed" in json.dumps(status)
        assert services.export("An export needs no model.", "html").status == 200


def test_a_refusal_is_short_and_final(binary):
    with testbed.start_node(binary, resp.SETTINGS) as node:
        status, problem = post(node, "/api/v1/kv-cache/erase", {"x" * 5000: 1})
        assert status == 400 and len(json.dumps(problem)) < 2000
        with resp.Raw(resp.port(node)) as client:
            assert b"buffer_full" in client.pipeline([["SET", "key", "x" * (1 << 20)], ["MGET", *["key"] * 800]])[1]
