"""Requests to a gateway in front of scripted model servers."""

import contextlib
import http.client
import json
import uuid

import openai
import pytest
from harness import testbed


def settings(prefill=(), **servers):
    names = [f"prefill:{name}" if name in prefill else name for name in servers]
    targets = {name: {"url": server.url} for name, server in servers.items()}
    return {"outbound": {"targets": targets}, "model": {"name": "m", "servers": names}, "services": {"other": {}}}


def vllm_metrics(*tokens):
    """Has the generated tokens of each rank."""
    return "".join(f'vllm:generation_tokens_total{{engine="{rank}",model_name="m"}} {count}.0\n' for rank, count in enumerate(tokens))


def client_of(node, service="default"):
    headers = {"x-ultrakv-service": service}
    return openai.OpenAI(base_url=f"{testbed.url(node)}/v1", api_key="none", max_retries=0, default_headers=headers)


def refused(code):
    return pytest.raises(openai.APIStatusError, check=lambda error: error.code == code)


def document():
    return f"{uuid.uuid4()} " * 200


def route(node, text, model="m", **options):
    messages = [{"role": "user", "content": text}]
    return client_of(node).chat.completions.with_raw_response.create(model=model, messages=messages, **options).headers["x-ultrakv-route"]


def server_of(node, text, **options):
    return route(node, text, **options).split(";")[0]


def send(address, method, path, body=None):
    with contextlib.closing(http.client.HTTPConnection(address, timeout=60)) as connection:
        connection.request(method, path, None if body is None else json.dumps(body), {"content-type": "application/json"})
        response = connection.getresponse()
        return response.status, response.read().decode()


def admin(node, method="GET", name=None, body=None):
    """The servers by name, or the error's code."""
    status, text = send(node.admin, method, "/v1/model-servers" + (f"/{name}" if name else ""), body)
    return {server["name"]: server for server in json.loads(text)["servers"]} if status == 200 else json.loads(text)["code"]
