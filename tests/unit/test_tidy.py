"""Enforces code conventions: import layers, purity, listeners, docstrings and `__all__`."""

from __future__ import annotations

import ast
import re
import subprocess
from collections.abc import Iterable, Iterator
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path
from typing import NamedTuple

import pytest

from kvstore.base.extension import installed
from tests.support.member_state import (
    Name,
    defined_at,
    has_member_state,
    names_in,
    parsed,
    signature_of,
)

pytestmark = pytest.mark.integration


ROOT = Path(__file__).resolve().parents[2]

# The project packages that each package may import, in addition to itself and `BASE_PACKAGES`.
BASE_PACKAGES = ("kvstore.errors", "kvstore.pb", "kvstore.base")
STORE = {
    f"kvstore.store.{name}"
    for name in ("storage", "statemachine", "backup", "watch", "member", "peers")
}
BELOW_FRONTENDS = {"kvstore.model", "kvstore.security", "kvstore.registry", "kvstore.store.member"}
PACKAGES: dict[str, set[str]] = {
    "raft": set(),
    "kvstore.errors": set(),
    "kvstore.pb": set(),
    "kvstore.base": set(),
    "kvstore.model": set(),
    "kvstore.security": set(),
    "kvstore.store.storage": {"raft"},
    "kvstore.store.statemachine": {"raft", "kvstore.store.storage"},
    "kvstore.store.backup": {"kvstore.store.statemachine", "kvstore.store.storage"},
    "kvstore.store.watch": {"kvstore.store.statemachine"},
    "kvstore.store.member": {"raft"} | STORE - {"kvstore.store.peers"},
    "kvstore.store.peers": {"raft", "kvstore.security"} | STORE,
    "kvstore.registry": {"kvstore.model", "kvstore.store.statemachine", "kvstore.store.member"},
    "kvstore.frontends.grpc": BELOW_FRONTENDS,
    "kvstore.frontends.http": {*BELOW_FRONTENDS, "kvstore.frontends.grpc"},
    "kvstore.client": {"kvstore.model"},
    "kvstore.integrations": {"kvstore.model", "kvstore.client"},
    "kvstore.agent": {"kvstore.model", "kvstore.security", "kvstore.client"},
    "kvstore.server": {*BELOW_FRONTENDS, *STORE, "kvstore.frontends"},
    "kvstore.testing": {"kvstore.client", "kvstore.server"},
    "kvstore.cli": BELOW_FRONTENDS - {"kvstore.store.member"}
    | {"kvstore.frontends", "kvstore.client", "kvstore.agent", "kvstore.server"}
    # The CLI inspects the data files of stopped members.
    | {"kvstore.store.storage"},
}
for frontend in ("dns", "etcd_json"):
    PACKAGES[f"kvstore.frontends.{frontend}"] = {
        *BELOW_FRONTENDS,
        "kvstore.frontends.grpc",
        "kvstore.frontends.http",
    }
PACKAGES["kvstore.api"] = {
    *BELOW_FRONTENDS,
    *("kvstore.store.statemachine", "kvstore.store.watch", "kvstore.frontends"),
}
PACKAGES["kvstore.server"].add("kvstore.api")
# Nothing imports an extension, except the contributions to it. The tests under "Extensions" below
# restrict what extensions import from these packages.
BELOW_EXTENSIONS = set(PACKAGES) - {
    *("raft", "kvstore.store.peers", "kvstore.testing", "kvstore.integrations")
}
CONTRIBUTIONS: dict[str, set[str]] = {}
"""The modules that are contributions, with the packages of their receivers."""
for extension in installed():
    PACKAGES[extension.package] = BELOW_EXTENSIONS
    for point, reference in extension.contributions.items():
        receivers = CONTRIBUTIONS.setdefault(
            f"{extension.package}.{reference.split(':')[0]}", set()
        )
        receivers.add(f"kvstore.extensions.{point.partition('.')[0]}")


