"""Every documented route of the business services responds as documented to a request that is built from its document.

The requests go round three nodes, so that what one node creates is read, used and deleted through the others.
"""

import collections
import itertools
import json
import socket
import urllib.parse

import pytest
from harness import common, services, testbed
from harness.services import Services

# Long enough to be analysed.
TEXT = "The archive of the long river keeps every letter that was ever sent along it, and nobody has read them all."
# The host of the webhooks in the documents' examples.
EXAMPLE_HOST = "hooks.example"
# A task may end before it is paused or resumed. It is then started again, up to so many times.
RESTARTS_MAX = 20


def valid_value(document, schema):
    """The schema's example, or else the simplest value that fits it. An object has its required fields, and those with an example."""
    schema = resolved(document, schema)
    if choices := examples(schema) or schema.get("enum"):
        return choices[0]
    match schema.get("type"):
        case "object":
            fields = schema.get("properties", {}).items()
            required = schema.get("required", ())
            return {name: valid_value(document, it) for name, it in fields if name in required or examples(resolved(document, it))}
        case "array":
            return [valid_value(document, schema["items"])] if "items" in schema else []
        case "integer" | "number":
            return schema.get("default", schema.get("minimum", 1))
        case "boolean":
            return False
    return TEXT[: schema.get("maxLength")]


def examples(schema):
    return [schema["example"]] if "example" in schema else schema.get("examples")


def resolved(document, schema):
    return document["components"]["schemas"][schema["$ref"].rpartition("/")[2]] if "$ref" in schema else schema


def order(operation):
    """Creation comes before use. Tasks end before their processing stops, and before webhooks are registered. Removals come last."""
    method, route, _ = operation
    last = route.rpartition("/")[2]
    if method == "DELETE":
        return 5, route
    if "/clear" in route:
        return 6, route
    rank = {"stop": 3, "start": 4, "webhooks": 4}.get(last)
    return rank or (2 if method != "POST" else int("{" in route)), route


class Survey:
    def __init__(self, cluster, hooks):
        self.nodes, self.hooks = itertools.cycle(cluster.nodes), hooks
        # By service and parameter, the ids that responses have named.
        self.created = collections.defaultdict(list)

    def run(self, door):
        """Yields each operation of a listener with its response."""
        document = Services(next(self.nodes).doors[door]).json("/openapi.json")
        operations = [(method.upper(), route, it) for route, item in document["paths"].items() for method, it in item.items()]
        preceding = []
        for method, route, operation in sorted(operations, key=order):
            client = Services(next(self.nodes).doors[door])
            service = next((tag for tag in operation.get("tags", ()) if tag in common.SERVICES), door)
            request = self.path(document, service, method, route, operation), self.body(document, operation), method
            preceding = [earlier for earlier in preceding if resource(earlier) == resource(request)]
            response = send(client, request)
            for _ in range(RESTARTS_MAX):
                if code(response) != "task_over":
                    break
                for earlier in preceding:
                    send(client, earlier)
                response = send(client, request)
            preceding.append(request)
            if method == "POST":
                self.record(service, route, fields(response))
            yield f"{method} {route}", operation, response

    def path(self, document, service, method, route, operation):
        query = {}
        for parameter in (it for it in operation.get("parameters", ()) if it.get("required")):
            name, value = parameter["name"], valid_value(document, parameter["schema"])
            if parameter["in"] != "path":
                query[name] = value
                continue
            if ids := self.created[service, name]:
                value = ids.pop() if method == "DELETE" else ids[-1]
            route = route.replace(f"{{{name}}}", urllib.parse.quote(str(value)))
        return f"{route}?{urllib.parse.urlencode(query)}" if query else route

    def body(self, document, operation):
        content = operation.get("requestBody", {}).get("content", {}).get("application/json")
        return content and json.dumps(valid_value(document, content["schema"])).replace(EXAMPLE_HOST, self.hooks).encode()

    def record(self, service, route, body):
        """A field `id` is named after the route's last segment."""
        data = body.get("data")
        for name, value in (body | (data if isinstance(data, dict) else {})).items():
            ids = self.created[service, f"{route.rpartition('/')[2]}_id" if name == "id" else name]
            if (name == "id" or name.endswith("_id")) and isinstance(value, str) and value not in ids:
                ids.append(value)


def resource(request):
    """What `/runs/7/start` and `/runs/7/pause` have in common."""
    path, _, method = request
    return method, path.rpartition("/")[0]


def fields(response):
    """The fields of a JSON object; none of a file."""
    try:
        body = response.json()
    except ValueError:
        return {}
    return body if isinstance(body, dict) else {}


def code(response):
    return fields(response).get("code")


def send(client, request):
    """Repeats the request while the node is busy, or its task has not got far enough."""

    def final_response():
        response = client.send(*request)
        is_early = response.status in (429, 503) or code(response) in ("task_file_unknown", "task_not_paused")
        return None if is_early else response

    return testbed.wait_until(final_response, f"a response to {request[0]}", 120)


@pytest.fixture
def hooks():
    """An address that refuses connections."""
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        yield "{}:{}".format(*unused.getsockname())


def test_every_documented_route_responds_as_documented(binary, hooks):
    settings = services.SETTINGS | {
        "process": {"default_max_length": 32, "max_length_max": 32},
        "outbound": {"targets": {"hooks": {"url": f"http://{hooks}", "system": True}}},
    }
    with testbed.start_cluster(binary, 3, settings) as cluster:
        survey = Survey(cluster, hooks)
        calls = {door: list(survey.run(door)) for door in sorted(common.SERVICES)}
    assert all(calls.values()) and sum(map(len, calls.values())) > 300
    wrong = [
        (door, name, response.status, response.body[:300])
        for door, responses in calls.items()
        for name, operation, response in responses
        if not (response.status < 300 and str(response.status) in operation["responses"]) and code(response) != "not_built"
    ]
    assert not wrong
