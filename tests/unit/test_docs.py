"""Checks that the files, names, flags, metrics, commands and links in the documentation exist."""

from __future__ import annotations

import ast
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path

import pytest
import yaml

from kvstore.base.faults import CHOICES, POINTS
from kvstore.cli.command_table import all_commands
from kvstore.extensions.mesh.proxyless.bootstrap import XdsServer, bootstrap
from tests.support.ports import free_ports
from tests.support.time_limits import within_s

pytestmark = pytest.mark.integration


ROOT = Path(__file__).resolve().parents[2]
ALL_DOCUMENTS = sorted(
    [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"), ROOT / "benchmarks/README.md"]
)
OWN_TESTS = (
    *("flags.md", "python-client.md", "python-service-discovery.md", "cli.md"),
    *("mesh-resources.md", "gateway-api.md"),
)
DOCUMENTS = [path for path in ALL_DOCUMENTS if path.name not in OWN_TESTS]
"""The pages whose names are checked here. The others have their own tests."""

FENCE = re.compile(r"^```.*?^```", re.DOTALL | re.MULTILINE)
SPAN = re.compile(r"(?<!`)`([^`]+)`(?!`)")
LINK = re.compile(r"(?<!!)\[[^\]]*\]\(([^)\s]+)\)")
FILE = re.compile(r"^[\w./-]+\.(?:py|md|toml|yml|lock|txt|sh|proto)$")
DOTTED = re.compile(r"^[A-Za-z_]\w*(?:\.[A-Za-z_]\w*)+$")
CLASS = re.compile(r"^[A-Z][a-z0-9]+(?:[A-Z][A-Za-z0-9]*)+$")
METRIC = re.compile(r"^(?:etcd|kvstore|process|os)_[a-z_]+$")
FLAG = re.compile(r"(?<![\w-])--[a-z][a-z0-9-]*[a-z0-9]")

FOREIGN = {"grpc", "mvccpb", "asyncio", "docker", "eureka"}
"""Prefixes of third-party dotted names."""
FOREIGN_NAMES = {
    "agent.segment",
    "store.mdb",
    "store.mark",
    "default.etcd",
    "backup.db",
    "backports.zstd",
    "prometheus_client",
    "kv.local",
    *("aws.env", "ca.crt", "kvstore.kvstore.svc", "tls.crt", "tls.key"),
    *("global.imagePullSecrets", "global.imageRegistry"),  # values of a parent Helm chart
    # Hosts and fields in mesh resources.
    *("cluster.local", "payment.shop", "payment.shop.svc.cluster.local", "api.pay"),
    *("shop.example.com", "admin.example.com", "ADMIN.example.com"),
    *(
        "remote.ip",
        "destination.ip",
        "connection.sni",
        "meshConfig.pathNormalization.normalization",
    ),
    # ZooKeeper's security settings.
    *("java.security.auth.login.config", "enforce.auth.schemes", "superUser.N", "authProvider.N"),
    *("DigestAuthenticationProvider.superDigest", "X509AuthenticationProvider.superUser"),
    *("SASLAuthenticationProvider.superPassword", "zookeeper.set.acl"),
    *("jute.maxbuffer", "zkCli.sh", "zookeeper.version"),
    # Settings of ZooKeeper's clients.
    *("application.properties", "spring.application.name", "spring.cloud.zookeeper.discovery.root"),
    *("zookeeper.connect", "zookeeper.hosts"),
    *("asgi.py", "conftest.py", "wsgi.py"),
    *("io.etcd.jetcd.api", "kvstore.registry.v1"),  # Java packages
}
REMOVED_NAMES = {
    *("--at-least", "--doors", "--healthy-or-else-all", "--only-labelled", "--without-cluster"),
    *("kvstore_stands_aside", "kvstore_disk_hangs", "kvstore_long_loop_turns_total"),
    *("kvstore_gateway_calls_total", "kvstore_gateway_grant_questions_total"),
    "kvstore_mesh_left_out_instances",
    *("Watch.trouble", "TlsError.lasting", "LeastRequests.under_way", "WantedClient"),
}
"""Names that only the changelog may show, in its upgrade steps."""
DNS_NAMES = (".kv.local", ".consul")
"""Suffixes of kvstore's DNS zones."""
FAULT_NAMES = {*POINTS, *CHOICES}
FOREIGN_CLASSES = {
    *("DebugConfig", "FailureTolerance", "LastContact", "StableSince"),
    *("ModifyIndex", "NodeChecks", "ServiceChecks", "ServiceTags"),
    *("CuratorFrameworkFactory", "DiscoveryClient"),
    "NamedTuple",
    "ReadWriteMany",
    "LeaseKeepAlive",
    "PyJWT",
    "DeregisterCriticalServiceAfter",
    "FailuresBeforeWarning",
    "OutputMaxSize",
    # ZooKeeper's errors.
    *("AuthFailed", "BadArguments", "ConnectionLoss", "InvalidACL", "MarshallingError", "NoAuth"),
    *("QuotaExceeded", "ReconfigDisabled", "SessionClosedRequireAuth", "ThrottledOp"),
}
FOREIGN_FLAGS = {
    *("--force-reinstall", "--no-deps"),  # pip
    *("--reset-then-reuse-values", "--reuse-values", "--wait-for-jobs"),  # Helm
    "--go-grpc",  # protoc's --go-grpc_out
    "--enable-native-access",  # Java
    "--workload",
    "--acls",
    *("--cascade", "--create-namespace", "--from-env-file"),
    *("--http1", "--http2-prior-knowledge", "--resolve", "--retry-connrefused"),  # curl
    "--build-arg",  # Docker
    *("--build", "--dns", "--dns-search", "--from-file", "--profile", "--unix-socket"),
    *("--init-groups", "--pdeathsig", "--regid", "--reuid"),
    *("--app-dir", "--chdir", "--graceful-timeout", "--lifespan", "--preload", "--workers"),
    "--listen-hello",  # the example in docs/internals/extending.md
}
LIBRARY_METRICS = {"process_resident_memory_bytes"}


@cache
def text_of(path: Path) -> str:
    return path.read_text(encoding="utf-8")


def removed_names(path: Path) -> set[str]:
    """Returns the names that a page may show although they no longer exist."""
    return REMOVED_NAMES if path.name == "CHANGELOG.md" else set()


@cache
def spans(path: Path) -> list[str]:
    """Returns the inline code spans outside fenced blocks, without a trailing `()`."""
    return [span.removesuffix("()") for span in SPAN.findall(FENCE.sub("", text_of(path)))]


@cache
def blocks(path: Path) -> str:
    """Returns the text of all fenced blocks."""
    return "\n".join(FENCE.findall(text_of(path)))


@cache
def modules() -> dict[str, str]:
    """Returns each module's text."""
    texts = {}
    for top in ("raft", "kvstore", "benchmarks", "tests"):
        for path in (ROOT / top).rglob("*.py"):
            if not path.name.endswith("_pb2.py"):
                parts = path.relative_to(ROOT).with_suffix("").parts
                texts[".".join(parts[:-1] if parts[-1] == "__init__" else parts)] = text_of(path)
    return texts


@cache
def modules_by_scope() -> dict[str, list[str]]:
    """Returns the modules by the last part of their name, and by the names of their classes."""
    found: dict[str, list[str]] = {}
    for module, text in modules().items():
        for scope in (module.rpartition(".")[2], *re.findall(r"\nclass (\w+)", text)):
            found.setdefault(scope, []).append(module)
    return found


@cache
def code(top: str = "kvstore") -> str:
    """Returns all source text, for finding names in string literals."""
    return "\n".join(text_of(path) for path in (ROOT / top).rglob("*.py"))


@cache
def metric_names() -> str:
    """Returns the words in the source that look like metric names."""
    return " ".join(set(re.findall(METRIC.pattern.strip("^$"), code())))


def bound_names(body: Iterable[ast.stmt]) -> Iterator[str]:
    """Yields the names assigned in a module or class body."""
    for node in body:
        targets: list[ast.expr] = []
        if isinstance(node, ast.Assign):
            targets = node.targets
        elif isinstance(node, ast.AnnAssign):
            targets = [node.target]
        elif isinstance(node, ast.TypeAlias):
            targets = [node.name]
        for target in targets:
            if isinstance(target, ast.Name):
                yield target.id


def attributes_of(body: ast.ClassDef) -> Iterator[str]:
    """Yields a class's methods, fields and instance attributes."""
    yield from bound_names(body.body)
    for node in ast.walk(body):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node.name
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            yield node.attr


@cache
def body_of(module: str) -> list[ast.stmt]:
    return ast.parse(modules()[module]).body


def qualified_names(module: str) -> Iterator[str]:
    """Yields the names that a module defines, each with a leading dot."""
    yield f".{module}"
    body = body_of(module)
    for node in body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield f".{module}.{node.name}"
    yield from (f".{module}.{name}" for name in bound_names(body))
    for node in body:
        if isinstance(node, ast.ClassDef):
            yield from (f".{module}.{node.name}.{name}" for name in attributes_of(node))


def likely_modules(span: str) -> Iterator[str]:
    """Yields the modules that may define a name, the most likely first."""
    *scopes, name = span.split(".")
    for module in modules_by_scope().get(name, ()):
        if not scopes or f".{module}".endswith(f".{span}"):
            yield module
    for module in modules_by_scope().get(scopes[-1], ()) if scopes else modules():
        if name in modules()[module]:
            yield module


@cache
def is_defined(span: str) -> bool:
    """Returns whether a qualified name ends with the span."""
    names = (name for module in likely_modules(span) for name in qualified_names(module))
    return any(name.endswith(f".{span}") for name in names)


@cache
def protocol_names() -> frozenset[str]:
    """Returns the names of the messages, services and methods in the proto files."""
    names: set[str] = set()
    for path in (ROOT / "protos").rglob("*.proto"):
        names.update(re.findall(r"(?:message|service|rpc|enum)\s+(\w+)", text_of(path)))
    return frozenset(names)


@cache
def deployment_names() -> frozenset[str]:
    """Returns the values of the Helm chart, and the names of the alerts."""

    def paths(values: object) -> Iterator[str]:
        for name, value in values.items() if isinstance(values, dict) else ():
            yield name
            yield from (f"{name}.{each}" for each in paths(value))

    chart = yaml.safe_load(text_of(ROOT / "deploy/helm/kvstore/values.yaml"))
    alerts = re.findall(r"alert: (\w+)", text_of(ROOT / "deploy/monitoring/alerts.yml"))
    return frozenset((*paths(chart), *alerts))


def problem(span: str) -> str | None:
    """Returns an error if the span refers to something in this project that does not exist."""
    if span in FOREIGN_NAMES or span in FAULT_NAMES or span.endswith(DNS_NAMES):
        return None
    if span in deployment_names():
        return None
    if FILE.match(span):
        here = (ROOT / span).exists()
        return None if here else "no such file"
    if span.endswith("/") and span.split("/")[0] in ("raft", "kvstore", "tests", "docs", "protos"):
        return None if (ROOT / span).is_dir() else "no such directory"
    if METRIC.match(span):
        known = span.removesuffix("_total") in metric_names() or span in LIBRARY_METRICS
        return None if known or is_defined(span) else "no such metric"
    if DOTTED.match(span):
        return None if span.split(".")[0] in FOREIGN or is_defined(span) else "no such name"
    if CLASS.match(span):
        known = span in protocol_names() or span in FOREIGN_CLASSES or is_defined(span)
        return None if known else "no such class"
    return None


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda p: p.name)
def test_named_code_exists(path: Path) -> None:
    named = [span for span in spans(path) if span not in removed_names(path)]
    errors = [f"`{span}`: {why}" for span in named if (why := problem(span))]
    assert not errors, f"{path.relative_to(ROOT)}:\n" + "\n".join(errors)


