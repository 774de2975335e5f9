"""The distribution kvstore-client: its contents, its dependencies and real installations."""

from __future__ import annotations

import importlib.util
import os
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tomllib
from collections.abc import Iterator
from datetime import timedelta
from functools import cache
from pathlib import Path

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

import kvstore
from kvstore.security import certificates
from kvstore.testing import TemporaryCluster
from tests.process.client.client_cluster import Cluster
from tests.support.builds import ROOT

pytestmark = [pytest.mark.integration, pytest.mark.process]

PROJECT = ROOT / "packaging" / "client"
APP = Path(__file__).with_name("client_app.py")
_METADATA = tomllib.loads((PROJECT / "pyproject.toml").read_text())["project"]
REQUIRED = {each.name: each.specifier for each in map(Requirement, _METADATA["dependencies"])}


def oldest(versions: SpecifierSet) -> str:
    return next(each.version for each in versions if each.operator == ">=")


def run(*command: str | Path, cwd: Path | None = None, **more: str) -> str:
    """Runs a command that cannot import from the checkout, and returns its output."""
    variables = {**os.environ, "PYTHONPATH": "", "PYTHONSAFEPATH": "", "KVSTORE_COMPILE": "0"}
    done = subprocess.run(
        command,
        cwd=cwd or "/",
        env=variables | more,
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout


def copy_bytecode(sources: dict[Path, Path]) -> None:
    """Gives each copy the bytecode of its source, which saves compiling it."""
    for copy, source in sources.items():
        bytecode = Path(importlib.util.cache_from_source(str(source)))
        if bytecode.exists():
            shutil.copystat(source, copy)
            (copy.parent / "__pycache__").mkdir(exist_ok=True)
            shutil.copy(bytecode, copy.parent / "__pycache__")


def test_client_needs_only_its_dependencies_and_nothing_that_windows_lacks(tmp_path: Path) -> None:
    spec = importlib.util.spec_from_file_location("client_backend", PROJECT / "client_backend.py")
    backend = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(backend)
    parse = backend.imports_of
    backend.imports_of = cache(lambda path: list(parse(path)))
    backend.copy_source(ROOT, tmp_path)
    sources = {path: ROOT / path.relative_to(tmp_path) for path in tmp_path.rglob("*.py")}
    assert all(copy.read_bytes() == source.read_bytes() for copy, source in sources.items())
    packages = {path.stem for path in (tmp_path / "kvstore").iterdir()} - {"__init__", "py"}
    assert packages == {"client", "integrations", "errors", "pb", "base", "model"}
    imported = {
        name.partition(".")[0] for path in sources.values() for name in backend.imports_of(path)
    }
    optional = {"aiohttp", "multidict", "httpx", "requests", "urllib3", "cryptography"}
    assert imported - sys.stdlib_module_names - optional == {"kvstore", "grpc", "google"}

    copy_bytecode(sources)
    # -S hides the editable installation of the checkout.
    paths = [str(tmp_path), sysconfig.get_path("purelib")]
    start = (
        f"import runpy, sys; sys.path[:0] = {paths}; sys.modules.update(dict.fromkeys({optional}));"
        f"runpy.run_path({str(APP)!r}, run_name='__main__')"
    )
    output = run(sys.executable, "-S", "-c", start, "--windows")
    assert "service web is not registered: the middleware needs POSIX" in output


def test_dependencies_match_those_of_the_server() -> None:
    client, server = (
        tomllib.loads((each / "pyproject.toml").read_text()) for each in (PROJECT, ROOT)
    )
    assert client["build-system"]["requires"] == server["build-system"]["requires"]
    client, server = client["project"], server["project"]
    assert client["requires-python"] == server["requires-python"]
    required = {each.name: each.specifier for each in map(Requirement, server["dependencies"])}
    assert REQUIRED.keys() == {"grpcio", "protobuf"}
    for name, accepted in REQUIRED.items():
        assert oldest(required[name]) in accepted
        assert {each for each in accepted if each.operator != ">="} <= set(required[name])
    extras = client["optional-dependencies"]
    assert set(extras["tls-diagnostics"]) <= set(server["dependencies"])
    for name in ("httpx", "requests"):
        assert extras[name] == server["optional-dependencies"][name]
    # An index could resolve either name to an unrelated package.
    assert "kvstore" not in repr([client["dependencies"], extras, server["dependencies"]])
    assert "kvstore-client" not in repr(server["optional-dependencies"])


def test_generated_code_accepts_the_oldest_protobuf() -> None:
    """TensorFlow 2.19 and Streamlit 1.44 need protobuf 5, which newer generated code rejects."""
    assert "5.27" in REQUIRED["protobuf"]
    for path in (ROOT / "kvstore" / "pb").glob("*_pb2.py"):
        assert "runtime_version" not in path.read_text(), path.name
        descriptor = importlib.import_module(f"kvstore.pb.{path.stem}").DESCRIPTOR
        assert FileDescriptorProto.FromString(descriptor.serialized_pb).syntax == "proto3"


# ---- real installations --------------------------------------------------------------------------


@pytest.fixture(scope="module")
def checkout(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A git repository with the working tree's source."""
    copy = tmp_path_factory.mktemp("checkout")
    for name in ("kvstore", "raft", "packaging", "scripts"):
        shutil.copytree(ROOT / name, copy / name, ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, copy)
    run("git", "init", "-q", cwd=copy)
    run("git", "add", ".", cwd=copy)
    run("git", "-c", "user.name=test", "-c", "user.email=test@test", "commit", "-qm.", cwd=copy)
    return copy


@pytest.fixture(scope="module")
def built(checkout: Path, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """The argument of `pip install` for each kind of source."""
    output = tmp_path_factory.mktemp("dist")
    for kind in ("wheel", "sdist"):
        build = f"import client_backend; client_backend.build_{kind}({str(output)!r})"
        run(sys.executable, "-B", "-c", build, cwd=checkout / "packaging" / "client")
    assert run("git", "status", "--porcelain", cwd=checkout) == ""
    return {
        "wheel": f"{output}/kvstore_client-{kvstore.__version__}-py3-none-any.whl",
        "sdist": f"{output}/kvstore_client-{kvstore.__version__}.tar.gz",
        "git": f"git+{checkout.as_uri()}#subdirectory=packaging/client",
    }


@pytest.fixture(scope="module")
def endpoints() -> Iterator[str]:
    with TemporaryCluster() as cluster:
        yield cluster.endpoints


@pytest.fixture
def python(tmp_path: Path) -> Path:
    """The interpreter of an empty environment."""
    run(sys.executable, "-m", "venv", "--without-pip", tmp_path / "environment")
    return tmp_path / "environment" / "bin" / "python"


def pip(python: Path, *arguments: str | Path) -> str:
    return run(sys.executable, "-m", "pip", "-q", "--python", python, *arguments)


def installed(python: Path) -> set[str]:
    code = "from importlib.metadata import distributions as d; print(*(it.name for it in d()))"
    return set(run(python, "-c", code).split())


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("source", ["wheel", "sdist", "git"])
def test_installed_client_works(
    source: str, built: dict[str, str], python: Path, endpoints: str
) -> None:
    pip(python, "install", built[source])
    assert len(installed(python) - {"kvstore-client"}) <= 5
    assert not python.with_name("kvstore").exists()
    (package,) = python.parents[1].glob("lib/*/site-packages/kvstore")
    assert (package / "py.typed").exists()
    assert (package / "pb" / "rpc_pb2.pyi").exists()
    assert list(package.parent.glob("kvstore_client-*/licenses/LICENSE"))
    run(python, "-I", APP, endpoints)
    run(python, "-I", APP, "--windows", endpoints)


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    "grpcio", [f"=={oldest(REQUIRED['grpcio'])}", "<1.80"], ids=["oldest", "last with workarounds"]
)
def test_client_works_with_old_dependencies(
    grpcio: str, built: dict[str, str], python: Path, endpoints: str
) -> None:
    old = (f"grpcio{grpcio}", f"protobuf=={oldest(REQUIRED['protobuf'])}")
    pip(python, "install", built["wheel"] + "[aiohttp,httpx,requests]", "gevent", *old)
    for implementation in ("upb", "python"):
        run(python, "-I", APP, endpoints, PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION=implementation)
    files = [f"tests/process/client/test_{name}.py" for name in ("fork", "restart")]
    tests = (sys.executable, "-m", "pytest", "-q", "-m", "not nightly", *files)
    run(*tests, cwd=ROOT, KVSTORE_TEST_CLIENT_PYTHON=str(python))


@pytest.mark.slow
def test_source_archive_does_not_name_its_builder(built: dict[str, str]) -> None:
    with tarfile.open(built["sdist"]) as archive:
        assert {(each.uid, each.uname, each.mode & 0o644) for each in archive} == {(0, "", 0o644)}


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_extras_provide_the_integrations(built: dict[str, str], python: Path) -> None:
    pip(python, "install", built["wheel"] + "[aiohttp,httpx,requests,tls-diagnostics]")
    assert {"aiohttp", "httpx", "requests", "cryptography"} <= installed(python)
    run(python, "-I", APP, "--windows")


TLS_APP = """
import runpy, sys
runpy.run_path(sys.argv[1])["imitate_windows"]()
from kvstore.client import Client, TlsError

endpoint, certificate, key = sys.argv[2:]
with Client(endpoint, ca=certificate, cert=certificate, key=key, timeout=60) as client:
    client.put("key", "value")
for options in ({}, {"verify": False}):
    try:
        Client(endpoint, timeout=60, **options).put("key", "value")
    except (TlsError, ValueError) as error:
        print(error)
"""


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_tls_works_without_cryptography(
    built: dict[str, str], python: Path, tmp_path: Path
) -> None:
    pip(python, "install", built["wheel"])
    assert "cryptography" not in installed(python)
    pair = certificates.make_self_signed(["127.0.0.1"], timedelta(days=1))
    certificate, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    certificate.write_text(certificates.pem([pair.certificate]))
    key.write_bytes(certificates.private_pem(pair.key))
    flags = (f"--cert-file={certificate}", f"--key-file={key}")
    cluster = Cluster(tmp_path, 1, *flags, scheme="https")
    try:
        cluster.servers[0].start()
        endpoint = f"https://{cluster.endpoints[0]}"
        output = run(python, "-I", "-c", TLS_APP, APP, endpoint, certificate, key)
    finally:
        cluster.stop()
    assert f"cannot verify the certificate of {endpoint} (self" in output
    assert "cannot skip certificate verification: this platform has no Unix sockets" in output


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_both_distributions_behave_as_documented(
    built: dict[str, str], checkout: Path, python: Path, endpoints: str, tmp_path: Path
) -> None:
    pip(python, "wheel", "--no-deps", "--wheel-dir", tmp_path, f"git+{checkout.as_uri()}")
    (server,) = tmp_path.glob("kvstore-*.whl")
    repair = ("install", "--force-reinstall", "--no-deps")

    def check_server() -> None:
        code = (
            "from kvstore.testing import TemporaryCluster\n"
            "from kvstore.extensions.mesh.resources import model\n"
            "with TemporaryCluster() as cluster: cluster.client(timeout=60).put('key', 'value')"
        )
        run(python, "-I", "-c", code)
        assert "OK" in run(python.with_name("kvstore"), "--endpoints", endpoints, "put", "a", "b")

    def check_broken() -> None:
        with pytest.raises(AssertionError, match=r"ImportError|ModuleNotFoundError"):
            run(python, "-I", "-c", "from kvstore.client import Client")

    pip(python, "install", server)
    assert "kvstore-client" not in installed(python)
    pip(python, "install", built["wheel"])
    check_server()

    pip(python, "uninstall", "-y", "kvstore-client")
    check_broken()
    pip(python, *repair, server)
    check_server()

    pip(python, "install", built["wheel"])
    pip(python, "uninstall", "-y", "kvstore")
    check_broken()
    pip(python, *repair, built["wheel"])
    run(python, "-I", APP, endpoints)