@cache
def sources(*tops: str) -> list[Path]:
    return [
        path
        for top in tops
        for path in sorted((ROOT / top).rglob("*.py"))
        if not path.name.endswith("_pb2.py")
    ]


@cache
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
def files_in(package: str) -> set[str]:
    directory = ROOT / Path(*package.split("."))
    return {path.name for path in directory.iterdir()} if directory.is_dir() else set()


def is_module(name: str) -> bool:
    package, _, last = name.rpartition(".")
    return not {last, f"{last}.py"}.isdisjoint(files_in(package))


class Outline(NamedTuple):
    """What the tests need of every module. Keeping the syntax trees instead is slow."""

    docstring: str | None
    imports: list[tuple[int, str]]
    """The line and the module of each import."""
    names: list[tuple[str, str]]
    """The module and the name of each `from` import."""


def statements(body: Iterable[ast.AST]) -> Iterator[ast.AST]:
    """Yields statements at any depth, without visiting expressions."""
    pending = list(body)
    while pending:
        yield (node := pending.pop())
        for field in ("body", "orelse", "handlers", "finalbody", "cases"):
            pending += getattr(node, field, ())


@cache
def outline_of(path: Path) -> Outline:
    tree = ast.parse(path.read_text())
    outline = Outline(ast.get_docstring(tree), [], [])
    for node in statements(tree.body):
        if isinstance(node, ast.Import):
            outline.imports.extend((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}:{node.lineno}: relative imports are not allowed"
            assert node.module is not None
            for alias in node.names:
                outline.names.append((node.module, alias.name))
                name = f"{node.module}.{alias.name}"
                outline.imports.append((node.lineno, name if is_module(name) else node.module))
    return outline


def attributes_in(path: Path, names: set[str], owner: str = "") -> Iterator[ast.Attribute]:
    """Yields the uses of these attributes. Parses only a file that has one after `owner`."""
    text = path.read_text()
    if re.search(rf"{owner}\.(?:{'|'.join(names)})\b", text):
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.Attribute) and node.attr in names:
                yield node


def allowed(importer: str, imported: str) -> bool:
    own, other = package_of(importer), package_of(imported)
    if other == own or other in CONTRIBUTIONS.get(importer, ()):
        return True
    if imported == "kvstore":
        return own != "raft"
    if own is None or other is None:
        return False
    if other in BASE_PACKAGES:
        return own != "raft" and (
            own not in BASE_PACKAGES or BASE_PACKAGES.index(other) < BASE_PACKAGES.index(own)
        )
    return any(other == name or other.startswith(name + ".") for name in PACKAGES[own])


def test_imports_respect_the_layers() -> None:
    wrong = []
    for path in sources("raft", "kvstore"):
        importer = module_name(path)
        for line, imported in outline_of(path).imports:
            if imported.split(".")[0] in ("raft", "kvstore") and not allowed(importer, imported):
                wrong.append(f"{path.relative_to(ROOT)}:{line}: {importer} imports {imported}")
    assert not wrong, "\n".join(wrong)


# ---- Extensions ----------------------------------------------------------------------------------

MEMBER_PACKAGES = ("kvstore.store", "kvstore.registry", "kvstore.frontends", "kvstore.server")
"""The packages that have both plain values and the state of a running member."""
FILE_PACKAGES = ("kvstore.store.storage", "kvstore.store.member.data")
DATA_TYPES = {
    "kvstore.store.statemachine.znodes": "zookeeper",
    "kvstore.store.statemachine.consul": "consul",
    "kvstore.store.statemachine.auth.acl": "consul",
}
"""The core's data types that only one extension uses."""
API_CLASSES = {
    "store": ("kvstore.api.store", "StoreApi"),
    "registry": ("kvstore.api.registry", "RegistryApi"),
    "access": ("kvstore.api.access", "AccessApi"),
    "serve": ("kvstore.api.serve", "ServeApi"),
    "member": ("kvstore.api.member", "MemberApi"),
    "names": ("kvstore.api.dns_names", "DnsNames"),
}
"""By the name of the attributes and variables that hold them."""
HANDLES = {
    ("kvstore.frontends.dns.authorization", "AuthorizedCatalog"),
    ("kvstore.frontends.grpc.keys", "AsyncKV"),
    ("kvstore.frontends.grpc.user_limits", "UserLimits"),
    ("kvstore.registry.cached_lookups", "CachedLookups"),
    ("kvstore.store.member.maintenance.wall_clocks", "Ages"),
}
"""The results of the API's operations that only their constructors tie to the member."""


