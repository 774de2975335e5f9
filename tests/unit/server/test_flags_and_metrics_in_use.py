"""Tests that every implemented flag is read and every metric is updated."""

from __future__ import annotations

import re
from dataclasses import fields
from pathlib import Path

from prometheus_client.metrics import MetricWrapperBase

from kvstore.base.metrics import FastCounter, FastHistogram, Metrics
from kvstore.store.member.config import MemberConfig

KVSTORE = Path(__file__).parents[3] / "kvstore"


def sources(*parts: str) -> str:
    files = [path for part in parts for path in sorted((KVSTORE / part).rglob("*.py"))]
    return "\n".join(path.read_text() for path in files)


WITHOUT_A_FLAG = {"wal_segment_bytes", "snapshot_min_wal_bytes"}
"""Limits that etcd has no flag for either. Tests set smaller values."""


def test_every_member_setting_is_read_and_configurable() -> None:
    names = {field.name for field in fields(MemberConfig)}
    assert len(names) > 20
    text = sources("store/member", "frontends/grpc") + (KVSTORE / "server/daemon.py").read_text()
    assert {name for name in names if not re.search(rf"config\.(member\.)?{name}\b", text)} == set()
    filled = (KVSTORE / "server/config.py").read_text()
    assignment = r"(^        |replace\(member, .*)%s="
    unset = {name for name in names if not re.search(assignment % name, filled, re.M)}
    assert unset == WITHOUT_A_FLAG


def test_every_instrument_is_observed() -> None:
    text = sources("store", "frontends")
    kinds = (MetricWrapperBase, FastHistogram, FastCounter, dict)
    instruments = {name for name, value in vars(Metrics()).items() if isinstance(value, kinds)}
    assert len(instruments) > 15
    assert {name for name in instruments if not re.search(rf"metrics\.{name}\b", text)} == set()