@pytest.mark.parametrize(
    "span",
    [
        "raft/nowhere.py",
        "kvstore/nowhere/",
        "member.MemberCore.nowhere",
        "MemberCore.nowhere",
        "proposals.nowhere",
        "MemberKernel",
        "etcd_server_nowhere_total",
    ],
)
def test_unknown_name_is_reported(span: str) -> None:
    assert problem(span) is not None


@pytest.mark.parametrize(
    "span",
    [
        "raft/core.py",
        "MemberCore.write",
        "proposals.propose",
        "EtcdError.outcome_known",
        "kvstore.store.member.core",
        "PutRequest",
        "etcd_server_has_leader",
    ],
)
def test_existing_name_is_accepted(span: str) -> None:
    assert problem(span) is None


def test_architecture_lists_every_package() -> None:
    table = text_of(ROOT / "ARCHITECTURE.md").split("## Packages")[1].split("\n## ")[0]
    listed = {ROOT / name for name in re.findall(r"^\| `(kvstore/\S+)/` \|", table, re.MULTILINE)}
    # If the table lists one subpackage of a package, it must list all of them.
    parents = {path.parent for path in listed}
    assert parents >= {ROOT / "kvstore" / name for name in ("", "store", "frontends", "extensions")}
    packages = {path.parent for parent in parents for path in parent.glob("*/__init__.py")}
    assert packages == listed