def core_imports(extension: str) -> set[Name]:
    """Returns the names that an extension imports from the core, including those of modules."""
    imported = set()
    for path in sources(f"kvstore/extensions/{extension}"):
        outline = outline_of(path)
        modules = {module for _, module in outline.imports} - {it for it, _ in outline.names}
        imported |= {each for each in outline.names if not is_module(".".join(each))}
        imported |= {
            (module, name)
            for module in modules
            if module.startswith(MEMBER_PACKAGES)
            for name in parsed(module).definitions
            if not name.startswith("_")
        }
    return {
        each
        for each in imported
        if each[0].startswith("kvstore.") and not each[0].startswith("kvstore.extensions")
    }


def is_internal(name: Name) -> bool:
    """Returns whether an extension must use the API instead of this definition."""
    module, last = name
    if module.startswith(FILE_PACKAGES):
        is_class = isinstance(parsed(module).definitions.get(last), ast.ClassDef)
        if is_class and not last.endswith("Error"):
            return True
    return module.startswith(MEMBER_PACKAGES) and has_member_state(name) and name not in HANDLES


@pytest.mark.parametrize("extension", [each.name for each in installed()])
def test_extensions_import_only_the_api_libraries_and_values(extension: str) -> None:
    imported = core_imports(extension)
    internals = {name for module, name in imported if is_internal((module, name))}
    assert not internals, "use the extension API instead"
    for module, name in imported:
        if not module.startswith(("kvstore.client", "kvstore.pb")):  # These export by design.
            assert defined_at((module, name)) == (module, name), (
                "import it from where it is defined"
            )
        for package, owner in DATA_TYPES.items():
            assert extension == owner or not module.startswith(package), f"{module} is {owner}'s"


def test_internals_are_told_from_values() -> None:
    for name in (
        "kvstore.store.member.users.Users",
        "kvstore.store.member.roles.ReadingMember",
        "kvstore.store.statemachine.StateMachine",
        "kvstore.store.storage.wal.index.RecordMark",
        "kvstore.registry.catalog.Catalog",
        "kvstore.registry.authorization.permit_key",
        "kvstore.frontends.grpc.service.GrpcService",
        "kvstore.frontends.grpc.services.method_table.GrpcApi",
        "kvstore.server.server_parts.ServerParts",
    ):
        module, _, last = name.rpartition(".")
        assert is_internal((module, last)), name
    assert not is_internal(("kvstore.registry.catalog_entries", "CatalogEntry"))
    assert not is_internal(("kvstore.registry.authorization", "may_read"))


def test_code_in_the_member_imports_no_toolkit_of_another_process() -> None:
    for path in sources("kvstore/extensions"):
        modules = [module for _, module in outline_of(path).imports]
        if any(each.startswith("kvstore.api") for each in modules):
            toolkits = [
                each for each in modules if each.startswith(("kvstore.cli.", "kvstore.agent"))
            ]
            assert not toolkits, path


def test_only_its_receiver_loads_a_contribution_that_imports_it() -> None:
    dependent = {
        module_name(path)
        for path in sources("kvstore/extensions")
        for _, module in outline_of(path).imports
        if package_of(module) in CONTRIBUTIONS.get(module_name(path), ())
    }
    assert dependent
    for path in sources("kvstore"):
        assert dependent.isdisjoint(module for _, module in outline_of(path).imports), path


