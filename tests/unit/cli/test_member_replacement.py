"""`kvstore member replace`, against a list of members that may fail at any point."""

from __future__ import annotations

import json
from collections.abc import Iterator
from itertools import count
from typing import Any

import pytest

from kvstore import errors
from kvstore.cli import member_replacement
from kvstore.cli.exits import CliError
from kvstore.cli.member_replacement import Replaced
from kvstore.cli.printers import Printer
from kvstore.client import ConnectError, TlsError
from kvstore.errors import EtcdError
from kvstore.pb import rpc_pb2 as pb

LOST, SECOND, THIRD = 0xA, 0xB, 0xC


def member(id_: int, name: str, *, learner: bool = False) -> pb.Member:
    host = name or "new"
    urls = {"peerURLs": [f"http://{host}:2380"], "clientURLs": [f"http://{host}:2379"]}
    return pb.Member(ID=id_, name=name, isLearner=learner, **urls)


class Died(Exception):  # noqa: N818 - what happened, not what is wrong
    """The command ends here."""


class Members:
    """What a session reaches. `dies`: at which call, and whether that still has its effect."""

    def __init__(self, *, learner: bool = False) -> None:
        members = (member(LOST, "n1", learner=learner), member(SECOND, "n2"), member(THIRD, "n3"))
        self.members = {each.ID: each for each in members}
        self.running = {"http://n2:2379": SECOND, "http://n3:2379": THIRD}
        self.endpoints = ("http://n2:2379",)
        self.turned_to: tuple[str, ...] = ()
        self.refusals: list[EtcdError] = []
        """Of the next changes."""
        self.dies: tuple[int, bool] | None = None
        self._ids = count(0x100)
        self._calls = count()

    def call(self, operation: Any) -> Any:
        dies, has_effect = self.dies or (-1, False)
        now = next(self._calls) == dies
        if now and not has_effect:
            raise Died
        try:
            return self._answer(operation)
        finally:
            if now:
                raise Died

    def turn_to(self, endpoints: tuple[str, ...]) -> None:
        self.turned_to = endpoints

    def _answer(self, operation: Any) -> Any:
        request = operation.request
        if isinstance(request, pb.StatusRequest):
            if operation.endpoint not in self.running:
                raise ConnectError("connection refused")
            header = pb.ResponseHeader(member_id=self.running[operation.endpoint])
            return pb.StatusResponse(header=header)
        if not isinstance(request, pb.MemberListRequest):
            if self.refusals:
                raise self.refusals.pop(0)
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
) -> Replaced:
    flags = {"learner": False, "running": False, **how}
    return member_replacement.replace(members, lost, name, [url] if url else [], **flags)  # type: ignore[arg-type]


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    clock = count()
    monkeypatch.setattr("time.sleep", lambda _s: None)
    monkeypatch.setattr("time.monotonic", lambda: next(clock))
    yield


def test_the_new_member_has_the_place_of_the_old_one(capfdbinary: Any) -> None:
    members = Members(learner=True)
    found = replace(members)
    assert [(list(new.peerURLs), new.isLearner) for new in members.new] == [
        (["http://n1:2380"], True)
    ]
    Printer("simple").show("member_replace", found)
    assert (
        capfdbinary.readouterr().out.decode()
        == """\
Member 100 takes the place of a, once it is started
On the machine of n1:
1. Stop kvstore if it still runs, and move its old data away \
(--data-dir, by default n1.etcd, and --wal-dir).
2. Start it with its usual flags, except for these:
     --name=n1
     --initial-cluster-state=existing
     --initial-cluster=n2=http://n2:2380,n3=http://n3:2380,n1=http://n1:2380
     --initial-advertise-peer-urls=http://n1:2380
3. Wait until `kvstore member list` shows it as started.
"""
    )
    Printer("json", hex=True).show("member_replace", found)
    told = json.loads(capfdbinary.readouterr().out)
    assert told["replaced"] == {"ID": "a"} and told["member"]["ID"] == "100"
    assert not told["started"] and len(told["steps"]) == 3
    assert told["flags"]["initial-cluster-state"] == "existing"


