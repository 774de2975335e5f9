"""Tests for `service on-change`: scheduling, templates, variables and acknowledgments."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import re
import signal
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import IO, Any, cast

import pytest

from kvstore.agent.config import ConfigError
from kvstore.agent.exits import StartError
from kvstore.agent.on_change import output_files, reload_command, service_watch
from kvstore.agent.on_change.instance_data import as_json, instance_data, variables
from kvstore.agent.on_change.key_snapshot import KeySnapshot
from kvstore.agent.on_change.output_files import replace_file
from kvstore.agent.on_change.runner import OnChangeRunner
from kvstore.agent.on_change.settings import Settings, parse_services
from kvstore.agent.on_change.templates import BadTemplateError, TemplateFile
from kvstore.client.errors import KvError, UnavailableError
from kvstore.client.registry.results import RegistryHeader, Update
from kvstore.client.registry.values import Instance, Status
from tests.support.event_loops import run_simulated

PAYMENT, CART = parse_services(["payment", "cart.shop"], "default")


def instance(id: str, address: str = "10.0.0.1", **fields: Any) -> Instance:
    return Instance(
        service="payment",
        id=id,
        address=address,
        ports={"http": 80},
        **{"status": Status.UP, **fields},
    )


# ---- instance data -------------------------------------------------------------------------------


def test_names_of_services() -> None:
    assert PAYMENT.service == ("default", "payment")
    assert CART.service == ("shop", "cart")
    assert CART.variable_prefix == "CART_SHOP"
    assert len(parse_services(["payment", "payment", "payment.default"], "default")) == 1
    for wrong in ("./reload.sh", "Payment", "", "a b"):
        with pytest.raises(ConfigError, match="invalid name"):
            parse_services([wrong], "default")


def test_timestamps_checks_and_revisions_are_ignored() -> None:
    before = instance("p-1", mod_revision=3, changed_at_ms=1)
    assert instance_data([before]) == instance_data(
        [instance("p-1", mod_revision=9, changed_at_ms=5, lease=7)]
    )
    assert instance_data([before]) != instance_data([instance("p-1", weight=2)])


def test_malformed_address_is_omitted() -> None:
    instances = [instance("1", "::1"), instance("2", "a_b.example"), instance("3", "h;}server{")]
    assert [each["target"] for each in instance_data(instances)] == ["[::1]:80", "a_b.example:80"]


def test_variables_that_are_too_long_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    services = {PAYMENT: instance_data([instance("1"), instance("2", "10.0.0.2")]), CART: ()}
    found, too_long = variables(services, [PAYMENT, CART])
    assert found == {
        "KVSTORE_CHANGED": "payment cart.shop",
        "PAYMENT_ADDRESSES": "10.0.0.1:80 10.0.0.2:80",
        "CART_SHOP_ADDRESSES": "",
    }
    assert not too_long
    monkeypatch.setattr("kvstore.agent.on_change.instance_data.VARIABLE_BYTES_MAX", 30)
    found, too_long = variables(services, [])
    assert "PAYMENT_ADDRESSES" not in found
    assert too_long == ["PAYMENT_ADDRESSES"]


# ---- files ---------------------------------------------------------------------------------------


def no_keys() -> KeySnapshot:
    return KeySnapshot(lambda _: pytest.fail("a template without keys sends no request"))


def filled(directory: Path, text: str, *instances: Instance) -> str:
    (directory / "in.j2").write_text(text)
    file = TemplateFile(directory / "in.j2", directory / "out")
    file.write(file.render({PAYMENT: instance_data(instances)}, no_keys()))
    return (directory / "out").read_text()


def test_a_template_sees_instances_and_services(tmp_path: Path) -> None:
    (tmp_path / "line.j2").write_text("server {{ each.target }};")
    text = """\ufeff{% for each in instances %}
    {% include "line.j2" %}