def test_every_contribution_has_a_receiver() -> None:
    """A misspelled point would never be loaded."""
    for point in {point for each in installed() for point in each.contributions}:
        paths = sources(f"kvstore/extensions/{point.partition('.')[0]}")
        assert any(f'contributed("{point}")' in path.read_text() for path in paths), point


def test_the_api_hands_out_no_internals() -> None:
    def internals_of(name: Name) -> set[Name]:
        types = signature_of(parsed(name[0]).definitions[name[1]], with_constructor=False)
        mentioned = (it for it in names_in(name[0], types) if not it[0].startswith("kvstore.api"))
        return set(filter(has_member_state, mentioned))

    assert set().union(*map(internals_of, API_CLASSES.values())) == HANDLES
    for handle in HANDLES:
        assert not internals_of(handle), handle


def operations_of(name: Name) -> set[str]:
    """Returns the public methods and attributes of a class."""
    definition = parsed(name[0]).definitions[name[1]]
    assert isinstance(definition, ast.ClassDef)
    found = {getattr(each, "name", "_") for each in definition.body}
    for node in ast.walk(definition):
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            found |= {node.attr} if ast.unparse(node.value) == "self" else set()
    return {each for each in found if not each.startswith("_")}


def test_every_operation_of_the_api_has_a_caller() -> None:
    """A use is recognized by its receiver, as in `context.store.grant` or `self._store.grant`."""
    operations = {
        f"{part}.{it}" for part, name in API_CLASSES.items() for it in operations_of(name)
    }
    callers = sources("kvstore/extensions")
    used = {
        ".".join(use)
        for path in (*callers, ROOT / "kvstore/api/authenticated_api.py")
        for use in re.findall(rf"\b_?({'|'.join(API_CLASSES)})\.(?=(\w+))", path.read_text())
    }
    assert not operations - used, "delete the operations that no extension uses"


# ---- Other conventions ---------------------------------------------------------------------------

SERVERS = {
    "create_server", "create_unix_server", "start_server", "start_unix_server", "sock_accept",
    "TCPSite", "UnixSite", "SockSite", "NamedPipeSite", "run_app",
}  # fmt: skip


def test_listeners_are_opened_in_one_module() -> None:
    """That module reserves file descriptors for the WAL."""
    used = [
        f"{path.relative_to(ROOT)}:{node.lineno}: {node.attr}"
        for path in sources("kvstore")
        if path != ROOT / "kvstore/base/network/listeners.py" and "client" not in path.parts
        for node in attributes_in(path, SERVERS)
    ]
    assert not used, "\n".join(used)


BODIES = {"content", "read", "text", "json", "post", "multipart"}


def test_request_bodies_are_read_in_one_module() -> None:
    """That module, `bodies`, enforces size limits and decompresses in time slices."""
    read = [
        f"{path.relative_to(ROOT)}:{node.lineno}: {ast.unparse(node)}"
        for path in sources("kvstore/frontends", "kvstore/extensions")
        if path.name != "bodies.py" and not {"grpc", "services", "agent"} & set(path.parts)
        for node in attributes_in(path, BODIES, owner="request")
        if ast.unparse(node.value).rpartition(".")[2] in ("request", "_request")
    ]
    assert not read, "\n".join(read)


def test_runtime_is_private_to_the_member_package() -> None:
    used = [
        f"{path.relative_to(ROOT)}:{node.lineno}: {ast.unparse(node)}"
        for path in sources("kvstore")
        if not path.is_relative_to(ROOT / "kvstore/store/member")
        for node in attributes_in(path, {"_runtime"})
        if ast.unparse(node.value) != "self"
    ]
    assert not used, "\n".join(used)


