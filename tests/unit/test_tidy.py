"""The house rules as a test: import layers, module openings, public names, leftovers."""

from __future__ import annotations

import ast
import gc
import re
import subprocess
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]

# What a package may import of ours, besides its own modules and GROUND.
GROUND = ("kvstore.errors", "kvstore.pb", "kvstore.base")
STORE = {
    f"kvstore.store.{name}" for name in ("storage", "machine", "backup", "watch", "node", "peers")
}
BELOW_DOORS = {"kvstore.model", "kvstore.security", "kvstore.mesh", "kvstore.registry"}
BELOW_DOORS |= {"kvstore.store.node"}
PACKAGES: dict[str, set[str]] = {
    "raft": set(),
    "kvstore.errors": set(),
    "kvstore.pb": set(),
    "kvstore.base": set(),
    "kvstore.model": set(),
    "kvstore.security": set(),
    "kvstore.store.storage": {"raft"},
    "kvstore.store.machine": {"raft", "kvstore.store.storage"},
    "kvstore.store.backup": {"kvstore.store.machine", "kvstore.store.storage"},
    "kvstore.store.watch": {"kvstore.store.machine"},
    "kvstore.store.node": {"raft"} | STORE - {"kvstore.store.peers"},
    "kvstore.store.peers": {"raft", "kvstore.security"} | STORE,
    "kvstore.registry": {"kvstore.model", "kvstore.store.machine", "kvstore.store.node"},
    "kvstore.mesh": {"kvstore.model"},
    "kvstore.doors.datacenters": {"kvstore.security"},
    "kvstore.doors.grpc": BELOW_DOORS,
    "kvstore.doors.http": {*BELOW_DOORS, "kvstore.doors.grpc", "kvstore.doors.datacenters"},
    "kvstore.client": {"kvstore.model"},
    "kvstore.agent": {"kvstore.model", "kvstore.security", "kvstore.mesh", "kvstore.client"},
    "kvstore.server": {*BELOW_DOORS, *STORE, "kvstore.doors"},
    "kvstore.cli": BELOW_DOORS - {"kvstore.store.node"}
    | {"kvstore.doors", "kvstore.client", "kvstore.agent", "kvstore.server"}
    # It checks the files of members that are stopped.
    | {"kvstore.store.storage"},
}
DOORS = {"kvstore.doors.grpc", "kvstore.doors.http", "kvstore.doors.datacenters"}
"""What the doors share; beyond that they do not know each other."""
for door in ("consul", "dns", "eureka", "json", "web", "xds"):
    PACKAGES[f"kvstore.doors.{door}"] = BELOW_DOORS | DOORS
PACKAGES["kvstore.doors.quotas"] = BELOW_DOORS | DOORS | {"kvstore.store.machine"}
LINES_MAX = 600
FUNCTION_LINES_MAX = 100


def sources(*tops: str) -> list[Path]:
    return [
        path
        for top in tops
        for path in sorted((ROOT / top).rglob("*.py"))
        if not path.name.endswith("_pb2.py")
    ]


def module_name(path: Path) -> str:
    parts = list(path.relative_to(ROOT).with_suffix("").parts)
    if parts[-1] == "__init__":
        parts.pop()
    return ".".join(parts)


@cache
def package_of(module: str) -> str | None:
    found = [name for name in PACKAGES if module == name or module.startswith(name + ".")]
    return max(found, key=len, default=None)


@cache
def is_module(name: str) -> bool:
    target = ROOT / Path(*name.split("."))
    return target.is_dir() or target.with_suffix(".py").exists()


@pytest.fixture(scope="module", autouse=True)
def trees_are_kept():
    """For the tests here alone; garbage collection would look at all of them again and again."""
    gc.disable()
    yield
    tree_of.cache_clear()
    gc.enable()


@cache
def tree_of(path: Path) -> ast.Module:
    return ast.parse(path.read_text())


def imports_of(path: Path) -> Iterator[tuple[int, str]]:
    for node in ast.walk(tree_of(path)):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield node.lineno, alias.name
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}:{node.lineno}: imports are absolute here"
            assert node.module is not None
            for alias in node.names:
                candidate = f"{node.module}.{alias.name}"
                yield node.lineno, candidate if is_module(candidate) else node.module


