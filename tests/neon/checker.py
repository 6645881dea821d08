"""A relay before the API, which compares each answer with Neon's description of it."""

import http.client
import json
import re
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import jsonschema
import yaml

# Clients still send these, and the description has only the newer forms.
OLDER_FORMS = {"set_as_primary": ("post", "set_as_default"), "reveal_password": ("get", None)}


def with_nulls(schema: Any) -> Any:
    """Translates OpenAPI's `nullable` to JSON Schema."""
    if isinstance(schema, list):
        return [with_nulls(part) for part in schema]
    if not isinstance(schema, dict):
        return schema
    plain = {str(name): with_nulls(part) for name, part in schema.items()}
    return {"anyOf": [plain, {"type": "null"}]} if schema.get("nullable") is True else plain


class Checker:
    """Listens on loopback, and collects what differs from the description in `faults`."""

    def __init__(self, description: Path, api: str) -> None:
        self.description = with_nulls(yaml.safe_load(description.read_text()))
        self.faults: list[str] = []
        self.answers = 0
        self.operations: set[str] = set()
        checker = self

        class Relay(BaseHTTPRequestHandler):
            def relay(self) -> None:
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                upstream = http.client.HTTPConnection(urlsplit(api).netloc)
                upstream.request(self.command, self.path, body, dict(self.headers))
                answer = upstream.getresponse()
                content = answer.read()
                checker.check(self.command.lower(), self.path, answer.status, content)
                self.send_response_only(answer.status)
                for name, value in answer.getheaders():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(content)

            do_GET = do_POST = do_PATCH = do_PUT = do_DELETE = relay

        server = ThreadingHTTPServer(("127.0.0.1", 0), Relay)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.url = f"http://127.0.0.1:{server.server_port}/api/v2"

    def operation(self, method: str, target: str) -> dict[str, Any] | None:
        path = urlsplit(target).path.removeprefix("/api/v2")
        start, _, last = path.rpartition("/")
        if last in OLDER_FORMS:
            method, newer = OLDER_FORMS[last]
            path = f"{start}/{newer or last}"
        for route in sorted(self.description["paths"], key=lambda route: route.count("{")):
            if re.fullmatch(re.sub(r"\{[^}]+\}", "[^/]+", route), path):
                return self.description["paths"][route].get(method)
        return None

    def check(self, method: str, target: str, status: int, content: bytes) -> None:
        self.answers += 1
        request = f"{method.upper()} {target}: {status}"
        if status >= 400:
            schema = {"$ref": "#/components/schemas/GeneralError"}
        else:
            operation = self.operation(method, target)
            response = operation and operation["responses"].get(str(status))
            if not operation or not response:
                self.faults.append(f"{request} is not described")
                return
            self.operations.add(operation["operationId"])
            if "$ref" in response:
                response = self.description["components"]["responses"][
                    response["$ref"].split("/")[-1]
                ]
            schema = response["content"]["application/json"]["schema"]

        whole = {**schema, "components": self.description["components"]}
        validator = jsonschema.Draft4Validator(whole, format_checker=jsonschema.FormatChecker())
        for error in validator.iter_errors(json.loads(content)):
            self.faults.append(f"{request}: {error.json_path}: {error.message[:200]}")