def attribute_assignments(nodes: Iterable[ast.AST]) -> Iterator[tuple[ast.Attribute, ast.expr]]:
    """Yields the target and the value of each assignment to an attribute of another object."""
    for node in nodes:
        for target in node.targets if isinstance(node, ast.Assign) else ():
            pairs: Iterable[tuple[ast.expr, ast.expr]] = [(target, node.value)]
            if isinstance(target, ast.Tuple) and isinstance(node.value, ast.Tuple):
                pairs = zip(target.elts, node.value.elts, strict=False)
            for each, value in pairs:
                if isinstance(each, ast.Attribute) and ast.unparse(each.value) != "self":
                    yield each, value


def assigned_hooks(texts: dict[str, str]) -> set[str]:
    """Returns where these sources assign a callable to an attribute of another object.

    The value is a lambda, a partial, or a function or method of the same file, or else the
    attribute is declared as a `Callable`, directly or through an alias.
    """
    everything = "\n".join(texts.values())
    aliases = re.findall(r"^(?:type )?(\w+)(?:\[.*\])? = Callable\[", everything, re.M)
    callable_type = "|".join(["Callable", *aliases])
    declared = set(re.findall(rf"self\.(\w+): (?:{callable_type})\b", everything))
    hooks = set()
    for name, text in texts.items():
        nodes = list(statements(ast.parse(text).body))
        in_classes = {each for it in nodes if isinstance(it, ast.ClassDef) for each in it.body}
        functions = {
            f"self.{node.name}" if node in in_classes else node.name
            for node in nodes
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and not node.decorator_list
        }
        for target, value in attribute_assignments(nodes):
            source = ast.unparse(value)
            is_callable = isinstance(value, ast.Lambda) or source.startswith("partial(")
            if is_callable or source in functions or target.attr in declared:
                hooks.add(f"{name}: {ast.unparse(target)}")
    return hooks


def test_no_hook_is_assigned_after_construction() -> None:
    """Pass a collaborator to the constructor or, if it is created later, let it subscribe."""
    paths = sources("kvstore/store", "kvstore/registry")
    texts = {str(path.relative_to(ROOT)): path.read_text() for path in paths}
    assert not assigned_hooks(texts)


def test_hook_check_finds_each_kind_of_callable() -> None:
    text = """
Lookup = Callable[[int], str]
class Part:
    def __init__(self, other):
        self.find: Lookup = str
        self.own = lambda: 0
        other.a = lambda: 0
        other.b = partial(print, 1)
        other.c, other.count = self.run, 1
        other.find = other.index.get
        other.size = self.size
        other.length = run
        other.result = self.run()
    def run(self): ...
    @property
    def size(self): ...
"""
    assert assigned_hooks({"x": text}) == {f"x: other.{name}" for name in ("a", "b", "c", "find")}


def test_no_import_cycles_between_packages() -> None:
    def top(name: str) -> str:
        return name if name.startswith("kvstore.extensions.") else ".".join(name.split(".")[:2])

    below: dict[str, set[str]] = {}
    for package, others in PACKAGES.items():
        below.setdefault(top(package), set()).update({top(other) for other in others})
    for package, others in below.items():
        others.discard(package)
    assert list(TopologicalSorter(below).static_order())


def test_no_import_cycles_between_modules() -> None:
    """Imports under TYPE_CHECKING and inside functions count, too."""
    graph = {
        module_name(path): {imported for _, imported in outline_of(path).imports}
        - {module_name(path)}
        for path in sources("raft", "kvstore")
    }
    TopologicalSorter(graph).prepare()  # raises CycleError, which lists the modules