{% endfor %}
{{ services["payment"] | length }} <b>{{ instances[0].metadata["a"] }}</b>
"""
    one = instance("1", metadata={"a": "<&>"})
    assert filled(tmp_path, text, one) == "server 10.0.0.1:80;\n1 <b><&></b>\n"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a\n{% for %}", r"in\.j2:2: Expected"),
        ("a\n\n{{ adress }}", r"in\.j2:3: 'adress' is undefined"),
        ("a\n{{ instances[0].adress }}", r"in\.j2:2: .*no attribute 'adress'"),
        ("{{ services['card'] }}", r"in\.j2:1: .*'card'"),
        ("\n{{ 1 // 0 }}", r"in\.j2:2: .*division"),
        ("{{ instances.__class__.__mro__ }}", "is unsafe"),
        ("{{ instances.append(1) }}", "is unsafe"),
        ("{% include '../secret' %}", "secret"),
        (b"\xff\xfe", "utf-8"),
    ],
)
def test_a_faulty_template_names_its_line(tmp_path: Path, text: str | bytes, message: str) -> None:
    (tmp_path / "in.j2").write_bytes(text if isinstance(text, bytes) else text.encode())
    with pytest.raises(BadTemplateError, match=message):
        TemplateFile(tmp_path / "in.j2", tmp_path / "out").render(
            {PAYMENT: instance_data([instance("1")])}, no_keys()
        )
    assert not (tmp_path / "out").exists()


def test_replacement_preserves_mode_and_symlink(tmp_path: Path) -> None:
    real, link = tmp_path / "real", tmp_path / "link"
    assert replace_file(real, b"1")
    real.chmod(0o640)
    link.symlink_to(real)
    assert not replace_file(link, b"1")
    before = real.stat()
    with real.open("rb") as reader:
        assert replace_file(link, b"2")
        assert reader.read() == b"1"  # a reader gets either the old file or the new one
    assert link.is_symlink()
    after = real.stat()
    assert real.read_bytes() == b"2"
    assert (after.st_mode, after.st_uid, after.st_gid) == (
        before.st_mode,
        before.st_uid,
        before.st_gid,
    )
    assert sorted(each.name for each in tmp_path.iterdir()) == ["link", "real"]


def test_concurrent_writers_leave_a_complete_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sync = os.fsync

    def other(descriptor: int) -> None:
        monkeypatch.setattr(os, "fsync", sync)
        assert replace_file(tmp_path / "file", b"2")

    monkeypatch.setattr(os, "fsync", other)
    assert replace_file(tmp_path / "file", b"1")
    assert [each.read_bytes() for each in tmp_path.iterdir()] == [b"1"]


@pytest.mark.skipif(os.geteuid() != 0, reason="chown requires root")
def test_a_file_keeps_its_owner(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.write_bytes(b"1")
    os.chown(file, 65_534, 65_533)
    file.chmod(0o4711)
    assert replace_file(file, b"2")
    found = file.stat()
    assert (found.st_uid, found.st_gid, found.st_mode & 0o7777) == (65_534, 65_533, 0o4711)


@pytest.fixture
def mounted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A file that behaves like a bind mount and cannot be replaced by a rename."""

    def refuse(draft: Path, _: Path) -> None:
        raise OSError(errno.EBUSY, os.strerror(errno.EBUSY), str(draft))

    monkeypatch.setattr(Path, "replace", refuse)
    (tmp_path / "file").write_bytes(b"old and long")
    return tmp_path / "file"


def test_a_file_that_cannot_be_replaced_is_written(mounted: Path) -> None:
    before = mounted.stat()
    assert replace_file(mounted, b"new")
    assert mounted.read_bytes() == b"new"
    assert mounted.stat().st_ino == before.st_ino
    assert not replace_file(mounted, b"new")
    assert [each.name for each in mounted.parent.iterdir()] == ["file"]


