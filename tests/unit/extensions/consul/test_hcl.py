"""HCL 1 parsing. `tests/process/agent/test_consul_config.py` compares the results with Consul's."""

import time
from contextlib import suppress

import pytest

from kvstore.extensions.consul.hcl import HclError, parse_hcl
from tests.support.sizes import nightly


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", {}),
        ("a = 0120 b = 0 c = 1.010", {"a": 80, "b": 0, "c": 1.01}),
        ('a { b = 1, "c-d" = true, }', {"a": {"b": 1, "c-d": True}}),
        ("a { x = 1 }\na { y = 2 }\na { x = 3 }", {"a": [{"x": 1}, {"y": 2}, {"x": 3}]}),
        ('a "b" { c = 0x10 }', {"a": {"b": {"c": 16}}}),
        ('a = ["x", "y", "z",] b = ["x",] c = []', {"a": ["x", "y", "z"], "b": ["x"], "c": []}),
        ("a = [{ b = 1 }, { b = 2 }, { b = 3 },]", {"a": [{"b": 1}, {"b": 2}, {"b": 3}]}),
        (r'a = "\n\\n\"\u00e9\xc3\xa9\101\\"', {"a": '\n\\n"ééA\\'}),
        (r'a = "${f("\n")} # // /*"', {"a": r'${f("\n")} # // /*'}),
        ('/* "\n */ a = 1 # "\r\n// b = 2\r\ntrue_story = false', {"a": 1, "true_story": False}),
        ('a = <<EOF\r\n{"b": "EOF"}\r\nEOF\r\n', {"a": '{"b": "EOF"}\n'}),
        ("a = 1\nb = 2\na = 3", {"a": 3, "b": 2}),
        ('a = ["x"] a = ["y"] a = []', {"a": ["x", "y"]}),
        ("a { b = 1 }, # c", {"a": {"b": 1}}),
        (
            "a = [[1], [2]] b = [true,, false] c = [,]",
            {"a": [[1], [2]], "b": [True, False], "c": []},
        ),
        ("a = [-1, 1e3, .5, 1., -1.5E-3]", {"a": [-1, 1000, 0.5, 1, -0.0015]}),
        ('a = "${b\n{c}"d"}"', {"a": '${b\n{c}"d"}'}),
        (r'{"a": ["${", "\/\ud83d\ude00",], "b": null,},', {"a": ["${", "/😀"], "b": None}),
        ('{"a": {"x": 1}, "a": {"y": 2}}', {"a": [{"x": 1}, {"y": 2}]}),
        ("a = <<-EOF\n  x\n    y\n  EOF\n", {"a": "x\n  y\n"}),
    ],
)
def test_valid_documents(text, expected):
    assert parse_hcl(text) == expected


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('a = <<E\nx\nE\n/*\n*/ b = "c\n', "line 5: unterminated string"),
        ("a {\n b =\n}", "line 3: unexpected '}'; expected a value"),
        ("a {", "line 1: unexpected end of file"),
        (r'a = "C:\data"', "line 1: invalid escape sequence"),
        ("a = 1,,", "line 1: unexpected ','"),
        ('a = "b" == "c"', "line 1: unexpected '='"),
        ("stray\na = 1", "line 2: unexpected '='; expected a block"),
        ('a = ["b" "secret"]', "unexpected '\"'; expected ',' or ']'"),
        ('{"a": 1}\n{"b": 2}', "line 2: unexpected '{'; expected the end of the file"),
        ("a {" * 3000 + "}" * 3000, "nested too deeply"),
        ("a = " + "[" * 3000, "nested too deeply"),
        ("a " * 3000 + "{}", "nested too deeply"),
        ('{"a":' * 3000, "nested too deeply"),
        ('{"a": {"b": {}\n"c": {}}}', "line 2: unexpected '\"'; expected ',' or '}'"),
    ],
    ids=range(14),
)
def test_errors_name_the_cause(text, message):
    with pytest.raises(HclError, match=message):
        parse_hcl(text)


@pytest.mark.parametrize("size", [30_000, nightly(1 << 20)])
def test_time_is_linear(size):
    """At these sizes, a pattern that rescans the rest of the text takes many times the limit."""

    def cpu_s(start, unit):
        text, started_s = start + unit * (size // len(unit)), time.thread_time()
        with suppress(HclError):
            parse_hcl(text)
        return time.thread_time() - started_s

    limit_s = 5 * cpu_s("a = [", "1,")
    for start, units in {
        "": ["/* ", "/**/", "<<E\n", "a=1 ", "a{}", "a=[]", 'a="${" ', "a=<<E\nE\n"],
        'a = "': ["${", "${{}", "${a}", '${"', "\\\\"],
        "a = ": ["0", "1.", "-"],
        "a = <<": ["E"],
        "a = <<-E\n": [" ", " Ex\n"],
        '{"a": [': ['"', ","],
    }.items():
        for unit in units:
            assert cpu_s(start, unit) < limit_s, (start, unit)