@cache
def anchors(path: Path) -> set[str]:
    """Returns the GitHub-style anchors of a page's headings."""
    slugs = set()
    for heading in re.findall(r"^#+ (.+)$", FENCE.sub("", text_of(path)), re.MULTILINE):
        plain = re.sub(r"[`*]|\]\([^)]*\)|\[", "", heading).strip().lower()
        slugs.add(re.sub(r"[^\w\- ]", "", plain).replace(" ", "-"))
    return slugs


@pytest.mark.parametrize("path", ALL_DOCUMENTS, ids=lambda p: p.name)
def test_links_resolve(path: Path) -> None:
    errors = []
    for link in LINK.findall(FENCE.sub("", text_of(path))):
        if "://" in link or link.startswith("mailto:"):
            continue
        name, _, anchor = link.partition("#")
        target = (path.parent / name).resolve() if name else path
        if not target.exists() or (anchor and anchor not in anchors(target)):
            errors.append(link)
    assert not errors, f"{path.relative_to(ROOT)}: {errors}"


@cache
def make_targets() -> set[str]:
    return set(re.findall(r"^([a-z][a-z-]*):", text_of(ROOT / "Makefile"), re.MULTILINE))


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda p: p.name)
def test_make_targets_exist(path: Path) -> None:
    in_text = [s.split()[1] for s in spans(path) if re.match(r"make [a-z-]+", s)]
    in_blocks = re.findall(r"^(?:\$ )?make ([a-z-]+)", blocks(path), re.MULTILINE)
    missing = {*in_text, *in_blocks} - make_targets()
    assert not missing, f"{path.relative_to(ROOT)}: {sorted(missing)}"


