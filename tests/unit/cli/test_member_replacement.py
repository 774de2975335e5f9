"""Tests for `kvstore member replace` against a fake cluster that can fail at any step."""

from __future__ import annotations

import json
from collections.abc import Iterator
from itertools import count
from typing import Any

import pytest

from kvstore import errors
from kvstore.cli import member_replacement
from kvstore.cli.exits import CliError
from kvstore.cli.member_replacement import Replacement
from kvstore.cli.printers import Printer
from kvstore.client import ConnectError, TlsError
from kvstore.errors import EtcdError
from kvstore.pb import rpc_pb2 as pb

LOST, SECOND, THIRD = 0xA, 0xB, 0xC


def member(id_: int, name: str, *, learner: bool = False) -> pb.Member:
    host = name or "new"
    urls = {"peerURLs": [f"http://{host}:2380"], "clientURLs": [f"http://{host}:2379"]}
    return pb.Member(ID=id_, name=name, isLearner=learner, **urls)


class CrashError(Exception):
    """A simulated crash of the command."""


class Members:
    """A fake session. `dies` is the index of the call that crashes, and whether that call takes
    effect."""

    def __init__(self, *, learner: bool = False) -> None:
        members = (member(LOST, "n1", learner=learner), member(SECOND, "n2"), member(THIRD, "n3"))
        self.members = {each.ID: each for each in members}
        self.running = {"http://n2:2379": SECOND, "http://n3:2379": THIRD}
        self.endpoints = ("http://n2:2379",)
        self.turned_to: tuple[str, ...] = ()
        self.failures: list[EtcdError] = []
        """Errors to raise for the next membership changes."""
        self.dies: tuple[int, bool] | None = None
        self._ids = count(0x100)
        self._calls = count()

    def call(self, operation: Any) -> Any:
        dies, has_effect = self.dies or (-1, False)
        now = next(self._calls) == dies
        if now and not has_effect:
            raise CrashError
        try:
            return self._respond(operation)
        finally:
            if now:
                raise CrashError

    def switch_endpoints(self, endpoints: tuple[str, ...]) -> None:
        self.turned_to = endpoints

    def _respond(self, operation: Any) -> Any:
        request = operation.request
        if isinstance(request, pb.StatusRequest):
            if operation.endpoint not in self.running:
                raise ConnectError("connection refused")
            header = pb.ResponseHeader(member_id=self.running[operation.endpoint])
            return pb.StatusResponse(header=header)
        if not isinstance(request, pb.MemberListRequest):
            if self.failures:
                raise self.failures.pop(0)
            self._change(request)
        return pb.MemberListResponse(members=self.members.values())

    def _change(self, request: Any) -> None:
        if isinstance(request, pb.MemberRemoveRequest):
            if self.members.pop(request.ID, None) is None:
                raise errors.MEMBER_NOT_FOUND
            return
        assert isinstance(request, pb.MemberAddRequest)
        if any(set(each.peerURLs) & set(request.peerURLs) for each in self.members.values()):
            raise errors.PEER_URL_EXISTS
        new = pb.Member(ID=next(self._ids), peerURLs=request.peerURLs, isLearner=request.isLearner)
        self.members[new.ID] = new

    @property
    def new(self) -> list[pb.Member]:
        return [each for each in self.members.values() if each.ID >= 0x100]


def replace(
    members: Members, lost: int = LOST, name: str = "", url: str = "", **how: Any
) -> Replacement:
    flags = {"learner": False, "running": False, **how}
    return member_replacement.replace(members, lost, name, [url] if url else [], **flags)  # type: ignore[arg-type]


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    clock = count()
    monkeypatch.setattr("time.sleep", lambda _s: None)
    monkeypatch.setattr("time.monotonic", lambda: next(clock))
    yield


def test_new_member_inherits_the_old_ones_settings(capfdbinary: Any) -> None:
    members = Members(learner=True)
    result = replace(members)
    assert [(list(new.peerURLs), new.isLearner) for new in members.new] == [
        (["http://n1:2380"], True)
    ]
    Printer("simple").show("member_replace", result)
    assert (
        capfdbinary.readouterr().out.decode()
        == """Member 100 will replace a once it is started
On the host of n1:
1. Stop kvstore if it is still running, and move its old data out of the way \
(--data-dir, by default n1.etcd, and --wal-dir).
2. Start it with its normal flags, overriding these:
     --name=n1
     --initial-cluster-state=existing
     --initial-cluster=n2=http://n2:2380,n3=http://n3:2380,n1=http://n1:2380
     --initial-advertise-peer-urls=http://n1:2380
3. Wait until `kvstore member list` shows it as started.
"""
    )
    Printer("json", hex=True).show("member_replace", result)
    data = json.loads(capfdbinary.readouterr().out)
    assert data["replaced"] == {"ID": "a"} and data["member"]["ID"] == "100"
    assert not data["started"] and len(data["steps"]) == 3
    assert data["flags"]["initial-cluster-state"] == "existing"