@pytest.mark.parametrize("has_effect", [False, True])
@pytest.mark.parametrize("call", range(7))
def test_it_may_die_anywhere_and_be_repeated(call: int, has_effect: bool) -> None:
    members = Members()
    members.dies = (call, has_effect)
    with pytest.raises(Died):
        replace(members, name="n1", url="http://n1:2380")
    for _ in range(2):
        found = replace(members, name="n1", url="http://n1:2380")
        assert members.members.keys() == {SECOND, THIRD, 0x100}
        assert found.member == members.new[0]


def test_a_repetition_never_touches_the_new_member() -> None:
    members = Members()
    (new,) = (replace(members).member,)
    members.members[new.ID].name = "n1"
    members.members[new.ID].clientURLs.append("http://n1:2379")
    found = replace(members, name="n1", url="http://n1:2380")
    assert found.started and not found.is_reachable and new.ID in members.members
    members.running["http://n1:2379"] = new.ID
    assert replace(members, name="n1", url="http://n1:2380").is_reachable


def test_without_a_name_the_place_of_a_member_that_is_gone_is_not_known() -> None:
    members = Members()
    replace(members)
    with pytest.raises(
        CliError, match=r"no member has the ID a.*waits.*--peer-urls=http://n1:2380"
    ):
        replace(members)
    assert len(members.new) == 1


def test_it_may_move_to_another_machine() -> None:
    members = Members()
    found = replace(members, name="n4", url="http://n4:2380")
    assert found.flags["name"] == "n4" and list(found.member.peerURLs) == ["http://n4:2380"]


@pytest.mark.parametrize(
    ("change", "how", "said"),
    [
        ({"http://n1:2379": LOST}, {}, "is not lost: it answers at http://n1:2379"),
        ({"http://n1:2379": 0}, {}, "may not be lost: somebody answers"),
        ({}, {"url": "http://n2:2380"}, "belongs to another member, b \\(n2\\)"),
    ],
)
def test_what_is_refused_before_anything_has_changed(
    change: dict[str, int], how: dict[str, str], said: str
) -> None:
    members = Members()
    members.running |= change
    with pytest.raises(CliError, match=said):
        replace(members, **how)
    assert members.members.keys() == {LOST, SECOND, THIRD}


def test_another_program_at_its_old_address_does_not_keep_it_alive() -> None:
    members = Members()
    members.running["http://n1:2379"] = 0xF
    assert replace(members).member in members.new


def test_a_running_member_is_replaced_by_the_others() -> None:
    members = Members()
    members.running["http://n1:2379"] = LOST
    members.endpoints = ("http://n1:2379",)
    assert replace(members, running=True).member in members.new
    assert members.turned_to == ("http://n2:2379", "http://n3:2379")


def test_what_passes_is_waited_for_and_what_does_not_says_how_to_go_on() -> None:
    members = Members()
    members.refusals = [errors.UNHEALTHY, errors.TIMEOUT, errors.MEMBER_NOT_FOUND]
    replace(members)
    members = Members()
    members.refusals = [errors.NOT_ENOUGH_STARTED]
    again = (
        "kvstore --endpoints=http://n2:2379 member replace a --name=n1 --peer-urls=http://n1:2380$"
    )
    with pytest.raises(CliError, match=f"not enough started members\n.*{again}"):
        replace(members)
    members.refusals = [errors.UNHEALTHY] * 100
    with pytest.raises(CliError, match=f"unhealthy cluster\n.*{again}"):
        replace(members)


def test_tls_that_fails_is_somebody() -> None:
    class Encrypted(Members):
        def _answer(self, operation: Any) -> Any:
            if operation.endpoint == "http://n1:2379":
                raise TlsError("the certificate is of another authority")
            return super()._answer(operation)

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
