"""Tests for the `gateway plan`, `key`, `apply` and `usage` commands."""

from __future__ import annotations

import codecs
import json
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path

import pytest

from tests.support.in_process.member_thread import MemberThread, member_thread


@pytest.fixture(scope="module")
def member(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MemberThread]:
    with member_thread(tmp_path_factory.mktemp("keys")) as member:
        yield member


def lines(member: MemberThread, command: str) -> list[str]:
    result = member.type(command)
    assert result.exit_code == 0, result.output
    return result.stdout.splitlines()


def error_of(member: MemberThread, command: str) -> str:
    result = member.type(command)
    assert result.exit_code
    return result.output


def test_plan_and_key_lifecycle(member: MemberThread) -> None:
    assert "plan gold not found" in error_of(member, "gateway key create alice --plan gold")
    assert "no limit specified" in error_of(member, "gateway plan set gold")
    assert lines(member, "gateway plan set ' Gold' --per-minute 1000 --service payment") == [
        "Plan gold: 1000 requests per minute, for default/payment"
    ]
    lines(member, "gateway plan set free --unlimited")
    assert [line.split() for line in lines(member, "gateway plan list")][1:] == [
        ["free", "-", "-", "-", "all"],
        ["gold", "-", "1000", "-", "default/payment"],
    ]
    (first,) = lines(member, "gateway key create alice --plan gold")
    data = json.loads(lines(member, "gateway key rotate Alice -w json")[0])
    assert (data["client"], data["plan"]) == ("alice", "gold")
    assert len({first, data["key"]}) == 2
    assert lines(member, "gateway key list")[1].split()[:3] == ["alice", "gold", "2"]
    assert lines(member, "gateway key change alice --plan free") == ["alice now uses plan free"]
    assert "used by alice" in error_of(member, "gateway plan delete free")
    assert lines(member, "gateway key revoke alice") == ["Revoked the keys of alice"]
    assert "client alice not found" in error_of(member, "gateway key revoke alice")
    assert lines(member, "gateway plan delete free") == ["Plan free deleted"]
    assert json.loads(lines(member, "gateway plan list -w json")[0]) == [
        {"name": "gold", "per_minute": 1000, "services": ["default/payment"]}
    ]


def test_hourly_monthly_and_per_service_quotas(member: MemberThread) -> None:
    silver = "gateway plan set silver --per-hour 100 --per-month 9000"
    (text,) = lines(member, f"{silver} --quota payment=2/minute --quota payment=30/day")
    assert text.startswith(
        "Plan silver: 100 requests per hour, 9000 requests per month; default/pay"
    )
    assert text.endswith("payment: 2 requests per minute, 30 requests per day")
    heading, *_ = lines(member, "gateway plan list")
    assert heading.split()[-6:] == ["SERVICES", "PER", "HOUR", "PER", "MONTH", "QUOTAS"]
    data = json.loads(lines(member, "gateway plan list -w json")[0])
    assert next(each for each in data if each["name"] == "silver") == {
        "name": "silver",
        "per_hour": 100,
        "per_month": 9000,
        "services": [],
        "quotas": {"default/payment": {"per_minute": 2, "per_day": 30}},
    }
    for wrong in ("payment", "payment=5", "payment=0/day", "payment=5/week"):
        assert "use the form payment=10/minute" in error_of(member, f"{silver} --quota {wrong}")
    for wrong in ("payment=5/day --quota payment=6/day", "'a b=5/day'", "a=5/day --service b"):
        assert error_of(member, f"{silver} --quota {wrong}")
    lines(member, "gateway plan delete silver")


def test_existing_key_is_imported(member: MemberThread, tmp_path: Path) -> None:
    lines(member, "gateway plan set old --per-day 5")
    key = "9f!" + "k" * 20
    file = tmp_path / "with spaces.key"
    file.write_bytes(codecs.BOM_UTF8 + f"{key}\r\n".encode())  # as Windows editors save it
    create = "gateway key create {} --plan old --key-from {}".format
    assert lines(member, create("dora", f"'{file}'")) == ["Imported the key of dora with plan old"]
    stored = lines(member, "get /kvstore/gateway/clients/dora --print-value-only")[0]
    assert json.loads(stored)["keys"][0]["sha256"] == sha256(key.encode()).hexdigest()

    def import_error(name: str, stdin: str) -> str:
        result = member.type(create(name, "-"), stdin)
        assert result.exit_code
        assert not stdin.strip() or stdin.strip() not in result.output
        return result.output

    assert "already belongs to dora" in import_error("emil", key)
    assert "dora already has a key" in import_error("dora", "x" * 16)
    assert "16 to 1000 characters, not 15" in import_error("emil", "x" * 15 + "\n")
    assert "without spaces" in import_error("emil", "one line of some text")
    assert "without spaces" in import_error("emil", "two lines\nof some text")
    assert "without spaces" in import_error("emil", "ключ-ключ-ключ-ключ")
    # The user passes the key itself instead of a path.
    for typed in ("k" * 40, "k" * 400):
        text = error_of(member, create("emil", typed))
        assert "file not found" in text
        assert typed not in text
    lines(member, "gateway key revoke dora")
    result = member.type(create("emil", "-"), key)
    assert result.exit_code == 0, result.output


