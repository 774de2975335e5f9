"""The overview shows alarms."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from kvstore.extensions.ui.overview import alarms
from kvstore.pb import rpc_pb2
from kvstore.store.statemachine import MemberRecord


def test_alarm_names_its_member_if_known() -> None:
    raised = [(0, rpc_pb2.CORRUPT), (7, rpc_pb2.NOSPACE), (10, rpc_pb2.NOSPACE)]
    member: Any = SimpleNamespace(members={7: MemberRecord(7, "n1")}, alarms=lambda: raised)
    assert [(each["member"], each["alarm"]) for each in alarms(member)] == [
        ("unknown member", "CORRUPT"),
        ("n1", "NOSPACE"),
        ("a", "NOSPACE"),
    ]