@pytest.mark.parametrize("has_effect", [False, True])
@pytest.mark.parametrize("call", range(7))
def test_resumes_after_a_crash_at_any_step(call: int, has_effect: bool) -> None:
    members = Members()
    members.dies = (call, has_effect)
    with pytest.raises(CrashError):
        replace(members, name="n1", url="http://n1:2380")
    for _ in range(2):
        result = replace(members, name="n1", url="http://n1:2380")
        assert members.members.keys() == {SECOND, THIRD, 0x100}
        assert result.member == members.new[0]


def test_rerun_does_not_affect_the_new_member() -> None:
    members = Members()
    (new,) = (replace(members).member,)
    members.members[new.ID].name = "n1"
    members.members[new.ID].clientURLs.append("http://n1:2379")
    result = replace(members, name="n1", url="http://n1:2380")
    assert result.started and not result.is_reachable and new.ID in members.members
    members.running["http://n1:2379"] = new.ID
    assert replace(members, name="n1", url="http://n1:2380").is_reachable


def test_rerun_requires_name_and_urls_once_the_member_is_removed() -> None:
    members = Members()
    replace(members)
    with pytest.raises(
        CliError, match=r"no member has the ID a.*waiting.*--peer-urls=http://n1:2380"
    ):
        replace(members)
    assert len(members.new) == 1


def test_replacement_may_use_another_host() -> None:
    members = Members()
    result = replace(members, name="n4", url="http://n4:2380")
    assert result.flags["name"] == "n4" and list(result.member.peerURLs) == ["http://n4:2380"]


@pytest.mark.parametrize(
    ("change", "how", "message"),
    [
        ({"http://n1:2379": LOST}, {}, "is not lost: it responds at http://n1:2379"),
        ({"http://n1:2379": 0}, {}, "may not be lost: a server responds"),
        ({}, {"url": "http://n2:2380"}, "belongs to another member, b \\(n2\\)"),
    ],
)
def test_preconditions_are_checked_before_any_change(
    change: dict[str, int], how: dict[str, str], message: str
) -> None:
    members = Members()
    members.running |= change
    with pytest.raises(CliError, match=message):
        replace(members, **how)
    assert members.members.keys() == {LOST, SECOND, THIRD}


def test_another_member_at_the_old_address_does_not_block_it() -> None:
    members = Members()
    members.running["http://n1:2379"] = 0xF
    assert replace(members).member in members.new


def test_a_running_member_is_replaced_by_the_others() -> None:
    members = Members()
    members.running["http://n1:2379"] = LOST
    members.endpoints = ("http://n1:2379",)
    assert replace(members, running=True).member in members.new
    assert members.turned_to == ("http://n2:2379", "http://n3:2379")


def test_transient_errors_are_retried_and_others_print_a_resume_command() -> None:
    members = Members()
    members.failures = [errors.UNHEALTHY, errors.TIMEOUT]
    replace(members)
    members = Members()
    members.failures = [errors.NOT_ENOUGH_STARTED]
    again = (
        "kvstore --endpoints=http://n2:2379 member replace a --name=n1 --peer-urls=http://n1:2380$"
    )
    with pytest.raises(CliError, match=f"not enough started members\n.*{again}"):
        replace(members)
    members.failures = [errors.UNHEALTHY] * 100
    with pytest.raises(CliError, match=f"unhealthy cluster\n.*{again}"):
        replace(members)


def test_tls_failure_is_treated_as_a_live_server() -> None:
    class Encrypted(Members):
        def _respond(self, operation: Any) -> Any:
            if operation.endpoint == "http://n1:2379":
                raise TlsError("the certificate is of another authority")
            return super()._respond(operation)

    with pytest.raises(CliError, match="may not be lost"):
        replace(Encrypted())


@pytest.mark.parametrize(
    ("name", "url"),
    [
        ("", "http://n4"),
        ("", "http://n4:99999"),
        ("", "http://n4:2380/"),
        ("", "http://:2380"),
        ("", "http://n4:0"),
        ("", "http://0.0.0.0:2380"),
        ("", "http://n 4:2380"),
        ("a=b", "http://n4:2380"),
    ],
)
def test_invalid_arguments_are_rejected_before_the_removal(name: str, url: str) -> None:
    members = Members()
    with pytest.raises(CliError, match="invalid --"):
        replace(members, name=name, url=url, running=True)
    assert set(members.members) == {LOST, SECOND, THIRD}