def allowed(importer: str, imported: str) -> bool:
    own, other = package_of(importer), package_of(imported)
    if other == own:
        return True
    if imported == "kvstore":
        return own != "raft"
    if own is None or other is None:
        return False
    if other in GROUND:
        return own != "raft" and (own not in GROUND or GROUND.index(other) < GROUND.index(own))
    return any(other == name or other.startswith(name + ".") for name in PACKAGES[own])


def test_imports_point_down_only() -> None:
    wrong = []
    for path in sources("raft", "kvstore"):
        importer = module_name(path)
        for line, imported in imports_of(path):
            if imported.split(".")[0] in ("raft", "kvstore") and not allowed(importer, imported):
                wrong.append(f"{path.relative_to(ROOT)}:{line}: {importer} imports {imported}")
    assert not wrong, "\n".join(wrong)


SERVERS = {
    "create_server", "create_unix_server", "start_server", "start_unix_server", "sock_accept",
    "TCPSite", "UnixSite", "SockSite", "NamedPipeSite", "run_app",
}  # fmt: skip


def test_every_port_is_opened_at_one_place() -> None:
    """Where files are kept back for the log (see kvstore/base/entrances.py)."""
    used = [
        f"{path.relative_to(ROOT)}:{node.lineno}: {node.attr}"
        for path in sources("kvstore")
        if path.name != "entrances.py" and "client" not in path.parts
        for node in ast.walk(tree_of(path))
        if isinstance(node, ast.Attribute) and node.attr in SERVERS
    ]
    assert not used, "\n".join(used)


BODIES = {"content", "read", "text", "json", "post", "multipart"}


def test_bodies_are_read_at_one_place() -> None:
    """Where they have bounds, and are unpacked in slices (see kvstore/doors/http/bodies.py)."""
    read = [
        f"{path.relative_to(ROOT)}:{node.lineno}: {ast.unparse(node)}"
        for path in sources("kvstore/doors")
        if path.name != "bodies.py" and "grpc" not in path.parts
        for node in ast.walk(tree_of(path))
        if isinstance(node, ast.Attribute)
        and node.attr in BODIES
        and ast.unparse(node.value).rpartition(".")[2] in ("request", "_request")
    ]
    assert not read, "\n".join(read)


def test_no_packages_import_each_other() -> None:
    def top(name: str) -> str:
        return ".".join(name.split(".")[:2])

    below: dict[str, set[str]] = {}
    for package, others in PACKAGES.items():
        below.setdefault(top(package), set()).update({top(other) for other in others})
    for package, others in below.items():
        others.discard(package)
    assert list(TopologicalSorter(below).static_order())


def test_no_import_cycles_between_modules() -> None:
    """Imports under TYPE_CHECKING and inside functions count, too."""
    graph = {
        module_name(path): {imported for _, imported in imports_of(path)} - {module_name(path)}
        for path in sources("raft", "kvstore")
    }
    TopologicalSorter(graph).prepare()  # raises CycleError, which lists the modules


def test_the_walk_would_notice() -> None:
    assert not allowed("raft.core", "kvstore.errors")
    assert not allowed("kvstore.store.storage.wal", "kvstore.store.machine.machine")
    assert not allowed("kvstore.doors.grpc.services.kv", "kvstore.store.machine.machine")
    assert not allowed("kvstore.client.kv", "kvstore.store.node.node")
    assert not allowed("kvstore.cli.main", "kvstore.store.node.node")
    assert allowed("kvstore.store.node.node", "raft.node")


def test_modules_open_with_their_job() -> None:
    for path in sources("raft", "kvstore"):
        assert ast.get_docstring(tree_of(path)), f"{path.relative_to(ROOT)} has no docstring"
        lines = path.read_text().count("\n")
        assert lines <= LINES_MAX, f"{path.relative_to(ROOT)} has {lines} lines: is it one idea?"


def test_public_names_are_true() -> None:
    for path in sources("raft", "kvstore"):
        check_public_names(path, tree_of(path))


