"""What the files of `kvstore config` mean, and how their errors read."""

from __future__ import annotations

import base64
import json
import subprocess
import time
from pathlib import Path

import pytest

from kvstore.base.parsing.strict_yaml import DocumentError
from kvstore.extensions.config.files import directory, formats
from tests.support.time_limits import within_s


def parse(text, file_format="yaml", prefix="/shop/", **options):
    content = text if isinstance(text, bytes) else text.encode()
    values = formats.parse(content, "f", file_format, prefix, **options)
    return {name: value.decode(errors="replace") for name, value in values.items()}


SCALARS = ("no", "010", "1.10", "1e3", "0x1F", "2024-01-02", "12:30", "null", "~", "True", "+1")


@pytest.mark.parametrize("scalar", SCALARS)
def test_scalars_are_stored_as_typed(scalar):
    assert parse(f"a: {scalar}\n{scalar}: b") == {"a": scalar, scalar: "b"}
    assert parse(f"a={scalar}", "env") == {"a": scalar}


def test_json_keeps_the_digits_of_numbers():
    text = '{"a": {"b": 1.10, "c": 1E3, "d": null, "e": true}, "f": [1.10, "010", {"g": null}]}'
    expected = {"a/b": "1.10", "a/c": "1E3", "a/d": "null", "a/e": "true"}
    assert parse(text, "json") == parse(text) == expected | {"f": '[1.10,"010",{"g":null}]'}


def test_yaml_mappings_lists_and_merges():
    text = """
        base: &base {host: db1, port: 5432}
        eu:
          <<: *base
          host: db2
        eu/zone: a
        hosts: [a, no, 010, 80, "80"]
        unset:
        none: {}
    """
    assert parse(text) == {
        "base/host": "db1",
        "base/port": "5432",
        "eu/host": "db2",
        "eu/port": "5432",
        "eu/zone": "a",
        "hosts": '["a","no","010",80,"80"]',
        "unset": "",
        "none": "{}",
    }


@pytest.mark.parametrize(
    ("file_format", "text"),
    [
        ("yaml", "---\na: 1\nb: |-\n  x\n  y\n---\n"),
        ("json", '{\n\t"a": 1,\n\t"b": "x\\ny"\n}'),
        ("env", "# comment\n\nexport a = 1 # comment\nb='x\ny'\n"),
    ],
)
def test_files_as_windows_saves_them(file_format, text):
    saved = b"\xef\xbb\xbf" + text.replace("\n", "\r\n").encode()
    assert parse(text, file_format) == parse(saved, file_format) == {"a": "1", "b": "x\ny"}


@pytest.mark.parametrize(
    ("file_format", "text", "message"),
    [
        ("yaml", "a: 1\nb: 2\na: 3", "f:3: duplicate key 'a'"),
        ("yaml", "a: {b: 1}\na/b: 2", "f:2: duplicate key 'a/b'"),
        ("yaml", "a:\n\tb: 1", "there is a tab nearby"),
        ("yaml", "a: 1\nb: \x1b", "f:2: invalid YAML: remove the character U+001B"),
        ("yaml", "a: 1\n---\nb: 2", "f:3: invalid YAML: a second document"),
        ("yaml", "a: 1\nb: !secret x", "f:2: unknown tag '!secret'"),
        ("yaml", "a: 1\nb: {{ x }}", "f:2: a name must be text"),
        ("yaml", "a: !!binary '*'", "f:1: invalid Base64"),
        ("yaml", "a: &a {b: *a}", "f:1: the document is nested"),
        ("yaml", "A=1", "f:1: expected a mapping"),
        ("yaml", "# a: 1", "f: the file has no content"),
        ("yaml", b"a: 1\nb: \xe9", "f: line 2 is not valid UTF-8"),
        ("json", '{\n"a": 1,\n}', "f:2: invalid JSON"),
        ("json", '{"a": 1,\n "a": 2}', "f:2: duplicate key 'a'"),
        ("json", '{"a": "\\ud83d"}', "the value of 'a' has half of a surrogate pair"),
        ("json", '{"\\ud83d": "a"}', "has half of a surrogate pair"),
        ("env", "a=1\n\n\nb", "f:4: expected NAME=value"),
        ("env", "a=1\nb='x\nc=2", "f:2: expected NAME=value"),
        ("env", "a=1\na=2", "f:2: duplicate key 'a'"),
        ("env", "a=1".encode("utf-16"), "f: UTF-16 is not supported"),
        ("env", " \n", "f: the file is empty"),
    ],
)
def test_errors_name_the_line(file_format, text, message):
    with pytest.raises(DocumentError) as raised:
        parse(text, file_format)
    assert message in str(raised.value)