def test_usage_key_flag_names_a_client(member: MemberThread) -> None:
    assert lines(member, "gateway usage --key unknown --by HOUR") == []
    assert json.loads(lines(member, "gateway usage -w json --days 1")[0]) == []
    assert "invalid client name" in error_of(member, "gateway usage --key 'a b'")


def test_invalid_stored_client_is_reported(member: MemberThread) -> None:
    lines(member, "put /kvstore/gateway/clients/eve {}")
    output = member.type("gateway key list").output
    assert "invalid client /kvstore/gateway/clients/eve: " in output


CALLERS = """
plans:
  metal: {per_minute: 1_000, services: [payment]}
  own: {unlimited: true}
clients:
  gina:
    plan: metal
    keys:
    - sha256: DIGEST
    - file: gina.key
  hugo: {plan: own, keys: [{env: HUGO_KEY}]}
"""


def test_apply_from_a_file(
    member: MemberThread, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    digests = [sha256(letter.encode() * 20).hexdigest() for letter in "gGh"]
    file = tmp_path / "callers.yaml"
    file.write_text(CALLERS.replace("DIGEST", digests[0]))
    (tmp_path / "gina.key").write_text("G" * 20 + "\n")
    monkeypatch.setenv("HUGO_KEY", "h" * 20)
    created = [
        "plan metal {}created: 1000 requests per minute, for default/payment",
        "plan own {}created: unlimited requests",
        "client gina {}created: plan metal, 2 keys added",
        "client hugo {}created: plan own, 1 key added",
    ]
    apply = f"gateway apply -f {file}"
    assert lines(member, f"{apply} --dry-run") == [each.format("would be ") for each in created]
    assert lines(member, apply) == [each.format("") for each in created]
    same = ["plan metal unchanged", "plan own unchanged"]
    same += ["client gina unchanged", "client hugo unchanged"]
    revision = member.registry.member.revision
    assert lines(member, apply) == same
    assert member.registry.member.revision == revision

    # A key created by a command is not in the file, so it is revoked.
    lines(member, "gateway key rotate hugo")
    file.write_text(CALLERS.replace("DIGEST", digests[2]).replace("1_000", "5"))
    assert "hugo and gina have the same key" in error_of(member, apply)
    file.write_text(CALLERS.replace("- sha256: DIGEST", "").replace("1_000", "5"))
    changed, *others = lines(member, apply)
    assert changed.startswith("plan metal changed: 5 requests per minute, for default/payment (was")
    assert others == [
        "plan own unchanged",
        "client gina changed: 1 key revoked",
        "client hugo changed: 1 key revoked",
    ]
    data = json.loads(lines(member, f"{apply} -w json")[0])
    assert {each["outcome"] for kind in data.values() for each in kind} == {"unchanged"}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("plans: {p: {per_minutes: 5}}", ":1: plans.p.per_minutes: unknown field; did you mean"),
        ("plans: {p: {}}", "plans.p: a plan requires either a limit"),
        ("plans: {p: {per_day: 5, unlimited: true}}", "requires either a limit"),
        ("clients: {x: {plan: none, keys: [{sha256: " + "0" * 64 + "}]}}", "plan none, which does"),
        ("plans: {p: {unlimited: true}}\nclients: {x: {plan: p}}", "new client x has no key"),
        ("clients: {x: {plan: p, keys: []}}", "`keys` must not be empty"),
        ("clients: {x: {plan: p, keys: [{sha256: 12}]}}", "keys[0].sha256: invalid SHA-256"),
        ("clients: {x: {plan: p, keys: [{key: open}]}}", "one of `sha256`, `file` and `env`"),
        ("clients: {x: {plan: p, keys: [{env: NOT_THERE_1}]}}", "NOT_THERE_1 is not set"),
        ("clients: {x: {plan: p, keys: [{file: none}]}}", "No such file"),
        ("clients: {x: {plan: p}, X: {plan: p}}\nplans: {p: {per_day: 1}}", "duplicate client x"),
        ("- 5", "expected a mapping"),
        ("", "standard input is empty"),
        ("plans: {}", "contains no plans"),
    ],
)
def test_file_errors_are_reported(member: MemberThread, text: str, message: str) -> None:
    result = member.type("gateway apply -f -", text)
    assert message in result.output
    assert result.exit_code
