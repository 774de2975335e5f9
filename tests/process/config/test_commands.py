"""The `config` commands, for a user who has one prefix."""

from __future__ import annotations

import json

import pytest

from tests.process.teams.users import User
from tests.support.time_limits import until

pytestmark = [pytest.mark.integration, pytest.mark.process]


def apply(user, prefix, text, *flags):
    return user.must("config", "apply", prefix, "-f", "-", *flags, stdin=text.encode())


def test_diff_shows_values_and_has_the_exit_codes_of_diff(shop, tmp_path):
    apply(shop, "/shop/diff", "a: 1\nb: x\nc: |\n  1\n  2\n")
    text = b'a: "1 "\nc: |\n  1\n  3\nd: "\\e[2J"\ne: !!binary /w==\n'
    result = shop.run("config", "diff", "/shop/diff", "-f", "-", "--prune", stdin=text)
    assert result.code == 1
    assert result.stdout.decode().splitlines() == [
        '~ a: 1 -> "1 "',
        "- b: x",
        *("~ c:", "    @@ -1,3 +1,3 @@", "     1", "    -2", "    +3", "     "),
        '+ d: "\\u001b[2J"',
        "+ e: (1 binary bytes, SHA-256 a8100ae6aa1940d0)",
    ]
    apply(shop, "/shop/diff", text.decode(), "--prune", "--if-unchanged", result.stderr.split()[-1])
    for prefix, stdin, code in (("/shop/diff", text, 0), ("/pay", text, 2), ("/shop", b"[", 3)):
        assert shop.run("config", "diff", prefix, "-f", "-", stdin=stdin).code == code
    assert shop.run("config", "diff", "/shop", "-f", str(tmp_path / "missing")).code == 6


@pytest.mark.parametrize("target", ["a.yaml", "a.json", "a.env", ".env.production", "keys/"])
def test_export_to_each_format(shop, tmp_path, target):
    apply(shop, "/shop/export", "a: ''\na/b: !!binary /w==\nc: [1]")
    path = f"{tmp_path}/{target}"
    shop.must("config", "export", "/shop/export", "-o", path)
    assert shop.must("config", "apply", "/shop/export", "-f", path, "--prune") == "No changes.\n"


def test_export_replaces_a_directory_only_on_request(shop, tmp_path):
    apply(shop, "/shop/dir", "a: 1")
    (tmp_path / "notes").write_text("mine")
    assert "--replace" in shop.error("config", "export", "/shop/dir", "-o", str(tmp_path))
    shop.must("config", "export", "/shop/dir", "-o", str(tmp_path), "--replace")
    assert [each.name for each in tmp_path.iterdir()] == ["a"]


def test_later_file_overrides(shop, tmp_path):
    (tmp_path / "base.yaml").write_text("a: 1\nb: 1")
    (tmp_path / "eu.env").write_text("b=2")
    shop.must("config", "apply", "/shop/two", f"-f{tmp_path}/base.yaml", f"-f{tmp_path}/eu.env")
    assert shop.json("config", "export", "/shop/two") == {"a": "1", "b": "2"}


def test_unset_variables_change_nothing(shop):
    assert "prefix is empty" in shop.error("config", "apply", "", "-f", "-", stdin=b"a: 1")
    flags = "-f", "-", "--if-unchanged", ""
    assert "fingerprint is empty" in shop.error("config", "apply", "/shop", *flags, stdin=b"a: 1")


def test_history_names_the_user_and_only_root_deletes_it(member, shop):
    apply(shop, "/shop/who", "password: hunter2", "-m", "Why")
    apply(member.root, "/pay", "a: 1")
    (version,) = shop.json("config", "history", "/shop/who")
    assert (version["author"], version["is_authenticated"], version["message"]) == (
        "shop",
        True,
        "Why",
    )
    assert shop.json("config", "show", "/shop/who")["changes"] == [
        {"name": "password", "before": None, "after": "hunter2"}
    ]
    for listed in (shop.must("config", "history"), json.dumps(shop.api("config/prefixes"))):
        assert "/shop/who/" in listed
        assert "/pay/" not in listed
    assert shop.api("config/changes?prefix=/shop/who")["changes"][0]["after"]["text"] == "hunter2"
    assert "permission denied" in shop.error("config", "delete-history", "/shop/who")
    assert member.root.json("config", "delete-history", "/shop/who") == {"deleted": 1}

    log = member.server.directory / "audit.log"
    until(lambda: "DeleteHistory" in log.read_text(), "the audit log has the events")
    assert '"password"' in log.read_text()
    assert "hunter2" not in log.read_text()


def test_permissions(member, shop):
    apply(member.root, "/pay", "a: 1")
    member.root.must("role", "add", "reviewer")
    member.root.must("role", "grant-permission", "reviewer", "--prefix", "read", "/pay/")
    reviewer, anonymous = member.add_user("reviewer"), User(member.server, "")
    assert reviewer.run("config", "diff", "/pay", "-f", "-", stdin=b"a: 2").code == 1
    assert "- a: 1" in reviewer.must("config", "rollback", "/pay", "--dry-run")
    for user in (reviewer, shop):
        assert "grant-permission" in user.error("config", "apply", "/pay", "-f", "-", stdin=b"a: 2")
        assert "permission denied" in user.error("config", "rollback", "/pay")
    for command in ("export", "history", "show"):
        assert "permission denied" in shop.error("config", command, "/pay")
        assert "user name is empty" in anonymous.error("config", command, "/pay")
    assert "permission denied" in shop.error("config", "export", "/")
    shop.api("config/versions?prefix=/pay", 403)


@pytest.mark.parametrize("path", ["config/versions", "config/changes?prefix="])
def test_the_http_api_requires_a_prefix(shop, path):
    assert "parameter prefix is missing or empty" in str(shop.api(path, 400))


def test_quota_applies_to_the_keys_but_not_to_their_history(member, shop):
    member.root.must("quota", "set", "--prefix", "/shop/quota/", "--keys", "2")
    apply(shop, "/shop/quota", "a: 1\nb: 1")
    error = shop.error("config", "apply", "/shop/quota", "-f", "-", stdin=b"a: 2\nc: 1")
    assert "quota exceeded" in error
    apply(shop, "/shop/quota", "a: 2\nc: 1", "--prune")
    assert [each["number"] for each in shop.json("config", "history", "/shop/quota")] == [2, 1]


def test_short_command_timeout_takes_effect(shop):
    assert "deadline exceeded" in shop.error("config", "export", "/shop/", "--command-timeout=1ns")