def test_readme_shows_make_run_and_make_test() -> None:
    readme = text_of(ROOT / "README.md")
    assert "make run" in readme
    assert "make test" in readme


@cache
def flag_literals() -> str:
    """Returns the quoted parts of the source that may name a flag, with their quotes."""
    parts = {part for top in ("kvstore", "benchmarks") for part in code(top).split('"')}
    return '"'.join(["", *(part for part in parts if "--" in part or " " not in part), ""])


@cache
def is_flag(flag: str) -> bool:
    forms = f'"{flag}', f'/{flag}"', f'"{flag.lstrip("-")}"'
    return any(form in flag_literals() for form in forms)


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda p: p.name)
def test_flags_exist(path: Path) -> None:
    text = "\n".join([*spans(path), blocks(path)])
    flags = set(FLAG.findall(text)) - FOREIGN_FLAGS - removed_names(path)
    missing = {flag for flag in flags if not is_flag(flag)}
    assert not missing, f"{path.relative_to(ROOT)}: {sorted(missing)}"


@pytest.mark.parametrize("path", DOCUMENTS, ids=lambda p: p.name)
def test_commands_exist(path: Path) -> None:
    text = "\n".join([*spans(path), *(blocks(path).split("\n"))])
    named = re.findall(r"^(?:\$ )?kvstore (?:--\S+ )*([a-z][a-z-]*)", text, re.MULTILINE)
    missing = set(named) - all_commands().keys()
    assert not missing, f"{path.relative_to(ROOT)}: {sorted(missing)}"


def test_documented_exit_codes_match_server() -> None:
    from kvstore.server.exits import EXIT_MEANINGS

    section = (
        text_of(ROOT / "docs/how-to/operations.md").split("## Exit codes")[1].split("\n## ")[0]
    )
    rows = dict(re.findall(r"^\| (\d+) \| (.+) \|$", section, re.MULTILINE))
    assert rows == {str(int(code)): meaning for code, meaning in EXIT_MEANINGS.items()}


def test_mutual_tls_example_runs() -> None:
    """The example needs a bootstrap file but no running member."""
    section = (
        text_of(ROOT / "docs/how-to/proxyless-grpc.md").split("## Mutual TLS")[1].split("\n## ")[0]
    )
    (printed,) = re.findall(r"^```python\n(.*?)^```", section, re.DOTALL | re.MULTILINE)
    here, member = (f"127.0.0.1:{port}" for port in free_ports(2))
    config = json.dumps(bootstrap([XdsServer(member)], "default/payment/payment-1"))
    done = subprocess.run(
        [sys.executable, "-c", printed.replace("0.0.0.0:8080", here)],
        env={**os.environ, "GRPC_XDS_BOOTSTRAP_CONFIG": config},
        capture_output=True,
        text=True,
        timeout=within_s(30),
    )
    assert done.returncode == 0, done.stderr
