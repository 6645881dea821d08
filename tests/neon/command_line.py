"""A working day with `neonctl`."""

import json
import subprocess
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any

Sql = Callable[[str, str], str]


def in_seconds(seconds: int) -> str:
    moment = datetime.now(UTC) + timedelta(seconds=seconds)
    return moment.isoformat(timespec="milliseconds").replace("+00:00", "Z")


class Neonctl:
    """One version of the program, pointed at Varve, with a project of its own."""

    def __init__(self, command: list[str], sql: Sql) -> None:
        self.command = command
        self.connect = sql
        self.project: list[str] = []

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [*self.command[:2], *arguments, *self.project, *self.command[2:]]
        return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)

    def text(self, *arguments: str) -> str:
        done = self.run(*arguments)
        assert done.returncode == 0, (arguments, done.stdout, done.stderr)
        return done.stdout.strip()

    def json(self, *arguments: str) -> Any:
        return json.loads(self.text(*arguments, "--output", "json"))

    def names(self, *arguments: str) -> list[str]:
        return sorted(entry["name"] for entry in self.json(*arguments))

    def refuses(self, words: str, *arguments: str) -> None:
        done = self.run(*arguments)
        assert done.returncode == 1 and words in done.stderr, (arguments, done.stderr)

    def sql(self, branch: str, sql: str, *options: str) -> str:
        options = options or ("--role-name", "app", "--database-name", "shop")
        return self.connect(self.text("connection-string", branch, *options), sql)


def branches(cli: Neonctl) -> None:
    cli.sql("main", "CREATE TABLE items AS SELECT generate_series(1, 3) AS id")
    time.sleep(1)
    moment, lsn = in_seconds(0), cli.sql("main", "SELECT pg_current_wal_lsn()")
    time.sleep(1)
    cli.sql("main", "DELETE FROM items WHERE id = 1")
    count = "SELECT count(*) FROM items"
    for name, options, rows in [
        ("dev", ["--expires-at", in_seconds(3600)], "2"),
        ("by-time", ["--parent", moment], "3"),
        ("by-lsn", ["--parent", lsn], "3"),
        ("empty", ["--schema-only"], "0"),
    ]:
        assert cli.json("branches", "create", "--name", name, *options)["branch"]["name"] == name
        assert cli.sql(name, count) == rows, name
    cli.refuses("already", "branches", "create", "--name", "dev")

    cli.sql("dev", "ALTER TABLE items ADD price numeric; DELETE FROM items")
    assert "price numeric" in cli.text("branches", "schema-diff", "main", "dev")
    assert cli.json("branches", "reset", "dev", "--parent")["last_reset_at"]
    assert cli.sql("dev", count) == "2"
    cli.text("branches", "restore", "dev", "by-lsn")
    assert cli.sql("dev", count) == "3"
    cli.text("branches", "restore", "main", f"^self@{moment}", "--preserve-under-name", "before")
    assert (cli.sql("main", count), cli.json("branches", "get", "before")["name"]) == (
        "3",
        "before",
    )

    cli.text("branches", "set-expiration", "dev")
    cli.text("branches", "rename", "dev", "staging")
    assert "expires_at" not in cli.json("branches", "get", "staging")
    cli.text("branches", "add-compute", "staging", "--type", "read_only")
    options = ["--role-name", "app", "--database-name", "shop", "--endpoint-type", "read_only"]
    assert cli.sql("staging", "SELECT pg_is_in_recovery()", *options) == "t"
    assert cli.json("branches", "set-default", "staging")["default"]
    cli.refuses("default", "branches", "delete", "staging")
    cli.text("branches", "set-default", "main")
    for name in ["staging", "empty", "by-time"]:
        cli.text("branches", "delete", name)
    assert cli.names("branches", "list") == ["before", "by-lsn", "main"]


def roles_and_databases(cli: Neonctl) -> None:
    cli.text("roles", "create", "--name", "Report Writer")
    cli.text("databases", "create", "--name", "reports", "--owner-name", "Report Writer")
    assert cli.names("roles", "list") == ["Report Writer", "app"]
    assert cli.names("databases", "list") == ["reports", "shop"]
    login = ["--role-name", "Report Writer", "--database-name", "reports"]
    assert cli.sql("main", "CREATE TABLE t (); SELECT user", *login) == "Report Writer"
    cli.text("databases", "delete", "reports")
    cli.text("roles", "delete", "Report Writer")
    assert (cli.names("roles", "list"), cli.names("databases", "list")) == (["app"], ["shop"])


def story(cli: Neonctl, name: str) -> None:
    assert cli.json("me")["login"]
    made = cli.json("projects", "create", "--name", name, "--role", "app", "--database", "shop")
    project = made["project"]["id"]
    uri = made["connection_uris"][0]["connection_uri"]
    assert cli.connect(uri, "SELECT user || ' ' || current_database()") == "app shop"
    cli.text("projects", "update", project, "--name", f"{name} (renamed)")
    assert cli.json("projects", "get", project)["name"] == f"{name} (renamed)"
    assert project in cli.text("projects", "list")

    cli.project = ["--project-id", project]
    branches(cli)
    roles_and_databases(cli)
    assert {one["status"] for one in cli.json("operations", "list")} == {"finished"}
    cli.text("ip-allow", "add", "127.0.0.1")
    assert "127.0.0.1" in cli.text("ip-allow", "list")
    cli.project = []

    cli.text("projects", "delete", project)
    cli.refuses(project, "projects", "get", project)
    assert cli.json("projects", "recover", project)["id"] == project
