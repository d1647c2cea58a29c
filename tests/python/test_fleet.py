"""Routing to several model servers: prefixes, models, changes of the fleet, further routes, prefilling, and several gateways."""

import json
import shutil
import subprocess
from threading import Event

import openai
import programs
import pytest
from fleet import admin, client_of, document, refused, route, send, server_of, settings
from harness import common, testbed
from harness.testbed import wait_until
from model_server import Reply, chunk, stream, whole


def test_prompts_spread_and_return_to_their_prefix(binary, serve):
    with testbed.start_node(binary, settings(a=serve(), b=serve())) as node:
        first = {text: route(node, text) for text in (document() for _ in range(30))}
        assert set(first.values()) == {"a; reason=load", "b; reason=load"}
        assert all(route(node, f"{text} And then?") == header.replace("load", "prefix") for text, header in first.items())
        assert sum(server["requests"] for server in json.loads(node.get("/v1/overview", "admin")[1])["servers"]) == 60
        assert testbed.metric(node, "ultrakv_model_server_tokens_total") == 60 * 11
        assert "server a | up | 0 active" in common.output(binary, "monitor", "--admin", f"http://{node.admin}", "--count", 1, "--verbose")


def test_models_are_learned_from_the_servers(binary, serve):
    a, b = serve("m"), serve("second")
    with testbed.start_node(binary, settings(a=a, b=b)) as node:
        assert [model.id for model in client_of(node).models.list()] == ["m", "second"]
        assert {(model, server_of(node, document(), model=model)) for model in ["m", "second"] * 8} == {("m", "a"), ("second", "b")}
        with refused("model_not_found"):
            route(node, "hello", model="adapter")
        b.models.append("adapter")
        wait_until(lambda: "adapter" in admin(node)["b"]["models"], "the adapter")
        assert server_of(node, "hello", model="adapter") == "b"


def test_a_server_is_added_drained_and_removed(binary, serve):
    name = f"a@127.0.0.1:{serve('m').server_port}"
    with testbed.start_node(binary, settings(a=serve("m"))) as node:
        for invalid in ("a@127.0.0.2:1", "b@127.0.0.1:1", "a@localhost:1", "b"):
            assert admin(node, "PUT", invalid, {}) == "model_server_invalid"
        assert admin(node, "PUT", name, {})[name]["models"] == ["m"]
        assert admin(node, "PUT", "a", {"draining": True})["a"]["state"] == "draining"
        assert {server_of(node, document()) for _ in range(8)} == {name}
        assert admin(node, "DELETE", "a") == "model_server_not_added"
        assert list(admin(node, "DELETE", name)) == ["a"]
        with refused("model_unreachable"):
            route(node, "hello")
        admin(node, "PUT", "a", {"draining": False})
        assert server_of(node, "hello") == "a"


def start_gateway_for_name(binary, hosts, port):
    """A node whose model servers are behind the name engines.test, which it resolves with this hosts file."""
    if not shutil.which("unshare") or subprocess.run(["unshare", "--mount", "true"]).returncode:
        programs.missing("an `unshare` that can make a mount namespace")
    hosts.with_name("host.conf").write_text("multi on\n")
    wrapper = hosts.with_name("ultrakv")
    wrapper.write_text(f"""#!/bin/sh
export RESOLV_HOST_CONF={hosts.parent}/host.conf
exec unshare --mount sh -c 'mount --bind {hosts} /etc/hosts && exec "$@"' sh {binary} "$@"
""")
    wrapper.chmod(0o755)
    target = {"url": f"http://engines.test:{port}", "networks": ["127.0.0.0/8"]}
    return testbed.start_node(wrapper, {"outbound": {"targets": {"all": target}}, "model": {"name": "m", "servers": ["all"]}})


def test_thousands_of_addresses_are_used_and_further_ones_reported(binary, serve, tmp_path):
    addresses = [f"127.1.{number // 100}.{1 + number % 100}" for number in range(4100)]
    port = serve(address=(addresses[4095], 0)).server_port
    hosts = tmp_path / "hosts"
    hosts.write_text("".join(f"{address} engines.test\n" for address in addresses))
    with start_gateway_for_name(binary, hosts, port) as node:
        assert node.wait_for_log(r'too many model servers.*"unused":(\d+)')[0] == "4"
        name = f"all@{addresses[4095]}:{port}"
        wait_until(lambda: admin(node)[name]["state"] == "up", "the last server")
        assert server_of(node, document()) == name


def test_each_address_of_a_host_name_is_a_server(binary, serve, tmp_path):
    port = serve(address=("127.0.0.2", 0)).server_port
    serve(address=("127.0.0.3", port))
    hosts = tmp_path / "hosts"
    hosts.write_text("127.0.0.2 engines.test\n127.0.0.3 engines.test\n")
    with start_gateway_for_name(binary, hosts, port) as node:
        names = [f"all@127.0.0.{host}:{port}" for host in (2, 3)]
        assert {server_of(node, document()) for _ in range(30)} == set(names)
        admin(node, "PUT", names[0], {"draining": True})
        hosts.write_text("127.0.0.3 engines.test\n")
        wait_until(lambda: list(admin(node)) == ["all"], "the address to go")
        hosts.write_text("127.0.0.2 engines.test\n127.0.0.3 engines.test\n")
        wait_until(lambda: [server["state"] for server in admin(node).values()] == ["up", "up"], "a new server at that address")


