"""Tests that every proto passes buf's lint and is usable in Go, Java and Node.js."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

import pytest

from tests.support.builds import ROOT
from tests.support.servers import make_cluster
from tests.support.third_party import build, run, sources
from tests.support.tools import require

pytestmark = [pytest.mark.compat, pytest.mark.slow, pytest.mark.timeout(1_800)]

PROTOS = ROOT / "protos"
ALL_FILES = sorted(PROTOS.glob("*.proto"))
OWN_FILES = [path for path in ALL_FILES if "\npackage kvstore." in path.read_text()]
LIST_SERVICES_JS = """
const definitions = require("@grpc/proto-loader").loadSync(process.argv.slice(1));
for (const [name, definition] of Object.entries(definitions)) {
  if (!definition.format) console.log(name); // Only messages and enums have a format.
}
"""


def declared(keyword: str, path: Path) -> list[str]:
    """Returns the names that the file declares with this keyword at its top level."""
    return re.findall(rf"^{keyword} ([\w.]+)", path.read_text(), re.MULTILINE)


def services_in(paths: Iterable[Path]) -> set[str]:
    return {
        f"{declared('package', path)[0]}.{service}"
        for path in paths
        for service in declared("service", path)
    }


def output_of(directory: Path, *command: str | Path) -> str:
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-4_000:]
    return done.stdout


def test_protos_pass_the_lint() -> None:
    build(ROOT, "buf", "lint", "protos")


@pytest.mark.parametrize("declaration", ["service Registry", "  rpc Watch", "message Owner"])
def test_lint_reports_a_missing_comment(declaration: str, tmp_path: Path) -> None:
    copy = Path(shutil.copytree(PROTOS, tmp_path / "protos"))
    path = copy / "registry.proto"
    path.write_text(re.sub(rf"(?m)(^ *//.*\n)+(?={declaration}\b)", "", path.read_text()))
    done = subprocess.run([require("buf"), "lint"], cwd=copy, capture_output=True, text=True)
    assert done.returncode != 0
    assert f'"{declaration.split()[1]}" should have a non-empty comment' in done.stdout


@pytest.fixture(scope="module")
def go_module(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A Go module with the code generators in `bin`."""
    module = sources("protos-go", tmp_path_factory.mktemp("go"))
    build(module, "go", "mod", "tidy")
    build(module, "go", "install", "tool", GOBIN=str(module / "bin"))
    return module


def generate_go(module: Path, out: Path, files: Iterable[Path], *options: str) -> None:
    out.mkdir()
    build(
        module,
        sys.executable,
        *("-m", "grpc_tools.protoc", f"-I{PROTOS}", f"--go_out={out}", f"--go-grpc_out={out}"),
        *options,
        *(path.name for path in files),
        PATH=f"{module / 'bin'}{os.pathsep}{os.environ['PATH']}",
    )


def test_every_proto_compiles_in_go(go_module: Path) -> None:
    """The copies are mapped into the module, because their options name the upstream packages."""
    mappings = [
        f"--{plugin}_opt=module=protos/every,M{path.name}=protos/every/{path.stem};{path.stem}"
        for plugin in ("go", "go-grpc")
        for path in ALL_FILES
    ]
    generate_go(go_module, go_module / "every", ALL_FILES, *mappings)
    assert len(list(go_module.glob("every/*/*_grpc.pb.go"))) == sum(
        bool(declared("service", path)) for path in ALL_FILES
    )
    build(go_module, "go", "build", "./every/...")


def test_every_proto_generates_go_without_options(go_module: Path, tmp_path: Path) -> None:
    generate_go(go_module, tmp_path / "out", ALL_FILES)
    generated = {path.name for path in tmp_path.rglob("*.pb.go")}
    assert generated >= {f"{path.stem}.pb.go" for path in ALL_FILES}
    assert (tmp_path / "out/go.etcd.io/etcd/api/v3/etcdserverpb/rpc.pb.go").exists()


def test_own_protos_link_with_etcds_go_client(go_module: Path) -> None:
    """A conflict between protobuf names or file names would make the program panic."""
    generate_go(go_module, go_module / "internal", OWN_FILES)
    packages = {path.parent.relative_to(go_module) for path in go_module.glob("internal/**/*.go")}
    assert Path("internal/kvstore/registry/v1") in packages
    imports = "".join(f'import _ "protos/{package}"\n' for package in sorted(packages))
    (go_module / "imports.go").write_text(f"package main\n\n{imports}")
    linked = set(output_of(go_module, require("go"), "run", ".").split())
    assert linked >= services_in(OWN_FILES) | {"etcdserverpb.Watch", "grpc.health.v1.Health"}


def test_every_proto_compiles_in_java_and_works_with_jetcd(tmp_path: Path) -> None:
    shutil.copytree(PROTOS, tmp_path / "protos")
    project = sources("protos-java", tmp_path)
    build(project, "mvn", "-q", "-B", "compile", "dependency:copy-dependencies")
    classes = project / "target" / "classes"
    for service in services_in(ALL_FILES):
        assert (classes / f"{service.replace('.', '/')}Grpc.class").exists()
    command = [require("java"), "-cp", f"{classes}:{project}/target/dependency/*", "UseWithJetcd"]
    with make_cluster(tmp_path) as cluster:
        output = run(command, cluster)
    assert "keys: 1\nnamespaces: [default, shop]\n" in output


def test_every_proto_loads_in_node(tmp_path: Path) -> None:
    shutil.copy(ROOT / "examples/grpc/node/package.json", tmp_path)
    build(tmp_path, "npm", "install", "--no-audit", "--no-fund", "--ignore-scripts")
    command = (require("node"), "--input-type=commonjs", "-e", LIST_SERVICES_JS, *ALL_FILES)
    assert set(output_of(tmp_path, *command).split()) == services_in(ALL_FILES)