@pytest.mark.parametrize("file_format", ["yaml", "json"])
def test_deep_nesting_is_rejected(file_format):
    with pytest.raises(DocumentError, match=r"nested more than|nesting depth"):
        parse('{"a": ' + "[" * 200_000 + "]" * 200_000 + "}", file_format)


def test_aliases_cannot_expand_without_limit():
    lines = [f"a{n + 1}: &a{n + 1} [*a{n}, *a{n}, *a{n}, *a{n}]" for n in range(30)]
    began = time.process_time()
    with pytest.raises(DocumentError, match="too large"):
        parse("\n".join([f"a0: &a0 {'x' * 10_000}", *lines]))
    assert time.process_time() - began < within_s(2)


def consul_export(*keys, flags=0):
    value = base64.b64encode(b"v").decode()
    return json.dumps([{"key": key, "flags": flags, "value": value} for key in keys], indent="\t")


@pytest.mark.parametrize("file_format", ["yaml", "json"])
def test_consul_export(file_format):
    assert parse(consul_export("shop/a", "shop/b/c"), file_format) == {"a": "v", "b/c": "v"}
    assert parse(consul_export("pay/a"), file_format) == {"pay/a": "v"}
    assert parse('[{"key": "null", "flags": 0, "value": null}]', file_format) == {"null": ""}
    with pytest.raises(DocumentError, match="the export has no keys"):
        parse("[]", file_format)
    assert parse(consul_export("a", flags=42), file_format, drop_flags=True) == {"a": "v"}
    with pytest.raises(DocumentError, match=r"key 'a' has the flags 42.*--drop-flags"):
        parse(consul_export("a", flags=42), file_format)
    with pytest.raises(DocumentError, match="but 'pay/a' is not"):
        parse(consul_export("shop/a", "pay/a"), file_format)


def test_yaml_export_is_readable():
    values = {"db": b"x", "db/port": b"010", "l": b'["a",1]', "t/m": b"a\nb\n", "z": b"\xff"}
    assert formats.render(values, "yaml").decode() == (
        "db: x\ndb/port: '010'\nl:\n- a\n- 1\nt:\n  m: |\n    a\n    b\nz: !!binary |\n  /w==\n"
    )


@pytest.mark.parametrize("text", ["$(exit 1)", "`exit 1`", "it's", "a\\nb", 'a "b"', "~", "a\nb #"])
def test_env_export_means_the_same_to_a_shell(text):
    script = formats.render({"A": text.encode()}, "env").decode() + 'printf %s "$A"'
    assert (
        subprocess.run(["sh", "-ec", script], capture_output=True, check=True).stdout.decode()
        == text
    )


def test_directory_ignores_clutter_and_keeps_it(tmp_path):
    for name in (".git/HEAD", "a~", ".a.swp", "old/key", ".hidden"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("x\n")
    assert directory.read_directory(tmp_path) == {"old/key": b"x\n", ".hidden": b"x\n"}
    directory.write_directory({"../a": b"1", ".git/config": b"2"}, tmp_path)
    files = {str(each.relative_to(tmp_path)) for each in tmp_path.rglob("*") if each.is_file()}
    assert files == {".git/HEAD", "a~", ".a.swp", "%2E./a", "%2Egit/config"}


def test_failed_export_leaves_the_directory_as_it_was(tmp_path):
    directory.write_directory({"a": b"1"}, tmp_path)
    with pytest.raises(DocumentError, match="too long"):
        directory.write_directory({"b": b"2", "x" * 300: b"3"}, tmp_path)
    assert [each.name for each in tmp_path.iterdir()] == ["a"]


@pytest.mark.parametrize(
    ("target", "message"), [("..", "leads out"), (".git", "leads out"), (".", "circular")]
)
def test_directory_rejects_dangerous_links(tmp_path, target, message):
    (tmp_path / "link").symlink_to(Path(target))
    with pytest.raises(DocumentError, match=message):
        directory.read_directory(tmp_path)


def test_directory_without_files_must_be_marked(tmp_path):
    with pytest.raises(DocumentError, match="has no files"):
        directory.read_directory(tmp_path)
    directory.write_directory({}, tmp_path)
    assert directory.read_directory(tmp_path) == {}


def test_json_on_standard_input_is_not_read_as_yaml():
    values = {"a": "\x85\x7f".encode()}
    assert formats.parse(formats.render(values, "json"), "f", "yaml", "/") == values