def test_a_stored_response_is_continued_on_its_server_and_only_by_its_service(binary, serve):
    servers = {"a": serve(), "b": serve()}
    response = {"id": "resp_1", "object": "response", "usage": {"input_tokens": 7, "output_tokens": 2}}
    events = [{"type": "response.created", "response": response}, {"type": "response.completed", "response": response}]
    for server in servers.values():
        server.play(events, Reply(response | {"id": "resp_2", "previous_response_id": "resp_1"}))
    with testbed.start_node(binary, settings(**servers)) as node:
        responses = client_of(node).responses
        raw = responses.with_raw_response.create(model="m", input="hello", stream=True, extra_body={"request_id": "resp_9"})
        holder, (first,) = raw.headers["x-ultrakv-route"][0], {event.response.id for event in raw.parse()}
        assert admin(node, "PUT", holder, {"draining": True})[holder]["prompt_tokens"] == 7
        raw = responses.with_raw_response.create(model="m", input="more", previous_response_id=first)
        assert (raw.headers["x-ultrakv-route"], raw.parse().previous_response_id) == (f"{holder}; reason=stored", first)
        sent = [json.loads(body) for body in servers[holder].bodies]
        assert (sent[1]["previous_response_id"], len(sent[1]["cache_salt"]), "stream_options" in sent[0]) == ("resp_1", 64, False)
        assert responses.retrieve(first).id == first and "request_id" not in sent[0]
        with pytest.raises(openai.BadRequestError, match="background"):
            responses.create(model="m", input="hello", background=True)
        with pytest.raises(openai.BadRequestError, match="streamed again"):
            responses.retrieve(first, stream=True)
        for service, name in [("other", first), ("default", "resp_1")]:
            with refused("response_not_found"):
                client_of(node, service).responses.retrieve(name)


def test_messages_and_embeddings_pass_through_and_fail_over(binary, serve):
    server = serve()
    usage = {"input_tokens": 3, "cache_read_input_tokens": 16}
    events = [{"type": "message_start", "message": {"usage": usage}}, {"type": "content_block_delta", "delta": {"text": "hi"}}]
    message = {"model": "m", "messages": [], "max_tokens": 9, "temperature": 0, "stream": True}
    with testbed.start_node(binary, settings(a=server)) as node:
        server.play([{"type": "error", "error": {"message": "overloaded"}}], [*events, {"type": "message_stop"}], events)
        for last in ("message_stop", "error"):
            status, text = send(node.http, "POST", "/v1/messages", message)
            names = [line.removeprefix("event: ") for line in text.splitlines() if line.startswith("event:")]
            assert (status, names) == (200, ["message_start", "content_block_delta", last])
        assert [admin(node)["a"][field] for field in ("prompt_tokens", "cached_tokens")] == [19, 16]

        server.play(Reply({}, 503), Reply({"data": [{"index": 0, "embedding": [0.1, -2.5e-7]}], "usage": {"prompt_tokens": 2}}))
        raw = client_of(node).embeddings.with_raw_response.create(model="m", input="hello", encoding_format="float")
        assert (raw.headers["x-ultrakv-route"], raw.parse().data[0].embedding) == ("a; reason=failover", [0.1, -2.5e-7])


def test_a_prefiller_computes_long_prompts_first_and_is_not_needed(binary, serve):
    prefiller, decoder = serve(), serve()
    prefiller.play(stream({"content": "x"}), Reply({}, 503))
    with testbed.start_node(binary, settings(prefill=["p"], p=prefiller, d=decoder)) as node:
        text = document()
        assert route(node, text, max_completion_tokens=50) == "d; reason=prefilled"
        first, second = json.loads(prefiller.bodies[0]), json.loads(decoder.bodies[0])
        assert (first["max_tokens"], first["kv_transfer_params"]["do_remote_decode"], second["max_completion_tokens"]) == (1, True, 50)
        assert first["cache_salt"] == second["cache_salt"] and "max_completion_tokens" not in first
        assert (route(node, f"{text} And then?"), len(prefiller.bodies)) == ("d; reason=prefix", 1)
        assert route(node, document()) == "d; reason=load"
        decoder.play(Reply({}, 503))
        prefiller.play(whole({"content": "ok"}))
        assert route(node, "hello") == "p; reason=failover"


def test_gateways_share_prefixes_load_and_draining_and_a_restarted_one_catches_up(binary, serve):
    servers, may_end = {"a": serve(), "b": serve()}, Event()

    def held():
        yield chunk({"content": "x"})
        may_end.wait(120)
        yield from stream()

    def active(node):
        return sum(server["active"] for server in admin(node).values())

    with testbed.start_cluster(binary, 3, settings(**servers)) as cluster:
        first, second, third = cluster.nodes
        assigned = {text: server_of(third, text) for text in (document() for _ in range(8))}
        # Load travels with the events before it, so it shows that those have arrived.
        for server in servers.values():
            server.play(held())
        with client_of(third).chat.completions.create(model="m", messages=[], stream=True):
            wait_until(lambda: active(first) == active(second) == 1, "the shared load")
            testbed.kill(third)
        wait_until(lambda: active(first) == 0, "a dead node's load to go")
        for server in servers.values():
            server.play(held())
        with client_of(first).chat.completions.create(model="m", messages=[], stream=True):
            third.start()
            wait_until(lambda: active(third) == 1, "the restarted node to catch up")
        may_end.set()
        for server in servers.values():
            server.play(whole({"content": "ok"}))
        for node, (text, name) in zip([second, third] * 4, assigned.items(), strict=True):
            assert route(node, f"{text} And then?") == f"{name}; reason=prefix"
        wait_until(lambda: isinstance(admin(first, "PUT", "a", {"draining": True}), dict), "the change to be stored")
        wait_until(lambda: admin(third)["a"]["state"] == "draining", "the other nodes to follow")