def check_public_names(path: Path, tree: ast.Module) -> None:
    """Every name in `__all__` exists; every public class and function of a module is in it.

    Not so what is put into a group of commands (`@endpoint.command()`): that is found by the
    group, under the name that is typed, and nobody imports it.
    """
    exported: set[str] | None = None
    defined: set[str] = set()
    bound: set[str] = set()
    for node in tree.body:
        if isinstance(node, ast.Assign | ast.AnnAssign):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            for target in targets:
                if isinstance(target, ast.Name):
                    bound.add(target.id)
                    if target.id == "__all__" and isinstance(node.value, ast.Tuple | ast.List):
                        exported = {
                            e.value
                            for e in node.value.elts
                            if isinstance(e, ast.Constant) and isinstance(e.value, str)
                        }
        elif isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            defined.add(node.name)
        elif isinstance(node, ast.Import | ast.ImportFrom):
            bound.update(a.asname or a.name.split(".")[0] for a in node.names)
    if exported is None:
        public = {n for n in defined if not n.startswith("_")}
        assert not public or path.parent.name == "pb", f"{path}: no __all__, but {sorted(public)}"
        return
    lazy = "__getattr__" in defined
    assert lazy or exported <= defined | bound, sorted(exported - defined - bound)
    commands = {
        node.name
        for node in tree.body
        if isinstance(node, ast.FunctionDef)
        for call in node.decorator_list
        if isinstance(call, ast.Call) and isinstance(call.func, ast.Attribute)
        if call.func.attr == "command" and ast.unparse(call.func.value) in defined
    }
    missing = {n for n in defined if not n.startswith("_")} - exported - commands
    assert not missing, f"{path.relative_to(ROOT)}: public but not in __all__: {sorted(missing)}"


def test_functions_fit_on_a_screen() -> None:
    long = [
        f"{path.relative_to(ROOT)}: {node.name} ({node.end_lineno - node.lineno + 1} lines)"
        for path in sources("raft", "kvstore")
        for node in ast.walk(tree_of(path))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and node.end_lineno is not None
        and node.end_lineno - node.lineno + 1 > FUNCTION_LINES_MAX
    ]
    assert not long, "\n".join(long)


PURE = ("raft", "kvstore/store/machine", "kvstore/store/watch", "kvstore/mesh")
PURE_MODULES = {
    "kvstore/model": (
        "consul",
        "eureka",
        "fixed_names",
        "instances",
        "limits",
        "names",
        "prepared_queries",
        "times",
        "written",
    ),
    "kvstore/model/checks": ("limits", "spec", "tally"),
    "kvstore/registry": ("lifecycle", "liveness", "guard"),
    "kvstore/doors/dns": ("answers", "cache", "limits", "records", "settings", "wire"),
    "kvstore/doors/consul": (
        "body_fields",
        "check_definitions",
        "check_states",
        "filtering",
        "limits",
        "nodes",
        "rows",
    ),
}
IMPURE_IMPORTS = {"time", "random", "secrets", "uuid", "asyncio", "threading", "socket", "datetime"}
CALENDAR_ONLY = ROOT / "kvstore/model/times.py"
"""May import `datetime` for date arithmetic. test_clocks.py checks that it reads no clock."""


def test_pure_packages_own_no_clock_no_chance_no_loop() -> None:
    named = [ROOT / place / f"{name}.py" for place, names in PURE_MODULES.items() for name in names]
    wrong = [
        f"{path.relative_to(ROOT)}:{line}: imports {name}"
        for path in (*sources(*PURE), *named)
        for line, name in imports_of(path)
        if name.split(".")[0] in IMPURE_IMPORTS
        and (path, name.split(".")[0]) != (CALENDAR_ONLY, "datetime")
    ]
    assert not wrong, "\n".join(wrong)


def tracked() -> list[Path]:
    listed = subprocess.run(
        ["git", "ls-files", "--cached", "--others", "--exclude-standard"],
        cwd=ROOT,
        capture_output=True,
        text=True,
    )
    if listed.returncode != 0:
        pytest.skip("not a git checkout")
    return [ROOT / name for name in listed.stdout.split("\n") if name and (ROOT / name).is_file()]


def test_no_leftovers() -> None:
    leftovers = re.compile(r"\b(TODO|FIXME|XXX|NotImplementedError|breakpoint\(\))")
    wrong = []
    for path in tracked():
        if path.suffix == ".py" and "pb" not in path.parts and path.name != "test_tidy.py":
            for number, line in enumerate(path.read_text().split("\n"), 1):
                if leftovers.search(line):
                    wrong.append(f"{path.relative_to(ROOT)}:{number}: {line.strip()}")
    assert not wrong, "\n".join(wrong)