def test_layer_check_rejects_forbidden_imports() -> None:
    assert not allowed("raft.core", "kvstore.errors")
    assert not allowed("kvstore.store.storage.wal.log", "kvstore.store.statemachine.machine")
    assert not allowed("kvstore.frontends.grpc.services.kv", "kvstore.store.statemachine.machine")
    assert not allowed("kvstore.client.kv", "kvstore.store.member.member")
    assert not allowed("kvstore.cli.main", "kvstore.store.member.member")
    assert not allowed("kvstore.agent.agent", "kvstore.cli.context")
    assert not allowed("kvstore.agent.agent", "kvstore.server.logging")
    assert allowed("kvstore.store.member.member", "raft.node")
    assert not allowed("kvstore.server.daemon", "kvstore.extensions.mesh.component")
    assert not allowed("kvstore.extensions.eureka.app", "kvstore.extensions.consul.app")
    assert allowed("kvstore.extensions.backups.checks", "kvstore.extensions.doctor.findings")
    assert not allowed("kvstore.extensions.backups.job", "kvstore.extensions.doctor.findings")
    assert not allowed("kvstore.extensions.eureka.app", "raft.node")
    assert not allowed("kvstore.api.serve", "kvstore.server.config")


def test_modules_have_a_docstring() -> None:
    for path in sources("raft", "kvstore"):
        assert outline_of(path).docstring, f"{path.relative_to(ROOT)} has no docstring"


def test_all_lists_exactly_the_public_names() -> None:
    """Internal modules need `__all__` only to export what they import."""
    libraries = sources("raft", "kvstore/client", "kvstore/integrations", "kvstore/testing")
    for path in (*libraries, ROOT / "kvstore/errors.py"):
        check_public_names(path, ast.parse(path.read_text()))


def check_public_names(path: Path, tree: ast.Module) -> None:
    """Checks that `__all__` lists only existing names, and all public classes and functions.

    Subcommands (`@endpoint.command()`) are exempt, because their group finds them by name and they
    are never imported.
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
        elif isinstance(node, ast.TypeAlias):
            bound.add(node.name.id)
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


PURE = ("raft", "kvstore/store/statemachine", "kvstore/store/watch", "kvstore/extensions/mesh")
MESH_WITH_IO = {"agent", "cli", "component.py", "ext_authz", "services", "ui", "xds"}
PURE_MODULES = {
    "kvstore/model": "instances limits names times foreign_names",
    "kvstore/model/checks": "limits spec thresholds",
    "kvstore/registry": "lifecycle",
    "kvstore/registry/health": "held_instances liveness self_preservation",
    "kvstore/frontends/dns": "answers limits records settings wire",
    "kvstore/extensions/zookeeper": "jute messages",
    "kvstore/extensions/eureka": "model",
    "kvstore/extensions/consul": "limits dns/answers dns/zone model/instance_data model/services "
    "model/prepared_queries",
    "kvstore/extensions/consul/catalog": "nodes rows",
    "kvstore/extensions/consul/checks": "definitions states",
    "kvstore/extensions/consul/http": "body_fields filtering",
}
IMPURE_IMPORTS = {"time", "random", "secrets", "uuid", "asyncio", "threading", "socket", "datetime"}
CALENDAR_ONLY = ROOT / "kvstore/model/times.py"
"""May import `datetime` for date arithmetic. test_clocks.py checks that it reads no clock."""


def test_pure_packages_import_no_clock_randomness_or_io() -> None:
    named = [
        ROOT / directory / f"{name}.py"
        for directory, names in PURE_MODULES.items()
        for name in names.split()
    ]
    whole = [it for it in sources(*PURE) if not MESH_WITH_IO & set(it.relative_to(ROOT).parts)]
    wrong = [
        f"{path.relative_to(ROOT)}:{line}: imports {name}"
        for path in (*whole, *named)
        for line, name in outline_of(path).imports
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
    words = ("TODO", "FIXME", "XXX", "breakpoint()")
    leftovers = re.compile(rf"\b({'|'.join(map(re.escape, words))})")
    wrong = []
    for path in tracked():
        if path.suffix == ".py" and "pb" not in path.parts and path.name != "test_tidy.py":
            text = path.read_text()
            if any(word in text for word in words):
                for number, line in enumerate(text.split("\n"), 1):
                    if leftovers.search(line):
                        wrong.append(f"{path.relative_to(ROOT)}:{number}: {line.strip()}")
    assert not wrong, "\n".join(wrong)
