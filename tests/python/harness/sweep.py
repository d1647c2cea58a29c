"""A request for every operation in a node's OpenAPI documents, with one name wherever a client may choose one."""

import contextlib
import http.client
import json
import re
from typing import NamedTuple

METHODS = ["get", "post", "put", "patch", "delete"]
TEXT_FIELD = re.compile(r"text\d?|prompt|content|query|description|topic|message|password|secret")
# Values that make a request short, repeatable and part of a conversation.
FIXED = {"model": "m", "temperature": 0, "max_length": 4, "max_tokens": 4, "iterations": 1, "concurrent": 1, "lease_ms": 5000}


class Call(NamedTuple):
    door: str
    method: str
    # As in the document.
    route: str
    path: str
    headers: dict
    body: bytes | None

    @property
    def is_removal(self):
        return self.method == "delete" or bool(re.search("clear|erase|stop|cancel", self.route))

    def send(self, node, headers):
        """Returns the status, the headers and the body. The status is 0 if the response broke off."""
        with contextlib.closing(http.client.HTTPConnection(node.doors[self.door], timeout=120)) as connection:
            try:
                connection.request(self.method.upper(), self.path, self.body, self.headers | headers)
                response = connection.getresponse()
                return response.status, dict(response.headers), response.read()
            except (ConnectionError, http.client.HTTPException):
                return 0, {}, b""


class Filler:
    """`name` goes into every field for a name, `text` into every one for a prompt, and `data` into every body of bytes."""

    def __init__(self, name, text, data):
        self.name, self.text, self.data = name, text, data

    def calls(self, node, doors):
        for door in doors:
            self.document = json.loads(node.get("/openapi.json", door)[1])
            for method in METHODS:
                for route, item in self.document["paths"].items():
                    if method in item:
                        yield self.call(door, method, route, item[method])

    def call(self, door, method, route, operation):
        parameters = [it for it in operation.get("parameters", []) if "name" in it]
        path = re.sub("{[^}]*}", self.name, route)
        query = "&".join(f"{it['name']}={self.name}" for it in parameters if it["in"] == "query" and it.get("required"))
        headers = {it["name"]: self.name for it in parameters if it["name"] == "x-ultrakv-salt"}
        body = None
        if content := operation.get("requestBody", {}).get("content"):
            kind = "application/json" if "application/json" in content else next(iter(content))
            headers["content-type"] = kind
            body = json.dumps(self.body(route, content[kind]["schema"])).encode() if kind == "application/json" else self.data
        return Call(door, method, route, f"{path}?{query}" if query else path, headers, body)

    def body(self, route, schema):
        if schema == {"type": "object"}:
            # The gateway passes this body on, so the document lists none of its fields.
            return FIXED | {"input": self.text, "messages": self.value("messages", {}), "cache_salt": self.name, "request_id": self.name}
        value = self.value("", schema)
        return value | {"continues": True} if route.endswith("/process") else value

    def value(self, field, schema):
        if "$ref" in schema:
            schema = self.document["components"]["schemas"][schema["$ref"].rpartition("/")[2]]
        kind = schema.get("type", "string")
        kind = kind if isinstance(kind, str) else kind[0]
        if field == "messages":
            return [{"role": "user", "content": [{"type": "text", "text": self.text}]}]
        if field in FIXED or "enum" in schema:
            return FIXED.get(field, schema.get("enum", [None])[0])
        if kind == "object":
            fields = schema.get("properties", {}).items()
            return {key: self.value(key, it) for key, it in fields if key in schema.get("required", ()) or self.is_wanted(key)}
        if kind == "array":
            return [self.value(field, schema.get("items", {}))]
        if kind == "string":
            return self.text if TEXT_FIELD.fullmatch(field) else self.name
        return schema.get("minimum", 1)

    @staticmethod
    def is_wanted(field):
        return field in FIXED or TEXT_FIELD.fullmatch(field) or re.search("(^|_)(id|name|salt|key)$", field)
