"""With only the grant of a namespace, a team's commands work, and its lists reveal nothing else."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from click.shell_completion import ShellComplete

from kvstore.cli.main import cli
from tests.process.teams.users import SharedMember, User
from tests.support.builds import environment

pytestmark = [pytest.mark.integration, pytest.mark.process]

LISTS = (
    ("service", "list"),
    ("service", "history"),
    ("service", "top", "--count=1"),
    ("service", "self-preservation", "show"),
    ("secret", "list"),
)


def services(user: User, *words: str) -> list[str]:
    return [f"{each['namespace']}/{each['service']}" for each in user.json("service", *words)]


def run_process(user: User, *words: str, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "kvstore.cli.main", *user.flags, *words],
        env=environment(**variables),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


def test_lists_show_the_readable_services(member: SharedMember, pay: User, caller: User) -> None:
    assert len(services(member.root, "list")) == 5  # The cached response must not be shared.
    for words in (("list",), ("top", "--count=1")):
        assert services(pay, *words) == ["pay/api", "pay/ledger"]
        assert sorted(services(caller, *words)) == ["pay/api", "pay/ledger", "shop/cart"]
        assert services(caller, *words, "-n", "shop") == ["shop/cart"]
    assert services(caller, "list", "st") == []
    assert pay.json("service", "namespace", "list") == ["pay"]
    assert caller.json("service", "namespace", "list") == ["pay", "shop"]


def test_history_is_filtered_before_its_limit(member: SharedMember, caller: User) -> None:
    member.root.must("service", "drain", "stock", "1", "-n", "shop")
    text = caller.must("service", "history", "--limit=10000")
    assert "pay/api/1" in text and "shop/cart/1" in text
    assert "stock" not in text and "web" not in text
    assert "shop/cart/1" in caller.must("service", "history", "-n", "shop", "--limit=1")


@pytest.mark.parametrize("words", LISTS, ids=" ".join)
def test_lists_fail_rather_than_being_empty(
    member: SharedMember, pay: User, words: tuple[str, ...]
) -> None:
    assert "user name is empty" in User(member.server, "").error(*words)
    assert "invalid auth token" in User(member.server, "junk").error(*words)
    for namespace in ("shop", "missing"):
        assert f"role grant-namespace pay read {namespace}`" in pay.error(*words, "-n", namespace)


def test_a_user_who_may_read_no_whole_service_gets_errors(member: SharedMember) -> None:
    member.root.must("role", "add", "one")
    member.root.must("role", "grant-permission", "one", "read", "/kvstore/services/pay/api/1")
    user = member.add_user("one")
    for words in (*LISTS, ("service", "namespace", "list")):
        assert "user 'one' lacks read permission" in user.error(*words)
    assert "user name is empty" in User(member.server, "").error("service", "namespace", "list")


def test_a_team_manages_its_services(pay: User, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVSTORE_NAMESPACE", "pay")
    pay.must("service", "register", "new", "--id=1", "--address=127.0.0.8", "--port=80")
    assert services(pay, "get", "new") == ["pay/new"]
    assert "receives traffic" in pay.must("service", "explain", "new", "1")
    assert "DRAINING" in pay.must("service", "drain", "new", "1", "--wait=5s")
    pay.must("service", "settings", "set", "new", "--self-preservation=on")
    assert pay.json("service", "settings", "get", "new")["stored"]
    for action in ("confirm", "lift"):
        assert "not in self-preservation" in pay.must("service", "self-preservation", action, "new")
    assert "drained" in pay.must("service", "history", "new")
    assert "is deregistered" in pay.must("service", "deregister", "new", "1")


def test_a_read_grant_allows_only_reads(caller: User, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVSTORE_NAMESPACE", "pay")
    assert "receives traffic" in caller.must("service", "explain", "api", "1")
    assert not caller.json("service", "settings", "get", "api")["stored"]
    assert caller.must("secret", "get", "db") == "pay/db"
    for words in (
        ("service", "register", "api", "--address=127.0.0.8", "--port=80"),
        ("service", "drain", "api", "1"),
        ("service", "deregister", "api", "1"),
        ("service", "settings", "set", "api", "--reset"),
        ("service", "self-preservation", "lift", "api"),
        ("secret", "delete", "db"),
    ):
        assert "role grant-namespace caller readwrite pay`" in caller.error(*words)
    assert "permission denied" in caller.error("secret", "put", "db", stdin=b"x")


def test_a_star_overrides_the_variable(caller: User, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVSTORE_NAMESPACE", "shop")
    assert services(caller, "list") == ["shop/cart"]
    assert services(caller, "list", "-n", "*") == ["pay/api", "pay/ledger", "shop/cart"]
    for words in (("get", "api"), ("watch", "api"), ("history", "api"), ("drain", "api", "--all")):
        assert "needs one namespace" in caller.error("service", *words, "-n", "*")


def test_draining_a_host_reports_a_partial_search(member: SharedMember, pay: User) -> None:
    words = ("service", "drain", "--host=127.0.0.9", "--dry-run")
    result = pay.run(*words)
    assert b"ledger" in result.stdout and b"cart" not in result.stdout
    assert "searched only the services that you may read" in result.stderr
    assert "searched only" not in member.root.run(*words).stderr
    assert "searched only namespace pay" in member.root.run(*words, "-n", "pay").stderr


def test_secrets_of_a_namespace(member: SharedMember, pay: User) -> None:
    def names(user: User, *words: str) -> list[str]:
        return [each["name"] for each in user.json("secret", "list", *words)]

    pay.must("secret", "put", "key", "-n", "pay", stdin=b"value")
    assert pay.must("secret", "get", "pay/key") == "value"
    assert names(pay) == ["pay/db", "pay/key"]
    assert names(pay, "-n", "pay") == names(member.root, "-n", "pay") == ["db", "key"]
    assert names(member.root) == ["global", "pay/db", "pay/key", "shop/db"]
    assert pay.must("secret", "delete", "key", "-n", "pay") == "1\n"
    assert "use -n '*'" in member.root.error("secret", "get", "global", "-n", "pay")


def test_completion_suggests_only_readable_names(caller: User) -> None:
    def suggestions(*words: str) -> list[str]:
        completion = ShellComplete(cli, {}, "kvstore", "_KVSTORE_COMPLETE")
        return [each.value for each in completion.get_completions([*caller.flags, *words], "")]

    assert suggestions("service", "get", "-n") == ["pay", "shop"]
    assert suggestions("service", "get", "-n", "shop") == ["cart"]
    assert suggestions("service", "watch") == ["api", "cart", "ledger"]
    assert suggestions("service", "explain", "-n", "shop", "stock") == []


@pytest.mark.parametrize("uses_file", [False, True])
def test_the_agent_and_its_application_use_the_variable(
    pay: User, tmp_path: Path, uses_file: bool
) -> None:
    config = tmp_path / "services.yaml"
    config.write_text("services:\n  - {service: job, port: 80, address: 127.0.0.8}\n")
    service = ("--service=job", "--port=80", "--address=127.0.0.8")
    words = (f"--config={config}",) if uses_file else service
    application = ("--", "sh", "-c", "echo $KVSTORE_NAMESPACE")
    done = run_process(pay, "agent", "run", *words, *application, KVSTORE_NAMESPACE="pay")
    assert (done.returncode, done.stdout) == (0, "pay\n"), done.stderr


def test_on_change_and_locks_work_in_the_namespace(pay: User) -> None:
    done = run_process(pay, "service", "on-change", "api", "-n", "pay", "--once", "--", "cat")
    assert "127.0.0.9" in done.stdout, done.stderr
    done = run_process(pay, "lock", "/namespaces/pay/job", "--", "echo", "held")
    assert (done.returncode, done.stdout) == (0, "held\n"), done.stderr


def test_the_agent_logs_the_missing_permission(pay: User) -> None:
    service = ("--service=job", "--port=80", "--address=127.0.0.8", "-n", "shop")
    done = run_process(pay, "agent", "run", *service, "--", "sleep", "30")
    assert "role grant-namespace pay readwrite shop`" in done.stderr


def test_a_team_holds_an_election_that_a_reader_observes(pay: User, caller: User) -> None:
    name = "/namespaces/pay/leader"
    with pay.client() as client, caller.client() as reader:
        leadership = client.election(name).campaign("me")
        assert next(iter(reader.election(name).observe())).value == b"me"
        leadership.resign()


def test_agent_without_a_namespace_does_not_rename_secrets(member, monkeypatch):
    monkeypatch.setenv("KVSTORE_NAMESPACE", "default")
    assert member.root.must("secret", "get", "global") == "global"
    assert "not found in namespace" in member.root.error("secret", "get", "global", "-n", "default")


def test_usage_accepts_all_namespaces(pay: User) -> None:
    assert "pay" in pay.must("usage", "-n", "*")
