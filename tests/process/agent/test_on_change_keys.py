"""`service on-change` with keys: templates, environments and long-running programs."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from kvstore.agent.on_change.key_snapshot import KeySnapshot
from kvstore.client import Client, Put, users
from kvstore.client.registry import Instance
from tests.support.builds import ROOT
from tests.support.command import kvstore
from tests.support.servers import make_cluster
from tests.support.time_limits import until, within_s

pytestmark = [pytest.mark.integration, pytest.mark.process]

PROGRAM = """
trap 'echo "stop $DB_HOST" >> "$0"; exit 3' TERM
trap 'echo reload >> "$0"' HUP
trap 'exit 9' USR1
echo "start $DB_HOST" >> "$0"
while :; do sleep 60 & wait $!; done
"""
"""A shell script that records its life in the file `$0`."""


@pytest.fixture(scope="module")
def shared_client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    with (
        make_cluster(tmp_path_factory.mktemp("cluster")) as cluster,
        Client(cluster.endpoints) as client,
    ):
        yield client


@pytest.fixture
def client(shared_client: Client) -> Client:
    shared_client.delete_prefix("/shop")
    return shared_client


def write(client: Client, values: dict[str, str | bytes]) -> None:
    """Writes keys under /shop/ in one revision."""
    client.txn().then(*(Put(f"/shop/{name}", value) for name, value in values.items())).commit()


def on_change(client: Client) -> list[str]:
    return [f"--endpoints={','.join(client.endpoints)}", "service", "on-change"]


def template(directory: Path, text: str, name: str = "out") -> list[str]:
    (directory / f"{name}.j2").write_text(text)
    return [f"--template={directory / name}.j2", f"--out={directory / name}"]


def wait_for(path: Path, text: str) -> None:
    until(lambda: path.exists() and path.read_text() == text, f"{path.name} contains {text!r}", 30)


@contextmanager
def following(client: Client, directory: Path, *argv: str) -> Iterator[subprocess.Popen[bytes]]:
    """Runs `on-change`, with its messages in the file `log`."""
    command = [sys.executable, "-m", "kvstore.cli.main", *on_change(client), "--debounce=10ms"]
    with (directory / "log").open("wb") as log:
        process = subprocess.Popen([*command, *argv], cwd=ROOT, stderr=log)
    try:
        yield process
    finally:
        process.send_signal(signal.SIGCONT)
        process.terminate()
        process.wait(within_s(10))


def logged(directory: Path, text: str) -> None:
    until(lambda: text in (directory / "log").read_text(), f"the log contains {text!r}")


# ---- templates -----------------------------------------------------------------------------------


def test_functions(client: Client, tmp_path: Path) -> None:
    write(client, {"active": "db", "db/host": "h", "db/": "", "json": '{"a": 1}', "bin": b"\xff\0"})
    write(client, {"hosts": '["h",1.10,true]'})
    client.put("/shopping", "unrelated")
    text = """{{ key("/shop/" ~ key("/shop/active") ~ "/host") }} {{ key("/shop/none", 5) }}
{{ keys("/shop/db") | tojson }} {{ tree("/shop") | list | join(",") }}
{{ tree("/shop/").db | tojson }} {{ tree("/shop/").hosts | join(",") }}
{{ (key("/shop/json") | fromjson).a }} {{ key("/shop/bin") }}"""
    kvstore(*on_change(client), *template(tmp_path, text), "--once")
    assert (tmp_path / "out").read_bytes().splitlines() == [
        b"h 5",
        b'{"": "", "host": "h"} active,bin,db,hosts,json',
        b'{"host": "h"} h,1.10,true',
        b"1 \xff\0",
    ]
    assert (tmp_path / "out").stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('\n{{ key("/shop/none") }}', "out.j2:2: key '/shop/none' does not exist"),
        ('{% include "part.j2" %}', "part.j2:3: key '/shop/none' does not exist"),
        ('{{ key("/kvstore/secrets/a", "") }}', "secrets are not written"),
        ('{{ tree("/shop/") }}', "'/shop/a' has both a value and the key '/shop/a/items'"),
        ('{{ tree("/shop/a").items }}', 'write ["items"]'),
        ('\n\n{{ key("/shop/a") | fromjson }}', "out.j2:3: Expecting value"),
        ('{{ keys("") }}', "invalid prefix: ''"),
        ("{{ key(name) }}", "'name' is undefined"),
        ("{{ key.__self__ }}", "unsafe"),
        ("{% for each in instances %}{% endfor %}", "no service specified"),
    ],
)
def test_errors_leave_the_output(client: Client, tmp_path: Path, text: str, message: str) -> None:
    write(client, {"a": "x", "a/items": "y"})
    (tmp_path / "part.j2").write_text('\n\n{{ key("/shop/none") }}')
    (tmp_path / "out").write_text("old")
    assert message in kvstore(*on_change(client), *template(tmp_path, text), "--once", code=1)
    assert (tmp_path / "out").read_text() == "old"


def test_snapshot_keeps_its_revision(client: Client) -> None:
    write(client, {"a": "1", "b/c": "1", "z": "1"})

    def call(operation: Any) -> Any:
        response = client.call(operation)
        write(client, {"a": "2", "b/c": "2", "b/d": "2", "z": "2"})
        return response

    snapshot = KeySnapshot(call, expected=[b"/shop/a"])
    assert (snapshot.get(b"/shop/a"), snapshot.get(b"/shop/z")) == (b"1", b"1")
    assert snapshot.listing(b"/shop/") == {b"a": b"1", b"b/c": b"1", b"z": b"1"}


def test_listing_reads_all_pages_and_omits_secrets(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.agent.on_change.key_snapshot.SCAN_PAGE", 2)
    write(client, dict.fromkeys("-abc", "1"))
    client.put("/kvstore/secrets/a", "encrypted")
    assert not [each for each in KeySnapshot(client.call).listing(b"/") if b"secrets" in each]
    assert list(KeySnapshot(client.call).listing(b"/shop/")) == [b"-", b"a", b"b", b"c"]


def test_templates_follow_the_keys_that_they_read(client: Client, tmp_path: Path) -> None:
    write(client, {"active": "a", "a": "1", "unused": "1"})
    one = template(tmp_path, '{{ key("/shop/" ~ key("/shop/active")) }}', "one")
    two = template(tmp_path, '{{ key("/shop/active") }}{{ key("/shop/unused") and "" }}', "two")
    record = ["sh", "-c", "cat $0/one $0/two >> $0/runs", str(tmp_path)]
    with following(client, tmp_path, *two, *one, "--", *record):
        wait_for(tmp_path / "runs", "1a")
        write(client, {"active": "b"})
        logged(tmp_path, "key '/shop/b' does not exist")
        assert (tmp_path / "two").read_text() == "a"
        write(client, {"b": "2"})
        wait_for(tmp_path / "runs", "1a2b")
        write(client, {"unused": "2"})
        write(client, {"b": "3"})
        wait_for(tmp_path / "runs", "1a2b3b")


def test_services_and_keys_in_one_template(client: Client, tmp_path: Path) -> None:
    text = '{{ instances | length }} {{ key("/shop/a", "none") }}'
    with following(client, tmp_path, "payment", *template(tmp_path, text)):
        wait_for(tmp_path / "out", "0 none")
        write(client, {"a": "1"})
        wait_for(tmp_path / "out", "0 1")
        instance = Instance(service="payment", id="1", address="10.0.0.1", ports={"http": 80})
        client.registry.register_instance(instance)
        wait_for(tmp_path / "out", "1 1")


@pytest.mark.parametrize("later_writes", [0, 2])
def test_compacted_deletion_is_not_missed(tmp_path: Path, later_writes: int) -> None:
    with make_cluster(tmp_path) as cluster, Client(cluster.endpoints) as client:
        write(client, {"a": "1"})
        arguments = template(tmp_path, '{{ key("/shop/a", "none") }}')
        with following(client, tmp_path, *arguments) as process:
            wait_for(tmp_path / "out", "1")
            process.send_signal(signal.SIGSTOP)
            cluster.servers[0].kill()
            cluster.servers[0].start()
            until(lambda: client.health().healthy, "the client has reconnected")
            revision = client.delete("/shop/a").header.revision
            for _ in range(later_writes):
                revision = client.put("other", "x").header.revision
            client.compact(revision, physical=True)
            process.send_signal(signal.SIGCONT)
            wait_for(tmp_path / "out", "none")


def test_changes_arrive_after_the_leader_crashes(tmp_path: Path) -> None:
    with make_cluster(tmp_path, size=3) as cluster, Client(cluster.endpoints) as client:
        write(client, {"a": "1"})
        leader = client.status().leader
        servers = sorted(
            cluster.servers,
            key=lambda each: client.status(endpoint=each.endpoint).header.member_id != leader,
        )
        with (
            Client([each.endpoint for each in servers], shuffle=False) as leader_first,
            Client(servers[1].endpoint) as survivor,
            following(leader_first, tmp_path, *template(tmp_path, '{{ tree("/shop/").a }}')),
        ):
            wait_for(tmp_path / "out", "1")
            servers[0].kill()
            until(lambda: survivor.status().leader not in (0, leader), "there is a new leader")
            write(survivor, {"a": "2"})
            wait_for(tmp_path / "out", "2")


def test_user_with_narrow_permissions(tmp_path: Path) -> None:
    names = [f"k{number:02}" for number in range(20)]
    with make_cluster(tmp_path, extra=["--bcrypt-cost=4"]) as cluster:
        with Client(cluster.endpoints) as client:
            for operation in (
                users.user_add("root", "secret"),
                users.role_add("root"),
                users.user_grant_role("root", "root"),
                users.user_add("app", "secret"),
                users.role_add("app"),
                users.user_grant_role("app", "app"),
            ):
                client.call(operation)
            grant = [f"--endpoints={cluster.endpoints}", "role", "grant-permission", "app", "read"]
            kvstore(*grant, "/shop/db/", "--prefix")
            for name in names:  # More keys than watches, with gaps that the user may not read.
                kvstore(*grant, f"/shop/{name}")
            client.call(users.auth_enable())
        with Client(cluster.endpoints, user="root", password="secret") as root:
            for call in ('key("/shop/other", "")', 'keys("/shop/")'):
                arguments = template(tmp_path, "{{ " + call + " }}")
                error = kvstore(*on_change(root), "--user=app:secret", *arguments, code=1)
                assert "out.j2:1: cannot read" in error
                assert "permission denied" in error
            text = "".join(f'{{{{ key("/shop/{name}", "") }}}}' for name in names)
            arguments = template(tmp_path, text + '{{ keys("/shop/db/") | length }}')
            with following(root, tmp_path, "--user=app:secret", *arguments):
                wait_for(tmp_path / "out", "0")
                write(root, {"k19": "x"})
                wait_for(tmp_path / "out", "x0")
                write(root, {"db/host": "h"})
                wait_for(tmp_path / "out", "x1")
                assert "cannot watch" not in (tmp_path / "log").read_text()
                root.call(users.role_revoke_permission("app", "/shop/db/", prefix=True))
                write(root, {"db/port": "1"})
                logged(tmp_path, "permission denied")
                assert (tmp_path / "out").read_text() == "x1"


# ---- programs ------------------------------------------------------------------------------------


def test_a_lock_under_the_prefix_is_no_variable(client: Client) -> None:
    write(client, {"host": "one"})
    with client.lock("/shop/leader"):
        printed = kvstore(*on_change(client), "--env-prefix=/shop/", "--once", "--", "env")
    assert "HOST=one" in printed
    assert "LEADER_" not in printed


def test_variables(client: Client) -> None:
    write(client, {"a/db/host": "one", "a/max-size": "5", "a/bin": b"\0"})
    write(client, {"b/db/host": "two\n", "b/java_opts": "-Xmx1g"})
    options = ["--env-prefix=/shop/a", "--env-prefix=/shop/b/", "--env-prefix=/shop/none/"]
    options += ["--env-exclude=BI*", "--once"]
    show = ["--", sys.executable, "-c", "import json, os; print(json.dumps(dict(os.environ)))"]
    found = json.loads(kvstore(*on_change(client), *options, "--env-allow=JAVA_OPTS", *show))
    assert (found["DB_HOST"], found["MAX_SIZE"], found["JAVA_OPTS"]) == ("two\n", "5", "-Xmx1g")
    assert not {"_KVSTORE_1", "BIN"} & found.keys()
    write(client, {"b/path": "/x"})
    options += ["--env-name-prefix=APP_", "--env-exclude=APP_BIN", "--env-exclude=*_OPTS"]
    assert json.loads(kvstore(*on_change(client), *options, *show))["APP_PATH"] == "/x"
    kvstore(*on_change(client), *options, "--", "sh", "-c", "exit 42", code=42)
    kvstore(*on_change(client), *options, "--", "/no/such/program", code=127)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"ld/preload": "hidden"}, "--env-allow=LD_PRELOAD"),
        ({"a/b": "hidden", "a-b": "2"}, "both '/shop/a-b' and '/shop/a/b'"),
        ({"a": "hidden\0"}, "NUL byte"),
        ({"0": "hidden"}, "cannot start with a digit"),
        ({"a": "x" * 140_000}, "has 140000 bytes"),
        (dict.fromkeys("abcdef", "x" * 100_000), "the environment is too large"),
        ({}, "no keys for the environment under '/shop/'"),
    ],
)
def test_unusable_keys_start_nothing(client: Client, values: dict[str, Any], message: str) -> None:
    write(client, values)
    error = kvstore(*on_change(client), "--env-prefix=/shop/", "--", "true", code=1)
    assert message in error
    assert "hidden" not in error


def test_ordinary_stop_of_a_program_is_not_an_error(client: Client, tmp_path: Path) -> None:
    write(client, {"db/host": "h"})
    program = ("sh", "-c", "echo started >&2; exec sleep 60")
    with following(client, tmp_path, "--env-prefix=/shop/", "--", *program) as process:
        logged(tmp_path, "started\n")
    assert process.returncode == 128 + signal.SIGTERM
    assert "Error" not in (tmp_path / "log").read_text()


@pytest.mark.parametrize(
    ("end", "code"),
    [(subprocess.Popen.terminate, 3), (lambda process: process.send_signal(signal.SIGUSR1), 9)],
)
def test_program_is_restarted_and_its_exit_ends_the_command(
    client: Client, tmp_path: Path, end: Callable[[subprocess.Popen[bytes]], None], code: int
) -> None:
    write(client, {"db/host": "a"})
    life = tmp_path / "life"
    with following(
        client, tmp_path, "--env-prefix=/shop/", "--", "sh", "-c", PROGRAM, str(life)
    ) as process:
        wait_for(life, "start a\n")
        write(client, {"db/host": "a"})
        write(client, {"db/host": "half", "path": "/x"})
        logged(tmp_path, "cannot set PATH")
        write(client, {"db/host": "b"})
        client.delete("/shop/path")
        wait_for(life, "start a\nstop a\nstart b\n")
        process.send_signal(signal.SIGHUP)
        wait_for(life, "start a\nstop a\nstart b\nreload\n")
        end(process)
        assert process.wait(within_s(10)) == code


@pytest.mark.parametrize(
    ("option", "reaction"),
    [("--reload-signal=hup", "reload\n"), ("--supervise", "stop \nstart \n")],
)
def test_program_follows_a_template(
    client: Client, tmp_path: Path, option: str, reaction: str
) -> None:
    life = tmp_path / "life"
    arguments = template(tmp_path, '{{ key("/shop/a", "") }}')
    with following(client, tmp_path, *arguments, option, "--", "sh", "-c", PROGRAM, str(life)):
        wait_for(life, "start \n")
        write(client, {"a": "1"})
        wait_for(life, "start \n" + reaction)
        assert (tmp_path / "out").read_text() == "1"


def test_program_that_ignores_the_stop_signal_is_killed(client: Client, tmp_path: Path) -> None:
    write(client, {"a": "1"})
    program = ["sh", "-c", 'trap "" TERM; echo $A >> $0; exec sleep 60', str(tmp_path / "life")]
    with following(client, tmp_path, "--env-prefix=/shop", "--stop-timeout=50ms", "--", *program):
        wait_for(tmp_path / "life", "1\n")
        write(client, {"a": "2"})
        wait_for(tmp_path / "life", "1\n2\n")


def test_program_that_cannot_be_restarted_ends_the_command(client: Client, tmp_path: Path) -> None:
    write(client, {"a": "1"})
    program = tmp_path / "program"
    program.write_text('#!/bin/sh\nrm "$0"; exec sleep 60\n')
    program.chmod(0o755)
    with following(client, tmp_path, "--env-prefix=/shop/", "--", str(program)) as process:
        until(lambda: not program.exists(), "the program has deleted itself")
        write(client, {"a": "2"})
        assert process.wait(within_s(10)) == 127


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--env-prefix=/a/", "need a command"),
        ("--env-prefix= -- true", "--env-prefix is empty"),
        ("--env-prefix=/a/ --exec-timeout=1s -- true", "does not apply"),
        ("--env-prefix=/a/ --env-name-prefix=a- -- true", "invalid --env-name-prefix"),
        ("payment --env-allow=PATH -- true", "need an --env-prefix"),
        ("payment --reload-signal=HUP -- true", "add a --template"),
        ("payment --reload-signal=RELOAD -- true", "not a signal name"),
        ("payment --stop-signal=INT -- true", "add --supervise"),
    ],
)
def test_invalid_options(client: Client, arguments: str, message: str) -> None:
    assert message in kvstore(*on_change(client), *arguments.split(), code=128)