def test_partial_write_is_repaired(mounted: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as crash:
        crash.setattr(output_files, "_write_all", lambda file, content: file.write(content[:2]) / 0)
        with pytest.raises(ZeroDivisionError):
            replace_file(mounted, b"new")
    assert mounted.read_bytes() == b"ned and long"
    assert replace_file(mounted, b"new")
    assert mounted.read_bytes() == b"new"


def test_a_full_disk_leaves_the_old_content(mounted: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # the temporary file, the new content, the old content
    sync, results = os.fsync, [0, errno.ENOSPC, 0]

    def full(descriptor: int) -> None:
        if number := results.pop(0):
            raise OSError(number, os.strerror(number))
        sync(descriptor)

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(OSError, match="No space left"):
        replace_file(mounted, b"new")
    assert mounted.read_bytes() == b"old and long"


# ---- scheduling ----------------------------------------------------------------------------------


class Reader:
    """A fake watch stream controlled by the test."""

    def __init__(self, _: object, cursor: Any, sink: Any, *, acknowledges: bool) -> None:
        assert not acknowledges
        self.sink, self.service = sink, cursor.service
        self.acknowledged = 0

    def start(self) -> None:
        pass

    def stop(self) -> None:
        pass

    async def join(self) -> None:
        pass

    def applied(self, update: Update) -> None:
        assert update.revision >= self.acknowledged
        self.acknowledged = update.revision


class Command:
    """A fake process that records its input and exits with the next code in `Harness.codes`."""

    name, exit_description, running = "command", "ended badly", False

    def __init__(
        self, argv: Sequence[str], found: dict[str, str], *, stdin: IO[bytes], **_: Any
    ) -> None:
        self.instances = json.load(stdin)
        self.found = found

    async def start(self) -> None:
        pass

    async def wait(self) -> int:
        harness = Harness.current
        harness.runs.append((harness.time, [each["id"] for each in self.instances]))
        code = harness.codes.pop(0) if harness.codes else 0
        if isinstance(code, StartError):
            raise code
        return code

    async def wait_for_descendants(self) -> None:
        pass

    async def stop(self, *_: object) -> int:
        return 0


class Connection:
    timeout_s = 5.0


class Harness:
    """Runs the command loop in simulated time with fake readers."""

    current: Harness

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        Harness.current = self
        self.readers: dict[str, Reader] = {}
        self.runs: list[tuple[float, list[str]]] = []
        self.codes: list[Any] = []
        self.revision = 0
        self.began = 0.0

        def read(*instances: Any, **named: Any) -> Reader:
            reader = Reader(*instances, **named)
            self.readers[reader.service] = reader
            return reader

        monkeypatch.setattr(service_watch, "AsyncReader", read)
        monkeypatch.setattr(reload_command, "GuardedProcess", Command)

    @property
    def time(self) -> float:
        """Seconds since the start, rounded to tenths."""
        return round(asyncio.get_running_loop().time() - self.began, 1)

    async def send(self, *ids: str, service: str = "payment", **fields: Any) -> int:
        """Sends a snapshot and returns its revision."""
        self.revision += 1
        snapshot = tuple(instance(each, mod_revision=self.revision, **fields) for each in ids)
        update = Update(RegistryHeader(), self.revision, is_snapshot=True, snapshot=snapshot)
        await self.readers[service].sink.apply(update)
        return self.revision

    def run(
        self,
        scenario: Callable[[], Awaitable[None]],
        files: Sequence[TemplateFile] = (),
        **fields: Any,
    ) -> Any:
        """Runs the command loop alongside `scenario`, stops it afterwards, and returns its exit
        code."""

        async def played() -> int:
            self.began = asyncio.get_running_loop().time()
            settings = Settings(**{"services": (PAYMENT,), "command": ("x",), **fields})
            acting = OnChangeRunner(settings, files, cast("Any", Connection()))
            running = asyncio.create_task(acting.run())
            await asyncio.sleep(0)
            await scenario()
            if not running.done():
                await asyncio.sleep(0.1)
                signal.raise_signal(signal.SIGTERM)
            return await running

        return run_simulated(played())


@pytest.fixture
def harness(monkeypatch: pytest.MonkeyPatch) -> Iterator[Harness]:
    return Harness(monkeypatch)


def test_runs_at_startup_and_after_the_debounce_delay(harness: Harness) -> None:
    async def scenario() -> None:
        await harness.send("a")
        await asyncio.sleep(3)
        assert harness.readers["payment"].acknowledged == 1
        await harness.send("a", "b")  # at 3.0
        await asyncio.sleep(0.6)
        last = await harness.send("a", "b", "c")
        await asyncio.sleep(0.9)
        assert harness.readers["payment"].acknowledged == 1
        await asyncio.sleep(0.3)
        assert harness.readers["payment"].acknowledged == last

    assert harness.run(scenario) == 0
    assert harness.runs == [(0.0, ["a"]), (4.6, ["a", "b", "c"])]


def test_continuous_changes_are_handled_after_max_wait(harness: Harness) -> None:
    async def scenario() -> None:
        for number in range(20):
            await harness.send(str(number))
            await asyncio.sleep(0.5)

    harness.run(scenario, max_wait_s=3.0)
    times = [time for time, _ in harness.runs]
    assert times[:2] == [0.0, 3.5]
    assert times[2] - times[1] <= 3.5


def test_unchanged_instances_are_acknowledged_without_a_run(harness: Harness) -> None:
    async def scenario() -> None:
        await harness.send("a")
        await asyncio.sleep(2)
        same = await harness.send("a", changed_at_ms=5)
        assert harness.readers["payment"].acknowledged == same
        await harness.send("a", "b")
        await asyncio.sleep(0.5)
        back = await harness.send("a")
        await asyncio.sleep(9)
        assert harness.readers["payment"].acknowledged == back

    harness.run(scenario)
    assert harness.runs == [(0.0, ["a"])]


def test_failed_command_is_retried_and_not_acknowledged(harness: Harness) -> None:
    harness.codes = [1, 1, 1, 0]

    async def scenario() -> None:
        await harness.send("a")
        await asyncio.sleep(6.9)
        assert harness.readers["payment"].acknowledged == 0
        await asyncio.sleep(60)
        assert harness.readers["payment"].acknowledged == 1

    harness.run(scenario)
    assert [time for time, _ in harness.runs] == [0.0, 1.0, 3.0, 7.0]


def test_first_run_waits_for_all_services(harness: Harness) -> None:
    async def scenario() -> None:
        await harness.send("a")
        await asyncio.sleep(30)
        assert not harness.runs
        await harness.send(service="cart")

    harness.run(scenario, services=(PAYMENT, CART))
    assert harness.runs == [(30.0, ["a"])]


def test_outage_is_tolerated_but_initial_rejection_is_fatal(harness: Harness) -> None:
    lost = UnavailableError("gone")

    async def scenario() -> None:
        sink = harness.readers["payment"].sink
        assert sink.lost(lost, False)
        await harness.send("a")
        await asyncio.sleep(1)
        assert sink.lost(lost, False)
        assert sink.lost(KvError("not yours"), True)
        await asyncio.sleep(60)

    assert harness.run(scenario) == 0
    assert harness.runs == [(0.0, ["a"])]

    async def refused() -> None:
        assert not harness.readers["payment"].sink.lost(KvError("no such namespace"), True)

    with pytest.raises(KvError, match="no such namespace"):
        harness.run(refused)


def test_once_returns_the_exit_code_or_raises(harness: Harness) -> None:
    async def scenario() -> None:
        await harness.send("a")

    harness.codes = [7]
    assert harness.run(scenario, once=True) == 7
    harness.codes = [StartError(127, "no such file")]
    with pytest.raises(StartError, match="no such file"):
        harness.run(scenario)

    async def silence() -> None:
        harness.readers["payment"].sink.lost(UnavailableError("unreachable"), False)
        await asyncio.sleep(5.1)

    with pytest.raises(UnavailableError, match="unreachable"):
        harness.run(silence, once=True)


def test_with_a_template_the_command_runs_only_when_the_file_changes(
    harness: Harness, tmp_path: Path
) -> None:
    source, out = tmp_path / "in.j2", tmp_path / "out"
    source.write_text("{{ instances | length }}")
    out.write_text("1")
    harness.codes = [0, 1, 0]

    async def scenario() -> None:
        await harness.send("a")  # The file is current, but the command may not have run.
        await asyncio.sleep(1.5)
        last = await harness.send("b")
        await asyncio.sleep(1.5)
        assert harness.readers["payment"].acknowledged == last
        await harness.send("b", "c")  # the first attempt fails
        await asyncio.sleep(5)

    harness.run(scenario, [TemplateFile(source, out)])
    assert out.read_text() == "2"
    assert harness.runs == [(0.0, ["a"]), (4.0, ["b", "c"]), (5.0, ["b", "c"])]


def test_no_file_is_written_until_all_templates_render(harness: Harness, tmp_path: Path) -> None:
    files = []
    for name, text in (
        ("number", "{{ instances | length }}"),
        ("colours", "{% for each in instances %}{{ each.metadata['colour'] }}{% endfor %}"),
    ):
        (tmp_path / f"{name}.j2").write_text(text)
        files.append(TemplateFile(tmp_path / f"{name}.j2", tmp_path / name))

    async def scenario() -> None:
        await harness.send("a", metadata={"colour": ""})
        await asyncio.sleep(1)
        await harness.send(
            "a", "b"
        )  # Rendering the second template fails, so both files are unchanged.
        await asyncio.sleep(1.5)
        assert (tmp_path / "number").read_text() == "1"
        await harness.send("a", "b", metadata={"colour": ""})
        await asyncio.sleep(5)

    harness.run(scenario, files)
    assert [snapshot for _, snapshot in harness.runs] == [["a"], ["a", "b"]]


def test_json_is_one_array() -> None:
    services = {PAYMENT: instance_data([instance("1")]), CART: instance_data([instance("2")])}
    assert [each["id"] for each in json.loads(as_json(services))] == ["1", "2"]
    assert re.fullmatch(rb"\[.*\]\n", as_json(services))
